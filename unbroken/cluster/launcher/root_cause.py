"""Find and explain the root cause among several worker failures, for `evidence.py`.

If rank 3 runs out of memory, the others fail with lost connections or timeouts. Their errors are
*hearsay*, and rank 3 is the root cause. The sources are the workers' exit codes, error files, last
output and stacks.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.cluster.launcher.progress import Progress
from unbroken.core.host.os import HANG_EXIT_CODE, ask_for_stacks
from unbroken.core.limits import DUMP_WAIT_S
from unbroken.core.ports import Clock
from unbroken.core.readable.error_text import without_class
from unbroken.core.restarts.failures import (
    FINAL_EXIT_CODES,
    HANGS,
    HEARSAY,
    OUTAGES,
    CauseKind,
    Failure,
    describe,
    fingerprint,
)
from unbroken.diagnosis.collectives import Recording, parse_dump_file
from unbroken.diagnosis.error_rules import OWN_TIMER
from unbroken.diagnosis.errors import Reading, original_error, read_error, with_kernel_output
from unbroken.diagnosis.evidence import Evidence, Sample, examine
from unbroken.diagnosis.hangs import Late, diagnose
from unbroken.diagnosis.last_output import read_output
from unbroken.diagnosis.stacks import Stack, parse_dump, script_line
from unbroken.diagnosis.tracebacks import parse_traceback
from unbroken.worker.last_words import OUTPUT_SUFFIX, RECORDER_SUFFIX, STACK_SUFFIX

MAX_ERROR_CHARS = 300
"""Limit on the first line of an error, which messages quote. The error file keeps the full text."""

MAX_MESSAGE_CHARS = 8000
"""Limit on the full error that is shown when the job ends."""

MISTAKES = frozenset({"ValueError", "TypeError", "SyntaxError", "ImportError", "FileNotFoundError"})
"""Exception types, including subclasses, that recur when the same program is restarted."""

EARLY_MISTAKES = MISTAKES | {
    "NameError",
    "AttributeError",
    "LookupError",
    "AssertionError",
    "NotImplementedError",
    "SystemExit",
}
"""Types that are taken to recur only before the first step.

Later, a device fault or transient condition may cause them.
"""

MAX_ERROR_FILE_BYTES = 1 << 20
"""A worker's error file larger than this is not read."""

MAX_DUMP_BYTES = 16 << 20
"""A flight recorder of the default size takes about 1 MB."""

USAGE_EXIT_CODE = 2
"""The conventional exit code for invalid arguments (argparse, click, Hydra)."""

MIN_NCCL_TIMEOUT_S = 60.0
"""NCCL's watchdog aborts a rank whose collective times out.

An abort after a stall of this length is taken to be that.
"""

_OWN_SIGNALS = (
    signal.SIGABRT,
    signal.SIGSEGV,
    signal.SIGBUS,
    signal.SIGILL,
    signal.SIGFPE,
    signal.SIGTRAP,
)
"""The signals that a process brings on itself. Its output says nothing about any other."""

_OWN_COLLECTIVES = frozenset({"StepLost", "ExchangeFailed"})
"""The exception types in which a collective of unbroken ends."""

_ONLY_TYPE = re.compile(r"\A([\w.]+:) *\n\s*")

_HANG_KINDS: dict[str, CauseKind] = {
    "device": "device_hang",
    "storage": "storage",
    "mismatch": "mismatch",
    "working": "slow_rank",
}


