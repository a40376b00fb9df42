"""The page between a rank and its agent: what is written there is read there, and nothing a rank
writes harms the reader.
"""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Iterator

import pytest
from coverage.tracer import CTracer

from unbroken.agent.heartbeat import HEAD_BYTES, NUM_TIMES, Heartbeat, HeartbeatPage, Phase
from unbroken.core.limits import PULSE_BYTES

now = [0.0]


@pytest.fixture
def page() -> Iterator[HeartbeatPage]:
    made = HeartbeatPage(1)
    yield made
    made.close()


@pytest.fixture
def heartbeat(page: HeartbeatPage) -> Iterator[Heartbeat]:
    now[0] = 100.0
    made = Heartbeat(lambda: now[0])
    made.attach(page.fd)
    yield made
    made.detach()


def step(heartbeat: Heartbeat, number: int, seconds: float) -> None:
    heartbeat.begin(number)
    heartbeat.mark(Phase.DATA, 2)
    heartbeat.mark(Phase.UNIT, 2)
    now[0] += seconds
    heartbeat.mark(Phase.COLLECTIVE)
    heartbeat.mark(Phase.UPDATE)
    heartbeat.done()


def test_what_a_rank_marks_is_read(page: HeartbeatPage, heartbeat: Heartbeat) -> None:
    assert page.read().phase == Phase.OUTSIDE
    heartbeat.begin(7)
    heartbeat.mark(Phase.UNIT, 5)
    first = page.read()
    assert (first.phase, first.step, first.unit, first.steps) == (Phase.UNIT, 7, 5, 0)
    heartbeat.mark(Phase.UNIT, 5)
    assert page.read().marks == first.marks + 1, "the same place again is progress"


def test_times_are_those_of_the_last_steps(page: HeartbeatPage, heartbeat: Heartbeat) -> None:
    for number in range(1, NUM_TIMES + 4):
        step(heartbeat, number, float(number))
    reading = page.read()
    assert reading.steps == NUM_TIMES + 3
    assert sorted(reading.times) == [float(n) for n in range(4, NUM_TIMES + 4)]


def test_evaluations_and_saves_are_not_the_steps_time_and_the_place_before_comes_back(
    page: HeartbeatPage, heartbeat: Heartbeat
) -> None:
    heartbeat.begin(1)
    heartbeat.mark(Phase.UNIT, 3)
    now[0] += 1.0
    with heartbeat.within(Phase.EVAL):
        assert page.read().phase == Phase.EVAL
        now[0] += 50.0
    assert (page.read().phase, page.read().unit) == (Phase.UNIT, 3)
    heartbeat.done()
    assert page.read().times == (1.0,)


def test_an_error_leaves_the_place_as_well(page: HeartbeatPage, heartbeat: Heartbeat) -> None:
    heartbeat.mark(Phase.BODY)
    with pytest.raises(ValueError, match="x"), heartbeat.within(Phase.SAVE):
        raise ValueError("x")
    assert page.read().phase == Phase.BODY


def test_a_tracer_is_seen_at_the_next_step(page: HeartbeatPage, heartbeat: Heartbeat) -> None:
    before = sys.gettrace()
    sys.settrace(lambda *_: None)
    try:
        heartbeat.begin(1)
        assert page.read().traced
        sys.settrace(None)
        heartbeat.begin(2)
        assert not page.read().traced
    finally:
        sys.settrace(before)


def test_without_an_agent_all_calls_go_nowhere_and_a_page_that_comes_later_knows_the_place(
    page: HeartbeatPage,
) -> None:
    heartbeat = Heartbeat(lambda: 0.0)
    heartbeat.begin(9)
    with heartbeat.within(Phase.SAVE):
        heartbeat.attach(page.fd)
        reading = page.read()
        assert (reading.phase, reading.step) == (Phase.SAVE, 9)
    heartbeat.done()
    heartbeat.detach()
    assert page.read().phase == Phase.OUTSIDE
    heartbeat.done()


def test_what_was_learned_goes_into_the_page_of_the_next_life() -> None:
    page = HeartbeatPage(0, (1.0, 2.0, 3.0))
    heartbeat = Heartbeat(lambda: now[0])
    heartbeat.attach(page.fd)
    step(heartbeat, 1, 4.0)
    assert page.read().times == (1.0, 2.0, 3.0, 4.0)
    assert page.read().steps == 1, "of this life"
    heartbeat.detach()
    page.close()


def test_stacks_are_what_was_written_since_they_were_asked_for(page: HeartbeatPage) -> None:
    page.ask()
    os.write(page.fd, b"first")
    assert page.stacks() == "first"
    page.ask()
    assert page.stacks() == ""
    os.write(page.fd, b"2nd")
    assert page.stacks() == "2nd"


def test_I11_stacks_without_end_fill_the_page_and_no_more(page: HeartbeatPage) -> None:
    page.ask()
    with pytest.raises(OSError, match="not permitted"):
        while os.write(page.fd, b"x" * 4096):
            pass
    assert len(page.stacks()) == PULSE_BYTES - HEAD_BYTES
    assert os.fstat(page.fd).st_size == PULSE_BYTES


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1.0, 1e300, 99.0])
def test_a_confused_rank_does_not_harm_the_reader(page: HeartbeatPage, value: float) -> None:
    os.pwrite(page.fd, struct.pack("d", value) * (HEAD_BYTES // 8), 0)
    reading = page.read()
    assert reading.phase == Phase.OUTSIDE
    assert all(0 <= seconds < float("inf") for seconds in reading.times)
    os.lseek(page.fd, 1 << 40, os.SEEK_SET)
    assert page.stacks() is not None
    os.lseek(page.fd, 0, os.SEEK_SET)
    assert page.stacks() == ""


def test_coverage_is_not_taken_for_a_debugger(
    heartbeat: Heartbeat, page: HeartbeatPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "gettrace", CTracer)
    heartbeat.begin(1)
    assert not page.read().traced


def test_phase_times_follow_recent_steps_and_exclude_evaluations(
    page: HeartbeatPage, heartbeat: Heartbeat
) -> None:
    for number in range(100):
        assert (page.phase_times() is None) == (number < 8)
        heartbeat.begin(number)
        for phase, seconds in {
            Phase.DATA: 1,
            Phase.UNIT: 2 if number > 80 else 9,
            Phase.COLLECTIVE: 4,
            Phase.UPDATE: 8,
        }.items():
            heartbeat.mark(phase)
            now[0] += seconds
        with heartbeat.within(Phase.EVAL):
            now[0] += 50
        heartbeat.done()
    assert page.phase_times() == {"compute_s": 10, "collective_s": 4, "loader_s": 1, "units": 1}
