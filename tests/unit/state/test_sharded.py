"""What a rank holds of a sharded state: as pieces, alike on all ranks, and back into the live
objects of any mesh.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from msgspec import UNSET
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard

from tests.rigs.fake_world import fake_world
from tests.rigs.step_rank import CPU, raw
from unbroken.core.errors import LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.core.tensors.boxes import Box
from unbroken.state import sharded
from unbroken.state.parts import Parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import flatten


class Tied(nn.Module):
    """Three rows for up to four ranks; the head is the embedding."""

    def __init__(self, rows: int = 3) -> None:
        super().__init__()
        self.embedding = nn.Embedding(rows, 5)
        self.body = nn.Linear(5, 5)
        self.head = nn.Linear(5, rows, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.body(self.embedding(x)))


def stack_of(
    rows: int = 3, extras: dict[str, Any] | None = None, *, trained: bool = False
) -> TrainingState:
    torch.manual_seed(0)
    model = Tied(rows)
    if torch.distributed.is_initialized():
        fully_shard(model.body)
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    if trained:
        for p in model.parameters():
            p.grad = p.detach() * 2
        optimizer.step()
        optimizer.zero_grad()
    return TrainingState(Parts({"": model}, {"": optimizer}, extras=extras or {}), RngState(1, CPU))


def pieces_of(stack: TrainingState) -> dict[str, tuple[Piece, bytes]]:
    return {
        item.piece.pointer: (item.piece, raw(item))
        for item in stack.collect({"step": 1}, {"step": 1}, {})
    }


@pytest.mark.parametrize(("rank", "start", "rows"), [(0, 0, 1), (2, 2, 1), (3, 3, 0)])
def test_a_rank_holds_its_box_of_each_tensor(rank: int, start: int, rows: int) -> None:
    with fake_world(rank, 4):
        pieces = pieces_of(stack_of(trained=True))
    for place in (
        "/model/parameters/embedding.weight",
        "/optimizer/state/embedding.weight/exp_avg",
    ):
        piece, data = pieces[place]
        assert (piece.offsets, piece.shape, piece.global_shape) == ((start, 0), (rows, 5), (3, 5))
        assert len(data) == rows * 20
    assert pieces["/model/parameters/head.weight"][0].dtype == "alias", (
        "tied on ranks, too, that hold nothing of it"
    )
    step = pieces["/optimizer/state/body.weight/step"][0]
    assert (step.shape, step.offsets) == ((), UNSET)


def test_all_ranks_tell_the_same_names() -> None:
    told = []
    for rank in range(4):
        with fake_world(rank, 4):
            told.append(
                {p: piece.dtype for p, (piece, _) in pieces_of(stack_of(trained=True)).items()}
            )
    assert all(names == told[0] for names in told)


def test_a_dtensor_of_which_all_have_all_is_a_plain_tensor_and_a_pending_sum_is_none() -> None:
    with fake_world(1, 2):
        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
        value = torch.arange(6.0).view(2, 3)
        (item,) = flatten(DTensor.from_local(value, mesh, [Replicate()]), "/x", shards=True)
        assert (item.piece.shape, item.piece.offsets) == ((2, 3), UNSET)
        with pytest.raises(TypeError, match=r"a DTensor that is a pending sum \(Partial\)"):
            flatten({"x": DTensor.from_local(value, mesh, [Partial()])}, shards=True)
        with pytest.raises(
            TypeError, match="a tensor of type DTensor; only plain torch tensors can be stored here"
        ):
            flatten({"x": DTensor.from_local(value, mesh, [Shard(0)])})


def test_optimizer_state_that_is_not_there_yet_is_cut_like_its_parameter() -> None:
    with fake_world(1, 2):
        stored = [
            Piece(pointer="/model/parameters/body.weight", dtype="float32", shape=(5, 5)),
            Piece(pointer="/model/parameters/body.bias", dtype="float32", shape=(6,)),
            Piece(pointer="/optimizer/state/body.weight/exp_avg", dtype="float32", shape=(5, 5)),
            Piece(pointer="/optimizer/state/body.weight/step", dtype="float32", shape=()),
            Piece(pointer="/counters", dtype="py:int"),
        ]
        assert stack_of().shares(stored) == {
            "/model/parameters/body.weight": Box((3, 0), (2, 5)),
            "/optimizer/state/body.weight/exp_avg": Box((3, 0), (2, 5)),
        }, "a tensor of another shape is left whole, and told when all are compared"
    assert stack_of().shares(stored) == {}


def test_what_was_held_comes_back_with_its_placement() -> None:
    with fake_world(1, 2):
        saved = stack_of(trained=True)
        saved.parts.extras["average"] = {"w": saved.parameters()["body.weight"].detach() * 3}
        pieces = pieces_of(saved)
        fresh = stack_of()
        fresh.parts.extras["average"] = {"w": torch.zeros_like(fresh.parameters()["body.weight"])}
        fresh.restore(pieces, own_streams=True)
        assert pieces_of(fresh) == pieces
        parameter = fresh.parameters()["body.weight"]
        moment = fresh.parts.optimizers[""].state[parameter]["exp_avg"]
        assert (
            isinstance(moment, DTensor)
            and moment.placements == parameter.placements
            and moment.shape == (5, 5)
        )
        assert isinstance(fresh.parts.extras["average"]["w"], DTensor)


def test_a_checkpoint_of_another_shape_is_told_in_whole_shapes_and_nothing_is_touched() -> None:
    with fake_world(1, 2):
        pieces = pieces_of(stack_of(rows=4))
        fresh = stack_of(rows=3)
        before = pieces_of(fresh)
        with pytest.raises(
            LayoutMismatch, match=r"embedding.weight: stored float32\[4, 5\], live float32\[3, 5\]"
        ):
            fresh.restore(pieces, own_streams=True)
        assert pieces_of(fresh) == before


def test_whole_parameters_that_modules_still_hold_are_no_state() -> None:
    with fake_world(1, 2):
        stack = stack_of(trained=True)
        before = pieces_of(stack)
        (model,) = stack.parts.models.values()
        with torch.no_grad():
            model(torch.tensor([1, 2]))
        assert not all(isinstance(p, DTensor) for p in model.parameters()), (
            "the root keeps them for a backward"
        )
        assert pieces_of(stack) == before


def test_a_class_has_the_name_that_the_user_wrote() -> None:
    plain = stack_of().structure()
    with fake_world(1, 2):
        assert stack_of().structure() == plain
        assert sharded.named_fsdp_modules(stack_of().parts.models)[0][0] == "Tied"
