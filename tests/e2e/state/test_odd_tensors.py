"""Odd tensors through a Store and through a Run, saved at each world size and loaded at each other
one.

State is replicated in this version: every rank holds every tensor. Sharded tensors (and so a rank
with an empty shard) do not exist yet.
"""

from __future__ import annotations

import json
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

import unbroken
from tests.rigs.odd_tensors import MAKERS, bits, odd_tensors
from tests.rigs.paths import SCRIPTS
from tests.rigs.tiny_run import open_run, train
from tests.rigs.warm import start_python

CHECKOUT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("odd") / "store"
    with unbroken.Store(folder) as made:
        made.save(1, odd_tensors())
    return folder


@pytest.mark.parametrize("name", MAKERS)
def test_a_store_keeps_dtype_shape_and_bits(store: Path, name: str) -> None:
    back = unbroken.Store(store).load()[name]
    assert bits(back) == bits(MAKERS[name]())
    assert isinstance(back, torch.Tensor) is isinstance(MAKERS[name](), torch.Tensor)


def test_a_transposed_one_has_its_values_in_logical_order(store: Path) -> None:
    assert unbroken.Store(store).load()["transposed"].tolist() == [[0, 3], [1, 4], [2, 5]]


@pytest.mark.parametrize("name", [name for name in MAKERS if name != "expanded"])
def test_a_store_loads_them_in_place(store: Path, name: str) -> None:
    """Strides are the target's, values the checkpoint's."""
    wanted, target = MAKERS[name](), MAKERS[name]()
    if isinstance(target, torch.Tensor):
        target.zero_()
    else:
        target = np.zeros_like(target)
    into = {name: target}
    unbroken.Store(store).load(into=into, strict=False)
    assert into[name] is target
    assert bits(target) == bits(wanted)


OPAQUE = torch.eye(3).to_mkldnn()


def test_what_cannot_be_stored_is_named_before_a_store_writes(store: Path) -> None:
    before = {path: path.stat().st_mtime_ns for path in store.rglob("*")}
    writer = unbroken.Store(store)
    with pytest.raises(
        TypeError,
        match=(
            r"layer\.opaque: cannot store a tensor of layout torch._mkldnn; store "
            r"tensor.to_dense\(\)"
        ),
    ):
        writer.save(2, {"layer": {"opaque": OPAQUE}})
    writer.close()
    assert {path: path.stat().st_mtime_ns for path in store.rglob("*")} == before
    assert unbroken.Store(store).latest() == 1


def test_what_cannot_be_stored_is_named_before_a_run_begins_and_harms_no_checkpoint(
    tmp_path: Path,
) -> None:
    with pytest.raises(
        TypeError, match=r"extras\.opaque: cannot store a tensor of layout torch._mkldnn"
    ):
        open_run(tmp_path / "new", extras={"opaque": OPAQUE})
    assert not (tmp_path / "new").exists()
    train(tmp_path / "run", 1)
    with pytest.raises(TypeError, match=r"extras\.opaque"):
        open_run(tmp_path / "run", extras={"opaque": OPAQUE})
    assert [one.step for one in unbroken.open(tmp_path / "run").steps()][-1] == 1


SCRIPT = (SCRIPTS / "odd_tensors_on_ranks.py").read_text()


@pytest.mark.long
def test_a_run_saves_them_at_each_world_size_and_loads_them_at_each(tmp_path: Path) -> None:
    """Sixteen pairs, in four processes that form worlds of 1 to 4; each also trains a step on, so
    uneven blocks take part.
    """
    ranks = [start_python("-c", SCRIPT, tmp_path, str(rank)) for rank in range(4)]
    watch = threading.Timer(110, lambda: [process.kill() for process in ranks])
    watch.start()
    ended = [(*process.communicate(), process.returncode) for process in ranks]
    watch.cancel()
    assert all(code == 0 and json.loads(out.splitlines()[-1]) == "all" for out, _, code in ended), (
        ended
    )
    for a in (1, 2, 3, 4):
        assert {unbroken.open(tmp_path / f"run{a}{b}").steps()[-1].step for b in (1, 2, 3, 4)} == {
            2
        }
