"""Find in a dead worker's output why it has ended, when it has left no Python exception.

Native code prints its error and aborts, as NCCL's watchdog and ROCm's runtime do. The worker then
writes no error file, so `cluster/launcher/root_cause.py` calls `read_output`. Only the last report
of a fatal error counts, and only if little follows it: the output also holds warnings, errors that
were handled, and whatever the script prints.

`last_lines` prepares the end of any output for the run's timeline.
"""

from __future__ import annotations

import re

from unbroken.core.log import terminal_safe
from unbroken.core.redaction import hide_secrets
from unbroken.diagnosis.error_rules import KERNEL_FAULT
from unbroken.diagnosis.errors import Reading, read_error, with_kernel_output
from unbroken.diagnosis.tracebacks import HEADER, parse_links, parse_traceback

MAX_LINES = 25
"""A report begins within this many lines of the end, not counting stack frames and empty lines."""

KEPT_LINES = 20
KEPT_CHARS = 2000

_COLOUR = re.compile(r"\x1b\[[\d;?]*[A-Za-z]")
_PREFIX = re.compile(rf"^\[rank\d+\]: ?|{_COLOUR.pattern}")
_FRAME = re.compile(
    r"frame #\d+:|\s+File \"|    |\s*$|Exception raised from |(Current t|T)hread 0x|Extension "
    r"modules:"
)
_WARNING = re.compile(r"\[[WI]\d* |.*(Warning: |\bWARNING\b|NCCL INFO)")
_REPORT = re.compile(
    rf"{re.escape(HEADER)}|terminate called |\[[EF]\d* [^\]]*\]|^[EF]\d{{4}} [^\]]*\]|(Memory "
    r"access fault|HW Exception) by GPU|Device-side assertion `|HSA_STATUS_ERROR|Segmentation "
    r"fault from GPU|^(CUDA|HIP) error|^Failed: (Cuda|NCCL) error|ERROR: Unexpected bus error|"
    r"\|CCL_ERROR\|"
)
_PREAMBLE = re.compile(
    r"^(\[[EF]\d* [^\]]*\] |\s*what\(\):\s+)?(\[(PG|Rank) [^\]]*\] |\[TC\](\[[^\]]*\])* )*"
)


def read_output(output: str) -> Reading | None:
    """Return what the last fatal error in the output says, or None if there is none.

    Its kind is "unknown" if no rule knows it.
    """
    reading = _read_last_report(output)
    return None if reading is None else with_kernel_output(reading, output)


def last_lines(output: str) -> str:
    """Return the end of an output as a terminal would show it, without secrets.

    A progress bar keeps only its last state. Secrets are hidden first, because a cut could leave
    half of one.
    """
    text = hide_secrets(_COLOUR.sub("", output))
    lines = (line.rstrip().rpartition("\r")[2] for line in text.split("\n"))
    return terminal_safe("\n".join([line for line in lines if line][-KEPT_LINES:]))[-KEPT_CHARS:]


def _read_last_report(output: str) -> Reading | None:
    lines = [_PREFIX.sub("", line) for line in output.splitlines()]
    lines = [line for line in lines if not _WARNING.match(line)]
    # Both lists hold line numbers. `starts` has those at which the report of a fatal error begins.
    recent = [number for number, line in enumerate(lines) if not _FRAME.match(line)][-MAX_LINES:]
    starts = [number for number in recent if _REPORT.search(lines[number])]
    # An extension prints the runtime's error in its own words, and exits.
    starts = starts or [number for number in recent[-3:] if re.search(KERNEL_FAULT, lines[number])]
    if not starts:
        return None
    if lines[starts[-1]].startswith(HEADER):
        return _read_traceback(lines, starts[-1])
    # The watchdog logs the cause and then further lines about its own end, so an earlier report may
    # be the one that tells.
    readings = [
        _read_report(lines[start:]) for start in reversed(starts) if HEADER not in lines[start]
    ]
    return next(
        (one for one in readings if one.kind != "unknown"), readings[0] if readings else None
    )


def _read_traceback(lines: list[str], start: int) -> Reading:
    trace = "\n".join(lines[start:])
    message = parse_links(trace)[0].text
    reading = read_error(message, parse_traceback(trace), "\n".join(lines))
    return reading._replace(line=reading.line or message.partition("\n")[0])


def _read_report(lines: list[str]) -> Reading:
    lines = [_PREAMBLE.sub("", line) for line in lines if not _FRAME.match(line)]
    if "terminate called " in lines[0] and len(lines) > 1:  # it names only the type
        lines = lines[1:]
    reading = read_error("\n".join(lines))
    return reading if reading.line else Reading("unknown", line=lines[0].strip())
