"""Decide whether to restart failed workers and whether to evict a device: a pure function of the failure history."""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

Decision = Literal["restart", "evict", "stop", "done"]

CauseKind = Literal[
    "script", "data", "host_memory", "device_memory", "network", "timeout", "peer", "device", "node", "refused", "unknown",
    "hang", "device_hang", "mismatch", "slow_rank", "storage", "service",
]  # fmt: skip

Part = Literal["", "device", "node"]

FINAL_EXIT_CODES = (3, 4, 5)
"""The exit codes of NoCheckpoint, Refused and GaveUp. A restart would fail in the same way."""

MAX_STEPS_NAMED = 4
"""Limit on the recent steps listed when a device is blamed."""


class Place(Struct, frozen=True):
    """The host and device on which a rank ran. The device is named as in the host's list of visible devices."""

    node: str
    device: str

    def __str__(self) -> str:
        return f"device {self.device} of {self.node}"


class Failure(Struct, frozen=True, kw_only=True):
    """A failed attempt.

    Attributes:
        codes: (global rank, exit code) of the workers that failed by themselves. Signals are negative.
        rank: The rank of the root cause, or -1 if the evidence singles out none.
        error: A one-line description of the root cause.
        run: The run that `step` and `committed` refer to.
        step: The step in progress, or None if it is unknown or none was reached.
        committed: The newest committed step at the time.
        asked_to_end: The job had already received a stop signal.
        is_mistake: This launch has completed no step, and every rank raised an error that would recur, such as a wrong name or argument or
            a missing module or file.
        place: The device of `rank`. None if it has no device of its own, or if the failure says nothing against that device (I20).
        evicted: The device was excluded after this failure.
        message: The full error, if `error` is only its first line.
        node: The name of the node of `rank`, in a job with several nodes.
        broken: The part of `rank` that the error proves to be broken, as an uncorrectable ECC error does. Most errors prove nothing.
        kind, summary, line, batch: See `diagnosis.causes.Cause`, whose `error` is `summary` here.
    """

    at_s: float
    codes: tuple[tuple[int, int], ...]
    rank: int
    error: str
    run: str = ""
    step: int | None = None
    committed: int | None = None
    asked_to_end: bool = False
    is_mistake: bool = False
    place: Place | None = None
    evicted: bool = False
    message: str = ""
    node: str = ""
    kind: CauseKind = "unknown"
    summary: str = ""
    line: str = ""
    batch: str = ""
    broken: Part = ""

    @property
    def what(self) -> str:
        """The failure, as a clause."""
        who = f"rank {self.rank}" if self.rank >= 0 else "the workers"
        return f"{who} ended with {self.error}"


class Options(Struct, frozen=True, kw_only=True):
    """Limits of the restart policy.

    Attributes:
        max_restarts: Restarts allowed without a new committed step.
        same_step: Stop after this many identical errors at one step.
        same_start: Stop after this many identical errors before any step. None if the user set `max_restarts`.
        same_place: Evict a device after this many consecutive failures on it at different steps.
        same_place_s: The time window for `same_place`. Failures more than a day apart say little: over a month, one of eight devices sees
            two by chance.
        devices: The number of devices before any eviction.
        min_workers, max_workers: The allowed range of the worker count.
    """

    max_restarts: int = 100
    same_step: int = 3
    same_start: int | None = 3
    same_place: int = 2
    same_place_s: float = 86400.0
    devices: int = 0
    min_workers: int = 1
    max_workers: int = 1


DEFAULT_OPTIONS = Options()


def decide(now_s: float, history: Sequence[Failure], options: Options) -> tuple[Decision, str]:
    """Decide what to do after the last failure in `history`, and return the reason. `now_s` uses the clock of `Failure.at_s`."""
    if not history:
        return "done", "all workers ended by themselves"
    last = history[-1]
    what = last.what
    if last.asked_to_end:
        return "stop", f"asked to end, and {what}"
    if any(code in FINAL_EXIT_CODES for _, code in last.codes):
        return "stop", f"{what}; a restart cannot fix that"
    if _is_hopeless(last, options):
        if not last.run:
            return "stop", f"{what}; no run was opened, and a restart cannot fix that"
        return "stop", f"{what}; no step was done yet, and a restart cannot fix that"
    alike = _alike(history)
    if last.step is not None and alike >= options.same_step:
        return "stop", f"step {last.step} failed {alike} times with the same error{_on_devices(history)}: {what}"
    if last.step is None and options.same_start is not None and alike >= options.same_start and _is_programs_own(last):
        return "stop", f"failed {alike} times before any step with the same error: {what}"
    followed = _at_one_place(history, options)
    if followed and workers_without(history, options) >= options.min_workers:
        return "evict", f"{what}; {followed} while others did not, and is left out"
    used, since_s = _spent(history)
    if used > options.max_restarts:
        restarts = "1 restart" if options.max_restarts == 1 else f"{options.max_restarts} restarts"
        return "stop", f"{restarts} in {now_s - since_s:.0f} s brought no new checkpoint: {what}"
    hint = f"; {followed} while others did not, and nothing can take its place" if followed else ""
    return "restart", f"{what}; restart {used} of at most {options.max_restarts} without a new checkpoint{hint}"


