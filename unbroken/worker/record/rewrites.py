"""Undo a rewrite that a failure has interrupted.

A loop that writes a cache or a history anew first empties the file. A kill at that moment would
lose all of it, and the restart would fail to parse the rest. So the node keeps the previous version
until the file is closed, or until a snapshot has it open.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path
from typing import IO, Any

from xxhash import xxh3_128_hexdigest

from unbroken.core.log import logger
from unbroken.core.os import is_alive
from unbroken.worker.record.storage import Storage

MAX_BYTES = 16 << 20

_unlink = os.unlink


class Rewrites:
    """Each copy in the private `folder` has the writer's pid, the path and the content."""

    def __init__(self, folder: Path, storage: Storage) -> None:
        self._folder = folder
        self._storage = storage
        self._open: set[Path] = set()

    def begin(self, path: str) -> Path | None:
        """Call before a file is emptied. Returns its copy, if it needs one."""
        name = os.fsencode(path)
        copy = self._folder / f"{xxh3_128_hexdigest(name)}.old"
        with contextlib.suppress(OSError):
            # If the copy exists, another rank is writing the file.
            if not 0 < os.path.getsize(path) <= MAX_BYTES or copy.exists():
                return None
            self._folder.mkdir(mode=0o700, exist_ok=True)
            partial = copy.with_suffix(f".{os.getpid()}")
            partial.write_bytes(b"%d\0%s\0%s" % (os.getpid(), name, Path(path).read_bytes()))
            partial.replace(copy)
            self._open.add(copy)
            return copy
        return None

    def drop_on_close(self, copy: Path, file: IO[Any]) -> None:
        buffer = getattr(file, "buffer", file)
        # A raw file has nothing to flush, and its buffer never asks it to. Its `close` does.
        vars(getattr(buffer, "raw", buffer))["flush"] = lambda: self._drop(copy)

    def drop_all(self) -> None:
        """Call at a snapshot. A restart from there does not open these files again."""
        for copy in list(self._open):
            self._drop(copy)

    def undo(self) -> None:
        """Call at a start. Another process of the same program may be training meanwhile."""
        for copy in self._folder.glob("*.old"):
            with contextlib.suppress(OSError), open(copy, "rb") as locked:
                fcntl.flock(locked, fcntl.LOCK_EX)
                # This fails if another rank has been first.
                writer, name, content = copy.read_bytes().split(b"\0", 2)
                if int(writer) != os.getpid() and is_alive(int(writer)):
                    continue
                with contextlib.suppress(FileNotFoundError):
                    self._put_back(os.fsdecode(name), content)
                copy.unlink()

    def _put_back(self, path: str, content: bytes) -> None:
        if os.path.getsize(path) > 2 * MAX_BYTES:
            return
        torn = Path(path).read_bytes()
        text = f"Put back the last version of {path}, which the job was writing when it failed."
        if not content.startswith(torn):
            text += f" The unfinished one is in {self._storage.keep_cut_text(path, torn)}."
        Path(path).write_bytes(content)
        logger.info(text)

    def _drop(self, copy: Path) -> None:
        with contextlib.suppress(KeyError, OSError):
            self._open.remove(copy)
            _unlink(copy)
