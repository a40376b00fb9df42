"""Copy the launch record with the checkpoints, so that a second site repeats the same set-up.

The record has names, digests and seeds. The contents of the job's files are private and may hold a
secret, so they stay where they are: a new launch reads its files from its own disk.

A record only grows by lines. Each direction therefore appends the lines that the other side lacks,
which also merges the records of two sites.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

from unbroken.core.errors import Damaged
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.tiers.choose import name_of

LISTED = ".launch-copied"
"""In a copy, the paths of the files that have been copied to it, on a line each."""

_SUFFIXES = (".jsonl", ".notes")


def copy_launch_files(source: Tier, destination: Tier, *, is_back: bool = False) -> None:
    """Add what the destination lacks. Call before a checkpoint is committed there.

    With `is_back`, the source is the copy.
    """
    record = _record_of(source)
    for path in record:
        _add_lines(destination, path, _read(source, path))
    for path in source.list(paths.TRACKERS):
        if (choice := _read(source, path)) != _read(destination, path):
            destination.delete(path)
            destination.create(path, [choice])
    if record and not is_back:
        _add_lines(destination, LISTED, "".join(f"{path}\n" for path in record).encode())


def require_launch_files(copy: Tier) -> None:
    """Raise Damaged if a file of the record is missing. Releases up to 0.4.0 have listed none."""
    listed = set(_read(copy, LISTED).decode(errors="replace").split())
    if missing := sorted(listed - set(_record_of(copy))):
        raise Damaged(
            missing[0],
            f"is missing in {name_of(copy)}, so the job would draw other seeds and names than at "
            f"its first site. Copy it from there, or delete {LISTED} to go on without it",
            needs_remedy=False,
        )


def has_launch_files(tier: Tier) -> bool:
    """Return whether a run has the record of a program."""
    return bool(_programs_of(tier))


def _programs_of(tier: Tier) -> list[str]:
    return [name for name in tier.folders(paths.LAUNCH) if name != paths.KEPT]


def _record_of(tier: Tier) -> list[str]:
    """`kept` may hold many files of the job, so it is not listed."""
    folders = (f"{paths.LAUNCH}/{name}" for name in _programs_of(tier))
    of_programs = [path for folder in folders for path in tier.list(folder)]
    of_run = [f"{paths.LAUNCH}/{name}" for name in paths.LAUNCH_NOTES]
    present = [path for path in of_run if _read(tier, path)]
    return [path for path in (*of_programs, *present) if path.endswith(_SUFFIXES)]


def _add_lines(tier: Tier, path: str, data: bytes) -> None:
    known = Counter(_read(tier, path).split(b"\n"))
    missing = []
    for line in filter(None, data.split(b"\n")[:-1]):  # the last one may still be written
        known[line] -= 1
        if known[line] < 0:
            missing.append(line)
    if missing:  # the first line break ends a line that a kill has torn
        tier.append(path, b"\n".join([b"", *missing, b""]))


def _read(tier: Tier, path: str) -> bytes:
    with suppress(FileNotFoundError):
        return tier.read(path)
    return b""
