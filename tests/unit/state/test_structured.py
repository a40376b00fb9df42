"""Configuration objects come back from our checkpoints as themselves, and from torch.save files as
data.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import sys
from argparse import Namespace
from collections import defaultdict, namedtuple
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest
import torch
from omegaconf import OmegaConf

from tests.rigs.step_rank import raw
from unbroken.checkpoint.importing.torch_file import read_torch_file
from unbroken.state.portable import write_safetensors, write_torch
from unbroken.state.structured import CLASS_KEY
from unbroken.state.tree import flatten, load_into, rebuild

Point = namedtuple("Point", "x y")


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Config:
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: int


class Validated(pydantic.BaseModel):
    value: int


class AttributeDict(dict[str, Any]):
    __getattr__ = dict.get


class Options(dict[str, Any]):
    pass


VALUES = {
    "Namespace": lambda n: Namespace(lr=n, out=Path("a/b")),
    "SimpleNamespace": lambda n: SimpleNamespace(lr=n),
    "dataclass": lambda n: Config(Config([n])),
    "frozen dataclass": Frozen,
    "pydantic": lambda n: Validated(value=n),
    "enum": Level,
    "named tuple": lambda n: Point(n, 2),
    "dict subclass": lambda n: AttributeDict(lr=n),
    "defaultdict": lambda n: defaultdict(list, a=[n]),
    "DictConfig": lambda n: OmegaConf.create(
        {"a": {"b": [n]}, "c": "${a.b}", "d": "???"}, flags={"struct": True, "readonly": True}
    ),
    "ListConfig": lambda n: OmegaConf.create([n, {"a": 2}]),
    "datetime": lambda n: datetime.datetime(2020, 1, n, tzinfo=datetime.UTC),
    "timedelta": datetime.timedelta,
    "range": range,
}


def stored(state: Any) -> Any:
    return {item.piece.pointer: (item.piece, raw(item)) for item in flatten(state)}


@pytest.mark.parametrize("name", VALUES)
def test_round_trip(name: str) -> None:
    state, target = {"config": VALUES[name](1)}, {"config": VALUES[name](2)}
    load_into(stored(state), target)
    for loaded in (target, rebuild(stored(state))):
        assert loaded == state and type(loaded["config"]) is type(state["config"])
        assert stored(loaded) == stored(state)


def test_a_module_inside_a_dataclass_is_loaded_in_place() -> None:
    saved, live = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    target = Config(live)
    load_into(stored(Config(saved)), target)
    assert target.value is live and torch.equal(live.weight, saved.weight)


@pytest.mark.parametrize(
    "name", ["this:Config", "subprocess:Popen", "os:system", "tempfile:TemporaryDirectory", 7]
)
def test_other_classes_are_neither_imported_nor_created(name: Any) -> None:
    state = {CLASS_KEY: name, "args": "x"}
    assert rebuild(stored(state)) == state
    assert "this" not in sys.modules


def test_exports_hold_plain_data(tmp_path: Path) -> None:
    state = {name: make(1) for name, make in VALUES.items()}
    write_torch(state, str(tmp_path / "a.pt"))
    assert torch.load(tmp_path / "a.pt", weights_only=True)["Namespace"] == {"lr": 1, "out": "a/b"}
    write_safetensors(state, str(tmp_path), {})
    assert '"out": "a/b"' in (tmp_path / "state.json").read_text()


@pytest.mark.parametrize("protocol", [2, 4])
def test_objects_in_a_torch_file_are_read_as_data(tmp_path: Path, protocol: int) -> None:
    state = {name: make(1) for name, make in VALUES.items()} | {
        "dict subclass": Options(act=torch.nn.ReLU),
        "w": torch.arange(3),
    }
    torch.save(state, tmp_path / "a.pt", pickle_protocol=protocol)
    loaded = read_torch_file(str(tmp_path / "a.pt"))
    assert loaded["w"].tolist() == [0, 1, 2]
    assert loaded["Namespace"] == {"lr": 1, "out": "a/b"}
    assert loaded["DictConfig"] == {"a": {"b": [1]}, "c": "${a.b}", "d": "???"}
    assert loaded["dataclass"] == {"value": {"value": [1]}}
    assert loaded["dict subclass"] == {"act": "torch.nn.modules.activation.ReLU"}


@pytest.mark.parametrize("depth", [14, 40, 5000])
def test_a_deeply_nested_tuple_key_is_refused(depth: int) -> None:
    key: Any = "a"
    for _ in range(depth):
        key = (key,)
    with pytest.raises(TypeError, match="table: cannot store a tuple key whose name exceeds 4096"):
        flatten({"table": {key: 1}})


def test_loading_ignores_the_default_device() -> None:
    pieces = stored(torch.arange(3))
    with torch.device("meta"):
        assert rebuild(pieces).tolist() == [0, 1, 2]