def explain(
    failure: Failure,
    error_files: Mapping[int, str],
    progress: Progress,
    *,
    was_oom_kill: bool,
    owns_world: bool = False,
) -> Failure:
    """Add the kind, line and batch to a failure, and replace its rank if that one has only waited
    for another.

    Args:
        failure: With the rank and error of `root_cause`, and without a place.
        error_files: The error files of all workers of this node, by global rank.
        progress: The agent's report on this attempt, or an empty one.
        was_oom_kill: The kernel's OOM killer has ended a process during the attempt.
        owns_world: unbroken has made the default process group, with `collective_timeout`.
    """
    # The rank that seemed to hang had raised an error. Its threads or exit handlers kept it alive.
    if progress.hang and _has_raised(path := error_files.get(progress.hanging, "")):
        rank, error = root_cause({progress.hanging: (1, path)})
        return _about_exception(
            replace(failure, rank=rank, error=error, message=whole_message(1, path)), 1, path
        )
    if progress.hang:
        verdict = progress.late or Late(rank=progress.hanging, text=progress.hang)
        error = f"{describe(HANG_EXIT_CODE)}: {progress.hang}"
        return _as_hang(
            replace(failure, error=error, message=error, expired="hang_timeout"), verdict
        )
    if not failure.codes:
        return failure
    code, path = dict(failure.codes)[failure.rank], error_files.get(failure.rank, "")
    failure = (
        _about_exception(failure, code, path)
        if code > 0 and has_error(path)
        else _about_exit(failure, code, path)
    )
    has_lost_process = code == -signal.SIGKILL or "killed by signal: Killed" in failure.error
    if was_oom_kill and has_lost_process:
        error = f"{failure.error}: the kernel's OOM killer has ended it"
        return replace(failure, kind="host_memory", error=error, summary="", broken="")
    # After a collective's timeout, the cause is the *late* rank for which this one has waited. An
    # abort after a long stall counts as such a timeout.
    late = progress.late
    if failure.kind == "timeout":
        late = late or _late_by_files(error_files)
    elif (
        code != -signal.SIGABRT
        or failure.kind not in ("unknown", "peer")
        or late is None
        or late.seconds < MIN_NCCL_TIMEOUT_S
    ):
        return failure
    is_ours = owns_world or not _OWN_COLLECTIVES.isdisjoint(_extra(path, "kinds").split())
    if not OWN_TIMER.search(f"{failure.error} {failure.summary}"):
        failure = replace(failure, expired="collective_timeout" if is_ours else "process_group")
    if late is None:
        return failure
    return _as_hang(
        replace(failure, error=f"a collective's timeout on another rank: {late.text}"), late
    )


def is_shared(failure: Failure, failed: Mapping[int, tuple[int, str]]) -> bool:
    """Return True if another rank in `failed` has the error of the root cause.

    A hang never counts as shared, because the watchdog ends all ranks after one has hung.
    """
    others = (root_cause({rank: end})[1] for rank, end in failed.items() if rank != failure.rank)
    return failure.kind not in HANGS and fingerprint(failure.error) in map(fingerprint, others)


def hear_late_ranks(error_files: Iterable[str], living_pids: Iterable[int], clock: Clock) -> None:
    """After a collective's timeout, make the other workers write their stacks.

    Call before they are killed.
    """
    if any(map(_has_timed_out, error_files)):
        for pid in living_pids:
            ask_for_stacks(pid)
        clock.sleep(DUMP_WAIT_S)


def root_cause(failed: Mapping[int, tuple[int, str]]) -> tuple[int, str]:
    """Return the rank whose failure explains the others, and a description of that failure.

    `failed` maps global ranks to their exit code and error file. A rank's own failure explains the
    errors of ranks that lost their connection to it, or repeat (*relay*) its error. Among own
    failures, a signal wins, then an error that proves broken hardware, and then the earliest.
    """
    ranked = []
    for rank, (code, path) in failed.items():
        text, moment_ns = read_error_file(path) if code > 0 else ("", 0)
        line = _headline(text)
        reading = _read_exception(path) if text else _read_exit(code, path)
        hearsay = HEARSAY.get(reading.kind, 0)
        if not text:
            line = reading.line[:MAX_ERROR_CHARS]
            moment_ns = _beside(path, OUTPUT_SUFFIX)[1] if hearsay else 0
        is_own_signal = code < 0 and not hearsay
        ranked.append(
            (
                hearsay,
                bool(_extra(path, "relayed")),
                not is_own_signal,
                not reading.broken,
                moment_ns,
                rank,
                describe(code) + (f": {line}" if line else ""),
            )
        )
    *_, rank, error = min(ranked)
    return rank, error


