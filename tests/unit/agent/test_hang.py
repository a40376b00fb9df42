"""Does the job hang? The decision, case by case, on a virtual clock."""

import pytest
from msgspec.structs import replace

from unbroken.agent.hang import RankStall, Stall, Timer, advance, allowed, judge, late_after, limit
from unbroken.agent.hang_judge import REMEMBER_S, HangJudge
from unbroken.agent.heartbeat import Phase
from unbroken.agent.watched_rank import Usage, is_busy
from unbroken.core.limits import (
    EVAL_TIMEOUT_S,
    HANG_FACTOR,
    HANG_FLOOR_S,
    HANG_PATIENCE,
    STEP_TIMEOUT_S,
)
from unbroken.core.restarts.silence import Transport
from unbroken.diagnosis.collectives import Call
from unbroken.diagnosis.evidence import Evidence

HOUR, DAY, NEVER = STEP_TIMEOUT_S, EVAL_TIMEOUT_S, float("inf")


def rank(number, state, phase=Phase.UNIT, *, is_warming_up=False, **evidence):
    return RankStall(
        number,
        phase,
        Evidence(state, "train.py:3", "backward" if state == "waiting" else "", **evidence),
        is_warming_up,
    )


def node(*ranks, marks=7, step=10, limit_s=30.0, is_given=False, world_size=3):
    return Stall(
        ranks=ranks,
        marks=marks,
        idle_s=10.0,
        step=step,
        world_size=world_size,
        limit_s=limit_s,
        is_given=is_given,
    )


def job(odd, **facts):
    """Rank 1 is on a node of its own."""
    return [node(rank(0, "waiting"), rank(2, "waiting"), **facts), node(odd, **facts)]


class Clock:
    now_s = 100.0

    def monotonic(self):
        return self.now_s

    def utc(self):
        return "2026-01-01T00:00:00Z"


class Judged:
    def __init__(self, stalls):
        self.stalls, self.clock = stalls, Clock()
        self.judge = HangJudge(self.clock, lambda: self.stalls)

    def after(self, seconds):
        for _ in range(seconds):
            self.clock.now_s += 1
            self.judge.look(None)
        return self.judge.alarm


@pytest.mark.parametrize(
    ("times", "given", "seconds", "late_s"),
    [
        ((), None, HOUR, 10),
        ((1.0,) * 4, None, HOUR, 10),
        ((1.0,) * 5, None, HANG_FLOOR_S, 10),
        ((12.0,) * 40 + (500.0,) * 20, None, HANG_FACTOR * 12, 20),
        ((8.0, 9.0, 10.0, 11.0, 12.0), None, HANG_FACTOR * 11.4826, HANG_FACTOR * 11.4826 / 3),
        ((10.0,) * 64, 3.0, 3, 1),
        ((), 3.0, 3, 1),
        ((0.1,) * 64, 600.0, 600, 10),
    ],
)
def test_the_limit_is_learned_from_median_and_spread_or_given(times, given, seconds, late_s):
    assert (limit(times, given), late_after(times, given)) == pytest.approx((seconds, late_s))


@pytest.mark.parametrize(
    ("one", "by_default", "if_given"),
    [
        (rank(0, "stuck", Phase.UNIT), 30, 30),
        (rank(0, "stuck", Phase.DATA), 30, 30),
        (rank(0, "stuck", Phase.UPDATE), 30, 30),
        (rank(0, "stuck", Phase.BODY), HOUR, 30),
        (rank(0, "stuck", Phase.SAVE), HOUR, HOUR),
        (rank(0, "stuck", Phase.VERDICT), HOUR, HOUR),
        (rank(0, "stuck", Phase.EVAL), DAY, DAY),
        (rank(0, "stuck", Phase.OUTSIDE), NEVER, NEVER),
        (rank(0, "stuck", is_warming_up=True), HOUR, HOUR),
        (rank(0, "stuck", task="compiling"), HOUR, HOUR),
        (rank(0, "stuck", task="saving"), HOUR, HOUR),
        (rank(0, "stuck", task="evaluating"), DAY, DAY),
        (rank(0, "working", Phase.UNIT), HOUR, 30),
        (rank(0, "working", Phase.BODY), DAY, DAY),
        (rank(0, "waiting", Phase.COLLECTIVE), HOUR, HOUR),
        (rank(0, "frozen", Phase.EVAL), 30, 30),
        (rank(0, "frozen", Phase.COLLECTIVE), 30, 30),
    ],
)
def test_what_a_rank_is_allowed(one, by_default, if_given):
    assert (allowed(one, 30, is_given=False), allowed(one, 30, is_given=True)) == (
        by_default,
        if_given,
    )


BARRIER, REDUCE = (
    (Call("g", 5, "barrier", is_pending=True),),
    (Call("g", 5, "all_reduce", is_pending=True),),
)


