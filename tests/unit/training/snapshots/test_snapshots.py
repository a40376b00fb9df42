"""Snapshotter into real memory slots: the newest whole one is never given up, and nothing that goes
wrong ends training (I4, I9).
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator

import pytest
import torch

from tests.rigs.agent_end import AgentEnd, HandClock
from tests.rigs.snapshotters import snapshotter
from unbroken.core.errors import SaveWarning
from unbroken.core.limits import MILESTONE_WAIT_S
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Committed, Error, Failed, NeedSlots, Ready
from unbroken.snapshot.capture import copying
from unbroken.snapshot.capture.copying import plan_slot
from unbroken.snapshot.slots import Slot, slot_bytes
from unbroken.state.tree import Item, flatten
from unbroken.training.snapshots.snapshotter import Snapshotter, Taken


@pytest.fixture
def agent() -> Iterator[AgentEnd]:
    made = AgentEnd()
    yield made
    made.close()


@pytest.fixture
def snapshots(agent: AgentEnd) -> Iterator[Snapshotter]:
    made = snapshotter(agent.link, HandClock(), 0, 1, 2)
    yield made
    made.close()


def state(value: float, numel: int = 100) -> list[Item]:
    return flatten({"w": torch.full((numel,), value)}, "/s")


def slot_of(agent: AgentEnd, number: int) -> Slot:
    """The agent's view of the slot that was announced."""
    return agent.table.need(0, 4096, 2)[number]


def value_in(slot: Slot) -> float:
    (placed,) = [p for p in slot.index().pieces if p.piece.pointer == "/s/w"]
    data = slot.data()
    try:
        return float(
            torch.frombuffer(
                bytearray(data[placed.offset : placed.offset + placed.size_bytes]),
                dtype=torch.float32,
            )[-1]
        )
    finally:
        data.release()


def test_I4_a_snapshot_is_announced_when_it_is_whole(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    taken = snapshots.take(state(3.0), 7, milestone=True, wait_s=0.0)
    assert taken == Taken(
        7,
        0.0,
        0.0,
        slot_bytes(
            plan_slot(state(3.0), generation=2, step=7, rank=0, world_size=1, milestone=True)
        ),
    )
    (ready,) = agent.wait_for(Ready)
    assert (ready.generation, ready.step, ready.rank, ready.milestone) == (2, 7, 0, True)
    slot = slot_of(agent, ready.slot)
    assert (slot.state, slot.stamp, slot.milestone, value_in(slot)) == (
        "ready",
        (2, 7, 0, 1),
        True,
        3.0,
    )


def test_I4_two_slots_take_turns_and_the_older_one_is_overwritten(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    for step in range(1, 6):
        assert snapshots.slots.has_room()
        assert snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0)
    ready = agent.wait_for(Ready, 5)
    assert len({(r.slot, r.step % 2) for r in ready}) == 2
    assert sorted(value_in(slot_of(agent, n)) for n in range(2)) == [4.0, 5.0]
    assert len(agent.wait_for(NeedSlots)) == 1, "slots are asked for once"


def test_I4_I9_a_slot_that_is_being_written_to_disk_is_waited_for_then_passed_over(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    clock = HandClock()
    snapshots._clock = snapshots.slots._clock = clock
    for step in (1, 2):
        snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0)
    agent.wait_for(Ready, 2)
    first, second = slot_of(agent, 0), slot_of(agent, 1)
    assert first.hold(2, 1) and second.hold(2, 2)
    assert not snapshots.slots.has_room()
    began = clock.now
    with pytest.warns(
        SaveWarning, match="no snapshot at step 3: the one before is still being written"
    ) as caught:
        assert snapshots.take(state(3.0), 3, milestone=False, wait_s=1.5) is None
    assert len(caught) == 1
    assert 1.5 <= clock.now - began < 1.6, "as long as was said, no longer"
    assert (value_in(first), value_in(second)) == (1.0, 2.0)
    first.release()
    assert snapshots.slots.has_room()
    assert snapshots.take(state(4.0), 4, milestone=False, wait_s=0.0)
    assert (value_in(first), value_in(second)) == (4.0, 2.0)


@pytest.mark.parametrize("fate", ["committed", "failed", "overtaken"])
def test_I9_a_milestone_is_not_overwritten_before_it_is_known_what_became_of_it(
    agent: AgentEnd, snapshots: Snapshotter, fate: str
) -> None:
    """The agent is busy and has not held it yet: newer snapshots take the other slot until it is
    told.
    """
    snapshots.take(state(1.0), 1, milestone=True, wait_s=0.0)
    for step in (2, 3, 4):
        assert snapshots.slots.has_room()
        assert snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0)
    agent.wait_for(Ready, 4)
    assert sorted(value_in(slot_of(agent, n)) for n in range(2)) == [1.0, 4.0]
    if fate == "committed":
        agent.tell(Committed(step=1, generation=2, milestone=True, state_root="", seconds=0.0))
    else:
        agent.tell(
            Failed(step=1, generation=2, milestone=True, text="no", superseded=fate == "overtaken")
        )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SaveWarning)
        snapshots.slots.link.poll()
    assert snapshots.take(state(5.0), 5, milestone=False, wait_s=0.0)
    assert sorted(value_in(slot_of(agent, n)) for n in range(2)) == [4.0, 5.0]


