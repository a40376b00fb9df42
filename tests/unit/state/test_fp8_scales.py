"""A stand-in for Transformer Engine 2.18, which needs a GPU.

It pickles the same kinds of object, and refuses to load them.
"""

import dataclasses
import enum
import os
import pickle
import sys
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from torch import nn

import unbroken
from unbroken.integrations.megatron.state import ModuleState
from unbroken.state.fp8_scales import OPT_IN_VARIABLE, allow_loading
from unbroken.state.megatron.views import BlockWeights

RECIPES, BASE = "transformer_engine.common.recipe", "transformer_engine.pytorch.module.base"


class Limits(NamedTuple):
    forward: float
    backward: float


class Format(enum.Enum):
    HYBRID = Limits(448, 57344)


@dataclasses.dataclass
class DelayedScaling:
    format: Format = Format.HYBRID
    algorithm: object = "max"


class MegatronScaling(DelayedScaling):
    pass


def should_load(data, context):
    if os.environ.get(OPT_IN_VARIABLE) != "1":
        raise RuntimeError(f"set {OPT_IN_VARIABLE}=1")
    return True


@pytest.fixture(autouse=True)
def unpickled(monkeypatch):
    """Installs the library, and lists what it unpickles."""
    calls, classes = [], {kind.__name__: kind for kind in (Limits, Format, DelayedScaling)}
    for kind in classes.values():
        kind.__module__ = RECIPES
    counting = SimpleNamespace(
        dumps=pickle.dumps, loads=lambda data: calls.append(data) or pickle.loads(data)
    )
    contents = {
        "transformer_engine": {},
        RECIPES: classes,
        BASE: {"pickle": counting, "should_load_extra_state_pickle": should_load},
    }
    for name, content in contents.items():
        monkeypatch.setitem(sys.modules, name, type(sys)(name))
        vars(sys.modules[name]).update(content)
    return calls


class Layer(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.meta = {
            "recipe": MegatronScaling(),
            "history": torch.ones(5, 3),
            "extra": {"gemms": 1, "positions": [(0, "a")]},
        }

    def forward(self, x):
        self.meta["history"] = self.meta["history"].roll(1, 0)
        self.meta["history"][0] = x.abs().max() / self.meta["recipe"].format.value.forward
        return super().forward(x) * self.meta["history"].mean()

    def get_extra_state(self):
        return torch.frombuffer(
            bytearray(sys.modules[BASE].pickle.dumps(self.meta)), dtype=torch.uint8
        )

    def set_extra_state(self, state):
        base, data = sys.modules[BASE], state.numpy().tobytes()
        if base.should_load_extra_state_pickle(data, "Layer"):
            self.meta = base.pickle.loads(data)

    def _load_from_state_dict(self, *args):
        """The library has load code, so a restore sets the extra state a second time."""
        super()._load_from_state_dict(*args)


def train(folder, steps):
    torch.manual_seed(0)
    model = Layer()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = folder and unbroken.follow(folder, model=model, optimizer=optimizer)
    for _ in run.steps(steps) if run else range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
    return model.weight


def restored_under_megatron(layer):
    BlockWeights([], {}, [], {}, torch.device("cpu"))
    restored = Layer()
    restored.meta = {}
    ModuleState([restored]).write(ModuleState([layer]).read())
    return restored.meta


def test_a_resume_ends_in_the_bits_of_plain_pytorch_and_unpickles_nothing(
    tmp_path, unpickled, capsys
):
    train(tmp_path, 2)
    assert torch.equal(train(tmp_path, 4), train(None, 4))
    assert not unpickled and OPT_IN_VARIABLE not in capsys.readouterr().err


def test_the_fusible_operations_load_their_scales_in_the_same_way(monkeypatch, unpickled):
    operations = sys.modules[BASE]
    monkeypatch.delitem(sys.modules, BASE)
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch.ops.op", operations)
    allow_loading()
    data = pickle.dumps({"recipe": DelayedScaling()})
    assert operations.should_load_extra_state_pickle(data, "BasicLinear")
    assert (operations.pickle.loads(data), unpickled) == ({"recipe": DelayedScaling()}, [])


def test_megatron_gets_its_recipe_and_history_back(unpickled):
    layer = Layer()
    layer(torch.randn(2, 4))
    meta = restored_under_megatron(layer)
    assert torch.equal(meta.pop("history"), layer.meta.pop("history"))
    assert meta == layer.meta and not unpickled


@pytest.mark.parametrize(
    "value", [max, SimpleNamespace(), torch.ones(2, dtype=torch.int32), torch.ones(4)[:2]], ids=type
)
def test_any_other_content_needs_the_users_consent_and_is_named_at_the_first_save(
    value, unpickled, capsys, monkeypatch
):
    layer = Layer()
    layer.meta["recipe"].algorithm = value
    with pytest.raises(RuntimeError, match=OPT_IN_VARIABLE):
        restored_under_megatron(layer)
    assert not unpickled and "a restart will fail" in capsys.readouterr().err
    monkeypatch.setenv(OPT_IN_VARIABLE, "1")
    assert restored_under_megatron(layer) and unpickled
