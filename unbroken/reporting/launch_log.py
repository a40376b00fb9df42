"""The launches of an attached command: when each began, and how it ended.

A run's journal begins when the script opens the run. A launch that still loads its model, or that
has crashed or been refused before that, is known only from this log.

The log is in the run folder. Before the first run exists, it is in the host's runtime directory
instead, because a script may refuse an output folder that exists or is not empty.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import boot_id, hostname, is_alive, process_facts, process_table
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.ports import SystemClock, unix_time
from unbroken.store import paths
from unbroken.store.heads import holds_run
from unbroken.store.logs.board import EXPIRY_S
from unbroken.store.logs.register import MAX_VALUE_BYTES, TierRegister
from unbroken.store.tiers.choose import absolute, is_object, tier_at

FOLDER = ".launches"
MAX_LAUNCHES = 50
LOCAL_KEPT_S = 86_400.0
"""A launch that has never created its run is shown for so long."""

UnixTime = Annotated[float, Meta(ge=0, le=1e11)]
End = Literal["", "finished", "stopped", "failed", "refused"]
"""A launch is "refused" if its command was not started at all."""

Presence = Literal["live", "suspended", "silent", "gone"]
"""Of a process that renews a record. A "silent" one is on another host, and is overdue."""

_UNREADABLE = (UnbrokenError, OSError, ValueError, msgspec.DecodeError, RecursionError)


class LaunchEntry(Struct, frozen=True, kw_only=True):
    """One `unbroken run --attach`. It is stored: see docs/format.md.

    Attributes:
        machine: `own_machine` of the launcher, which tells whether a reader can see `pid`.
        seen_s: When it ended, or last renewed the entry. It does so until its run is open.
        end: "" while it runs, and if it was killed.
        output: The last lines of the job's output.
    """

    host: str
    pid: int
    machine: str = ""
    lineage: str = paths.MAIN
    launched_s: UnixTime
    seen_s: UnixTime
    end: End = ""
    reason: str = ""
    remedy: str = ""
    output: str = ""

    def presence(self, now_s: float) -> Presence:
        """Tell whether the launcher still renews this entry."""
        if self.end:
            return "gone"
        pid = self.pid if self.machine == own_machine() else None
        return presence_of(pid, is_overdue=now_s - self.seen_s >= EXPIRY_S)


class LaunchEvent(Struct, frozen=True):
    """The beginning or the end of a launch, at the Unix time `time_s`."""

    time_s: float
    text: str
    output: str = ""


class _Log(Struct):
    directory: str = ""
    launches: list[LaunchEntry] = []


def own_machine() -> str:
    """Name this host, its boot and its pid namespace."""
    return f"{hostname()} {boot_id()} {process_table()}"


def presence_of(local_pid: int | None, *, is_overdue: bool) -> Presence:
    """Judge the writer of a record. `local_pid` is None if it is on another machine."""
    if local_pid is not None and not is_alive(local_pid):
        return "gone"
    if local_pid is not None and process_facts(local_pid).state == "T":
        return "suspended"
    return "silent" if is_overdue else "live"


def read_launch_log(directory: str, now_s: float) -> list[LaunchEntry]:
    """Return the launches of a run folder, oldest first. An unreadable log counts as empty."""
    with contextlib.suppress(*_UNREADABLE):
        if launches := _decoded(_shared(directory).read().value).launches:
            return launches
    with contextlib.suppress(*_UNREADABLE):
        return _recent(_decoded(_local(directory).read().value), now_s)
    return []


def launched_below(folder: str, now_s: float) -> Iterator[str]:
    """Yield the relative names of the run folders that this host's launches have yet to create."""
    root = os.path.realpath(folder)
    with contextlib.suppress(*_UNREADABLE):
        for place in Path(runtime_directory()).glob(f"{FOLDER}-*"):
            with contextlib.suppress(*_UNREADABLE):
                log = _decoded(TierRegister(tier_at(str(place.parent)), place.name).read().value)
                if _recent(log, now_s) and Path(root) in Path(log.directory).parents:
                    yield os.path.relpath(log.directory, root)


def store_launch(directory: str, own: LaunchEntry) -> bool:
    """Add or renew an entry. Raises UnbrokenError or OSError.

    Every node of a job calls this, and only the first one is recorded. Returns False if another
    launcher has written the newest entry since `own` began, so the caller need not renew its own.
    """
    local = _local(directory)
    is_shared = is_object(directory) or holds_run(directory)
    register = _shared(directory) if is_shared else local
    stored = register.read()
    launches = _decoded(stored.value).launches
    if is_shared and not launches:
        launches = _recent(_decoded(local.read().value), own.seen_s)
    others = [one for one in launches if _key(one) != _key(own)]
    if others and len(others) == len(launches):  # `own` is not in the log yet
        if others[-1].seen_s >= own.launched_s:
            if is_shared and stored.version:
                _remove_local(directory)
            return False
        if others[-1].presence(own.seen_s) == "live":  # its next renewal will tell
            return True
    if not is_shared and own.end == "finished":  # the command has no training for this folder
        _remove_local(directory)
        return True
    kept = sorted([*others, own], key=lambda one: one.launched_s)[-MAX_LAUNCHES:]
    place = "" if is_shared else os.path.realpath(absolute(directory))
    while len(value := msgspec.json.encode(_Log(place, kept))) > MAX_VALUE_BYTES and kept[1:]:
        del kept[0]
    if register.swap(stored.version, value) and is_shared:
        _remove_local(directory)
    return True


def launch_events(launches: Sequence[LaunchEntry]) -> list[LaunchEvent]:
    """Return what a list of incidents lacks. One launch that runs or has finished is left out."""
    if len(launches) == 1 and launches[0].end in ("", "finished"):
        return []
    events = []
    for one in launches:
        events.append(LaunchEvent(one.launched_s, f"launched on {one.host} (pid {one.pid})"))
        if one.end:
            reason = "" if one.end == "finished" else f": {one.reason}"
            events.append(LaunchEvent(one.seen_s, f"launch {one.end}{reason}", one.output))
    return events


def _key(entry: LaunchEntry) -> tuple[str, int, float]:
    return entry.machine, entry.pid, entry.launched_s


def _recent(log: _Log, now_s: float) -> list[LaunchEntry]:
    return [one for one in log.launches if now_s - one.seen_s < LOCAL_KEPT_S]


def _decoded(value: bytes) -> _Log:
    with contextlib.suppress(*_UNREADABLE):
        return msgspec.json.decode(value, type=_Log)
    return _Log()


def _shared(directory: str) -> TierRegister:
    return TierRegister(tier_at(directory, retry_s=0), FOLDER)


def _local(directory: str) -> TierRegister:
    return TierRegister(tier_at(runtime_directory()), _local_name(directory))


def _remove_local(directory: str) -> None:
    """Remove this host's log of a folder, and those of other folders that are no longer shown."""
    for place in Path(runtime_directory()).glob(f"{FOLDER}-*"):
        with contextlib.suppress(OSError):
            age_s = unix_time(SystemClock()) - place.stat().st_mtime
            if place.name == _local_name(directory) or age_s > LOCAL_KEPT_S:
                shutil.rmtree(place)


def _local_name(directory: str) -> str:
    place = directory if is_object(directory) else os.path.realpath(absolute(directory))
    return f"{FOLDER}-{text_digest(os.fsencode(place).hex())[:32]}"