def whole_message(code: int, path: str) -> str:
    """Return the full error if it is longer than the quoted first line, else "".

    The remedy is often on a later line.
    """
    text = read_error_file(path)[0].strip() if code > 0 else ""
    return text[:MAX_MESSAGE_CHARS] if text[:MAX_ERROR_CHARS] != text or "\n" in text else ""


def last_line(path: str) -> str:
    """Return the last line that the worker of this error file has printed, or ""."""
    output, _ = _beside(path, OUTPUT_SUFFIX)
    return output.strip().rpartition("\n")[2][:MAX_ERROR_CHARS]


def has_error(path: str) -> bool:
    """Return True if a worker has written an error to this file."""
    return bool(read_error_file(path)[0])


def is_hearsay(path: str) -> bool:
    """Return True if this file has an error that probably follows from another rank's failure."""
    return has_error(path) and _read_exception(path).kind in HEARSAY


def is_mistake(code: int, path: str, kinds: frozenset[str] = MISTAKES) -> bool:
    """Return True if the failure is an error in the program or its arguments, which a restart would
    repeat. `path` is the error file.
    """
    reading = _read_exception(path) if code > 0 and has_error(path) else _read_exit(code, path)
    if reading.kind in (*OUTAGES, "node", "device"):
        return False
    if code == USAGE_EXIT_CODE:
        return True
    return code > 0 and not kinds.isdisjoint(_extra(path, "kinds").split())


def read_error_file(path: str) -> tuple[str, int]:
    """Return the message and modification time (ns) of a TorchElastic error file, or ("", 0) if it
    cannot be read.
    """
    message, moment_ns = _message(path)
    text = message.get("message") if isinstance(message, dict) else message
    return (text, moment_ns) if isinstance(text, str) else ("", 0)


def _headline(text: str) -> str:
    """Return the first line of an error, or the first that says something.

    The message of `torch.multiprocessing.spawn`, for one, begins with empty lines.
    """
    if _ONLY_TYPE.match(text):
        text = original_error(text)
    return _ONLY_TYPE.sub(r"\1 ", text.strip()).partition("\n")[0][:MAX_ERROR_CHARS]


def _has_timed_out(path: str) -> bool:
    reading = _read_exception(path) if has_error(path) else _read_exit(-signal.SIGABRT, path)
    return reading.kind == "timeout"


def _has_raised(path: str) -> bool:
    """Return True if the worker of this error file has raised an error of its own."""
    text, _ = read_error_file(path)
    return bool(text) and _read_exception(path).kind not in ("peer", "timeout")


def _as_hang(failure: Failure, late: Late) -> Failure:
    kind = _HANG_KINDS.get(late.kind, "hang")
    return replace(
        failure,
        rank=late.rank,
        kind=kind,
        summary=late.text,
        line=late.line,
        stalled_s=late.seconds,
        batch="",
        is_mistake=False,
        broken="",
    )


def _about_exception(failure: Failure, code: int, path: str) -> Failure:
    text, _ = read_error_file(path)
    reading = _read_exception(path)
    summary = _headline(original_error(text))
    if not reading.line.startswith(summary):  # a later line or a cause tells more
        summary = f"{summary} ({reading.line[:MAX_ERROR_CHARS]})" if reading.line else summary
    is_refusal = code in FINAL_EXIT_CODES
    return replace(
        failure,
        kind="refused" if is_refusal else reading.kind,
        broken=reading.broken,
        summary=without_class(summary) if is_refusal else summary,
        line=script_line(parse_traceback(_extra(path, "py_callstack"))),
        batch=_extra(path, "batch")[:MAX_ERROR_CHARS],
        is_relayed=bool(_extra(path, "relayed")),
    )


