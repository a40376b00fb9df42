"""The checks that keep an outdated writer from changing the commit log (I6).

For example, an agent of generation 3 is suspended, and the job restarts as generation 4. When the
old agent wakes up and commits, `check_writer` raises Fenced. The checks are pure functions of the
log's state, and `Log.propose` repeats them whenever another writer has appended first.

`opened` is the generation that the caller opened, or None. `basis` is the newest generation that
the caller had seen.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.core.errors import Fenced, Transient
from unbroken.core.journal.records import CommitEntry, LogState
from unbroken.store.logs.log import Key, branch_of, key_of, newest_number, reach, visible


class Base(NamedTuple):
    """The state that a new generation resumes from."""

    source: str
    step: int
    root: str


class Share(NamedTuple):
    """Identifies one node's part of a checkpoint."""

    step: int
    generation: int
    nonce: str
    node: int
    world_size: int


def check_writer(state: LogState, share: Share, opened: int | None) -> None:
    """Raise Fenced unless this snapshot may be committed.

    The newest generation may commit. The process that opened it may also commit an ancestor's
    snapshot that still counts. If generation 4 resumed from step 50 of generation 3, those are the
    snapshots of generation 3 up to step 50.
    """
    name = f"step {share.step} of generation {share.generation} is not committed"
    if (share.generation, share.nonce) not in {(g.number, g.nonce) for g in state.generations}:
        raise Fenced(f"{name}: the log knows no such generation")
    newest = newest_number(state)
    if newest not in (share.generation, opened):
        raise Fenced(f"{name}: generation {newest} was opened meanwhile")
    if share.step > reach(state).get(share.generation, -1):
        raise Fenced(f"{name}: the lineage of generation {newest} left it behind before that step")


def check_borrowed(state: LogState, step: int, borrowed: set[Key]) -> None:
    """Raise Transient if a commit whose chunks a snapshot reuses is no longer visible."""
    lost = borrowed - {key_of(c) for c in visible(state)}
    if lost:
        raise Transient(
            f"step {step} reuses chunks of step {min(lost)[0]}, which was withdrawn meanwhile: "
            "write it again"
        )


def check_base(state: LogState, base: Base, basis: int, seen: tuple[CommitEntry, ...]) -> None:
    """Raise Transient if the log has changed so that the state to resume from must be chosen anew.

    `seen` has the commits that were visible when `base` was chosen.
    """
    # Quantised commits count here: the caller has already decided whether one may be the base.
    newest, now = newest_number(state), visible(state, lossy=True)
    if base.source == "branch":
        branch = branch_of(state)
        if (
            branch is not None
            and not now
            and (base.step, base.root) == (branch.step, branch.state_root)
        ):
            return
        text = "another process has started this lineage"
    elif base.source == "disk":
        if (base.step, base.root) in {(c.step, c.state_root) for c in now}:
            return
        text = f"the checkpoint of step {base.step} is no longer visible"
    elif base.source not in ("fresh", "memory"):
        raise ValueError(f"source {base.source!r}: one of 'fresh', 'memory', 'disk', 'branch'")
    elif newest != basis:
        text = f"generation {newest} was opened meanwhile"
    elif base.source == "fresh" and now != seen:
        text = "a checkpoint was committed meanwhile"
    else:
        return
    raise Transient(f"{text}: choose again where to start")


def check_basis(state: LogState, basis: int, what: str) -> None:
    """Raise Fenced if a generation has been opened since the caller read the log."""
    newest = newest_number(state)
    if newest != basis:
        raise Fenced(f"generation {newest} was opened meanwhile: {what}, look again")


def check_collector(state: LogState, opened: int | None) -> None:
    """Raise Fenced unless this process opened the newest generation.

    Only that process may delete.
    """
    newest = newest_number(state)
    if opened is None or newest != opened:
        mine = "has opened no generation" if opened is None else f"opened generation {opened}"
        raise Fenced(
            f"only the writer of the newest generation may delete: generation {newest} exists, "
            f"this process {mine}"
        )
