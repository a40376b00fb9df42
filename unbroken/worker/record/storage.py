"""Where a launch record is kept: in the launcher's private folder and, once the run exists, also in
the run folder.

The private copy is written at once, and serves the restarts on this node. It never waits for a file
server, and creates no folder that the program might refuse. The shared copy serves other nodes and
later launches. To *share* an entry is to add it there. A rank shares only what rank 0 does not
have.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import forget_pages
from unbroken.core.limits import MAX_RANKS_READ
from unbroken.core.ports import SystemClock, Tier
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.record.entries import (
    Before,
    Closed,
    Entry,
    Input,
    Line,
    Opened,
    Polled,
    Started,
)
from unbroken.worker.standby.parking import parking

FOLDER = ".launch"

_CONTENTS = "contents"
SHARE_PAUSE_S = 0.02

JOURNAL = ".jsonl"
_TALLIES = ".tallies"
_replace = os.replace
_open = os.open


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
        self._directory = ""
        self._descriptors: dict[str, int] = {}
        self._unwritten: list[Entry] = []
        self._shared_bytes = 0
        self._seems_whole = True
        self._shared_contents: set[str] = set()
        self.is_sharing = False
        self._has_sharer = threading.Lock()
        self._sharing = threading.Lock()
        self._is_share_due = False

    def use_run(self, directory: str) -> None:
        """Name the run folder that has the shared copy."""
        from unbroken.store.tiers.choose import tier_at  # a first start needs it only later

        self._tier = tier_at(directory)
        self._directory = directory

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    @property
    def is_in_bucket(self) -> bool:
        return "://" in self._directory

    # Reading

    def read_private(self) -> list[Line]:
        paths = sorted(self._private.glob(f"*{JOURNAL}"))
        return [line for path in paths for line in decoded(path.read_bytes(), Line)]

    def read_shared(self) -> list[Line]:
        """Raises UnbrokenError if the run's storage fails."""
        from unbroken.store.copies.launch_damage import has_changed_line

        if self._tier is None:
            return []
        listed = self._tier.list(self._prefix)
        paths = [path for path in listed if path.endswith(JOURNAL)]
        own = self._shared_path(self.rank, JOURNAL)
        chosen = [
            path for number, path in enumerate(paths) if number < MAX_RANKS_READ or path == own
        ]
        journals = [self._tier.read(path) for path in chosen]
        lines = [line for journal in journals for line in decoded(journal, Line)]
        has_opened = any(isinstance(line.entry, Opened) for line in lines)
        self._seems_whole = has_opened and not any(map(has_changed_line, journals))
        contents = self._shared_path(0, f".{_CONTENTS}")
        if contents in listed and self._of_this_user(contents) == contents:  # a copy has none
            of_rank_0 = [line.entry for line in lines if line.rank == 0]
            self._shared_contents |= {one.version for one in of_rank_0 if isinstance(one, Input)}
        return lines

    def damage(self) -> str:
        """Describe what is wrong with the copy that `read_shared` has read, or return ""."""
        if self._seems_whole or self._tier is None:
            return ""
        from unbroken.store.copies.launch_damage import launch_damage
        from unbroken.store.repository import Repository

        with contextlib.suppress(OSError, UnbrokenError):  # opening the run will report it
            run = Repository.open(self._tier)
            if f"{FOLDER}/{run.facts.recorded_program}" == self._prefix and run.log.state.commits:
                for path, problem in launch_damage(self._tier, run.facts):
                    return f"{self._directory}/{path}: {problem}"
        return ""

    def content(self, version: str) -> bytes | None:
        """Return a recorded file, or None if this node cannot get it."""
        with contextlib.suppress(FileNotFoundError):
            return (self._private / _CONTENTS / version).read_bytes()
        for rank in {0, self.rank}:
            path = self._of_this_user(self._shared_path(rank, f".{_CONTENTS}"))
            if self._may_be_anothers_work(path):
                continue
            contents = dict(decoded(self._read(path), tuple[str, bytes]))
            if version in contents:
                return bytes(contents[version])
        return None

    def read_tallies(self, ranks: Iterable[int] | None) -> Iterator[tuple[int, bytes]]:
        """Yield the rank and the content of each file of `job_files/tallies.py`, on this node and
        in the run folder.
        """
        names = [f"{rank:06d}{_TALLIES}" for rank in ranks or ()]
        for pattern in names or [f"*{_TALLIES}"]:
            for private in self._private.glob(pattern):
                yield int(private.stem), private.read_bytes()
        if self._tier is None:
            return
        with contextlib.suppress(OSError, UnbrokenError):
            paths = [f"{self._prefix}/{name}" for name in names] or self._tier.list(self._prefix)
            for path in [path for path in paths if path.endswith(_TALLIES)][:MAX_RANKS_READ]:
                yield int(Path(path).stem), self._read(path)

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
                encoded(Line(self.round, self.rank, entry) for entry in unwritten),
            )
            del self._unwritten[: len(unwritten)]
        if self.is_sharing:
            self.share_later()

    def add_content(self, version: str, content: bytes) -> Path:
        path = self._private / _CONTENTS / version
        if path.exists():
            return path
        if (standby := parking()) is not None:  # the folder may be that of an outer launcher
            standby.allow(str(self._private))
        with contextlib.suppress(OSError):
            partial = f"{path}.{os.getpid()}"
            _write(partial, "wb", content)
            _replace(partial, path)
        return path

    def write_tallies(self, line: bytes) -> None:
        if not self.is_paused:
            with contextlib.suppress(OSError):
                self._overwrite(f"{self._private}/{self.rank:06d}{_TALLIES}", line)

    def share_tallies(self, line: bytes) -> None:
        """Raises OSError or UnbrokenError if the run's storage fails."""
        path = self._shared_path(self.rank, _TALLIES)
        if self._tier is not None and self.is_in_bucket:
            self._tier.delete(path)
            self._tier.create(path, [line])
        elif self._tier is not None:
            # This starts the write to the server. Waiting for it would delay the next counts.
            forget_pages(self._overwrite(os.path.join(self._directory, path), line))

    def _overwrite(self, path: str, line: bytes) -> int:
        """Replace a file's first line with one call, and return its descriptor."""
        if path not in self._descriptors:
            self._descriptors[path] = _open(path, os.O_WRONLY | os.O_CREAT, 0o666)
        try:
            os.pwrite(self._descriptors[path], line + b"\n", 0)
        except OSError:  # the file server may have been restarted
            os.close(self._descriptors.pop(path))
            raise
        return self._descriptors[path]

    def keep_cut_text(self, path: str, text: bytes) -> str:
        """Store what is about to be cut from a log, and return where. Raises OSError otherwise."""
        from unbroken.store.tiers.choose import local_folder

        name = self._of_this_user(f"{FOLDER}/cut-{self.rank}.log")
        kept = os.path.join(local_folder(self._directory, FOLDER), name)
        _append_privately(kept, b"==> %s <==\n%s" % (os.fsencode(path), text))
        return kept

    def kept_folder(self, directory: str = "") -> str:
        """Return the folder for old versions of the job's files, in this run or the named one."""
        from unbroken.store.tiers.choose import local_folder

        folder = os.path.join(local_folder(directory or self._directory, FOLDER), FOLDER)
        return os.path.join(os.path.realpath(folder), "kept")

    def _of_this_user(self, path: str) -> str:
        """Return the path, with this user's id appended if another user's file is in the way.

        A teammate who resumes the run cannot use the first user's private files.
        """
        file = os.path.join(self._directory, path)
        is_anothers = os.path.exists(file) and not os.access(file, os.R_OK | os.W_OK)
        return f"{path}.{os.geteuid()}" if is_anothers else path

    def _may_be_anothers_work(self, path: str) -> bool:
        """Return True if another user may have written this file.

        A restart runs the recorded code, and the run folder may be writable for a group.
        """
        try:
            status = os.stat(os.path.join(self._directory, path))
        except OSError:  # a bucket has no owners
            return False
        return status.st_uid != os.geteuid() or bool(status.st_mode & 0o022)

    def share_later(self) -> None:
        """Share in the background, now and after each new entry.

        A step must not wait for the run's storage.
        """
        self.is_sharing = True
        self._is_share_due = True
        if self._has_sharer.acquire(blocking=False):
            try:
                threading.Thread(
                    target=self._share_while_due, name="unbroken-launch-record", daemon=True
                ).start()
            except RuntimeError:  # the interpreter is shutting down, or has no thread left
                self._has_sharer.release()

    def _share_while_due(self) -> None:
        """Share until nothing is due. With the pause, a thousand new files cause few writes."""
        while True:
            try:
                self.share()
                SystemClock().sleep(SHARE_PAUSE_S)
            finally:
                self._has_sharer.release()
            if not (self._is_share_due and self._has_sharer.acquire(blocking=False)):
                return

    def share(self, *, needs_run: bool = True) -> None:
        """Copy the new entries of this round to the run folder.

        After a failure, the next call tries again.
        """
        from unbroken.store.copies.launch_damage import sealed_line
        from unbroken.store.paths import RUN

        self._is_share_due = False
        with (
            self._sharing,
            contextlib.suppress(OSError, UnbrokenError),
            open(self._journal, "rb") as file,
        ):
            if self._tier is None or self.is_paused:
                return
            file.seek(self._shared_bytes)
            data = file.read()
            lines = self._worth_sharing(
                [line for line in decoded(data, Line) if line.round == self.round]
            )
            if lines:
                if needs_run:  # a folder that was removed or unmounted is not created again
                    self._tier.size(RUN)
                self._share_contents(self._tier, lines)
                sealed = (msgspec.Raw(sealed_line(msgspec.json.encode(line))) for line in lines)
                self._tier.append(self._shared_path(self.rank, JOURNAL), encoded(sealed))
            self._shared_bytes += data.rfind(b"\n") + 1

    def _worth_sharing(self, lines: list[Line]) -> list[Line]:
        """Drop what rank 0 shares for all. Of its inputs, another rank adds only held files."""
        if self.rank == 0:
            return lines
        lines = [
            line for line in lines if not isinstance(line.entry, Started | Opened | Closed | Polled)
        ]
        if not any(isinstance(line.entry, Input) for line in lines):
            return lines
        of_rank_0 = decoded(self._read(self._shared_path(0, JOURNAL)), Line)
        known = {line.entry.path for line in of_rank_0 if isinstance(line.entry, Input)}
        return [
            line
            for line in lines
            if not isinstance(line.entry, Input)
            or (line.entry.is_held and line.entry.path not in known)
        ]

    def _share_contents(self, tier: Tier, lines: list[Line]) -> None:
        """Share the contents that these lines refer to, except those that may be secret."""
        versions = {
            line.entry.version
            for line in lines
            if isinstance(line.entry, Input) and line.entry.is_held
            if not self.is_in_bucket or _is_public(line.entry.path)
        }
        states = [line.entry.state for line in lines if isinstance(line.entry, Before)]
        versions |= {
            state.digest
            for state in states
            if state and state.digest and (state.mode & stat.S_IROTH or not self.is_in_bucket)
        }
        contents = {version: self.content(version) for version in versions - self._shared_contents}
        public = [
            (version, content)
            for version, content in contents.items()
            if content is not None and not has_credentials(content)
        ]
        path = self._of_this_user(self._shared_path(self.rank, f".{_CONTENTS}"))
        if public and self.is_in_bucket:
            tier.append(path, encoded(public))
        elif public:
            _append_privately(os.path.join(self._directory, path), encoded(public))
        self._shared_contents |= versions

    @property
    def _journal(self) -> Path:
        return self._private / f"{self.rank:06d}{JOURNAL}"

    def _shared_path(self, rank: int, suffix: str) -> str:
        return f"{self._prefix}/{rank:06d}{suffix}"


def _is_public(path: str) -> bool:
    """Return True if all users may read a file. Its copy in a bucket has no mode to protect it."""
    with contextlib.suppress(OSError):
        return bool(os.stat(path).st_mode & stat.S_IROTH)
    return False


def _append_privately(path: str, data: bytes) -> None:
    """Add durably to a file that only its owner can read."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    fd = _open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    with io.BufferedWriter(io.FileIO(fd, "a")) as file:
        with contextlib.suppress(OSError):  # version 0.2.0 has left it readable
            os.fchmod(fd, 0o600)
        file.write(data)
        file.flush()
        os.fsync(fd)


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


def encoded(values: Iterable[Any]) -> bytes:
    """Return JSON lines. The leading line break ends a line that a kill has torn."""
    return b"\n" + msgspec.json.Encoder().encode_lines(values)


def decoded(data: bytes, kind: Any) -> Iterator[Any]:
    decoder = msgspec.json.Decoder(kind)
    for line in filter(None, data.split(b"\n")):
        # Skip a line that is torn, or from a later version.
        with contextlib.suppress(msgspec.MsgspecError, UnicodeError):
            yield decoder.decode(line)
