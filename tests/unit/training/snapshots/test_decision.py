"""All ranks choose the same action at each boundary, and no checkpoint is forgotten."""

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from tests.rigs.agent_end import HandClock
from unbroken.core.options.intervals import Interval
from unbroken.training.collectives.flags import Flags, as_summands, combine_rows, from_sums
from unbroken.training.snapshots.checkpoint_schedule import CheckpointSchedule
from unbroken.training.snapshots.decision import (
    AFTER_TRAINERS_SAVE,
    BoundaryState,
    SaveRequest,
    Snapshot,
    decide,
)

quick = settings(max_examples=60, derandomize=True, deadline=None)
rarely = st.sampled_from([False, False, False, True])
flags = st.builds(
    Flags, stop=rarely, agent_lost=rarely, memory_deferred=rarely, storage_slow=rarely
)
requests = st.none() | st.builds(SaveRequest, milestone=rarely, wait=rarely, explicit=rarely)
states = st.builds(
    BoundaryState,
    step=st.integers(0, 12),
    is_checkpoint_due=st.booleans(),
    snapshot_every=st.sampled_from([None, "off", 1, 3]),
    is_milestone=rarely,
    is_last=rarely,
    is_put_off=rarely,
    has_flags=st.booleans(),
)
PERSISTED = (Snapshot.PERIODIC, Snapshot.REQUIRED)


def gathered(of_ranks):
    fields = [(field.name, field.type) for field in structs.fields(Flags)]
    return combine_rows(np.array(list(map(structs.astuple, of_ranks)), fields))


def added(of_ranks):
    return from_sums(np.sum(list(map(as_summands, of_ranks)), axis=0).tolist())


@quick
@given(st.randoms(use_true_random=True), st.integers(2, 5))
def test_ranks_with_their_own_clocks_slots_and_agents_choose_alike(dice, world_size):
    clocks = [HandClock() for _ in range(world_size)]
    schedules = [CheckpointSchedule(Interval(seconds=10.0), clock, 0) for clock in clocks]
    for step in range(1, 40):
        of_ranks = []
        for rank, (clock, schedule) in enumerate(zip(clocks, schedules, strict=True)):
            clock.sleep(dice.uniform(0.1, 3))
            own = {name: dice.random() < 0.1 for name in ("agent_lost", "memory_deferred")}
            of_ranks.append(Flags(snapshot_next=not rank and schedule.due_after(step + 1), **own))
            schedule.step_done()
        is_put_off = dice.random() < 0.2
        actions = set()
        for schedule in schedules:
            state = BoundaryState(step, is_checkpoint_due=schedule.due, is_put_off=is_put_off)
            action = decide(state, dice.choice([gathered, added])(of_ranks), None)
            actions.add(action)
            if action.snapshot in PERSISTED:
                dice.choice([schedule.saved, schedule.missed])()
            schedule.due = action.is_next_due
        assert len(actions) == 1


@quick
@given(states, st.lists(flags, min_size=1, max_size=4), requests)
def test_each_single_rank_is_heard(state, of_ranks, request):
    action = decide(state, added(of_ranks), request)
    assert action == decide(state, gathered(of_ranks), request)
    assert action.stops == any(own.stop for own in of_ranks)
    if action.snapshot is Snapshot.MEMORY:
        assert not any(own.agent_lost for own in of_ranks)
        assert state.snapshot_every or not any(own.memory_deferred for own in of_ranks)


@quick
@given(states, flags, requests)
def test_no_checkpoint_is_forgotten(state, combined, request):
    action = decide(state, combined, request)
    if state.is_checkpoint_due:
        assert action.snapshot in PERSISTED or action.is_next_due
    if combined.stop or state.is_last or request not in (None, AFTER_TRAINERS_SAVE):
        assert action.snapshot is Snapshot.REQUIRED
    assert action.request.milestone == (state.is_milestone or bool(request and request.milestone))
    if state.step and action.snapshot in PERSISTED:
        assert action.replaces_agent == combined.agent_lost


def test_only_rank_0_schedules_checkpoints():
    assert not gathered([Flags(), Flags(snapshot_next=True)]).snapshot_next