def _about_exit(failure: Failure, code: int, path: str) -> Failure:
    reading = _read_exit(code, path)
    line = script_line(_dumped_stack(path)) if code < 0 else ""
    is_refusal = reading.kind == "unknown" and code in FINAL_EXIT_CODES
    return replace(
        failure, kind="refused" if is_refusal else reading.kind, broken=reading.broken, line=line
    )


def _read_exception(path: str) -> Reading:
    trace = _extra(path, "py_callstack")
    reading = read_error(read_error_file(path)[0], parse_traceback(trace), trace)
    return with_kernel_output(reading, _beside(path, OUTPUT_SUFFIX)[0])


def _read_exit(code: int, path: str) -> Reading:
    """Classify the end of a worker that has left no error file.

    A shell reports its child's signal as 128 + n.
    """
    number = code - 128 if code > 128 else -code
    may_have_said_why = (
        number in _OWN_SIGNALS or (0 < code <= 128 and code != HANG_EXIT_CODE) or code == 255
    )
    reading = read_output(_beside(path, OUTPUT_SUFFIX)[0]) if may_have_said_why else None
    if reading is not None and reading.kind != "unknown":
        return reading
    line = reading.line if reading else ""
    if number == signal.SIGBUS:  # the kernel could not provide a page of a mapped file
        return Reading("storage", line=line)
    return Reading("script" if code == USAGE_EXIT_CODE else "unknown", line=line)


def _late_by_files(error_files: Mapping[int, str]) -> Late | None:
    """Find the rank that has caused a collective's timeout, in a job without an agent.

    The ranks that have failed were only waiting for it.
    """
    ranks: dict[int, Evidence] = {}
    for rank, path in error_files.items():
        stack = (
            parse_traceback(_extra(path, "py_callstack"))
            if has_error(path)
            else _dumped_stack(path)
        )
        sample = Sample(stack, _dumped_collectives(path, rank))
        evidence = examine(sample, sample)
        if has_error(path) or _has_timed_out(path):
            evidence = Evidence(
                "waiting",
                script_line(stack),
                evidence.waits_in or "a collective",
                calls=sample.recording.calls,
            )
        if stack or sample.recording.calls:
            ranks[rank] = evidence
    diagnosis = diagnose(ranks, len(ranks)) if ranks else None
    return (
        Late.of(diagnosis, 0.0)
        if diagnosis and (diagnosis.ranks or diagnosis.kind == "mismatch")
        else None
    )


def _dumped_collectives(error_file: str, rank: int) -> Recording:
    try:
        with open(f"{error_file}{RECORDER_SUFFIX}{rank}", "rb") as file:
            return parse_dump_file(file.read(MAX_DUMP_BYTES))
    except OSError:
        return Recording()


def _dumped_stack(error_file: str) -> Stack:
    return parse_dump(_beside(error_file, STACK_SUFFIX)[0])


def _beside(error_file: str, suffix: str) -> tuple[str, int]:
    """Return the text and modification time (ns) of a file beside the error file, or ("", 0)."""
    try:
        with open(error_file + suffix, encoding="utf-8", errors="replace") as file:
            return file.read(MAX_ERROR_FILE_BYTES), os.fstat(file.fileno()).st_mtime_ns
    except OSError:
        return "", 0


def _extra(path: str, name: str) -> str:
    message, _ = _message(path)
    extra = message.get("extraInfo") if isinstance(message, dict) else None
    found = extra.get(name) if isinstance(extra, dict) else None
    return found if isinstance(found, str) else ""


def _message(path: str) -> tuple[Any, int]:
    try:
        found = os.stat(path)
        if not os.path.isfile(path) or found.st_size > MAX_ERROR_FILE_BYTES:
            return None, 0
        with open(path, "rb") as file:
            return msgspec.json.decode(file.read(), type=dict[str, Any]).get(
                "message"
            ), found.st_mtime_ns
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return None, 0
