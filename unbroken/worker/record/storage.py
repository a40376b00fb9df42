"""Where a launch record is kept: in the launcher's private folder and, once the run exists, also in
the run folder.

The private copy is written at once, and serves the restarts on this node. It never waits for a file
server, and creates no folder that the program might refuse. The shared copy serves other nodes and
later launches. A rank adds to it only what rank 0 does not have.
"""

from __future__ import annotations

import contextlib
import io
import os
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.errors import UnbrokenError
from unbroken.core.limits import MAX_RANKS_READ
from unbroken.core.ports import Tier
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.record.entries import Entry, Input, Line, Opened, Polled, Started

FOLDER = ".launch"

_CONTENTS = "contents"
_JOURNAL = ".jsonl"
_replace = os.replace


class Storage:
    """One rank's access to the record of one program.

    A record that cannot be written never ends the job.

    Attributes:
        is_paused: Entries stay in memory. A hot standby has neither its round nor its rank yet.
    """

    def __init__(self, private: Path, program: str, round_: str, rank: int) -> None:
        self.round = round_
        self.rank = rank
        self.is_paused = False
        self._private = private
        self._prefix = f"{FOLDER}/{program}"
        self._tier: Tier | None = None
        self._unwritten: list[Entry] = []
        self._shared_bytes = 0
        self._shared_contents: set[str] = set()
        self._is_sharing = False
        self._sharing = threading.Lock()
        self._is_share_due = False

    def use_run(self, directory: str) -> None:
        """Name the run folder that has the shared copy."""
        from unbroken.store.tiers.choose import tier_at  # a first start needs it only later

        self._tier = tier_at(directory)

    # Reading

    def read_private(self) -> list[Line]:
        paths = sorted(self._private.glob(f"*{_JOURNAL}"))
        return [line for path in paths for line in _decoded(path.read_bytes(), Line)]

    def read_shared(self) -> list[Line]:
        """Raises UnbrokenError if the run's storage fails."""
        if self._tier is None:
            return []
        paths = [path for path in self._tier.list(self._prefix) if path.endswith(_JOURNAL)]
        own = self._shared_path(self.rank, _JOURNAL)
        chosen = [
            path for number, path in enumerate(paths) if number < MAX_RANKS_READ or path == own
        ]
        lines = [line for path in chosen for line in _decoded(self._tier.read(path), Line)]
        self._shared_contents |= {
            line.entry.version for line in lines if isinstance(line.entry, Input) and line.rank == 0
        }
        return lines

    def content(self, version: str) -> bytes | None:
        """Return a recorded file, or None if this node cannot get it."""
        with contextlib.suppress(FileNotFoundError):
            return (self._private / _CONTENTS / version).read_bytes()
        for rank in {0, self.rank}:
            contents = dict(
                _decoded(self._read(self._shared_path(rank, f".{_CONTENTS}")), tuple[str, bytes])
            )
            if version in contents:
                return bytes(contents[version])
        return None

    def _read(self, path: str) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            return b"" if self._tier is None else self._tier.read(path)
        return b""

    # Writing

    def add(self, *entries: Entry) -> None:
        self._unwritten += entries
        if self.is_paused:
            return
        unwritten = list(self._unwritten)
        with contextlib.suppress(OSError, UnicodeError):  # the next call tries again
            _write(
                self._journal,
                "ab",
                _encoded(Line(self.round, self.rank, entry) for entry in unwritten),
            )
            del self._unwritten[: len(unwritten)]
        if self._is_sharing:
            self.share_later()

    def add_content(self, version: str, content: bytes) -> Path:
        path = self._private / _CONTENTS / version
        if path.exists():
            return path
        with contextlib.suppress(OSError):
            partial = f"{path}.{os.getpid()}"
            _write(partial, "wb", content)
            _replace(partial, path)
        return path

    def keep_cut_text(self, path: str, text: bytes) -> None:
        """Store what is about to be cut from a log.

        Raises UnbrokenError if the run's storage fails.
        """
        assert self._tier is not None, "logs are cut only once the run is open"
        lines = [line for line in text.splitlines(keepends=True) if not has_credentials(line)]
        self._tier.append(
            f"{FOLDER}/cut-{self.rank}.log", b"".join([b"==> %s <==\n" % os.fsencode(path), *lines])
        )

    def share_later(self) -> None:
        """Share in the background, now and after each new entry.

        A step must not wait for the run's storage.
        """
        self._is_sharing = True
        if not self._is_share_due:
            self._is_share_due = True
            with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
                threading.Thread(
                    target=self.share, name="unbroken-launch-record", daemon=True
                ).start()

    def share(self) -> None:
        """Copy the new entries of this round to the run folder.

        After a failure, the next call tries again.
        """
        from unbroken.store.paths import RUN

        with (
            self._sharing,
            contextlib.suppress(OSError, UnbrokenError),
            open(self._journal, "rb") as file,
        ):
            self._is_share_due = False
            if self._tier is None or self.is_paused:
                return
            file.seek(self._shared_bytes)
            data = file.read()
            lines = self._worth_sharing(
                [line for line in _decoded(data, Line) if line.round == self.round]
            )
            if lines:
                self._tier.size(RUN)  # a folder that was removed or unmounted is not created again
                self._share_contents(self._tier, lines)
                self._tier.append(self._shared_path(self.rank, _JOURNAL), _encoded(lines))
            self._shared_bytes += data.rfind(b"\n") + 1

    def _worth_sharing(self, lines: list[Line]) -> list[Line]:
        if self.rank == 0:
            return lines
        lines = [line for line in lines if not isinstance(line.entry, Started | Opened | Polled)]
        if not any(isinstance(line.entry, Input) for line in lines):
            return lines
        of_rank_0 = _decoded(self._read(self._shared_path(0, _JOURNAL)), Line)
        known = {line.entry.path for line in of_rank_0 if isinstance(line.entry, Input)}
        return [
            line
            for line in lines
            if not isinstance(line.entry, Input)
            or (line.entry.is_held and line.entry.path not in known)
        ]

    def _share_contents(self, tier: Tier, lines: list[Line]) -> None:
        versions = {
            line.entry.version
            for line in lines
            if isinstance(line.entry, Input) and line.entry.is_held
        }
        contents = {version: self.content(version) for version in versions - self._shared_contents}
        public = [
            (version, content)
            for version, content in contents.items()
            if content is not None and not has_credentials(content)
        ]
        if public:
            tier.append(self._shared_path(self.rank, f".{_CONTENTS}"), _encoded(public))
        self._shared_contents |= versions

    @property
    def _journal(self) -> Path:
        return self._private / f"{self.rank:06d}{_JOURNAL}"

    def _shared_path(self, rank: int, suffix: str) -> str:
        return f"{self._prefix}/{rank:06d}{suffix}"


def _write(path: str | Path, mode: str, data: bytes) -> None:
    """Write past the hooks, and create the folder only if it is missing.

    A start does this twice for each of the job's modules.
    """
    try:
        file = io.FileIO(path, mode)
    except FileNotFoundError:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        file = io.FileIO(path, mode)
    with io.BufferedWriter(file) as buffered:
        buffered.write(data)


def _encoded(values: Iterable[Any]) -> bytes:
    """The first line break ends a line that a kill has torn."""
    return b"\n" + msgspec.json.Encoder().encode_lines(values)


def _decoded(data: bytes, kind: Any) -> Iterator[Any]:
    decoder = msgspec.json.Decoder(kind)
    for line in filter(None, data.split(b"\n")):
        # Torn, or from a later version.
        with contextlib.suppress(msgspec.MsgspecError, UnicodeError):
            yield decoder.decode(line)
