"""Decide whether a job hangs: a pure function of what each node reports about its ranks.

A rank sends a heartbeat (a *mark*) whenever it enters a phase, such as loading a batch. Once no
rank has made one for a while, every node has reported a `Stall`, and `HangJudge` calls `judge`.
Ranks depend on each other, so the job is timed as a whole. For example, if rank 5 is stuck in its
loader and the others wait for it in a collective, only rank 5's time limit applies.

A rank's `evidence.state` is "working" (it computes or transfers data), "waiting" (as in a
collective), "stuck" (idle, but not waiting), "frozen" (stopped by a signal) or "debugged". The job
hangs when the limit is exceeded by:

- the time since the last mark, while some rank is working. An endless loop is thus a hang too.
- the time since the last mark or the last work, whichever is later, while no rank is working.

Both times start again while a rank is in a debugger, or all ranks are frozen.

The *step limit* (`step_s`) is the time allowed between two marks of an ordinary step. It is *given*
if the user has set `hang_timeout`, and otherwise *learned* from the step times. Other activities
get longer: docs/failures.md#time-allowed has the table. A *pause* is an evaluation or a save.

An *alarm* ends the workers, and the third alarm at one step stops the job. A step may only be slow,
so each try gets more `patience`: a factor of 1 at first, 4 after one alarm, and 16 after two.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from unbroken.agent.heartbeat import Phase
from unbroken.core.limits import (
    EVAL_TIMEOUT_S,
    HANG_FACTOR,
    HANG_FLOOR_S,
    HANG_PATIENCE,
    IDLE_FLOOR_S,
    MIN_STEP_TIMES,
    STEP_TIMEOUT_S,
)
from unbroken.core.restarts.silence import Transport, patience_s
from unbroken.diagnosis.evidence import Evidence
from unbroken.diagnosis.hangs import Diagnosis, diagnose

DEVIATION = 1.4826
"""Converts a median absolute deviation to the standard deviation of a normal distribution."""

LATE_SHARE = 1 / 3
"""A rank counts as late, and is examined, after this share of the time that a step may take."""

PAUSE_FACTOR = 20.0
"""Idle ranks get this many times the longest earlier pause, or gap in the first steps."""

_LONG_PHASES = {
    Phase.EVAL: EVAL_TIMEOUT_S,
    Phase.SAVE: STEP_TIMEOUT_S,
    Phase.VERDICT: STEP_TIMEOUT_S,
    Phase.OUTSIDE: math.inf,
}


class RankStall(Struct, frozen=True):
    """One rank during a stall.

    Attributes:
        is_warming_up: It is in the first steps after its start.
        unanswering: The address of a host that does not acknowledge what the rank has sent.
    """

    rank: int
    phase: Phase
    evidence: Evidence
    is_warming_up: bool = False
    unanswering: str = ""


class Stall(Struct, frozen=True, kw_only=True):
    """A node's report that none of its ranks has made a mark for a while.

    It holds no running time, so it rarely changes.

    Attributes:
        marks: The sum of its ranks' heartbeat counts. Another sum means another stall.
        idle_s: How long the stall had lasted when it was first reported.
        step: The earliest step that a rank is at.
        limit_s: The step limit of this node's ranks.
        is_given: The user has set that limit.
        pause_s: The longest gap between two marks, warm-up aside. None until a pause has ended.
        warm_up_s: The longest gap between two marks in an earlier start's first steps, or None.
    """

    ranks: tuple[RankStall, ...] = ()
    marks: int = 0
    idle_s: float = 0.0
    step: int = 0
    world_size: int = 0
    limit_s: float = 0.0
    is_given: bool = False
    pause_s: float | None = None
    warm_up_s: float | None = None
    transport: Transport = Transport()


class Timer(NamedTuple):
    """For how long no rank has made a mark (`stalled_s`), and none has worked
    either (`quiet_s`).
    """

    marks: int
    stalled_s: float
    quiet_s: float


class Judgement(NamedTuple):
    """The job is `is_overdue` when it has stood still for more than `limit_s`."""

    diagnosis: Diagnosis
    limit_s: float
    is_overdue: bool
    link: str = ""
    """The link that has fallen silent, if a rank shows one."""


class Alarm(Struct, frozen=True, kw_only=True):
    """The coordinator's order to report a hang and end the workers.

    `number` tells one order from the next.
    """

    number: int
    step: int
    seconds: float
    diagnosis: Diagnosis


def limit(times: Sequence[float], timeout_s: float | None) -> float:
    """Return the step limit, from the durations of recent steps and the user's `hang_timeout`."""
    if timeout_s is not None:
        return timeout_s
    if len(times) < MIN_STEP_TIMES:
        return STEP_TIMEOUT_S
    median = statistics.median(times)
    spread = DEVIATION * statistics.median(abs(seconds - median) for seconds in times)
    return max(HANG_FLOOR_S, HANG_FACTOR * (median + spread))


