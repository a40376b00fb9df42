"""Read the journals of a run folder as plain files."""

import json
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.journal.records import EventRecord, JournalLine


def journal(directory: Path) -> list[dict[str, Any]]:
    """All records of all journals, in order; a torn last line is left out."""
    found = []
    for path in sorted((directory / "runs/main/journal").glob("*.jsonl")):
        for line in path.read_bytes().split(b"\n")[1:-1]:
            found.append(json.loads(line)["record"])
    return found


def events(run: Path, name: str) -> list[EventRecord]:
    """The events of this name in all journals, oldest generation first."""
    found = []
    for path in sorted(run.glob("runs/main/journal/*.jsonl")):
        for line in path.read_bytes().splitlines()[1:]:
            record = msgspec.json.decode(line, type=JournalLine).record
            if isinstance(record, EventRecord) and record.name == name:
                found.append(record)
    return found
