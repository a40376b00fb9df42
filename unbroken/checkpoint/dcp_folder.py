"""What a process remembers of a folder between saves through torch.distributed.checkpoint (DCP).

DCP creates a storage writer for each save, so `integrations/dcp` keeps the lease and the last
checkpoint here. Each rank writes as one node of the checkpoint. DCP's coordinator rank also holds
the lease and commits. Does not import torch.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from unbroken.checkpoint.dcp_state import INDEX, decode_index, describes, state_pointer
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.placement import Placement
from unbroken.checkpoint.protocol import Holdings, Receipt, Ticket
from unbroken.checkpoint.restore_plan import PassedOver
from unbroken.checkpoint.writer import CheckpointWriter
from unbroken.core.errors import CheckFailed, Refused
from unbroken.core.journal.records import MAIN_LINEAGE, CommitEntry, Keep
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.ports import SystemClock, SystemNonces, Tier
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.repository import Part, naming
from unbroken.store.tiers.choose import identity_of, name_of, tier_at

_shared: dict[tuple[str, str], Shared] = {}
_lock = threading.Lock()


class Loaded(NamedTuple):
    """What this process has loaded from a folder: the checkpoint, and the damaged ones that were
    skipped for it.
    """

    commit: CommitEntry | None = None
    passed_over: tuple[PassedOver, ...] = ()


def shared(place: str, lineage: str = MAIN_LINEAGE) -> Shared:
    """Return this process's state for a lineage in a folder or object store."""
    name = identity_of(place), lineage
    with _lock:
        if name not in _shared or not _shared[name].is_ours:
            _shared[name] = Shared(tier_at(place), lineage)
        return _shared[name]


