"""One node's part of the tier on local disks: write the snapshots that the coordinator names, and
offer them to a start that finds nothing as new in memory.

UNBROKEN_LOCAL_DISK turns it on. `local_rounds` is the coordinator's side.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from msgspec.structs import replace

from unbroken.agent.folder import RunFolder
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_messages import KeepLocal, LocalState
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.host.hosts import LOCAL_DISK_VARIABLE
from unbroken.core.host.os import yield_to_others
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import LocalSearch
from unbroken.core.readable.wear import DAILY_SHARE, DAY_S
from unbroken.snapshot.local_disk import LocalDisk
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.store.tiers.choose import unique_name_of

BUSY_SHARE = 0.1
"""The most time spent writing, because a write holds a slot that memory snapshots may need."""

RETRY_S = 60.0


class LocalTier:
    """Writes this node's part of a snapshot to its local disk, and offers it to a later start.

    Call it from the event loop. No error of the disk gets past it.

    Attributes:
        state: What the coordinator needs to know.
    """

    def __init__(
        self,
        folder: RunFolder,
        first_rank: int,
        table: SlotTable,
        memory: NodeMemory,
        *,
        wake: Callable[[], None],
        warn: Callable[[str], None],
    ) -> None:
        self.state = LocalState()
        self._place = environment(LOCAL_DISK_VARIABLE)
        self._folder = folder
        self._first_rank = first_rank
        self._table = table
        self._memory = memory
        self._wake = wake
        self._warn = warn
        self._disk: LocalDisk | None = None
        self._is_free = threading.Lock()
        self._writer = ThreadPoolExecutor(1, "local-disk", initializer=yield_to_others)
        self._writing: tuple[SnapshotId, Future[float]] | None = None
        self._is_failing = False

    @property
    def is_on(self) -> bool:
        return bool(self._place)

    def obey(self, order: KeepLocal | None) -> bool:
        """Write the snapshot of an order, once. Returns True if `state` has changed."""
        before = self.state
        if self._writing is not None and self._writing[1].done():
            snapshot, future = self._writing
            self._writing = None
            has_failed = future.exception() is not None
            rest_s = self._outcome(future)
            self.state = replace(self.state, done=snapshot, rest_s=rest_s, has_failed=has_failed)
        if order is not None and self._writing is None and order.id != self.state.done:
            slots, copies = self._memory.contents(order.id)
            if not self.is_on or not slots:
                self.state = replace(self.state, done=order.id, rest_s=0.0)
            else:
                future = self._writer.submit(
                    self._write, lambda disk: disk.write(order.id, order.nonce, slots, copies)
                )
                future.add_done_callback(lambda _: self._wake())
                self._writing = order.id, future
        return self.state != before

    def offer(self, search: LocalSearch) -> None:
        """Add to the slot table the snapshots that match `search`, and that only the disk has."""
        self.state = replace(self.state, searched=search)
        if not self.is_on or not self._is_free.acquire(blocking=False):
            return
        present = set(self._memory.update(self._table))
        try:
            for found in self._opened().open(
                search.nonce, lambda one: one.step > search.after_step and one not in present
            ):
                self._table.adopt(found.own)
                self._memory.update(self._table)
                self._memory.adopt_copies(found.id, found.copies)
                self.state = replace(self.state, offered=(*self.state.offered[-1:], found.id))
        except (OSError, UnbrokenError) as error:
            self._warn(f"the local disk cannot be read: {describe(error)}")
        finally:
            self._is_free.release()

    def close(self, committed_step: int | None) -> None:
        """Delete what is no newer than the run folder's checkpoint."""
        with self._is_free, contextlib.suppress(OSError):
            if self._disk is not None:
                self._disk.close(committed_step)
            self._place = ""
            self._disk = None

    def _opened(self) -> LocalDisk:
        if self._disk is None:
            run = text_digest(unique_name_of(self._folder.directory), self._folder.lineage)[:16]
            self._disk = LocalDisk(self._place, run, self._first_rank)
        return self._disk

    def _write(self, write: Callable[[LocalDisk], int]) -> float:
        """Call `write`, and return the pause that the disk needs before the next write.

        A write of 1 % of the disk's size earns a pause of 1 % of a day, divided by DAILY_SHARE.
        With a BUSY_SHARE of 0.1, the pause is also at least ten times the write's duration.
        """
        clock = self._folder.clock
        with self._is_free:
            if not self.is_on:
                return 0.0
            began_s, disk = clock.monotonic(), self._opened()
            share = write(disk) / disk.total_bytes
            return max(share * DAY_S / DAILY_SHARE, (clock.monotonic() - began_s) / BUSY_SHARE)

    def _outcome(self, future: Future[float]) -> float:
        error = future.exception()
        # A ValueError means that a restart has closed the slot, which is no failure of the disk.
        has_failed = error is not None and not isinstance(error, ValueError)
        if error is not None and has_failed and not self._is_failing:
            self._warn(
                f"snapshots are not kept on the local disk: {describe(error)}. Check "
                f"{LOCAL_DISK_VARIABLE}={self._place}"
            )
        self._is_failing = has_failed
        return future.result() if error is None else RETRY_S * has_failed
