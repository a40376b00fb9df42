"""Copy the launch record with the checkpoints, so that a second site repeats the same set-up.

The launch record, in the run's `.launch` folder, has the seeds, names and file digests that the
job's first start has used. The contents of the job's files are private and may hold a secret, so
they are not copied: a new launch reads its files from its own disk.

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
"""A file in the copy that lists the record's paths, one on each line, so that a loss shows."""

_SUFFIXES = (".jsonl", ".notes")


def copy_launch_files(source: Tier, destination: Tier, *, is_restore: bool = False) -> None:
    """Add the lines of the launch record that the destination lacks, and copy `.trackers`.

    Call before a checkpoint is committed at the destination. With `is_restore`, the source is the
    copy.
    """
    record = _record_paths(source)
    for path in record:
        _append_missing_lines(destination, path, _read_or_empty(source, path))
    # These files are no lists of lines, so each is replaced whole.
    for path in source.list(paths.TRACKERS):
        if (choice := _read_or_empty(source, path)) != _read_or_empty(destination, path):
            destination.delete(path)
            destination.create(path, [choice])
    if record and not is_restore:
        _append_missing_lines(destination, LISTED, "".join(f"{path}\n" for path in record).encode())


def require_launch_files(copy: Tier) -> None:
    """Raise Damaged if the copy has lost a file of its launch record.

    A copy of release 0.4.0 or earlier has no list of those files, and always passes.
    """
    listed = set(_read_or_empty(copy, LISTED).decode(errors="replace").split())
    if missing := sorted(listed - set(_record_paths(copy))):
        raise Damaged(
            missing[0],
            f"is missing in {name_of(copy)}, so the job would draw other seeds and names than at "
            f"its first site. Copy it from there, or delete {LISTED} to go on without it",
            needs_remedy=False,
        )


def has_launch_files(tier: Tier) -> bool:
    """Return True if a run has the launch record of at least one program."""
    return bool(_program_folders(tier))


def _program_folders(tier: Tier) -> list[str]:
    return [name for name in tier.folders(paths.LAUNCH) if name != paths.KEPT]


def _record_paths(tier: Tier) -> list[str]:
    """Return the paths of the record's files.

    The folder `kept` may hold many of the job's own files, so it is never listed.
    """
    folders = (f"{paths.LAUNCH}/{name}" for name in _program_folders(tier))
    of_programs = [path for folder in folders for path in tier.list(folder)]
    of_run = [f"{paths.LAUNCH}/{name}" for name in paths.LAUNCH_NOTES]
    present = [path for path in of_run if _read_or_empty(tier, path)]
    return [path for path in (*of_programs, *present) if path.endswith(_SUFFIXES)]


def _append_missing_lines(tier: Tier, path: str, data: bytes) -> None:
    """Append the complete lines of `data` that a file lacks. A repeated line counts each time."""
    known = Counter(_read_or_empty(tier, path).split(b"\n"))
    missing = []
    for line in filter(None, data.split(b"\n")[:-1]):  # the last one may still be written
        known[line] -= 1
        if known[line] < 0:
            missing.append(line)
    if missing:  # the first line break ends a line that a kill has torn
        tier.append(path, b"\n".join([b"", *missing, b""]))


def _read_or_empty(tier: Tier, path: str) -> bytes:
    with suppress(FileNotFoundError):
        return tier.read(path)
    return b""