@pytest.mark.parametrize(
    ("stalls", "seconds"),
    [
        (job(rank(1, "stuck")), 30),
        (job(rank(1, "stuck", Phase.BODY)), HOUR),
        (job(rank(1, "working")), HOUR),
        (job(rank(1, "waiting")), 30),
        (
            [
                node(
                    rank(0, "waiting", Phase.EVAL),
                    rank(1, "frozen", Phase.EVAL),
                    rank(2, "stuck", Phase.EVAL),
                )
            ],
            30,
        ),
        ([node(*(rank(number, "waiting", Phase.COLLECTIVE) for number in range(3)))], HOUR),
        ([node(rank(0, "stuck"), rank(1, "working", Phase.BODY), rank(2, "stuck"))], DAY),
        (
            [
                node(rank(0, "stuck"), limit_s=30),
                node(rank(1, "waiting"), rank(2, "waiting"), limit_s=100),
            ],
            100,
        ),
        (
            [
                node(
                    rank(0, "waiting", calls=BARRIER),
                    rank(1, "waiting", calls=REDUCE),
                    limit_s=HOUR,
                    world_size=2,
                )
            ],
            30,
        ),
        ([node(rank(0, "waiting"), limit_s=2, is_given=True)], 30),
    ],
)
def test_the_job_waits_as_long_as_the_ranks_that_it_depends_on_are_allowed(stalls, seconds):
    timer = advance(None, stalls, 1.0)
    assert not judge(stalls, advance(timer, stalls, seconds - 11)).is_overdue
    assert judge(stalls, advance(timer, stalls, seconds - 9)).is_overdue


def test_the_alarm_names_the_rank_of_another_node_and_comes_once():
    judged = Judged(job(rank(1, "stuck")))
    assert judged.after(20) is None
    assert (
        judged.judge.facts()["late"]["text"]
        == "Rank 1 is stuck at train.py:3. Ranks 0 and 2 wait for it in backward."
    )
    alarm = judged.after(3)
    assert (alarm.step, alarm.diagnosis.ranks) == (10, (1,))
    assert judged.after(200) == alarm


@pytest.mark.parametrize(
    ("state", "patience", "is_given", "limit_s"),
    [
        ("working", 1, False, 2 * HOUR),
        ("stuck", 1, False, 30),
        ("stuck", 4, False, 120),
        ("stuck", 16, False, 2 * HOUR),
        ("frozen", 16, False, 480),
        ("working", 16, True, 30),
    ],
)
def test_I23_a_busy_rank_and_the_last_try_get_the_jobs_own_timeout(
    state, patience, is_given, limit_s
):
    nodes = job(rank(1, state), is_given=is_given)
    stalls = [replace(one, transport=Transport(2 * HOUR)) for one in nodes]
    assert judge(stalls, advance(None, stalls, 0), patience).limit_s == limit_s


def test_a_step_that_was_reported_gets_longer_the_next_time():
    judged = Judged(job(rank(1, "stuck")))
    assert judged.after(25)
    judged.stalls = job(rank(1, "stuck"), marks=9)
    assert judged.after(int(30 * HANG_PATIENCE) - 15) is None
    assert judged.after(10)
    judged.stalls = job(rank(1, "stuck"), marks=12, step=11)
    assert judged.after(25).step == 11


@pytest.mark.parametrize(
    "stalls",
    [
        [node(rank(0, "waiting"), rank(2, "waiting")), None],
        job(rank(1, "debugged")),
        [node(*(rank(number, "frozen") for number in range(3)))],
        [node(*(rank(number, "stuck", Phase.OUTSIDE) for number in range(3)))],
        [Stall()],
    ],
)
def test_time_does_not_count_while_a_node_moves_or_a_person_has_stopped_the_job(stalls):
    judged = Judged(stalls)
    assert judged.after(100) is None
    judged.stalls = job(rank(1, "stuck"))
    assert judged.after(15) is None


def test_work_resets_the_time_of_the_ranks_that_wait():
    judged = Judged(job(rank(1, "working")))
    assert judged.after(200) is None
    judged.stalls = job(rank(1, "stuck"))
    assert judged.after(29) is None
    assert judged.after(3)


def test_a_stall_is_remembered_for_the_launcher_but_no_longer_shown():
    judged = Judged(job(rank(1, "stuck")))
    judged.after(5)
    judged.stalls = [None]
    judged.after(1)
    assert judged.judge.facts().keys() == {"stepped_s", "was_late"}
    judged.after(int(REMEMBER_S))
    assert judged.judge.facts() == {"stepped_s": None}


def test_an_alarm_does_not_list_half_of_a_large_job():
    ranks = [rank(number, "stuck" if number % 2 else "waiting") for number in range(1000)]
    assert len(Judged([node(*ranks, world_size=1000)]).after(25).diagnosis.ranks) == 64


