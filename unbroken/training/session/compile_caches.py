"""Store Inductor's and Triton's caches in the run folder, so that a new host need not recompile.

A file in `compiled/` has the new entries of one process, and is named by its local rank and their
keys. Ranks that compile the same graphs therefore share one file. Each compiler checks its keys
itself, so a missing or foreign file costs only time.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import threading
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import msgspec
import torch
from msgspec import Struct
from xxhash import xxh3_128_digest

from unbroken.compat import compilers
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.log import logger
from unbroken.core.ports import Clock, Tier, environment, unix_time
from unbroken.store import paths
from unbroken.store.tiers.choose import is_object, tier_at

MAX_FILES = 64
"""For each local rank. A job that keeps compiling stores no more."""

MAX_BYTES = 1 << 30

MAX_GAP_S = 600.0
"""The gaps between two looks for new entries double up to this."""

_CHECKSUM_BYTES = 16
_PATIENCE_S = 10.0


class Entries(Struct, frozen=True):
    """The contents of one file in `compiled/`. In the file, they follow their checksum.

    Attributes:
        inductor: The result of `torch.compiler.save_cache_artifacts`.
        triton: The files of Triton's cache, by their path in `triton_folder`.
    """

    keys: list[str]
    inductor: bytes = b""
    triton: dict[str, bytes] = {}
    triton_folder: str = ""


class CompileCaches:
    """Stores one process's compiled kernels in the run folder, and loads those of earlier
    processes.
    """

    def __init__(self, directory: str, clock: Clock) -> None:
        self._due_s = 0.0
        self._directory = directory
        self._clock = clock
        self._began_s = clock.monotonic()
        self._began_at = unix_time(clock)
        self._local_rank = self._prefix = ""
        self._known: set[str] = set()
        self._has_loaded = False
        self._part = OptionalPart("the sharing of compile caches")
        self._writer: threading.Thread | None = None

    def open(self) -> None:
        """Have this host's caches filled from the run folder before the process compiles.

        torch has a callback for that moment. Triton has none, so if it is imported, load at once.
        """
        # Not in `__init__`: a hot standby that has read LOCAL_RANK can replace only that rank.
        self._local_rank = environment("LOCAL_RANK", "0")
        self._prefix = f"{text_digest(torch.__version__)[:8]}-{self._local_rank}-"
        if "triton" in sys.modules:
            self._load_once()
        else:
            self._part.call(lambda: compilers.add_start_callback(self._load_once))

    def store_if_due(self) -> None:
        """Write the entries that are new, in the background. Call between two steps."""
        now_s = self._clock.monotonic()
        if now_s >= self._due_s and not (self._writer is not None and self._writer.is_alive()):
            self._due_s = now_s + min(now_s - self._began_s, MAX_GAP_S)
            self._part.call(self._store)

    def close(self) -> None:
        """Wait a moment for a write."""
        self._part.call(lambda: compilers.remove_start_callback(self._load_once))
        if self._writer is not None:
            self._writer.join(_PATIENCE_S)

    def _load_once(self, *_: object) -> None:
        if not self._has_loaded:
            self._has_loaded = True
            self._part.call(self._load)

    def _load(self) -> None:
        for name in self._stored():
            with self._costing_time("read"):
                marker = _marker_of(name)
                if not marker.exists():
                    entries = self._read(name)
                    if entries.inductor:
                        torch.compiler.load_cache_artifacts(entries.inductor)
                    compilers.put_triton_files(entries.triton, entries.triton_folder)
                    _mark(name, entries)
                self._known.update(marker.read_text().splitlines())

    def _store(self) -> None:
        keys, inductor = compilers.new_artifacts(self._known)
        folders = []
        if "triton" in sys.modules:
            folders = compilers.triton_folders(with_shared=self._local_rank == "0")
        if keys or folders:
            self._writer = threading.Thread(
                target=self._write_all,
                args=(Entries(keys, inductor), folders),
                name="compile-caches",
                daemon=True,
            )
            self._writer.start()

    def _write_all(self, artifacts: Entries, folders: list[str]) -> None:
        """Write a file for each of Triton's folders. The first also has Inductor's artifacts."""
        with self._part.guard(), self._costing_time("written"):
            for folder in folders or [""]:
                self._write(artifacts, folder)
                artifacts = Entries([])

    def _write(self, artifacts: Entries, folder: str) -> None:
        # Triton's cache may be large, and on a file server.
        files = compilers.new_triton_entries(folder, self._known, self._began_at) if folder else {}
        entries = Entries(sorted([*artifacts.keys, *files]), artifacts.inductor, {}, folder)
        if not entries.keys:
            return
        self._known.update(entries.keys)
        name = self._prefix + text_digest(*entries.keys)[:32]
        stored = self._stored()
        if name not in stored and len(stored) < MAX_FILES:
            for path in chain(*files.values()):
                entries.triton[os.path.relpath(path, folder)] = path.read_bytes()
            data = msgspec.msgpack.encode(entries)
            if len(data) <= MAX_BYTES:
                self._create(name, [xxh3_128_digest(data), data])
        _mark(name, entries)

    def _tier(self) -> Tier:
        return tier_at(self._directory, retry_s=_PATIENCE_S)

    def _stored(self) -> list[str]:
        found = []
        with self._costing_time("listed"):
            found = self._tier().list(paths.COMPILED)
        return [name for name in map(os.path.basename, found) if name.startswith(self._prefix)]

    def _create(self, name: str, data: list[bytes]) -> None:
        if not is_object(self._directory):
            Path(self._directory, paths.COMPILED).mkdir(0o700, exist_ok=True)
        with contextlib.suppress(FileExistsError):  # from another node
            self._tier().create(f"{paths.COMPILED}/{name}", data)

    def _read(self, name: str) -> Entries:
        if not is_object(self._directory):
            folder = Path(self._directory, paths.COMPILED)
            for path in (folder, folder / name):
                found = path.lstat()
                is_open = stat.S_ISLNK(found.st_mode) or folder.stat().st_mode & stat.S_IWOTH
                if found.st_uid != os.geteuid() or is_open:
                    raise UnbrokenError(f"{path} holds code, and another user may have written it")
        data = memoryview(self._tier().read(f"{paths.COMPILED}/{name}"))
        if xxh3_128_digest(data[_CHECKSUM_BYTES:]) != data[:_CHECKSUM_BYTES]:
            raise UnbrokenError(f"{paths.COMPILED}/{name} is damaged. Delete it")
        return msgspec.msgpack.decode(data[_CHECKSUM_BYTES:], type=Entries)

    @contextlib.contextmanager
    def _costing_time(self, action: str) -> Iterator[None]:
        """Log a failure and go on, because a missing cache costs only time."""
        try:
            yield
        except (OSError, UnbrokenError, msgspec.MsgspecError) as error:
            if self._local_rank == "0":
                logger.info(f"A compile cache is not {action}: {describe(error)}.")


def _marker_of(name: str) -> Path:
    """Return the local file that says that this host's caches have the entries of file `name`.

    It is inside Inductor's cache, so that both are deleted together.
    """
    return Path(compilers.inductor_folder(), "unbroken", name)


def _mark(name: str, entries: Entries) -> None:
    marker = _marker_of(name)
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.write_text("\n".join(entries.keys))