class Shared:
    """One process's state for one lineage, shared by all its DCP readers and writers.

    The coordinator rank calls `plan`, each rank writes through `writer`, and the coordinator calls
    `commit`. The lock `alone` allows one save at a time.
    """

    def __init__(self, tier: Tier, lineage: str = MAIN_LINEAGE) -> None:
        self.loaded = Loaded()
        # Set while a node agent writes for this process.
        self.release_agent: Callable[[], None] | None = None
        self.alone = threading.Lock()
        self._saved: CommitEntry | None = None
        self.tier = tier
        self._place = name_of(tier)
        self._saving: CheckpointWriter | None = None
        self._lineage = lineage
        self._follower = NodeWriter(tier, lineage)
        self._under_way: Ticket | None = None
        self._pid = os.getpid()

    @property
    def is_ours(self) -> bool:
        """False in a forked child of the process that made it."""
        return self._pid == os.getpid()

    def wait_alone(self) -> None:
        """Wait until no other save of this process writes here. Call `alone.release()` later."""
        if not self.alone.acquire(timeout=PERSIST_TIMEOUT_S):
            raise Refused(
                f"another save of this process into {self._place} has not ended in "
                f"{PERSIST_TIMEOUT_S:.0f} s"
            )

    @property
    def writer(self) -> NodeWriter:
        """The writer of this rank's share."""
        return (
            self._saving.node
            if self._saving is not None and self._under_way is not None
            else self._follower
        )

    def plan(
        self, step: int, holdings: Sequence[Holdings], *, milestone: bool, full_every: FullEvery
    ) -> Ticket:
        """Begin a save of ranks with these holdings. Call on the coordinator.

        Raises Fenced if another process writes here, Refused for a step out of order, ForeignFolder
        or NewerFormat.
        """
        with naming(self._place):
            saving = self._open()
            if self._under_way is not None:
                saving.give_up()
            self._condemn(saving)
            base = self._base(saving, step)
            loaded_root = self.loaded.commit.state_root if self.loaded.commit is not None else ""
            milestone = milestone or (
                (again := self._saved_before(saving, step)) is not None and again.milestone
            )
            generation = saving.prepare(step, base, loaded_root, len(holdings)).generation
            self._under_way = saving.committer.plan(
                generation, step, holdings, milestone=milestone, full_every=full_every, tiled=True
            )
        return self._under_way

    def commit(
        self, step: int, receipts: Sequence[Receipt], index: Part, *, keep: int
    ) -> list[str]:
        """Commit the ranks' shares with the piece `/index`, apply retention and return warnings.

        Call on the coordinator.
        """
        saving, ticket = self._saving, self._under_way
        if saving is None or ticket is None or ticket.step != step:
            raise Refused(f"step {step} was not begun here")
        with naming(self._place):
            saving.check()
            check_entries(index, ticket, receipts)
            self._saved = saving.commit(ticket, receipts, [index])
        self._under_way = None
        self.loaded = Loaded()
        saving.collect(Keep(newest=keep))
        notes = saving.notes
        saving.notes = []
        return notes

    def leave(self) -> None:
        """Release the folder for another writer."""
        if self._saving is not None:
            self._saving.release()
        self._saving = None
        self._under_way = None

    def take_from_agent(self) -> None:
        """If this process takes memory snapshots, have its agent finish them and release the
        folder.
        """
        if self.release_agent is not None:
            self.release_agent()

    @property
    def current(self) -> CommitEntry | None:
        """The checkpoint that this process last loaded or saved."""
        return self.loaded.commit or self._saved

    def continue_from(self, commit: CommitEntry | None) -> None:
        """Treat a checkpoint of this process's agent as its own."""
        self.loaded = self.loaded._replace(commit=self.loaded.commit or commit)
        self._saved = commit

    def forget(self) -> None:
        """Forget `current`, because the process has since loaded or saved through its agent."""
        self.loaded = Loaded()
        self._saved = None

    def _open(self) -> CheckpointWriter:
        self.take_from_agent()
        if self._saving is not None and not (
            self._saving.is_held and self._saving.repository.is_there()
        ):
            # The folder was taken over, removed or reverted, so the cached state is stale.
            self.leave()
        if self._saving is None:
            self._saving = CheckpointWriter.open(
                self.tier, SystemClock(), SystemNonces(), self._lineage, kind="dcp"
            )
        self._saving.check()
        return self._saving

    def _condemn(self, saving: CheckpointWriter) -> None:
        if self.loaded.passed_over:
            saving.condemn(self.loaded.passed_over)
            self.loaded = self.loaded._replace(passed_over=())

    def _base(self, saving: CheckpointWriter, step: int) -> CommitEntry | None:
        """Return the checkpoint to roll back to, or None if `step` is newer than all checkpoints.

        Saving any other step is a rollback, which this process must ask for by loading that step
        or an earlier one. It may also repeat its own last save. Otherwise this raises Refused.
        """
        last = saving.last
        if last is None or step > last.step:
            return None
        if again := self._saved_before(saving, step):
            return again
        if self.loaded.commit is not None and self.loaded.commit.step <= step:
            return self.loaded.commit
        raise out_of_order(step, last.step)

    def _saved_before(self, saving: CheckpointWriter, step: int) -> CommitEntry | None:
        """Return the newest checkpoint if this process saved it for the same `step`, as at the end
        of a run. The new save replaces it.
        """
        last = saving.last
        return last if last is not None and last == self._saved and last.step == step else None


def out_of_order(step: int, newest: int) -> Refused:
    """Return the error for saving a step that is not after the newest one."""
    return Refused(
        f"step {step} does not follow step {newest}, the newest saved step. Nothing was changed. "
        "To roll back, first load an earlier step in this process; for a new run, use another "
        "folder"
    )


def check_entries(index: Part, ticket: Ticket, receipts: Sequence[Receipt]) -> None:
    """Raise CheckFailed unless the ranks wrote everything that the planner's metadata lists."""
    written = {piece.pointer: piece for piece, _ in Placement.decode(ticket.placement).pieces}
    written |= {
        stored.piece.pointer: stored.piece for receipt in receipts for stored in receipt.pieces
    }
    for name, entry in decode_index(index.data, INDEX, ticket.step).items():
        if (piece := written.get(state_pointer(name))) is None or not describes(entry, piece):
            raise CheckFailed(
                f"{name} was not written, or with another dtype or shape than planned"
            )
