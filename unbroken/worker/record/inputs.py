"""Give a restart the code and the settings files that the first start has read.

If a person edits `train.py` or `config.yaml` while the job runs, a restart must not train with the
edit. The record therefore keeps the content of such a file, which is then called *held*. Other
inputs, such as data files, are only compared, so that a change can be reported.

A file is *polled* if the job reads it again in its loop, or finds it changed during its set-up. Its
changes are expected, so they are not reported. `entries.py` defines a *section*.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterable
from pathlib import Path

from xxhash import xxh3_64_hexdigest

from unbroken.core.errors import Refused
from unbroken.core.log import logger
from unbroken.worker.record.credentials import is_credential_file
from unbroken.worker.record.entries import Input, Opened, Output, Polled, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.shell_settings import ShellSettings
from unbroken.worker.record.storage import Storage

MAX_FILE_BYTES = 1 << 20
MAX_HELD_BYTES = 64 << 20
MAX_SETTINGS_FILES = 256
"""Past these limits, a file is only compared by its size and three samples."""

SAMPLE_BYTES = 16 << 10

MAX_COMPARED_FILES = 1024
"""Further data files are not recorded."""

SETTINGS = (
    ".json",
    ".json5",
    ".jsonnet",
    ".yaml",
    ".yml",
    ".toml",
    ".ini",
    ".cfg",
    ".conf",
    ".gin",
    ".txt",
    ".args",
    ".jinja",
    ".py",
    ".sh",
)

NOT_USED = (
    "{path} has changed since this launch began. The restart ignores that, unless "
    "UNBROKEN_IF_CHANGED has the word `edits`"
)
NOT_AVAILABLE = (
    "{path} has changed since this launch began, and its first content cannot be used on this "
    "node. Undo the edit and start the command again, or start it again as it is to train on with "
    "the edit"
)


class Inputs:
    """The files that one process reads.

    Args:
        shell_settings: Is told of the files that are newer than the launch.
        takes_edits: A restart reads the disk, as a new launch does.
        started_s: When the launch began. A newer file is only compared, because another program of
            the command may write it.

    Attributes:
        names: The base names of the held files. Looking here keeps all other reads in a step cheap.
        modules: The paths of the held modules, by name.
    """

    def __init__(
        self,
        storage: Storage,
        history: History,
        shell_settings: ShellSettings,
        *,
        takes_edits: bool,
        started_s: float,
    ) -> None:
        self._storage = storage
        self._shell_settings = shell_settings
        self._takes_edits = takes_edits
        self._started_s = started_s
        self._first = recorded_inputs(history, history.launch, storage.rank)
        self._polled = {polled.path for polled in history.entries(Polled)}
        self._seen: dict[str, Input] = {}
        self._announced: set[str] = set()
        self._held_bytes = 0
        self._num_settings = 0
        self._num_compared = 0
        self.is_restart = bool(self._first)
        self.names = {
            os.path.basename(path) for path, entry in self._first.items() if entry.is_held
        }
        self.modules = {
            entry.module: path
            for path, entry in self._first.items()
            if entry.module and entry.is_held
        }

    def read_code(self, path: str, module: str = "") -> bytes | None:
        """Record a file.

        Returns the content to use in place of the disk's, or None. Raises Refused if that content
        is gone.
        """
        first = self._first.get(path)
        if first is not None and first.is_held and not self._takes_edits:
            return self._replay(first)
        if path not in self._seen:
            self._record(path, module, may_hold=True)
        return None

    def read_file(self, path: str, section: int) -> bytes | None:
        """Record a file that the job opens. Return the content to use instead, or None.

        The training loop gets the disk's content, because a person may steer it through a file.
        """
        seen = self._seen.get(path)
        if is_training(section):
            if seen is not None:
                self._note_polled(path, section)
            return None
        if self.is_held(path):
            return self.read_code(path)
        if seen is not None:
            if seen.is_held and has_changed(seen):
                self._note_polled(path, section)
        elif self.has_room_for(path) and not is_credential_file(path):
            # A settings file is held if it is older than the launch. A newer settings file and an
            # older data file are only compared. A newer data file is not recorded.
            is_settings = path.endswith(SETTINGS) and self._num_settings < MAX_SETTINGS_FILES
            is_older = _modified_s(path) < self._started_s
            if is_settings:
                self._num_settings += 1
            if not is_older:
                self._shell_settings.read_file(path, has_settings_suffix=is_settings)
            if is_settings or is_older:
                self._record(path, "", may_hold=is_settings and is_older)
        return None

    def was_read(self, path: str) -> bool:
        """Return True if the set-up has read this file, and does not poll it."""
        return path in self._seen and path not in self._polled

    def held(self) -> list[Input]:
        """Return the code and the settings files that this process has read."""
        return [entry for entry in list(self._seen.values()) if entry.is_held]

    def data(self) -> list[Input]:
        """Return the other files that it has read, unless this launch may have written them."""
        others = [entry for entry in list(self._seen.values()) if not entry.is_held]
        return [entry for entry in others if _modified_s(entry.path) < self._started_s]

    def edited_since_read(self) -> list[str]:
        """Return the held files that this process has read, and that differ on disk now."""
        return [
            entry.path
            for entry in self.held()
            if entry.path not in self._polled and has_changed(entry)
        ]

    def has_room_for(self, path: str) -> bool:
        """Return False once a set-up has read so many files that this one would not be recorded."""
        return self._num_compared < MAX_COMPARED_FILES or (
            path.endswith(SETTINGS) and self._num_settings < MAX_SETTINGS_FILES
        )

    def copy_of_removed(self, path: str) -> Path | None:
        """Return a file that stands in for a held one that is gone."""
        content = self.read_code(path) if self.is_held(path) else None
        return (
            None
            if content is None
            else self._storage.add_content(self._first[path].version, content)
        )

    def is_held(self, path: str) -> bool:
        """Return True if an earlier start of this launch has recorded the content."""
        return path in self._first and self._first[path].is_held

    def _replay(self, first: Input) -> bytes | None:
        if first.path not in self._seen:
            self._seen[first.path] = first
            # The first start may have failed before it could share the entry.
            self._storage.add(first)
        on_disk = _read_small(first.path)
        if on_disk is not None and _digest(on_disk) == first.version:
            self._storage.add_content(first.version, on_disk)
            return None
        content = self._storage.content(first.version)
        if content is None or _digest(content) != first.version:
            raise Refused(NOT_AVAILABLE.format(path=first.path))
        is_first_on_node = os.environb.get(b"LOCAL_RANK", b"0") == b"0" and not any(
            "from multiprocessing." in word for word in sys.orig_argv
        )
        if is_first_on_node and first.path not in self._announced | self._polled:
            self._announced.add(first.path)
            logger.warning(NOT_USED.format(path=first.path))
        return content

    def _record(self, path: str, module: str, *, may_hold: bool) -> None:
        content = _read_small(path) if may_hold and self._held_bytes < MAX_HELD_BYTES else None
        if content is None:
            entry = Input(path, sampled_digest(path))
            self._num_compared += 1
        else:
            entry = Input(path, _digest(content), is_held=True, module=module)
            self._storage.add_content(entry.version, content)
            self._held_bytes += len(content)
            self.names.add(os.path.basename(path))
        if entry.version:
            self._seen[path] = entry
            self._storage.add(entry)

    def _note_polled(self, path: str, section: int) -> None:
        if path not in self._polled:
            self._polled.add(path)
            self._storage.add(Polled(path, section))

    def changes(self, history: History) -> list[str]:
        """Describe how what this process has read differs from what the run was last
        trained with.
        """
        before = recorded_inputs(history, history.last_launch, self._storage.rank)
        polled = {entry.path for entry in history.entries(Polled)}
        changed = [
            path
            for path, entry in before.items()
            if path not in polled and self._differs(entry, history)
        ]
        return [f"the file {path} has changed" for path in changed] + _package_changes(history)

    def _differs(self, entry: Input, history: History) -> bool:
        now = self._seen.get(entry.path)
        if now is not None:
            return now.is_held == entry.is_held and now.version != entry.version
        comes_from_disk = history.is_new_launch or self._takes_edits
        # This process has not read the file yet, but may import it later.
        return (
            bool(entry.module)
            and comes_from_disk
            and os.path.exists(entry.path)
            and has_changed(entry)
        )


def recorded_inputs(history: History, launch: str, rank: int) -> dict[str, Input]:
    """Return a launch's inputs by path, without the files that the job writes or waits for."""
    inputs = {
        entry.path: entry
        for source in (0, rank)
        for entry in history.entries(Input, launch=launch, rank=source)
    }
    excluded = {output.path for output in history.entries(Output)}
    excluded |= {polled.path for polled in history.entries(Polled) if polled.section == 0}
    return {path: entry for path, entry in inputs.items() if path not in excluded}