@pytest.mark.parametrize(
    ("used", "may_await_child", "expected"),
    [
        (Usage(own_s=0.02, process_s=0.02), False, False),
        (Usage(own_s=0.1, process_s=0.1), False, True),
        (Usage(process_s=0.2), False, False),
        (Usage(process_s=4.0), False, True),
        (Usage(children_s=4.0), False, False),
        (Usage(children_s=4.0), True, True),
        (Usage(children_s=0.3), True, False),
        (Usage(children_s=0.3, children_queued_s={7: 4.6}), True, True),
        (Usage(children_s=0.06, children_queued_s={7: 3.0, 8: 3.0}), True, False),
        (Usage(process_s=0.2, children_queued_s={7: 4.6}), False, False),
        (Usage(process_s=0.3, queued_s={7: 4.6}), False, True),
        (Usage(moved_bytes=2000), False, False),
        (Usage(moved_bytes=5 << 20), False, True),
    ],
)
def test_polling_and_side_processes_are_not_work(used, may_await_child, expected):
    assert is_busy(Usage(), used, 5.0, may_await_child=may_await_child) is expected


@pytest.mark.parametrize(
    ("odd", "pause_s", "patience", "limit_s"),
    [
        (rank(1, "stuck", Phase.BODY, task="evaluating"), 1, 1, 90),
        (rank(1, "stuck", Phase.BODY, task="saving"), 1, 1, 90),
        (rank(1, "stuck", Phase.EVAL, task="evaluating"), 60, 1, 1200),
        (rank(1, "stuck", Phase.BODY, task="evaluating"), 1, 4, 360),
        (rank(1, "stuck", Phase.BODY, task="evaluating"), 1, 16, DAY),
        (rank(1, "stuck", Phase.BODY, task="evaluating"), None, 1, HOUR),
        (rank(1, "working", Phase.BODY, task="evaluating"), 1, 1, DAY),
        (rank(1, "stuck", Phase.BODY, task="evaluating", is_on_device=True), 1, 1, DAY),
        (rank(1, "stuck", Phase.BODY, task="compiling"), 1, 1, HOUR),
        (rank(1, "stuck", Phase.SAVE, task="saving"), 1, 1, HOUR),
    ],
)
def test_an_idle_evaluation_or_save_has_a_limit_from_the_earlier_ones(
    odd, pause_s, patience, limit_s
):
    old, spare = job(odd)
    stalls = [replace(old, pause_s=pause_s), spare]
    assert judge(stalls, advance(None, stalls, 0), patience).limit_s == limit_s


@pytest.mark.parametrize(
    ("state", "phase", "earlier_s", "limit_s"),
    [
        ("stuck", Phase.UNIT, 1.0, 90),
        ("stuck", Phase.UNIT, 20.0, 400),
        ("stuck", Phase.UNIT, None, 3600),
        ("stuck", Phase.DATA, 1.0, 3600),
        ("working", Phase.UNIT, 1.0, 3600),
    ],
)
def test_an_idle_first_step_has_a_limit_from_the_earlier_starts(state, phase, earlier_s, limit_s):
    stalls = job(rank(1, state, phase, is_warming_up=True))
    stalls[0] = replace(stalls[0], warm_up_s=earlier_s)
    assert judge(stalls, Timer(0, 0, 0)).limit_s == limit_s


TCP, RDMA = Transport(timeout_s=1800), Transport(timeout_s=600, retry_s=45)
CUT = replace(rank(1, "waiting"), unanswering="10.0.0.1")


@pytest.mark.parametrize(
    ("stalls", "transport", "restart_s", "limit_s"),
    [
        (job(rank(1, "waiting")), TCP, None, 30),
        (job(CUT), TCP, None, 1800),
        (job(CUT), TCP, 200, 200),
        (job(CUT), TCP, 0, 30),
        (job(CUT, is_given=True), TCP, None, 30),
        (job(CUT)[:1], TCP, None, 1800),
        (job(rank(1, "waiting")), RDMA, None, 45),
        (job(rank(1, "stuck")), RDMA, None, 30),
        ([node(*(rank(number, "waiting") for number in range(3)))], RDMA, None, 30),
    ],
    ids=[
        "a deadlock",
        "packets are lost",
        "a spare waits",
        "a standby waits",
        "a given limit",
        "a node does not report",
        "RDMA may be retrying",
        "a rank is stuck",
        "one node",
    ],
)
def test_I31_ranks_wait_while_the_transport_could_recover(stalls, transport, restart_s, limit_s):
    stalls = [replace(stall, transport=transport) for stall in stalls]
    assert judge(stalls, Timer(14, 20, 20), restart_s=restart_s).limit_s == limit_s


def test_a_link_is_named_while_it_is_down_and_journalled_once_training_goes_on():
    judged = Judged([replace(stall, transport=TCP) for stall in job(CUT)])
    for _ in range(100):
        judged.clock.now_s += 1
        judged.judge.look(9)
        assert judged.judge.alarm is None and not judged.judge.take_events()
    assert "the link between rank 1 and 10.0.0.1 is down" in judged.judge.facts()["late"]["text"]
    judged.stalls = [None]
    judged.judge.look(10)
    (event,) = judged.judge.take_events()
    assert (event.name, event.facts["after"], event.facts["seconds"]) == ("link_down", 9, 109)
    assert not judged.judge.take_events()
