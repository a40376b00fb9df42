"""Choose the snapshots that all nodes write to their local disks, one at a time.

This is the coordinator's side of `local_tier.py`. In a *round*, all nodes hold one snapshot in
memory, and each writes its part. `SnapshotRegistry` calls `choose` and `begin`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from unbroken.agent.inventories import Inventories
from unbroken.agent.peer_messages import KeepLocal, LocalState
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.ports import Clock
from unbroken.snapshot.slot_table import SnapshotId

MIN_REST_S = 5.0
"""The shortest pause between two writes to the local disks. A node may ask for more, for wear."""


class LocalRounds:
    """Schedules the rounds of writes to the local disks.

    A round ends when every node has written its part, or has failed to. The next round begins after
    the longest pause that any node asks for.

    Attributes:
        own_state: Returns the state of this node's disk. None if local disks are not used.
        order: The write order for all nodes, while a round's snapshot is held.
        last_step: The step of the newest round that every node has finished.
    """

    def __init__(self, inventories: Inventories, clock: Clock) -> None:
        self.own_state: Callable[[], LocalState] | None = None
        self.order: KeepLocal | None = None
        self.last_step: int | None = None
        self._inventories = inventories
        self._clock = clock
        self._cut: MemoryCut | None = None
        self._last = (-1, -1)  # generation and step
        self._due_s = 0.0
        self._deadline_s = 0.0

    def states(self) -> Iterator[LocalState]:
        """Yield the state of each node's local disk."""
        if self.own_state is not None:
            yield self.own_state()
        yield from (one.local for one in self._inventories.by_agent.values())

    def choose(
        self, cuts: Sequence[MemoryCut], is_fit: Callable[[MemoryCut], bool], *, is_last: bool
    ) -> MemoryCut | None:
        """Return the cut to hold for the current round, or None. `cuts` are sorted newest first.

        A generation's first cut is due at once, because it makes older generations' cuts useless.

        Args:
            is_fit: Tells whether a cut may be written to the disks.
            is_last: Training has ended. A cut is then due at once too, because the job may be
                killed before the run folder has it.
        """
        if self.own_state is None:
            return None
        now_s = self._clock.monotonic()
        if self._cut is not None and self._is_over(self._cut, cuts, now_s):
            self._cut = self.order = None
        if self._cut is None:
            for cut in cuts:
                is_due = is_last or now_s >= self._due_s or cut.generation > self._last[0]
                if is_due and (cut.generation, cut.step) > self._last and is_fit(cut):
                    self._cut, self._deadline_s = cut, now_s + PERSIST_TIMEOUT_S
                    break
        return self._cut

    def begin(self, nonce: str) -> None:
        """Order the write. Call once all nodes hold the chosen cut."""
        assert self._cut is not None
        self.order = KeepLocal(SnapshotId.of(self._cut), nonce)

    def _is_over(self, cut: MemoryCut, cuts: Sequence[MemoryCut], now_s: float) -> bool:
        if self.order is None:
            return cut not in cuts
        is_done = all(state.done == self.order.id for state in self.states())
        if not is_done and cut in cuts and now_s < self._deadline_s:
            return False
        self._last = cut.generation, cut.step
        if is_done and not any(state.has_failed for state in self.states()):
            self.last_step = cut.step
        self._due_s = now_s + max(MIN_REST_S, *(state.rest_s for state in self.states()))
        return True
