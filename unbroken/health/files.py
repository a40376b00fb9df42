"""Read and write the small JSON files, such as verdicts, that the nodes' health monitors share.

The files are only advice, so an unreadable file counts as absent.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar
from urllib.parse import quote

import msgspec

MAX_FILE_BYTES = 32 << 20
NODES = "health/nodes"
"""The default location of verdicts and telemetry, relative to the run folder."""

T = TypeVar("T")


def job_directory(run: str, lineage: str) -> Path:
    """Return the directory in which the monitors of a run exchange their reports."""
    return Path(run, "health/jobs", lineage)


def node_directory(root: Path, node: str) -> Path:
    """Return the directory with a node's verdict and telemetry."""
    return root / quote(node, safe="")


def read_json(path: Path, kind: type[T], since_s: float = -math.inf) -> T | None:
    """Return a file's record, or None if the file is missing, invalid or was last written before
    `since_s`.
    """
    try:
        with opened(path, os.O_RDONLY) as fd:
            found = os.fstat(fd)
            is_valid = 0 < found.st_size <= MAX_FILE_BYTES and found.st_mtime >= since_s
            return msgspec.json.decode(os.read(fd, found.st_size), type=kind) if is_valid else None
    except (OSError, ValueError, msgspec.DecodeError, RecursionError):
        return None


def read_new_json(path: Path, kind: type[T]) -> T | None:
    """Like `read_json`, for a file that another node may just have created.

    NFS remembers that a name was missing until its directory is opened, so this opens it first.
    """
    for directory in (path.parent, path.parent.parent):
        with contextlib.suppress(OSError):
            os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
            break
    return read_json(path, kind)


def write_json(path: Path, record: object, mode: int = 0o666) -> None:
    """Replace a file atomically. Raises OSError if that fails."""
    partial = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        write_bytes(partial, msgspec.json.encode(record), os.O_EXCL, mode)
        partial.replace(path)
    except OSError:
        partial.unlink(missing_ok=True)
        raise


def write_bytes(path: Path, data: bytes, flags: int, mode: int = 0o666) -> None:
    """Write to a file, which is created if necessary. `flags` are further ones of `os.open`."""
    with opened(path, os.O_WRONLY | os.O_CREAT | flags, mode) as fd:
        while data:
            data = data[os.write(fd, data) :]


@contextlib.contextmanager
def opened(path: str | Path, flags: int, mode: int = 0o666) -> Iterator[int]:
    """Open a bare descriptor. A file object would make up to four more calls on a shared folder."""
    fd = os.open(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)