def test_a_candidate_for_keep_best_survives_an_agent_that_is_late(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    """The agent still holds step 1 and has not seen step 2, whose slot is therefore the only one
    that step 3 could take.
    """
    snapshots.slots._persists_all = True
    for step in (1, 2):
        snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0)
    first, second = (slot_of(agent, ready.slot) for ready in agent.wait_for(Ready, 2))
    assert first.hold(2, 1)
    with pytest.warns(SaveWarning, match="no snapshot at step 3"):
        assert snapshots.take(state(3.0), 3, milestone=False, wait_s=1.0) is None
    first.release()
    agent.tell(Committed(step=1, generation=2, milestone=False, state_root="", seconds=0.0))
    assert snapshots.take(state(3.0), 3, milestone=False, wait_s=20.0)
    assert (value_in(first), value_in(second)) == (3.0, 2.0)


def test_I11_a_milestone_of_which_nothing_is_told_is_given_up_at_last(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    """Another rank has none of it, so there is nothing to be told: this rank must not stand in the
    way of the next snapshot.
    """
    clock = HandClock()
    snapshots._clock = snapshots.slots._clock = clock
    snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
    snapshots.take(state(2.0), 2, milestone=True, wait_s=0.0)
    (first, _) = agent.wait_for(Ready, 2)
    assert slot_of(agent, first.slot).hold(2, 1)
    assert not snapshots.slots.has_room()
    with pytest.warns(SaveWarning, match="no snapshot at step 3"):
        assert snapshots.take(state(3.0), 3, milestone=False, wait_s=1.0) is None
    clock.sleep(MILESTONE_WAIT_S)
    assert snapshots.slots.has_room()
    assert snapshots.take(state(4.0), 4, milestone=False, wait_s=0.0)


def test_I4_the_only_whole_snapshot_is_not_given_up_while_the_other_slot_is_unusable(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
    agent.wait_for(Ready)
    other = next(slot for slot in (slot_of(agent, 0), slot_of(agent, 1)) if not slot.is_ready)
    other._words[6] = 1  # held
    assert not snapshots.slots.has_room()
    with pytest.warns(SaveWarning, match="step 2"):
        assert snapshots.take(state(2.0), 2, milestone=False, wait_s=0.0) is None


def test_a_state_that_has_grown_gets_larger_slots_with_room_to_spare(
    agent: AgentEnd, snapshots: Snapshotter
) -> None:
    snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
    old = slot_of(agent, 0).size_bytes
    assert snapshots.take(state(2.0, 100_000), 2, milestone=False, wait_s=0.0)
    agent.wait_for(Ready, 2)
    assert old < 400_000 < slot_of(agent, 0).size_bytes
    assert snapshots.take(state(3.0, 100_500), 3, milestone=False, wait_s=0.0)
    agent.wait_for(Ready, 3)
    assert len(agent.wait_for(NeedSlots, 2)) == 2, "a little more needs no new ones"


@pytest.mark.parametrize("when", ["before", "when it is told"])
def test_I9_an_agent_that_has_gone_costs_the_snapshot_and_one_warning(
    agent: AgentEnd, snapshots: Snapshotter, when: str
) -> None:
    if when != "before":
        snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
        agent.wait_for(Ready)
    agent.hang_up()
    with pytest.warns(
        SaveWarning, match="no snapshot at step 2, training continues: .*gone"
    ) as caught:
        assert snapshots.take(state(2.0), 2, milestone=False, wait_s=0.0) is None
    assert len(caught) == 1


@pytest.mark.parametrize("kind", ["UnbrokenError", "OSError", "Fenced"])
def test_I9_memory_that_cannot_be_had_costs_the_snapshot_and_one_warning(kind: str) -> None:
    refusing = AgentEnd()
    refusing._slots = lambda message: [
        Error(kind=kind, text="needs 3 bytes, 2 are available", code=1)
    ]  # type: ignore[method-assign]
    snapshots = snapshotter(refusing.link, SystemClock(), 0, 1, 0)
    with pytest.warns(SaveWarning, match="no snapshot at step 1.*needs 3 bytes"):
        assert snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0) is None
    refusing.close()


def test_I9_another_agent_gives_slots_of_its_own(agent: AgentEnd, snapshots: Snapshotter) -> None:
    snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
    agent.hang_up()
    second = AgentEnd()
    snapshots.move(second.link, 3)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert snapshots.take(state(2.0), 2, milestone=False, wait_s=0.0)
    (ready,) = second.wait_for(Ready)
    assert (ready.generation, value_in(slot_of(second, ready.slot))) == (3, 2.0)
    second.close()


def test_no_descriptor_is_left_behind(agent: AgentEnd) -> None:
    before = len(os.listdir("/proc/self/fd"))
    snapshots = snapshotter(agent.link, HandClock(), 0, 1, 0)
    for step, numel in enumerate((10, 100_000, 300_000)):
        assert snapshots.take(state(1.0, numel), step, milestone=False, wait_s=0.0)
    agent.wait_for(Ready, 3)
    snapshots.close()
    agent.table.sweep([], 0)
    assert len(os.listdir("/proc/self/fd")) == before


CHANGES = {
    "shape": {"w": torch.ones(25, 4)},
    "dtype": {"w": torch.ones(100, dtype=torch.int32)},
    "appears": {"w": torch.ones(100), "v": torch.ones(3)},
    "goes": {},
    "renamed": {"v": torch.ones(100)},
}


@pytest.mark.parametrize("changed", CHANGES.values(), ids=CHANGES)
def test_a_layout_lasts_until_the_structure_changes(agent, snapshots, monkeypatch, changed):
    planned = []
    monkeypatch.setattr(
        copying, "plan_slot", lambda items, **more: planned.append(1) or plan_slot(items, **more)
    )
    for step in (1, 2, 3):
        snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0)
    assert len(planned) == 1
    items = flatten(changed, "/s")
    snapshots.take(items, 4, milestone=False, wait_s=0.0)
    slot = slot_of(agent, agent.wait_for(Ready, 4)[-1].slot)
    assert len(planned) == 2 and slot.index() == plan_slot(items, generation=2, step=4)