def exit_code(history: Sequence[Failure], end_signal: int | None, options: Options = DEFAULT_OPTIONS) -> int:
    """Return the launcher's exit code: that of a worker whose failure was final, 128 plus the terminating signal, or 5."""
    for _, code in history[-1].codes:
        if code in FINAL_EXIT_CODES or (_is_hopeless(history[-1], options) and end_signal is None):
            return code
    return 128 + end_signal if end_signal is not None else 5


def describe(code: int) -> str:
    """Describe an exit code."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def _alike(history: Sequence[Failure]) -> int:
    """Count the failures with the same run, step and error as the last one, including it."""
    last = history[-1]
    return sum(1 for f in history if (f.run, f.step) == (last.run, last.step) and fingerprint(f.error) == fingerprint(last.error))


def workers_without(history: Sequence[Failure], options: Options) -> int:
    """Count the workers that remain without the device of the last failure and those evicted earlier."""
    return min(options.max_workers, options.devices - len(_evicted(history) | {history[-1].place}))


def _evicted(history: Sequence[Failure]) -> set[Place | None]:
    return {failure.place for failure in history if failure.evicted}


def _at_one_place(history: Sequence[Failure], options: Options) -> str:
    """Describe the repeated recent failures on the last failure's device, or return "" if they do not implicate it.

    Evicted devices are ignored. With a single worker, a device fault cannot be distinguished from a bug.
    """
    last, gone = history[-1], _evicted(history)
    row: list[Failure] = []
    for failure in reversed(history):
        if failure.place in gone and failure.place is not None:
            continue
        if failure.place != last.place or last.at_s - failure.at_s > options.same_place_s:
            break
        row.append(failure)
    follows_step = last.step is not None and len({(failure.run, failure.step) for failure in row}) == 1
    if last.place is None or options.max_workers < 2 or len(row) < options.same_place or follows_step:
        return ""
    named = ", ".join("before any" if failure.step is None else str(failure.step) for failure in reversed(row[:MAX_STEPS_NAMED]))
    return f"{last.place} failed {len(row)} times (steps: {named})"


def _on_devices(history: Sequence[Failure]) -> str:
    """Return a remark that the step failed on every device that computed it, if that is known."""
    last = history[-1]
    places = {failure.place for failure in history if (failure.run, failure.step) == (last.run, last.step)} - {None}
    return f" on {len(places)} devices" if len(places) > 1 else ""


def fingerprint(error: str) -> str:
    """Mask numbers that vary between attempts, such as ports and addresses. Exit codes and signal numbers are kept."""
    head, _, text = error.partition(":")
    return head + re.sub(r"0x[0-9a-fA-F]+|\d+", "#", text)


def _is_hopeless(failure: Failure, options: Options) -> bool:
    """Return True for a programming error, unless the user set an explicit restart budget."""
    return failure.is_mistake and options.same_start is not None


def _is_programs_own(failure: Failure) -> bool:
    """Return True if the program exited by itself. A signal comes from outside and may not recur."""
    return all(code > 0 for _, code in failure.codes)


def _spent(history: Sequence[Failure]) -> tuple[int, float]:
    """Return the number of failures since the last new commit, and the time of the first. Those on evicted devices do not count."""
    best: dict[str, int] = {}
    used, since, gone = 0, history[0].at_s, _evicted(history)
    for failure in history:
        if failure.committed is not None and failure.committed > best.get(failure.run, -1):
            best[failure.run], used, since = failure.committed, 0, failure.at_s
        used += failure.place is None or failure.place not in gone
    return used, since
