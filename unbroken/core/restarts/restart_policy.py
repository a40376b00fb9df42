"""Decide what follows a failure: a restart, a move of its rank, a wait or the end.

The leader calls `decide` after each failed attempt. It is a pure function of the failure history.
It asks these questions in order:

1. Is unbroken to blame (`own_errors.py`)?
2. Would any restart fail in the same way? Then stop.
3. May the stopped workers still hold the device memory that was lacking? Then pause.
4. May a *part*, that is a device or node, be to blame (`isolation.py`)? Then move the rank.
5. Is it an outage of the storage, the network or a service? Then try again, with growing pauses.
6. Does the same error keep recurring? Then skip its step, or stop.
7. Is `max_restarts` used up? Then stop. Otherwise restart.

A *streak* is a series of failures without progress between them. The *budget* is `max_restarts`.

Questions 1 and 4 are answered by an *experiment*: a restart that changes one thing, to see whether
the failure ends. The first leaves out `Failure.suspect`, the feature of unbroken that may have
raised the error. The other runs the failing rank on another device or node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.restarts.bad_steps import SKIPPABLE
from unbroken.core.restarts.failures import FINAL_EXIT_CODES, OUTAGES, Failure, HardwarePart, Move
from unbroken.core.restarts.isolation import Finding, Room, excluded, investigate, streaks
from unbroken.core.restarts.own_errors import rule_on
from unbroken.core.restarts.step_down import StepDown

OUTAGE_S = 1800
NODE_START_S = 300.0
"""A node's driver or fabric manager may still be starting.

