"""Let the next launch continue one that a signal has stopped before its first training.

The set-up may have made `out/000` by then. The next launch would take `out/001`, or refuse the
existing folder, because the launch record moves into the run folder only when a training begins.
So the stopped launcher leaves its record there, and the next one takes it for its own.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from msgspec import Struct

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import hostname
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.job_files.versions import status_of
from unbroken.worker.record.entries import Line, Output, Removed, Started, Timestamp
from unbroken.worker.record.storage import FOLDER, JOURNAL, decoded, encoded

NOTES = f"{FOLDER}/stopped.notes"


class StoppedSetUp(Struct, frozen=True, kw_only=True):
    """What one process has recorded of its files. See docs/format.md.

    Attributes:
        journal: The path of its record, in the launcher's private folder of records.
        changed_ns: The time of each output's last change, or 0 if it is gone.
    """

    host: str
    journal: str
    lines: list[Line]
    changed_ns: dict[str, int]


def leave_record(directory: str, records: Path) -> None:
    """Store the records of the set-ups that have written anything. Call after the last process."""
    with contextlib.suppress(OSError, UnbrokenError):
        for journal in records.glob(f"*/*{JOURNAL}"):
            lines = [
                line
                for line in decoded(journal.read_bytes(), Line)
                if isinstance(line.entry, Started | Output | Removed | Timestamp)
            ]
            paths = {line.entry.path for line in lines if isinstance(line.entry, Output)}
            name = str(journal.relative_to(records))
            if times := {path: _changed_ns(path) for path in paths}:
                note = StoppedSetUp(host=hostname(), journal=name, lines=lines, changed_ns=times)
                tier_at(directory).append(NOTES, encoded([note]))


def take_record(directory: str, records: Path) -> bool:
    """Take over what `leave_record` has stored. Returns False if its outputs were used since."""
    with contextlib.suppress(OSError, UnbrokenError):
        notes = list(decoded(tier_at(directory).read(NOTES), StoppedSetUp))
        tier_at(directory).delete(NOTES)
        # Of several nodes, only one would get the record, and their ranks would then disagree.
        if len({one.host for one in notes}) == 1 and all(
            _changed_ns(path) in (0, ns) for one in notes for path, ns in one.changed_ns.items()
        ):
            for note in notes:
                journal = Path(os.path.normpath(records / note.journal))
                if journal.parent.parent == records:
                    journal.parent.mkdir(parents=True, exist_ok=True)
                    journal.write_bytes(encoded(note.lines))
            return True
    return False


def _changed_ns(path: str) -> int:
    status = status_of(path)
    return 0 if status is None else status.st_ctime_ns
