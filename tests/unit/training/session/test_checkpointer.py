"""The saves of a run, against an agent's end that commits, fails, stays silent or dies (I4, I9)."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from tests.rigs.agent_end import AgentEnd, HandClock, Said
from tests.rigs.cost_clock import CLOCK
from tests.rigs.idle_drivers import driver_of
from tests.rigs.step_rank import CPU, stack_of
from unbroken.core.errors import GaveUp, SaveFailed, SaveWarning, StepLost, UnbrokenError
from unbroken.core.journal.events import STOPPED
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.limits import MAX_ATTEMPTS
from unbroken.core.options.intervals import Interval
from unbroken.core.ports import position
from unbroken.core.protocol.messages import (
    Committed,
    Failed,
    Journal,
    Message,
    Plan,
    Ready,
    Refuse,
    Status,
    StatusReply,
    Verdict,
)
from unbroken.training.collectives.flags import Flags
from unbroken.training.config import configure
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Applied, Counters
from unbroken.training.run_loop.data.loader import Batches, as_source
from unbroken.training.run_loop.policies.barrier import ask_to_retry
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.session.context import RunContext
from unbroken.training.session.ending import Ending
from unbroken.training.session.generation import Generation
from unbroken.training.snapshots.checkpoint_schedule import CheckpointSchedule, LongEvaluations
from unbroken.training.snapshots.decision import SaveRequest
from unbroken.worker.preempt import EVALUATION_S

STEP = Applied(loss=1.0, loss_bits="0" * 16, status="applied", num_samples=8, units=("0" * 32,))
QUIET, LOST, STOP = Flags(), Flags(agent_lost=True), Flags(stop=True)


def committing(message: Message) -> Iterable[Said]:
    """An agent that makes everything durable at once."""
    if isinstance(message, Ready):
        yield Committed(
            step=message.step,
            generation=message.generation,
            milestone=message.milestone,
            state_root="00",
            seconds=0.0,
        )
    if isinstance(message, Status):
        yield StatusReply(phase="idle", facts={})


class CheckpointerRig:
    """A `Checkpointer` on a small model, with a stand-in for the agent."""

    def __init__(
        self,
        answer: Any = committing,
        interval: str = "1 steps",
        source: str = "fresh",
        step: int = 0,
    ) -> None:
        self.agent = AgentEnd(answer)
        self.clock = HandClock()
        self.extras: dict[str, Any] = {"note": "x"}
        self.counters = Counters(step=step)
        stack = stack_of(nn.Linear(2, 2), held=self.extras)
        data = as_source(Batches(TensorDataset(torch.zeros(8, 2)), global_batch=8))
        self.context = RunContext(
            "run",
            configure(interval, "auto", {"log_to": None}),
            driver_of(LiveState(stack, data, CPU)),
            self.clock,
        )
        self.context.moments["align"] = 1.0
        self.context.connections.link = self.agent.link
        self.second: AgentEnd | None = None
        self.generation = Generation(Plan(generation=2, step=step, source=source), self.counters)
        self.context.record_facts(self.generation.plan)
        self.checkpointer = Checkpointer(
            self.context, self.generation, lambda: Generation(self.reattach(), self.counters)
        )

    def reattach(self) -> Plan:
        if self.second is None:
            raise UnbrokenError("no other agent")
        self.context.connections.link = self.second.link
        return Plan(generation=3, step=0, source="disk")

    def close(self, *timeout_s):
        ending = Ending(self.context.settings, self.context.connections, self.checkpointer, "run")
        ending.close(self.counters.step, *timeout_s)

    def step(self) -> None:
        self.counters.step += 1
        self.checkpointer.stepped(0, STEP, self.clock.now)

    def saved(self, num: int) -> list[tuple[int, bool]]:
        """(step, milestone) of all snapshots so far, of which there must be `num`."""
        ready = self.agent.wait_for(Ready, num) if num else []
        self.agent.link.send(Status())
        self.agent.wait_for(Status)
        assert len([m for m in self.agent.heard if isinstance(m, Ready)]) == num
        return [(r.step, r.milestone) for r in ready]

    def journalled(self) -> list[str]:
        """Names of events and numbers of steps, in order, as the agent heard them until now."""
        found = []
        for message in self.agent.heard:
            for record in message.records if isinstance(message, Journal) else ():
                found.append(
                    record.name
                    if isinstance(record, EventRecord)
                    else str(getattr(record, "step", ""))
                )
        return found


@pytest.fixture
def make_rig() -> Iterator[Callable[..., CheckpointerRig]]:
    made: list[CheckpointerRig] = []

    def new(*args: Any, **options: Any) -> CheckpointerRig:
        made.append(CheckpointerRig(*args, **options))
        return made[-1]

    yield new
    for one in made:
        one.checkpointer.snapshots.close()
        one.agent.close()
        if one.second is not None:
            one.second.close()


def snapshots(clock: HandClock, pace: CheckpointSchedule, length: float, steps: range) -> list[int]:
    """The steps of a run at whose boundary a snapshot is taken: rank 0's word travels with the step
    before.
    """
    taken = []
    for step in steps:
        word = pace.due_after(step + 1)
        clock.sleep(length)
        pace.step_done()
        if pace.due:
            pace.saved()
            taken.append(step)
        pace.due = word
    return taken


def test_steps_are_counted_from_the_runs_beginning_not_from_this_start() -> None:
    clock = HandClock()
    assert not CheckpointSchedule(Interval(steps=4), clock, 6).due
    assert snapshots(clock, CheckpointSchedule(Interval(steps=4), clock, 6), 1.0, range(7, 18)) == [
        8,
        12,
        16,
    ]
    assert snapshots(clock, CheckpointSchedule(Interval(steps=4), clock, 7), 1.0, range(8, 18)) == [
        8,
        12,
        16,
    ], "the very next boundary, too"
    assert snapshots(clock, CheckpointSchedule(Interval(steps=1), clock, 0), 1.0, range(1, 5)) == [
        1,
        2,
        3,
        4,
    ]


@pytest.mark.parametrize("length", [0.1, 0.7, 3.0, 4.9])
def test_no_more_work_than_was_said_lies_between_snapshots_and_not_much_less(length: float) -> None:
    """In seconds, with steps of equal length."""
    clock = HandClock()
    taken = snapshots(
        clock, CheckpointSchedule(Interval(seconds=10), clock, 0), length, range(1, 1000)
    )
    gaps = [(b - a) * length for a, b in pairwise(taken)]
    assert len(gaps) > 7 and max(gaps) <= 10 + 1e-9
    assert min(gaps) >= 10 - 2 * length


def test_steps_longer_than_the_interval_are_all_saved() -> None:
    clock = HandClock()
    taken = snapshots(clock, CheckpointSchedule(Interval(seconds=1), clock, 0), 30.0, range(1, 20))
    assert taken == list(range(taken[0], 20)) and taken[0] <= 3


def test_the_boundary_before_a_long_evaluation_is_kept_once_there_is_a_habit() -> None:
    habit = LongEvaluations()
    for step in (99, 99, 199):
        assert not any(habit.expected_after(boundary) for boundary in range(400))
        habit.took(EVALUATION_S, step)
    assert [boundary for boundary in range(1000) if habit.expected_after(boundary)] == [299]
    habit.took(EVALUATION_S, 299)
    assert [boundary for boundary in range(1000) if habit.expected_after(boundary)] == [399]
    habit.took(EVALUATION_S - 0.1, 350)
    assert habit.expected_after(399), "short ones are never cut"


def test_with_two_long_evaluations_ten_steps_apart_the_next_one_finds_a_snapshot(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(interval="1000 steps")
    asked = []
    for step in range(1, 40):
        # Said with this step, for the boundary after it.
        asked.append((step + 1, one.checkpointer.flags(False).snapshot_next))
        one.step()
        if step % 10 == 0:
            one.checkpointer.tuner.evaluations.took(EVALUATION_S, one.counters.step - 1)
    assert [boundary for boundary, is_due in asked if is_due] == [29, 39]


def test_one_long_step_is_remembered_for_a_while_and_then_forgotten() -> None:
    clock = HandClock()
    pace = CheckpointSchedule(Interval(seconds=100), clock, 0)
    clock.sleep(60)
    pace.step_done()
    pace.saved()
    assert pace.due_after(2), "another such step would be too much"
    clock.sleep(0.1)
    pace.step_done()
    assert pace.due_after(3), "and may come at any time"
    for _ in range(20):
        clock.sleep(0.1)
        pace.step_done()
    pace.saved()
    assert not pace.due_after(22)


# -- when ------------------------------------------------------------------------------------------


def test_the_initial_state_is_saved_and_a_resumed_step_is_not_saved_again(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    born = make_rig(interval="100 steps")
    assert not born.checkpointer.boundary(QUIET, last=False)
    assert born.saved(1) == [(0, False)]
    resumed = make_rig(interval="100 steps", source="disk", step=7)
    resumed.close()
    assert resumed.saved(0) == []


@pytest.mark.checkpoints_only
def test_rank_0s_word_decides_about_the_boundary_after_next(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(interval="3 steps")
    words, taken = [], []
    for step in range(1, 8):
        word = one.checkpointer.flags(False)
        words.append(word.snapshot_next)
        one.step()
        before = len([m for m in one.agent.heard if isinstance(m, Ready)])
        one.checkpointer.boundary(word, last=False)
        one.agent.link.send(Status())
        one.agent.wait_for(Status, step)
        if len([m for m in one.agent.heard if isinstance(m, Ready)]) > before:
            taken.append(step)
    assert words == [False, True, False, False, True, False, False]
    assert taken == [3, 6]


@pytest.mark.checkpoints_only
def test_another_rank_than_0_decides_nothing(make_rig: Callable[..., CheckpointerRig]) -> None:
    one = make_rig()
    one.context.exchange.rank = 1
    other = Checkpointer(one.context, one.generation, one.reattach)
    assert other.flags(True) == Flags(
        stop=True, snapshot_next=False, memory_deferred=True, early_deferred=True
    )


@pytest.mark.parametrize(
    ("told", "last", "stops"),
    [(STOP, False, True), (QUIET, True, False)],
)
def test_a_request_to_stop_and_the_last_step_are_saved_whatever_the_interval(
    make_rig: Callable[..., CheckpointerRig], told: Flags, last: bool, stops: bool
) -> None:
    one = make_rig(interval="100 steps")
    one.step()
    assert one.checkpointer.boundary(told, last=last) is stops
    assert one.saved(1) == [(1, False)]


@pytest.mark.checkpoints_only
def test_requests_to_save_are_merged_and_served_at_the_next_boundary(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(interval="100 steps")
    one.step()
    one.checkpointer.request(SaveRequest(milestone=True))
    one.checkpointer.request(SaveRequest(wait=True))
    assert one.saved(0) == []
    one.checkpointer.boundary(QUIET, last=False)
    one.step()
    one.checkpointer.boundary(QUIET, last=False)
    assert one.saved(1) == [(1, True)]


def test_a_step_is_saved_once_but_a_milestone_of_it_again(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    one.step()
    for milestone in (False, False, True):
        one.checkpointer.save(SaveRequest(milestone=milestone, wait=True))
    one.close()
    assert one.saved(2) == [(1, False), (1, True)]


# -- what goes wrong -------------------------------------------------------------------------------


def test_I9_each_failure_is_one_warning_and_what_was_overtaken_is_no_failure(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    def answer(message: Message) -> Iterable[Said]:
        if isinstance(message, Ready):
            yield Failed(
                step=message.step, generation=2, text="no space", superseded=message.step == 2
            )

    one = make_rig(answer)
    with pytest.warns(SaveWarning) as caught:
        for number in range(1, 4):
            one.step()
            one.checkpointer._schedule.due = True
            one.checkpointer.boundary(QUIET, last=False)
            one.agent.wait_for(Ready, number)
        one.checkpointer.boundary(QUIET, last=False)
    assert [str(w.message) for w in caught] == [
        f"checkpoint of step {n} not saved, training continues: no space" for n in (1, 3)
    ]
    assert [failed.step for failed in one.agent.link.superseded] == [2]


def test_I9_a_save_that_is_waited_for_raises_the_cause(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    def answer(message: Message) -> Iterable[Said]:
        if isinstance(message, Ready):
            yield Failed(step=message.step, generation=2, text="OSError: no space")
        if isinstance(message, Status):
            yield StatusReply(phase="idle", facts={})

    one = make_rig(answer)
    one.step()
    with (
        pytest.warns(SaveWarning),
        pytest.raises(SaveFailed, match="step 1 was not saved: OSError: no space"),
    ):
        one.checkpointer.save(SaveRequest(wait=True))


@pytest.mark.filterwarnings("ignore:no agent could be started")
def test_I9_a_save_that_is_waited_for_and_could_not_even_begin_raises_too(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    """An older checkpoint that is durable must not stand in for it."""
    one = make_rig()
    one.step()
    one.checkpointer.save(SaveRequest(wait=True))
    one.agent.hang_up()
    with pytest.warns(SaveWarning, match="agent has gone"):
        one.step()
    with (
        pytest.warns(SaveWarning, match="no snapshot at step 2"),
        pytest.raises(SaveFailed, match=r"step 2"),
    ):
        one.checkpointer.save(SaveRequest(wait=True))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SaveWarning)
        one.checkpointer.save(SaveRequest())


def test_I9_an_unstorable_value_costs_automatic_snapshots_and_ends_only_a_save_that_was_asked_for(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    one.step()
    one.extras["note"] = print
    with pytest.warns(
        SaveWarning, match=r"no snapshot at step 1, training continues: .*held.*note"
    ) as caught:
        one.checkpointer.boundary(QUIET, last=True)
    assert len(caught) == 1
    with pytest.raises(TypeError, match=r"held.*note"):
        one.checkpointer.save(SaveRequest())
    one.extras["note"] = "y"
    one.checkpointer.save(SaveRequest(wait=True))
    assert one.saved(1) == [(1, False)]
    assert [name for name in one.journalled() if name != "caught_up"] == [
        "1",
        "save_failed",
        "captured",
    ]


@pytest.mark.filterwarnings("ignore:no agent could be started")
def test_I9_closing_waits_for_the_last_snapshot_and_says_what_was_not_saved(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    one.step()
    one.close()
    assert one.saved(1) == [(1, False)]
    lost = make_rig()
    lost.step()
    lost.agent.hang_up()
    with (
        pytest.warns(SaveWarning, match="no snapshot at step 1"),
        pytest.raises(GaveUp, match="its last step is not saved"),
    ):
        lost.close()


def test_a_run_resumed_from_memory_is_durable_before_it_closes(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    """The step it came from may be in memory only: nobody has seen its commit yet."""
    # Sent once, as an agent does: a repeat could add a later warning.
    news = iter([Failed(step=4, generation=1, text="no space")])

    def answer(message: Message) -> Iterable[Said]:
        if isinstance(message, Status):
            yield StatusReply(phase="draining", facts={"last_committed": 3})
            yield from news

    one = make_rig(answer, source="memory", step=4)
    with pytest.warns(SaveWarning), pytest.raises(GaveUp, match="step 4 was not saved: no space"):
        one.close(5.0)


# -- another agent ---------------------------------------------------------------------------------


def test_I9_a_lost_agent_is_replaced_when_a_snapshot_is_due_and_hears_what_is_not_covered(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(interval="100 steps")
    one.checkpointer.boundary(QUIET, last=False)
    second = AgentEnd(committing)
    joined = []

    def reattach() -> Plan:
        joined.append(one.counters.step)
        one.context.connections.link = second.link
        return Plan(generation=3, step=0, source="disk")

    one.reattach = reattach
    one.step()
    one.agent.hang_up()
    with pytest.warns(SaveWarning, match="another agent is started after this step"):
        one.step()
    assert one.checkpointer.flags(False).agent_lost
    one.checkpointer.boundary(LOST, last=False)
    assert joined == [], "not before it is needed"
    one.checkpointer._schedule.due = True
    position[1] = 2
    one.checkpointer.boundary(LOST, last=False)
    assert (joined, one.checkpointer.generation, position[1]) == ([2], 3, 3)
    (ready,) = second.wait_for(Ready)
    assert (ready.step, ready.generation) == (2, 3)
    steps = [
        r.step for m in second.wait_for(Journal) for r in m.records if isinstance(r, StepRecord)
    ]
    assert steps == [1, 2]
    one.close()
    second.close()


def dying(message: Message) -> Iterable[Said]:
    """An agent that has a snapshot and will die before anything of it is on disk."""
    if isinstance(message, Status):
        yield StatusReply(phase="draining", facts={})


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
@pytest.mark.parametrize("moment", ["before", "while it is written"])
@pytest.mark.parametrize("is_asked", [False, True])
def test_I9_a_save_that_is_waited_for_outlives_the_agent(
    make_rig: Callable[..., CheckpointerRig], moment: str, is_asked: bool
) -> None:
    """In the loop, where it is asked for and comes at the boundary, and outside."""
    one = make_rig(committing if moment == "before" else dying)
    one.second = AgentEnd(committing)
    one.step()
    threading.Timer(0.2, one.agent.hang_up).start() if moment != "before" else one.agent.hang_up()
    if is_asked:
        one.checkpointer.request(SaveRequest(milestone=True, wait=True))
        one.checkpointer.boundary(QUIET, last=False)
    else:
        one.checkpointer.save(SaveRequest(milestone=True, wait=True))
    (ready,) = one.second.wait_for(Ready)
    assert (ready.step, ready.generation, ready.milestone) == (1, 3, True)
    assert one.context.connections.link.has_committed(1, True)
    one.step()
    one.checkpointer._schedule.due = True
    one.checkpointer.boundary(QUIET, last=False)
    assert [r.step for r in one.second.wait_for(Ready, 2)] == [1, 2], "and the run goes on with it"


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_I9_a_stop_outlives_an_agent_that_dies_after_the_last_look(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(dying, interval="100 steps")
    one.second = AgentEnd(committing)
    one.step()
    assert one.checkpointer.boundary(STOP, last=False)
    one.agent.hang_up()
    one.checkpointer.stopped(STOPPED.record(1, {"signal": "SIGTERM"}))
    (ready,) = one.second.wait_for(Ready)
    assert ready.step == 1
    one.close()
    told = [
        r
        for m in one.second.heard
        if isinstance(m, Journal)
        for r in m.records
        if isinstance(r, EventRecord)
    ]
    assert [(r.name, r.step) for r in told if r.name == "stopped"] == [("stopped", 1)]


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
@pytest.mark.parametrize("is_taken", [False, True])
def test_I9_closing_alone_outlives_the_agent(
    make_rig: Callable[..., CheckpointerRig], is_taken: bool
) -> None:
    """After a `break`, or between the last look and closing."""
    one = make_rig(interval="100 steps")
    one.second = AgentEnd(committing)
    one.step()
    if is_taken:
        one.agent._answer = dying
        one.checkpointer.snapshot(milestone=False, wait_s=1.0)
    one.agent.hang_up()
    one.close()
    assert [r.step for r in one.second.wait_for(Ready)] == [1]


def test_I9_what_is_durable_is_not_saved_again_because_the_agent_has_gone(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    one.second = AgentEnd(committing)
    one.step()
    one.checkpointer.save(SaveRequest(wait=True))
    one.agent.hang_up()
    one.close()
    assert one.second.heard == []


def test_I9_when_no_agent_can_be_started_training_goes_on_and_tries_again(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    tried = []

    def reattach() -> Plan:
        tried.append(1)
        raise UnbrokenError("no memory")

    one.reattach = reattach
    one.agent.hang_up()
    for number in (1, 2):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            one.step()
            one.checkpointer._schedule.due = True
            assert not one.checkpointer.boundary(LOST, last=False)
        assert len(tried) == number
        assert any(
            "no agent could be started, nothing is saved for now: no memory" in str(w.message)
            for w in caught
        )
    assert one.checkpointer.generation == 2


# -- retry -----------------------------------------------------------------------------------------


def test_I8_a_refused_step_is_asked_about_and_not_tried_for_ever(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig(
        lambda m: (
            [Verdict(retry=True, attempt=m.attempt + 1, reason="")] if isinstance(m, Refuse) else []
        )
    )
    attempt = 0
    for expected in range(1, MAX_ATTEMPTS):
        attempt = ask_to_retry(
            one.context.connections, 2, 5, attempt, RuntimeError("x" * 5000)
        ).attempt
        assert attempt == expected
    refused = one.agent.wait_for(Refuse, MAX_ATTEMPTS - 1)
    assert {(r.generation, r.step, r.rank) for r in refused} == {(2, 5, 0)}
    assert all(len(r.reason) <= 1000 for r in refused)
    with pytest.raises(StepLost, match=f"step 5 was refused {MAX_ATTEMPTS} times in place: y"):
        ask_to_retry(one.context.connections, 2, 5, attempt, RuntimeError("y"))


# -- the start -------------------------------------------------------------------------------------


@pytest.mark.checkpoints_only
def test_the_start_reserves_memory_and_is_the_first_line_of_the_journal(
    make_rig: Callable[..., CheckpointerRig],
) -> None:
    one = make_rig()
    slot_bytes = one.checkpointer.reserve(0).snapshot_bytes // 2
    one.checkpointer.journal.start()
    assert slot_bytes == one.agent.table.need(0, 4096, 2)[0].size_bytes
    one.checkpointer.journal.add_event(STOPPED.record(0, {"signal": "SIGTERM"}))
    one.agent.link.send(Status())
    one.agent.wait_for(Status)
    one.agent.wait_for(Status, 2)
    assert one.journalled() == ["start", "stopped"]


def test_a_snapshot_stays_due_while_no_slot_is_free(
    make_rig: Callable[..., CheckpointerRig], monkeypatch: pytest.MonkeyPatch
) -> None:
    one = make_rig(interval="2 steps")
    monkeypatch.setattr(one.checkpointer.snapshots.slots, "has_room", lambda: False)
    assert one.checkpointer.flags(False).snapshot_next


def test_a_missed_snapshot_is_taken_as_soon_as_there_is_room() -> None:
    schedule = CheckpointSchedule(Interval(steps=100), HandClock(), 0)
    schedule.missed()
    assert not schedule.catch_up(due=True, has_room=False)
    assert schedule.catch_up(due=False, has_room=True)
    schedule.saved()
    assert schedule.is_behind and not schedule.catch_up(due=False, has_room=True)
    assert schedule.catch_up(due=True, has_room=True)
    schedule.saved()
    assert not schedule.is_behind


@pytest.mark.checkpoints_only
def test_auto_lengthens_the_interval_and_journals_why(
    make_rig: Callable[..., CheckpointerRig], monkeypatch: pytest.MonkeyPatch
) -> None:
    one = make_rig(interval="Auto", source="disk", step=10_000)  # two restarts in 10,000 s
    pieces = one.context.live.stored_pieces
    monkeypatch.setattr(CLOCK, "reading_s", 0.0)
    monkeypatch.setattr(
        one.context.live, "stored_pieces", lambda at, **_: CLOCK.advance(0.01) or pieces(at)
    )
    taken = []
    for _ in range(40):
        flags = one.checkpointer.flags(False)
        CLOCK.advance(1)
        one.clock.sleep(1)
        one.step()
        one.checkpointer.boundary(flags, last=False)
        taken += [one.counters.step] * (one.checkpointer.num_unsaved == 0)
    one.saved(len(taken))
    records = [
        record
        for message in one.agent.heard
        if isinstance(message, Journal)
        for record in message.records
    ]
    (change,) = [
        record.facts
        for record in records
        if isinstance(record, EventRecord) and record.name == "retuned"
    ]
    assert change["interval_s"] == pytest.approx((2 * 0.01 * 5000) ** 0.5, rel=0.02)
    assert (
        change["forecast_loss"] == pytest.approx(0.002, rel=0.02) and "measured" in change["reason"]
    )
    assert taken[-1] - taken[-2] in (9, 10)