def late_after(times: Sequence[float], timeout_s: float | None) -> float:
    """Return the seconds without a mark after which a rank is late."""
    usual_s = limit(times, None) if len(times) >= MIN_STEP_TIMES else HANG_FLOOR_S
    return LATE_SHARE * min(usual_s, timeout_s or math.inf)


def advance(timer: Timer | None, stalls: Sequence[Stall], since_s: float) -> Timer:
    """Return the timer `since_s` seconds later. All nodes have reported a stall."""
    marks = sum(stall.marks for stall in stalls)
    if timer is None or timer.marks != marks:
        idle_s = min(stall.idle_s for stall in stalls)
        timer, since_s = Timer(marks, idle_s, idle_s), 0.0
    states = {one.evidence.state for stall in stalls for one in stall.ranks}
    if "debugged" in states or states == {"frozen"}:
        return Timer(marks, 0.0, 0.0)
    return Timer(
        marks, timer.stalled_s + since_s, 0.0 if "working" in states else timer.quiet_s + since_s
    )


def allowed(one: RankStall, step_s: float, *, is_given: bool, has_hung: bool = False) -> float:
    """Return how long the job may wait for this rank.

    Args:
        step_s: The step limit. No rank gets less.
        has_hung: The job was restarted after a hang, and has not got past it. An idle rank then
            gets no extra time for its first steps, because a broken device hangs there again.
    """
    evidence, long_s = one.evidence, max(STEP_TIMEOUT_S, step_s)
    if evidence.state == "frozen":
        return step_s
    if one.phase in _LONG_PHASES:
        return max(_LONG_PHASES[one.phase], step_s)
    is_working, is_between_steps = evidence.state == "working", one.phase == Phase.BODY
    if evidence.task == "evaluating" or (is_working and is_between_steps):
        return max(EVAL_TIMEOUT_S, step_s)
    is_warming_up = one.is_warming_up and (is_working or not has_hung)
    if evidence.task or is_warming_up or one.phase == Phase.COLLECTIVE:
        return long_s
    if not is_given and (is_working or is_between_steps):
        return long_s
    return step_s


def judge(
    stalls: Sequence[Stall], timer: Timer, patience: float = 1.0, restart_s: float | None = None
) -> Judgement:
    """Explain the stall and say whether it is a hang.

    The limit is found in this order, so a later increase overrides an earlier decrease:

    1. After an exception or a proven mismatch of collectives, it is short. Go on at 5.
    2. Otherwise it is the longest that `allowed` gives any rank that the others wait for.
    3. It falls if all those ranks are idle in a pause or in their first steps. The hour or day of
       `allowed` then gives way to a multiple of what earlier ones have taken.
    4. Unless it is given, it rises to the collective timeout for a working rank or a last try.
    5. It rises if a rank has exited, or if all ranks wait and the network may yet recover.

    Args:
        patience: Multiplies a learned limit. It is `HANG_PATIENCE ** n` after n alarms at a step.
        restart_s: The cost of going on without one node, or None if the job cannot.
    """
    ranks = [one for stall in stalls for one in stall.ranks]
    world_size = max(stall.world_size for stall in stalls)
    diagnosis = diagnose({one.rank: one.evidence for one in ranks}, world_size)
    is_given = any(stall.is_given for stall in stalls)
    # Ignore the default limit of a node that has timed no steps yet, such as a former spare.
    learned = [stall.limit_s for stall in stalls if is_given or stall.limit_s != STEP_TIMEOUT_S]
    step_s = max(learned, default=STEP_TIMEOUT_S)
    if diagnosis.kind in ("mismatch", "raised") and diagnosis.is_proven:  # time cannot resolve it
        limit_s = min(step_s, HANG_FLOOR_S)
    elif diagnosis.kind == "raised":
        limit_s = _clean_up_limit(ranks, step_s)
    else:
        step_s *= 1.0 if is_given else patience
        limit_s = max(
            allowed(one, step_s, is_given=is_given, has_hung=patience > 1) for one in _timed(ranks)
        )
        if all(map(_is_idle_in_pause, _timed(ranks))):
            limit_s = min(limit_s, max(step_s, _pause_limit(stalls, patience)))
        warm_ups_s = [stall.warm_up_s for stall in stalls if stall.warm_up_s is not None]
        if warm_ups_s and all(map(_is_idle_in_warm_up, _timed(ranks))):
            limit_s = min(limit_s, max(step_s, IDLE_FLOOR_S, PAUSE_FACTOR * max(warm_ups_s)))
        if not is_given and _gets_jobs_timeout(ranks, patience):
            limit_s = max(limit_s, *(stall.transport.timeout_s for stall in stalls))
    if len(ranks) < world_size:  # the launcher is about to deal with a rank that has exited
        limit_s = max(limit_s, HANG_FLOOR_S)
    link = ""
    if diagnosis.kind != "raised" and all(one.evidence.state == "waiting" for one in ranks):
        if cut := next((one for one in ranks if one.unanswering), None):
            link = f"the link between rank {cut.rank} and {cut.unanswering}"
            diagnosis = Diagnosis(kind="unknown", opening=f"The ranks wait because {link} is down")
        if not is_given:
            limit_s = patience_s(limit_s, _recovery_s(stalls, world_size), restart_s)
    is_working = any(one.evidence.state == "working" for one in ranks)
    return Judgement(
        diagnosis, limit_s, (timer.stalled_s if is_working else timer.quiet_s) > limit_s, link
    )