def test_a_value_that_changes_only_its_length_gets_a_new_place(agent, snapshots):
    for step, text in enumerate(["a", "b" * 100]):
        items = flatten({"text": text, "w": torch.full((9,), 7.0)}, "/s")
        snapshots.take(items, step, milestone=False, wait_s=0.0)
    slot = slot_of(agent, agent.wait_for(Ready, 2)[-1].slot)
    assert slot.index() == plan_slot(items, generation=2, step=1) and value_in(slot) == 7.0


def remember(snapshots, step):
    return snapshots.take(state(float(step)), step, milestone=False, wait_s=0.0, memory_only=True)


def test_memory_snapshots_share_one_slot_until_the_checkpoint_in_the_other_is_written(
    agent, snapshots
):
    snapshots.take(state(1.0), 1, milestone=False, wait_s=0.0)
    assert remember(snapshots, 2)
    first, second = (slot_of(agent, ready.slot) for ready in agent.wait_for(Ready, 2))
    assert not snapshots.has_spare_slot() and not remember(snapshots, 3), (
        "the agent has not even seen the checkpoint"
    )
    first.hold(2, 1)
    assert snapshots.has_spare_slot() and remember(snapshots, 3)
    assert (value_in(first), value_in(second)) == (1.0, 3.0)
    agent.tell(Committed(step=1, generation=2, milestone=False, state_root="", seconds=0.0))
    agent.link.poll()
    assert not snapshots.has_spare_slot(), "step 3 must now get the time to be copied to a peer"
    assert snapshots.take(state(4.0), 4, milestone=False, wait_s=0.0), (
        "but no checkpoint waits for that"
    )


def test_the_agents_cpu_time_is_counted_once(agent, snapshots):
    agent.table.charge(5.0)
    remember(snapshots, 1)
    agent.table.charge(0.25)
    assert [snapshots.take_hidden_cost().cpu_s for _ in range(2)] == [0.25, 0.0]
