"""Reduce the fingerprints (hashes) of this rank's newest snapshot to two integers.

The ranks add the integers up with the flags that they exchange in every step. A sum of zero shows
that the ranks agree, so a healthy step needs no further collective. The arithmetic is in
`digests.balanced_term`. This module caches the results, to keep the work off the training thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.differences.comparison import Differences
from unbroken.training.integrity.digests import Fingerprints, balanced_term, split_into_parts
from unbroken.training.integrity.replicas import ReplicaComparison

NO_STEP = -1
"""Stands for the step of a snapshot before there is any."""


class SnapshotFingerprints(NamedTuple):
    """The step of a snapshot, and the fingerprint of each of its pieces."""

    step: int
    fingerprints: Fingerprints


class Checksums(NamedTuple):
    """One rank's terms of two sums over all ranks, modulo `MODULUS`.

    Attributes:
        of_step: For `Flags.snapshot_sum`, which is 0 if all ranks' newest snapshots have one step.
        of_state: For `Flags.replica_sum`, which is 0 if those snapshots hold no new difference.
    """

    of_step: int
    of_state: int


NO_CHECKSUMS = Checksums(0, 0)


class Assumptions(NamedTuple):
    """What a checksum of the state depends on, besides the fingerprints."""

    compares_replicas: bool
    trust: object
    replica_groups: list[Sequence[int]]


class PreparedChecksum(NamedTuple):
    """A checksum of the state that was computed in advance, and the inputs for which it holds."""

    fingerprints: Fingerprints
    assumptions: Assumptions
    value: int


class _CachedParts(NamedTuple):
    """The result of `split_into_parts`, and the inputs for which it holds."""

    pieces: list[Piece]
    trust: object
    parts: list[list[Piece]]


class SnapshotChecksums:
    """Computes this rank's `Checksums`, once for each snapshot. No method is a collective.

    Args:
        exchange: All ranks.
        replicas: Compares the state that must be equal, such as the weights under DDP.
        differences: Tracks the state that may differ on purpose, such as a rank's own buffers.

    Attributes:
        snapshot: The snapshot that was last passed to `update`.
    """

    def __init__(
        self, exchange: Exchange, replicas: ReplicaComparison, differences: Differences
    ) -> None:
        self.snapshot = SnapshotFingerprints(NO_STEP, {})
        self._exchange = exchange
        self._replicas = replicas
        self._differences = differences
        self._checksums = Checksums(self._step_checksum(NO_STEP), 0)
        self._prepared: PreparedChecksum | None = None
        self._cached_parts: _CachedParts | None = None
        self._previous_snapshot: SnapshotFingerprints | None = None

    @property
    def is_active(self) -> bool:
        """True if the ranks compare any state."""
        return self._replicas.is_enabled or self._differences.is_active

    def prepare(self, fingerprints: Fingerprints) -> None:
        """Do the work of `update` in advance. Call in the thread that has taken the snapshot."""
        if not self.is_active:
            return
        # The training thread may change the assumptions meanwhile. They are read first, so that
        # such a change voids the result.
        assumptions = self._assumptions()
        self._prepared = PreparedChecksum(fingerprints, assumptions, self._compute(fingerprints))
        # With this reference, the old fingerprints are freed by the next call in this thread, and
        # not by `update` in the training thread.
        self._previous_snapshot = self.snapshot

    def update(self, step: int, fingerprints: Fingerprints) -> Checksums:
        """Take note of this rank's newest snapshot, and return its checksums. Call in each step."""
        if not self.is_active:
            return NO_CHECKSUMS
        if step != self.snapshot.step:
            self.snapshot = SnapshotFingerprints(step, fingerprints)
            self._checksums = Checksums(self._step_checksum(step), self._state_checksum())
        return self._checksums

    def refresh(self) -> None:
        """Update the checksum of the state. Call when the replica groups may have changed."""
        self._checksums = self._checksums._replace(of_state=self._state_checksum())

    def _step_checksum(self, step: int) -> int:
        return balanced_term(step, self._exchange.rank, range(self._exchange.world_size))

    def _state_checksum(self) -> int:
        """Return the checksum of the newest snapshot: the prepared one, if it still holds."""
        prepared, fingerprints = self._prepared, self.snapshot.fingerprints
        if (
            prepared is not None
            and prepared.fingerprints is fingerprints
            and prepared.assumptions == self._assumptions()
        ):
            return prepared.value
        return self._compute(fingerprints)

    def _assumptions(self) -> Assumptions:
        replicas = self._replicas
        return Assumptions(replicas.is_enabled, self._differences.trust, list(replicas.groups))

    def _compute(self, fingerprints: Fingerprints) -> int:
        of_replicas = 0
        if self._replicas.is_enabled:
            of_replicas = self._replicas.term(self._replicated_parts(fingerprints), fingerprints)
        return (of_replicas + self._differences.term(fingerprints)) % MODULUS

    def _replicated_parts(self, fingerprints: Fingerprints) -> list[list[Piece]]:
        """Return the pieces that must be equal on all replicas, divided by `split_into_parts`.

        The result is cached, because the training thread would spend 10 us on each parameter after
        each snapshot.
        """
        pieces, trust, cached = list(fingerprints), self._differences.trust, self._cached_parts
        if cached is not None and cached.pieces == pieces and cached.trust == trust:
            parts = cached.parts
        else:
            parts = split_into_parts(filter(self._differences.is_replicated, pieces))
        self._cached_parts = _CachedParts(pieces, trust, parts)
        return parts
