"""Notice that a run's launch record is gone or has changed.

The record has the seed of the set-up's unseeded draws, such as a random split of the data. Without
it, a resume would train on with another split. So run.json names the program that has a record, and
each line of the record's journals ends with a checksum.
"""

from __future__ import annotations

import re
import zlib

from msgspec.structs import replace

from unbroken.core.journal.records import RunFacts
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.commits.audit import VerifyReport

MISSING = "the launch record is missing"
CHANGED = "a line of the launch record does not match its checksum"

_SEALED_LINE = re.compile(rb'(.*),"crc:([^"]{8})"\]')
_OPENED = b'"type":"Opened"'


def sealed_line(line: bytes) -> bytes:
    """Add the checksum of a JSON array to it, as its last item."""
    return b'%s,"crc:%08x"]' % (line[:-1], zlib.crc32(line[:-1]))


def has_changed_line(journal: bytes) -> bool:
    """Return True if a line of the record does not match its checksum.

    Lines without one are ignored: a kill has torn them, or version 0.6.0 or earlier wrote them.
    """
    sealed = filter(None, map(_SEALED_LINE.fullmatch, journal.split(b"\n")))
    return any(b"%08x" % zlib.crc32(line[1]) != line[2] for line in sealed)


def launch_damage(tier: Tier, facts: RunFacts) -> list[tuple[str, str]]:
    """Return each damaged path of the record with its problem. The run must have a checkpoint."""
    if not facts.recorded_program:
        return []
    folder = f"{paths.LAUNCH}/{facts.recorded_program}"
    journals = {path: tier.read(path) for path in tier.list(folder) if path.endswith(".jsonl")}
    found = [(path, CHANGED) for path, journal in journals.items() if has_changed_line(journal)]
    is_whole = found or any(_OPENED in journal for journal in journals.values())
    return found if is_whole else [(folder, MISSING)]


def verify_launch_record(tier: Tier, facts: RunFacts, report: VerifyReport) -> VerifyReport:
    """Return `report` with the damage of the launch record added."""
    bad = launch_damage(tier, facts) if report.num_checkpoints else []
    return replace(report, ok=report.ok and not bad, bad=[*report.bad, *bad])