One that is not up after this long will not come.
"""

RELEASE_S = 300.0
"""How long killed workers may take to release their devices."""

MAX_PAUSE_S = 60.0
MIN_DEVICE_PAUSE_S = 5.0
PAUSE_SHARE = 0.25
"""After 100 s of an outage, the next pause is 25 s. If the outage ends just as a pause begins, the
job has thus waited only a quarter longer than it had to.
"""


class Options(Struct, frozen=True, kw_only=True):
    """Limits of the restart policy.

    Attributes:
        max_restarts: Restarts allowed without a new committed step. All those of one outage count
            as one.
        same_step: Stop after this many identical errors at one step.
        same_start: Stop after this many identical errors before any step. None if the user set
            `max_restarts`.
        outage_s: How long an outage is waited for.
        min_workers, max_workers: The allowed range of a node's worker count.
    """

    max_restarts: int = 100
    same_step: int = 3
    same_start: int | None = 3
    outage_s: float = OUTAGE_S
    min_workers: int = 1
    max_workers: int = 1


class Outage(Struct, frozen=True):
    """The state of a wait for an outage to end: it has lasted `lasted_s`, and may last `limit_s`.

    The next attempt starts after `pause_s`.
    """

    lasted_s: float
    limit_s: float
    pause_s: float


class Verdict(Struct, frozen=True):
    """What the leader does next, and why.

    Attributes:
        move: Changes where ranks run, after the moves in `undone` have been taken back.
        culprit: The part that the failure is known to follow.
        follows_data: The job stops for an error that skipping its step would get past.
        skips: The failure follows the data, so the workers may leave its step out.
        ruled: The last failure as `own_errors.rule_on` has amended it, or None to keep it as it is.
    """

    decision: Literal["restart", "stop", "done"]
    reason: str
    move: Move | None = None
    undone: tuple[Move, ...] = ()
    culprit: HardwarePart | None = None
    skips: bool = False
    outage: Outage | None = None
    follows_data: bool = False
    ruled: Failure | None = None

    def applied_to(self, failure: Failure) -> Failure:
        """Return the failure with this verdict recorded in it, for the history."""
        failure = self.ruled or failure
        is_eviction = self.move is not None and self.move.kind != "exchange"
        is_blameless = self.outage is not None and failure.kind == "device_memory"
        return replace(
            failure,
            place=None if is_blameless else failure.place,
            move=self.move,
            evicted=is_eviction,
            culprit=self.culprit,
            skips=self.skips,
            follows_data=self.follows_data,
        )


DEFAULT_OPTIONS = Options()
NO_ROOM = Room()


def decide(
    now_s: float,
    history: Sequence[Failure],
    options: Options,
    room: Room = NO_ROOM,
    step_downs: Sequence[StepDown] = (),
) -> Verdict:
    """Decide what to do after the last failure in `history`.

    `now_s` uses the clock of `Failure.at_s`. `room` says where the rank could move to. `step_downs`
    are the parts of unbroken that the failed start has left out.
    """
    if not history:
        return Verdict("done", "all workers ended by themselves")
    ruling = rule_on(history, step_downs)
    if ruling.decision == "stop":
        return Verdict("stop", ruling.reason, ruled=ruling.failure)
    verdict = _decide(now_s, [*history[:-1], ruling.failure], options, room)
    if ruling.failure is history[-1] and not ruling.reason:
        return verdict
    if verdict.decision == "stop":
        return replace(verdict, ruled=replace(ruling.failure, steps_down=None))
    reason = "; ".join(filter(None, [verdict.reason, ruling.reason]))
    return replace(verdict, reason=reason, ruled=ruling.failure)


def _decide(now_s: float, history: Sequence[Failure], options: Options, room: Room) -> Verdict:
    last, what = history[-1], history[-1].what
    if reason := _final_reason(last, options):
        return Verdict("stop", reason)

    if waiting := _wait_for_devices(history):
        return waiting

    used, _ = _spent(history, room.moves)
    may_exchange = used <= options.max_restarts
    # No rank moves while a feature of unbroken is the suspect. If a restart changed both, its
    # success would not show which one was the cause.
    found = Finding() if last.suspect else investigate(history, room, may_exchange=may_exchange)
    # A move that takes a part out of the job is made even with a spent budget, because the failures
    # on that part then no longer count (`_spent`). Only `max_restarts=0` forbids every move.
    if found.move is not None and options.max_restarts:
        reason = f"{what}; {found.move.outcome}"
        return Verdict("restart", reason, found.move, found.undone, found.culprit)

    moves = [move for move in room.moves if move not in found.undone]
    verdict = (
        _wait(history, options)
        or _judge_repeats(history, options, found, moves)
        or Verdict("restart", "")
    )
    verdict = replace(verdict, undone=found.undone, culprit=found.culprit)
    if verdict.decision == "stop":
        return verdict
    used, since_s = _spent(history, moves)
    if used > options.max_restarts:
        restarts = "1 restart" if options.max_restarts == 1 else f"{options.max_restarts} restarts"
        reason = f"{restarts} in {now_s - since_s:.0f} s brought no new checkpoint: {what}"
        return Verdict("stop", reason, undone=found.undone, culprit=found.culprit)
    count = f" ({used} of at most {options.max_restarts} times since the last checkpoint)"
    remarks = [verdict.reason or "restarting" + (count if used > 1 else "")]
    if found.culprit is not None:
        remarks.append(f"{found.culprit} is at fault, and nothing can take its place")
    remarks += [
        f"{move.part} was not the cause" for move in found.undone if move.kind != "exchange"
    ]
    return replace(verdict, reason="; ".join([what, *remarks]))


def exit_code(
    history: Sequence[Failure], end_signal: int | None, options: Options = DEFAULT_OPTIONS
) -> int:
    """Return the launcher's exit code: that of a worker whose failure was final, 128 plus the
    terminating signal, or 5.
    """
    for _, code in history[-1].codes:
        if code in FINAL_EXIT_CODES or (_is_hopeless(history[-1], options) and end_signal is None):
            return code
    return 128 + end_signal if end_signal is not None else 5


def _final_reason(last: Failure, options: Options) -> str:
    if last.asked_to_end:
        return f"asked to stop, and {last.what}"
    if last.steps_down is None and any(code in FINAL_EXIT_CODES for _, code in last.codes):
        return f"{last.what}; a restart cannot fix that"
    if not _is_hopeless(last, options):
        return ""
    known = "no step was done yet" if last.run else "no run was opened"
    return f"{last.what}; {known}, and a restart cannot fix that"


def _wait_for_devices(history: Sequence[Failure]) -> Verdict | None:
    """Pause if the workers of an earlier attempt may still hold the memory that these have lacked.

    The launcher waits for that before a restart, but not every driver shows it.
    """
    last = history[-1]
    lacked_s = _lacks_of_held_memory(streaks(history)[-1]).get(id(last))
    if lacked_s is None:
        return None
    pause_s = min(max(MIN_DEVICE_PAUSE_S, PAUSE_SHARE * lacked_s), MAX_PAUSE_S)
    reason = (
        f"{last.what}; the stopped workers may still hold that memory, so it is tried again in "
        f"{pause_s:.0f} s, and for up to {RELEASE_S - lacked_s:.0f} s"
    )
    return Verdict("restart", reason, outage=Outage(lacked_s, RELEASE_S, pause_s))


def _lacks_of_held_memory(streak: Sequence[Failure]) -> dict[int, float]:
    """Find the restarts that have run out of device memory where the job had got further before.

    For example, a job fails in step 90, and its restart cannot even build the model. The memory
    was probably still held by the stopped workers. Returns, by the `id` of each such failure, the
    time since the failure that stopped those workers.
    """
    found = {}
    cause = streak[0]
    for failure in streak[1:]:
        if cause.kind == "device_memory":
            had_fitted = cause.step is not None and failure.step is None
        else:
            had_fitted = cause.step is not None or cause.is_from_outside
        lacked_s = failure.at_s - cause.at_s
        if failure.kind == "device_memory" and had_fitted and lacked_s < RELEASE_S:
            found[id(failure)] = lacked_s
        else:
            cause = failure
    return found


def _wait(history: Sequence[Failure], options: Options) -> Verdict | None:
    """Wait out an outage with growing pauses.

    The first retry is immediate, because most outages last only a moment.
    """
    last, outage = history[-1], _outage(streaks(history)[-1])
    if not options.outage_s or not outage or outage[-1] is not last:
        return None
    lasted_s = last.at_s - outage[0].at_s
    limit_s = min(options.outage_s, NODE_START_S) if last.kind == "node" else options.outage_s
    if lasted_s >= limit_s:
        return Verdict(
            "stop",
            f"the outage has lasted for {lasted_s:.0f} s, which is the limit "
            f"(outage_timeout_s): {last.what}",
        )
    pause_s = (
        min(max(1.0, PAUSE_SHARE * lasted_s), MAX_PAUSE_S, limit_s - lasted_s)
        if len(outage) > 1
        else 0.0
    )
    when = f"in {pause_s:.0f} s" if pause_s else "now"
    reason = (
        f"this may be an outage, so it is tried again {when}, and for up to "
        f"{limit_s - lasted_s:.0f} s"
    )
    return Verdict("restart", reason, outage=Outage(lasted_s, limit_s, pause_s))


def _outage(streak: Sequence[Failure]) -> list[Failure]:
    """Return the failures that belong to an outage.

    Once one has begun, a lost peer or a timeout counts too, because some attempts see only that.
    """
    found: list[Failure] = []
    for failure in streak:
        is_starting = failure.kind == "node" and not failure.is_node_lost
        if (
            failure.kind in OUTAGES
            or is_starting
            or (found and failure.kind in ("peer", "timeout"))
        ):
            found.append(failure)
    return found


def _judge_repeats(
    history: Sequence[Failure], options: Options, found: Finding, moves: Sequence[Move]
) -> Verdict | None:
    """Skip the step or stop the job if the last failure keeps recurring, and no move is left to
    try.
    """
    last, alike = history[-1], _alike(history, moves)
    if last.suspect is not None:  # `rule_on` has counted its repeats
        return None
    limit = options.same_step if last.step is not None else options.same_start
    if found.culprit is not None:
        if limit is None or len(streaks(history)[-1]) < limit:
            return None
        return Verdict(
            "stop",
            f"{found.culprit} is at fault ({found.evidence}), and nothing can take its place: "
            f"{last.what}",
        )
    if (
        last.is_skippable
        and len(alike) > 1
        and not found.is_open
        and not any(failure.skips for failure in alike)
    ):
        return Verdict(
            "restart", f"the failure follows the data, so step {last.step} is skipped", skips=True
        )
    if limit is None or len(alike) < limit:
        return None
    if last.step is not None:
        return Verdict(
            "stop",
            f"{last.stage} failed {len(alike)} times with the same error{_on_places(alike)}: "
            f"{last.what}",
            follows_data=last.moment == "computing" and last.kind in SKIPPABLE,
        )
    if all(code > 0 for _, code in last.codes):  # a signal comes from outside, and may not recur
        return Verdict(
            "stop",
            f"failed {len(alike)} times before any step with the same error{_on_places(alike)}: "
            f"{last.what}",
        )
    return None


def _alike(history: Sequence[Failure], moves: Sequence[Move]) -> list[Failure]:
    """Return the failures with the run, step and error of the last one.

    Those on parts that have left the job do not count.
    """
    last = history[-1]
    recent = history if last.step is not None else streaks(history)[-1]
    found = [
        one
        for one in _on_present_parts(recent, moves)
        if (one.run, one.step) == (last.run, last.step) and one.is_like(last)
    ]
    return [one for one in found if one.rank == last.rank] if last.is_from_outside else found


def _on_present_parts(failures: Sequence[Failure], moves: Sequence[Move]) -> list[Failure]:
    gone = {move.part for move in excluded(moves)}
    return [
        one
        for one in failures
        if one.place is None or gone.isdisjoint((one.place, one.place.whole_node))
    ]


def _on_places(failures: Sequence[Failure]) -> str:
    """Return a remark that they happened on several nodes or devices, if they did."""
    places = {failure.place for failure in failures if failure.place is not None}
    if len(nodes := {place.whole_node for place in places}) > 1:
        return f" on {len(nodes)} nodes"
    devices = [place for place in places if place.device]
    return f" on {len(devices)} devices" if len(devices) > 1 else ""


def _is_hopeless(failure: Failure, options: Options) -> bool:
    """Return True for a programming error of the script's, unless the user has set a budget."""
    return failure.is_mistake and failure.suspect is None and options.same_start is not None


def _spent(history: Sequence[Failure], moves: Sequence[Move]) -> tuple[int, float]:
    """Count the restarts since the last new commit, and return the time of the first of them.

    These failures do not count: those of an outage after its first, those for memory that stopped
    workers have held, and those on parts that have left the job.
    """
    retries = {id(failure) for streak in streaks(history) for failure in _outage(streak)[1:]}
    retries.update(*map(_lacks_of_held_memory, streaks(history)))
    counted = {id(failure) for failure in _on_present_parts(history, moves)} - retries
    best: dict[str, int] = {}
    used, since = 0, history[0].at_s
    for failure in history:
        if failure.committed is not None and failure.committed > best.get(failure.run, -1):
            best[failure.run] = failure.committed
            used = 0
            since = failure.at_s
        used += id(failure) in counted
    return used, since
