"""The bytes behind a plan, from memory and from disk: what each rank gets, and damage by the name
of its object (I3).
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn

from tests.rigs.agent_end import AgentEnd, flip_bit
from tests.rigs.restoring import from_disk, from_memory
from tests.rigs.stack_run import StackRun, items_of, plan_for
from tests.rigs.step_rank import raw, stack_of
from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.journal.records import CommitEntry
from unbroken.core.protocol.messages import Error, Plan, SlotSource
from unbroken.snapshot.capture.copying import Replicas, left_to_others, plan_slot
from unbroken.snapshot.capture.slot_writer import write_slot
from unbroken.snapshot.slots import slot_bytes
from unbroken.state.rebuild import rebuild
from unbroken.state.training_state import TrainingState
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.recovery.memory import loaders_in, open_snapshot, require_sound

WORLD = 3


@pytest.fixture(scope="module")
def stack() -> TrainingState:
    torch.manual_seed(0)
    return stack_of(nn.Linear(30, 30))


def expected(stack: TrainingState, step: int, rank: int) -> dict[str, bytes]:
    return {item.piece.pointer: raw(item) for item in items_of(stack, step, rank)}


# -- memory ----------------------------------------------------------------------------------------


def made_agent(stack: TrainingState, step: int, generation: int, ranks: Sequence[int]) -> AgentEnd:
    """Holds a cut of this step; each rank's slot has what is the own of the rank named in its
    place.
    """
    made = AgentEnd()
    for rank, told in enumerate(ranks):
        items = items_of(stack, step, told)
        index = plan_slot(
            items,
            generation=generation,
            step=step,
            rank=rank,
            world_size=len(ranks),
            milestone=False,
        )
        write_slot(made.table.need(rank, slot_bytes(index), 1)[0], index, items)
    return made


@pytest.fixture
def agent(stack: TrainingState) -> Iterator[AgentEnd]:
    """Holds a cut of step 5 on three ranks."""
    made = made_agent(stack, 5, 2, range(WORLD))
    yield made
    made.close()


def memory_plan(agent: AgentEnd, step: int = 5, generation: int = 2) -> Plan:
    (cut,) = agent.table.cuts()
    return Plan(
        generation=3,
        step=step,
        source="memory",
        stored_generation=generation,
        slots=cut.slots,
        stored_world_size=WORLD,
    )


@pytest.mark.parametrize("layer", range(WORLD))
def test_replicas_divide_the_checks_of_a_snapshot_and_leave_none_out(layer):
    model, agent, ranks = (
        nn.Sequential(*(nn.Linear(80, 80) for _ in range(WORLD))),
        AgentEnd(),
        tuple(range(WORLD)),
    )
    model[layer].weight.data[3, 3] = float("nan")
    for rank in ranks:
        items = items_of(stack_of(model), 5, rank)
        others = left_to_others(items, rank, Replicas(ranks, ranks))
        index = plan_slot(
            items, generation=2, step=5, rank=rank, world_size=WORLD, elsewhere=others
        )
        write_slot(agent.table.need(rank, slot_bytes(index), 1)[0], index, items)
    plan, finders = memory_plan(agent), []
    for rank in ranks:
        loaded = from_memory(agent.link, plan, rank)
        assert len(loaded.unverified) == WORLD
        try:
            require_sound(loaded, plan, rank)
        except Damaged:
            finders.append(rank)
        loaded.close()
    agent.close()
    assert finders == [layer]


def test_a_poisoned_slot_that_nobody_has_looked_at_is_no_source(
    agent: AgentEnd, stack: TrainingState
) -> None:
    plan = memory_plan(agent)
    loaded = from_memory(agent.link, plan, 1)
    require_sound(loaded, plan, 1)
    piece, data = loaded.pieces["/model/parameters/weight"]
    loaded.pieces["/model/parameters/weight"] = (piece, bytes(data[:-4]) + b"\0\0\xc0\x7f")
    with pytest.raises(
        Damaged,
        match=(
            "memory slot of rank 1: the state of step 5 in it is poisoned: "
            "/model/parameters/weight holds NaN"
        ),
    ):
        require_sound(loaded, plan, 1)
    # A checkpoint: the agent has looked at it.
    require_sound(loaded, msgspec.structs.replace(plan, state_root="00"), 1)
    loaded.close()


@pytest.mark.parametrize("rank", range(WORLD))
def test_a_rank_finds_its_own_slot(agent: AgentEnd, stack: TrainingState, rank: int) -> None:
    loaded = from_memory(agent.link, memory_plan(agent), rank)
    assert loaded.own
    assert {pointer: bytes(data) for pointer, (_, data) in loaded.pieces.items()} == expected(
        stack, 5, rank
    )
    loaded.close()
    assert loaded.pieces == {}


def test_a_rank_that_was_not_there_gets_what_is_common_and_compares_itself_with_rank_0(
    agent: AgentEnd, stack: TrainingState
) -> None:
    loaded = from_memory(agent.link, memory_plan(agent), 3)
    assert not loaded.own
    wanted = {
        item.piece.pointer
        for item in items_of(stack, 5, 0)
        if item.piece.scope == "logical" or item.piece.role == "compared"
    }
    assert loaded.pieces.keys() == wanted
    assert bytes(loaded.pieces["/environment/host"][1]) == b"host0"
    assert not any(pointer.startswith(("/rng", "/loader")) for pointer in loaded.pieces), (
        "another rank's streams are not ours"
    )
    loaded.close()


@pytest.mark.parametrize(("step", "generation"), [(6, 2), (5, 1)])
def test_I5_a_slot_that_holds_another_snapshot_is_damage_not_a_source(
    agent: AgentEnd, step: int, generation: int
) -> None:
    with pytest.raises(Damaged, match=r"hold step 5 of generation 2"):
        from_memory(agent.link, memory_plan(agent, step, generation), 1)


def test_I3_a_slot_whose_index_is_damaged_is_named_and_nothing_stays_open(agent: AgentEnd) -> None:
    plan = memory_plan(agent)
    (slot,) = agent.table.find(plan.slots[1:2])
    os.pwrite(slot.fd, b"\xff", 4096 + 20)
    gc.collect()  # or it may close an earlier test's file in between
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(
        Damaged, match="rank 1, generation 2, step 5: index does not match its digest"
    ):
        from_memory(agent.link, plan, 1)
    # An earlier test's thread may close its files at any time.
    assert len(os.listdir("/proc/self/fd")) <= before


def test_I7_what_each_rank_kept_of_its_loader_is_found_in_memory(agent: AgentEnd) -> None:
    found = loaders_in(open_snapshot(agent.link, memory_plan(agent)))
    assert [rebuild(pieces, "/loader") for pieces in found] == [
        {"at": [rank, 5]} for rank in range(WORLD)
    ]


def test_a_slot_that_is_gone_is_said_by_the_agent() -> None:
    agent = AgentEnd()
    agent._slots = lambda message: [
        Error(kind="UnbrokenError", text="slot 0 of rank 0 does not exist", code=1)
    ]  # type: ignore[method-assign]
    plan = Plan(generation=1, step=5, source="memory", slots=(SlotSource(rank=0, slot=0),))
    with pytest.raises(UnbrokenError, match="does not exist"):
        from_memory(agent.link, plan, 0)
    agent.close()


# -- disk ------------------------------------------------------------------------------------------


@pytest.fixture
def stored(tmp_path: Path, stack: TrainingState) -> tuple[DiskTier, CommitEntry]:
    """A checkpoint of step 3 on three ranks."""
    tier = DiskTier(str(tmp_path / "run"))
    run = StackRun(tier, stack)
    run.begin(world_size=WORLD)
    run.train(3)
    return tier, run.save()


@pytest.mark.parametrize("rank", range(WORLD))
def test_a_rank_reads_its_own_pieces_and_the_common_ones(
    stored: tuple[DiskTier, CommitEntry], stack: TrainingState, rank: int
) -> None:
    tier, commit = stored
    loaded = from_disk(tier, plan_for(commit), rank)
    assert loaded.own
    assert {pointer: bytes(data) for pointer, (_, data) in loaded.pieces.items()} == expected(
        stack, 3, rank
    )


def test_a_rank_that_no_checkpoint_knows_reads_rank_0s_facts_only_to_compare_them(
    stored: tuple[DiskTier, CommitEntry],
) -> None:
    tier, commit = stored
    loaded = from_disk(tier, plan_for(commit), 7)
    assert not loaded.own
    assert bytes(loaded.pieces["/environment/host"][1]) == b"host0"
    assert "/model/parameters/weight" in loaded.pieces
    assert not any(pointer.startswith(("/rng", "/loader")) for pointer in loaded.pieces)


def test_I7_what_each_rank_kept_of_its_loader_is_found_on_disk(
    stored: tuple[DiskTier, CommitEntry], agent: AgentEnd
) -> None:
    tier, commit = stored
    found = from_disk(tier, plan_for(commit, options={"data": {"stripes": 3}}), 0).loaders
    assert [rebuild(pieces, "/loader") for pieces in found] == [
        {"at": [rank, 3]} for rank in range(WORLD)
    ]


def test_I3_another_ranks_loader_state_in_memory_is_verified(agent: AgentEnd) -> None:
    plan = memory_plan(agent)
    flip_bit(agent.table.find(plan.slots)[1], "/loader/at/1")
    with pytest.raises(
        Damaged, match="memory slot of rank 1: /loader/at/1 does not match its checksum"
    ):
        loaders_in(open_snapshot(agent.link, plan))


def test_I3_a_changed_byte_is_damage_by_the_name_of_its_pack(
    stored: tuple[DiskTier, CommitEntry],
) -> None:
    tier, commit = stored
    (pack,) = sorted((Path(tier.root) / "packs").rglob("*.pack"))
    changed = bytearray(pack.read_bytes())
    changed[4096 + 10] ^= 1
    pack.chmod(0o600)
    pack.write_bytes(changed)
    with pytest.raises(Damaged) as caught:
        from_disk(tier, plan_for(commit), 0)
    assert caught.value.path == str(pack.relative_to(tier.root))


@pytest.mark.parametrize("missing", ["step", "generation"])
def test_I1_a_commit_that_is_not_visible_is_no_source(
    stored: tuple[DiskTier, CommitEntry], missing: str
) -> None:
    tier, commit = stored
    plan = plan_for(commit)
    wrong = {"step": 2} if missing == "step" else {"stored_generation": 4}
    fields = {name: getattr(plan, name) for name in plan.__struct_fields__} | wrong
    with pytest.raises(
        Damaged, match=r"^log: the commit of step \d, generation \d, is not visible"
    ):
        from_disk(tier, Plan(**fields), 0)