def has_changed(entry: Input) -> bool:
    """Compare a held file with the disk."""
    content = _read_small(entry.path)
    return content is None or _digest(content) != entry.version


def installed_packages() -> list[str]:
    """Return "name-version" of each distribution.

    The names of their folders suffice, and reading their metadata would take 0.1 s.
    """
    found: list[str] = []
    for folder in sys.path:
        with contextlib.suppress(OSError):
            found += [
                name.removesuffix(".dist-info")
                for name in os.listdir(folder)
                if name.endswith(".dist-info")
            ]
    return found


def _package_changes(history: History) -> list[str]:
    recorded = [opened.packages for opened in history.entries(Opened) if opened.packages]
    if not recorded:
        return []
    before = _versions(recorded[-1])
    now = _versions(installed_packages())
    changed = [
        name
        for name in before.keys() & now.keys()
        if before[name] != now[name] and _is_imported(name)
    ]
    return [f"the package {name}: {before[name]} -> {now[name]}" for name in sorted(changed)]


def _versions(packages: Iterable[str]) -> dict[str, str]:
    versions: dict[str, str] = {}
    for package in packages:
        name, _, version = package.partition("-")
        # The first on the path is the one that gets imported.
        versions.setdefault(name.lower(), version)
    return versions


def _is_imported(package: str) -> bool:
    from importlib import metadata

    modules = {file.parts[0].removesuffix(".py") for file in metadata.files(package) or ()}
    return any(module in sys.modules for module in (package, *modules))


def _digest(content: bytes) -> str:
    return xxh3_64_hexdigest(content)


def _read_small(path: str) -> bytes | None:
    with contextlib.suppress(OSError):
        found = os.stat(path)
        if stat.S_ISREG(found.st_mode) and found.st_size <= MAX_FILE_BYTES:
            return Path(path).read_bytes()
    return None


def sampled_digest(path: str, size: int = 0) -> str:
    """Return a digest of three samples of a file, or of its first `size` bytes.

    A file's time would be cheaper, but it differs between copies, as on the nodes' own disks.
    """
    if not os.path.isfile(path):  # opening a pipe would block
        return ""
    with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
        size = size or os.fstat(file.fileno()).st_size
        offsets = (0, max(0, size - SAMPLE_BYTES) // 2, max(0, size - SAMPLE_BYTES))
        length = min(size, SAMPLE_BYTES)
        samples = b"".join(os.pread(file.fileno(), length, offset) for offset in offsets)
        return f"{size} {_digest(samples)}"
    return ""


def _modified_s(path: str) -> float:
    with contextlib.suppress(OSError):
        return os.stat(path).st_mtime
    return float("inf")
