"""The files with drain requests, and the roster: the list of a job's live launchers.

To *drain* a node is to move the running job off it. `unbroken drain`, a health fault or a
preemption notice writes a `Drain`, and `cluster/health/drainer.py` passes it to the leader. Each
node also renews its `Launcher` entry, from which the command sees whether a spare is waiting. Both
are files, so they outlive the job and need no open port.

`base` is the run folder, or `health_dir` if the job has no run in a folder.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

from unbroken.health.files import read_json, write_json
from unbroken.health.verdicts import State

DRAINS, ROSTER = "health/drains", "health/launchers"
RENEW_S = 30
EXPIRY_S = 3 * RENEW_S

T = TypeVar("T")


class Drain(Struct, frozen=True):
    """A request to move the job off a node. It stands until it is undone.

    Attributes:
        launcher: The launcher that received a preemption notice. The request does not apply to a
            later one of the same name.
        scheduler: The scheduler in which the node was cordoned too, if any.
    """

    node: str
    reason: str
    cause: Literal["user", "risk", "preemption"]
    time_s: float
    launcher: str = ""
    scheduler: str = ""


class Launcher(Struct, frozen=True):
    """A roster entry.

    `index` is None while the node has no ranks. `min_nodes` is None if the job has a fixed size and
    takes no spare.
    """

    node: str
    index: int | None
    min_nodes: int | None
    state: State = "healthy"
    time_s: float = 0


def drain_path(base: Path, node: str) -> Path:
    """Return the file of a node's drain request."""
    return base / DRAINS / _file_name(node)


def launcher_path(base: Path, node: str) -> Path:
    """Return the file of a node's roster entry."""
    return base / ROSTER / _file_name(node)


def write(base: Path, record: Drain | Launcher) -> None:
    """Store a request or a roster entry.

    Raises OSError if that fails, or if `base` no longer exists.
    """
    path = (drain_path if isinstance(record, Drain) else launcher_path)(base, record.node)
    if not path.parent.is_dir():
        for directory in (path.parent.parent, path.parent):
            directory.mkdir(exist_ok=True)
    write_json(path, record)


def read_drains(base: Path) -> dict[str, Drain]:
    """Return the requests by node."""
    return {drain.node: drain for drain in _read_all(base / DRAINS, Drain)}


def read_roster(base: Path, now_s: float, without: Collection[str] = ()) -> list[Launcher]:
    """Return the live launchers: the training nodes by index, then the others.

    The entries of the nodes named in `without` are not read.

    If two entries have the same index, the older one's node has been replaced. It is listed without
    an index if it has been drained. Otherwise it was lost, and is left out.
    """
    skipped = {_file_name(node) for node in without}
    live = [
        one for one in _read_all(base / ROSTER, Launcher, skipped) if now_s - one.time_s < EXPIRY_S
    ]
    holders = {one.index: one for one in sorted(live, key=lambda one: one.time_s)}
    for one in [one for one in live if one.index is not None and holders[one.index] is not one]:
        live.remove(one)
        if drain_path(base, one.node).exists():
            live.append(replace(one, index=None))
    return sorted(live, key=lambda one: (one.index is None, one.index, one.node))


def spares(roster: Collection[Launcher], drained: Collection[str]) -> list[Launcher]:
    """Return the launchers that can take over a node's ranks."""
    return [one for one in roster if one.index is None and one.node not in drained]


def obstacle(node: Launcher, roster: Collection[Launcher], drained: Collection[str]) -> str:
    """Return why the job cannot give up a training node now, with the fix, or "" if it can."""
    size = sum(one.index is not None for one in roster)
    if node.min_nodes is None:
        return (
            "The job has a fixed size and takes no spare. Restart it on other nodes, or with "
            "--nnodes MIN:MAX and a spare."
        )
    if size <= node.min_nodes and not spares(roster, drained):
        return (
            f"The job has no spare and is at its minimum size of {node.min_nodes}. Run the job's "
            "command on another node, to take over."
        )
    return ""


def _file_name(node: str) -> str:
    return f"{quote(node, safe='')}.json"


def _read_all(directory: Path, kind: type[T], skipped: Collection[str] = ()) -> Iterator[T]:
    with contextlib.suppress(OSError):
        for name in os.listdir(directory):
            if (
                name.endswith(".json")
                and name not in skipped
                and (record := read_json(directory / name, kind))
            ):
                yield record
