"""Record the runs that each attempt of a launch opens, so that a restart cannot silently start from scratch (I10).

Local rank 0 appends one line per opened run to the file named by UNBROKEN_LAUNCH_FILE.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from unbroken.core.hosts import REFUSED_SUFFIX, UNDECIDED_SUFFIX, node_timeout_s
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.ports import Clock, environment
from unbroken.core.records import MAIN_LINEAGE

MAX_LAUNCH_FILE_BYTES = 1 << 20
"""One line per Run; a longer file is not ours."""

Opened = tuple[int, str]
"""(attempt, folder) of one run that was opened."""


class _Line(Struct, frozen=True):
    directory: str
    attempt: int
    lineage: str = MAIN_LINEAGE
    first_rank: int = 0


def attempt() -> int:
    """Return the launcher's restart count, or 0 without a launcher."""
    text = environment("TORCHELASTIC_RESTART_COUNT")
    return int(text) if text.isdigit() else 0


def wait_for_other_tasks(location: str, lineage: str, clock: Clock) -> bool:
    """Name the run that this worker is about to open, and wait while the launcher compares it with those of the other Slurm tasks.

    Returns True if another task has asked for it first. The launcher may also kill this process and start one job: see `cluster.task_vote`.
    """
    if not (launch_file := environment("UNBROKEN_LAUNCH_FILE")):
        return False
    path, deadline_s = launch_file + UNDECIDED_SUFFIX, clock.monotonic() + 4 * node_timeout_s() + REPLY_TIMEOUT_S
    run = os.fsencode(f"{location}\0{lineage}\0\0")
    with contextlib.suppress(FileNotFoundError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "wb") as file:
        file.write(run)
    while os.path.exists(path) and clock.monotonic() < deadline_s:
        with contextlib.suppress(FileNotFoundError):
            if Path(launch_file + REFUSED_SUFFIX).read_bytes() == run:
                return True
        clock.sleep(0.05)
    return False


def tell_launcher(directory: str, lineage: str = MAIN_LINEAGE, first_rank: int = 0) -> None:
    """Record an opened run, so that the launcher keeps its agent alive and later attempts expect to find it."""
    path = environment("UNBROKEN_LAUNCH_FILE")
    if path and environment("LOCAL_RANK", "0") == "0":
        with open(path, "ab") as file:
            file.write(msgspec.json.encode(_Line(directory, attempt(), lineage, first_rank)) + b"\n")


def opened_so_far() -> list[Opened] | None:
    """Return the runs that this launch has opened, in order. Returns None under another launcher, which does not record them."""
    path = environment("UNBROKEN_LAUNCH_FILE")
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            lines = file.read(MAX_LAUNCH_FILE_BYTES).splitlines()
    except FileNotFoundError:
        return []
    return [_parsed(line) for line in lines]


def must_find(directory: str, now: int, opened: Sequence[Opened] | None) -> tuple[int, str]:
    """Return the restart number if `directory` must hold a run (else 0), and the previous attempt's folder if different (else "").

    A job may open several runs in sequence, as a sweep does. A folder that no earlier attempt opened may be new only after this attempt has
    found the last opened run. Otherwise the working directory has changed, and a relative path now points elsewhere.
    """
    if now == 0 or opened is None:
        return now, ""
    before = [folder for number, folder in opened if number < now]
    again = {folder for number, folder in opened if number == now}
    if not before or (directory not in before and before[-1] in again):
        return 0, ""
    return now, "" if directory in before else before[-1]


def _parsed(line: bytes) -> Opened:
    """Parse one line. A torn line counts as a run that the first attempt opened in an unknown folder."""
    try:
        found = msgspec.json.decode(line, type=_Line)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return 0, ""
    return found.attempt, found.directory
