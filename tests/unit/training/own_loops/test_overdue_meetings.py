"""Quiet steps that have become slow end early, at the same step on all ranks."""

import contextlib
import random
import signal
from unittest import mock

import pytest
import torch
from torch.distributed import HashStore

import unbroken
from tests.rigs.journals import events
from tests.rigs.short_steps import meet_every
from tests.rigs.tiny_run import end_agent
from unbroken.core.ports import COST_CLOCK, SystemClock
from unbroken.training.own_loops import step_queue
from unbroken.training.own_loops.overdue_meeting import OverdueMeeting
from unbroken.training.session import interval_tuner

LAST_MEETING, PLANNED, NUM_RANKS = 10, 60, 3


def meetings(overdue_from, order, store=None):
    """Return each rank's next meeting, if they finish their steps in the order of `order`."""
    store = store or HashStore()
    ranks = [OverdueMeeting(store, NUM_RANKS, LAST_MEETING) for _ in overdue_from]
    steps, found = [LAST_MEETING] * NUM_RANKS, [PLANNED] * NUM_RANKS
    while running := [rank for rank in range(NUM_RANKS) if steps[rank] + 1 < found[rank]]:
        rank = order(running, steps)
        steps[rank] += 1
        if steps[rank] >= overdue_from[rank]:
            found[rank] = min(found[rank], ranks[rank].after(steps[rank]) or PLANNED)
            assert found[rank] > steps[rank]
    return found


def in_step(running, steps):
    return min(running, key=steps.__getitem__)


def test_ranks_in_step_meet_two_steps_after_the_last_has_noticed():
    assert meetings([20, 20, 20], in_step) == [22] * 3
    assert meetings([20, 21, 20], in_step) == [23] * 3


def test_a_rank_that_is_never_overdue_keeps_the_planned_meeting_for_all():
    assert meetings([20, PLANNED, 20], in_step) == [PLANNED] * 3


def test_they_agree_however_far_one_is_ahead():
    dice, agreed = random.Random(0), set()
    for _ in range(300):
        speeds = [dice.random() + 0.1 for _ in range(NUM_RANKS)]

        def order(running, _, speeds=speeds):
            return dice.choices(running, [speeds[rank] for rank in running])[0]

        (step,) = set(meetings([dice.randrange(11, 40) for _ in speeds], order))
        agreed.add(step)
    assert min(agreed) < 30 and PLANNED in agreed


def test_a_lost_store_keeps_the_planned_meeting():
    store = mock.Mock(**{"compare_set.side_effect": RuntimeError("connection reset")})
    assert meetings([20, 20, 20], in_step, store) == [PLANNED] * 3
    assert store.compare_set.call_count == NUM_RANKS


class TickingClock(SystemClock):
    """Each reading takes a moment, because steps are short only if their records cost time."""

    now_s = 0.0

    def monotonic(self):
        self.now_s += 1e-6
        return self.now_s


@pytest.fixture
def train(directory, monkeypatch):
    """Returns a function that trains on a simulated clock, and lists the meetings."""
    limits = interval_tuner.MAX_QUIET_S, step_queue.OVERDUE_S
    meet_every(monkeypatch, 50)
    monkeypatch.setattr(interval_tuner, "MAX_QUIET_S", limits[0])
    monkeypatch.setattr(step_queue, "OVERDUE_S", limits[1])
    clock = TickingClock()
    monkeypatch.setattr("unbroken.training.own_loops.own_loop.SystemClock", lambda: clock)
    monkeypatch.setattr(COST_CLOCK, "monotonic", clock.monotonic)

    def run_steps(step_s, stop_in=0):
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = unbroken.follow(directory, model=model, optimizer=optimizer, lose_at_most="1h")
        met = []
        with contextlib.closing(run), contextlib.suppress(SystemExit):
            for index in run.steps(150):
                clock.now_s += step_s(index + 1)
                if index + 1 == stop_in:
                    signal.raise_signal(signal.SIGTERM)
                optimizer.step()
                run.step(0.0)
                if not run._loop.was_quiet:
                    met.append(index + 1)
        return [step for step in met if step > 10]

    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    yield run_steps
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_steps_that_keep_their_speed_meet_as_planned(train):
    first, *later = train(lambda step: 0.005)
    assert later == [first + 50]


def test_slow_steps_all_meet_and_a_single_pause_costs_one_meeting(train):
    met = train(lambda step: 3 if step == 20 or step >= 140 else 0.005)
    assert met[0] == 21 and met[1] > 22
    assert met[-9:] == [141, *range(143, 151)]


@pytest.mark.parametrize("stop_in", [70, 73])
def test_a_stop_waits_for_at_most_one_more_slow_step(train, directory, stop_in):
    train(lambda step: 3 if step >= 70 else 0.005, stop_in)
    end_agent(directory)  # it may write the event after the commit
    assert [event.step for event in events(directory, "stopped")] == [max(71, stop_in)]