def _gets_jobs_timeout(ranks: Sequence[RankStall], patience: float) -> bool:
    """Return True if the ranks must get the job's own collective timeout, as they would without
    unbroken (I23).

    Only idle ranks are restarted sooner, and only twice, because a third alarm stops the job.
    """
    states = {one.evidence.state for one in _timed(ranks)}
    return "working" in states or (patience > HANG_PATIENCE and "frozen" not in states)


def _clean_up_limit(ranks: Sequence[RankStall], step_s: float) -> float:
    """Return how long an idle rank may take to clean up after an exception.

    It may be waiting for a server, as a tracker does that uploads its last files.
    """
    if any(one.evidence.is_on_storage for one in ranks):
        return max(STEP_TIMEOUT_S, step_s)
    is_stuck = any(one.evidence.state == "stuck" for one in ranks)
    return max(IDLE_FLOOR_S, step_s) if is_stuck else step_s


def is_timed(stalls: Sequence[Stall]) -> bool:
    """Return False if all ranks are outside their loops, where the launcher times them.

    That does not apply to ranks that an exception has taken out of their loops.
    """
    ranks = [one for stall in stalls for one in stall.ranks]
    errors = [one.evidence.error for one in ranks]
    has_failed = any(error is not None and error.is_fatal for error in errors)
    is_waiting = all(one.evidence.state == "waiting" for one in ranks)
    return (has_failed and is_waiting) or any(one.phase != Phase.OUTSIDE for one in ranks)


def _recovery_s(stalls: Sequence[Stall], world_size: int) -> float:
    """Return how long the transport could still end the wait of all ranks.

    A node that reports nothing may be behind the same fault.
    """
    ranks = [one for stall in stalls for one in stall.ranks]
    if len(ranks) < world_size or any(one.unanswering for one in ranks):
        return min(stall.transport.timeout_s for stall in stalls)
    return max(stall.transport.retry_s for stall in stalls) if len(stalls) > 1 else 0.0


def _is_idle_in_pause(one: RankStall) -> bool:
    """Return True in the script's own evaluation or save, unless a device or a file server may be
    working for the rank.
    """
    evidence = one.evidence
    if one.phase in (Phase.SAVE, Phase.OUTSIDE) or evidence.is_on_device or evidence.is_on_storage:
        return False
    return evidence.state == "stuck" and evidence.task in ("evaluating", "saving")


def _is_idle_in_warm_up(one: RankStall) -> bool:
    """Return True if a rank is idle where it should compute one of its first steps.

    Loading data does not count, because a resume may have to seek further than any before.
    """
    evidence = one.evidence
    is_computing = one.is_warming_up and one.phase in (Phase.UNIT, Phase.UPDATE)
    is_excused = bool(evidence.task) or evidence.is_on_storage
    return is_computing and evidence.state in ("stuck", "waiting") and not is_excused


def _pause_limit(stalls: Sequence[Stall], patience: float) -> float:
    """Return how long idle ranks may stay in an evaluation or save.

    The limit applies only to the first two alarms at a step. A third would stop the job, although
    the rank may only be waiting for a slow server (I23).
    """
    if patience > HANG_PATIENCE:  # there have been two alarms
        return math.inf
    earlier_s = [stall.pause_s for stall in stalls if stall.pause_s is not None]
    if not earlier_s:
        return patience * STEP_TIMEOUT_S
    return patience * max(IDLE_FLOOR_S, PAUSE_FACTOR * max(earlier_s))


def _timed(ranks: Sequence[RankStall]) -> Sequence[RankStall]:
    """Return the ranks that the others wait for, whose limits therefore count.

    Those are the frozen ranks, or else those that are not waiting. If all are waiting, they are the
    ranks that have not reached the step's collective, or else all.
    """
    frozen = [one for one in ranks if one.evidence.state == "frozen"]
    not_waiting = [one for one in ranks if one.evidence.state != "waiting"]
    behind = [one for one in ranks if one.phase != Phase.COLLECTIVE]
    return frozen or not_waiting or behind or ranks
