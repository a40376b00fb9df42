"""Read untrusted files: only regular files inside the given folder, up to a size limit."""

from __future__ import annotations

import os
import stat
from typing import Any

import msgspec

from unbroken.core.errors import Damaged, NoCheckpoint, Refused
from unbroken.core.limits import MAX_JSON_BYTES

_MAX_NAME_CHARS = 4096


def printable(text: str) -> str:
    """Escape control characters, so that text from a file is safe to print."""
    return (
        text if text.isprintable() else text.encode("unicode_escape", "backslashreplace").decode()
    )


def short_name(path: str) -> str:
    """Return the last two components of a path, because a run folder stores no absolute paths."""
    return "/".join(part for part in path.split("/")[-2:] if part)


def size_of(path: str) -> int:
    """Return a regular file's size.

    Raises NoCheckpoint if it is missing, and Refused for a device, pipe or folder.
    """
    try:
        found = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        raise NoCheckpoint(f"{path}: there is no such file") from None
    except (OSError, ValueError) as error:
        raise Refused(f"{path[:200]!r}: cannot be read ({error})") from None
    if not stat.S_ISREG(found.st_mode):
        raise Refused(f"{path}: is not a regular file")
    return found.st_size


def member(folder: str, name: Any, *, named_by: str) -> str:
    """Return the path of a file that `named_by` lists.

    Raises Refused if it is outside the folder.
    """
    parts = name.split("/") if isinstance(name, str) else []
    bad = (
        not parts
        or len(name) > _MAX_NAME_CHARS
        or "\0" in name
        or "\\" in name
        or any(part in ("", ".", "..") for part in parts)
    )
    if bad:
        raise Refused(
            f"{named_by}: names {str(name)[:200]!r}, which is not a file inside {folder}; files "
            "outside it are not read"
        )
    path, home = os.path.join(folder, name), os.path.realpath(folder)
    real = os.path.realpath(path)
    if os.path.commonpath([home, real]) != home:
        raise Refused(
            f"{path}: is a link to {real}, outside of the folder, and not followed: copy the "
            "folder with its files (cp -rL)"
        )
    return path


def read_bytes(path: str, at_most: int = MAX_JSON_BYTES) -> bytes:
    """A whole small file. Refused where it is larger than `at_most` bytes."""
    if size_of(path) > at_most:
        raise Refused(f"{path}: {size_of(path)} bytes, where at most {at_most} are read")
    with open(path, "rb") as file:
        return file.read(at_most)


def read_json(path: str) -> Any:
    """Parse a JSON file. Raises Damaged if it is invalid."""
    try:
        return msgspec.json.decode(read_bytes(path))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Damaged(path, f"is not valid JSON ({error})") from error
