"""Receipts: what each follower contributes to a checkpoint.

The coordinator writes replicated state from its own memory. A follower hashes its replicas, so that divergence is found, and sends the
few pieces that belong to one rank alone. A receipt's size does not depend on the size of the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable

import msgspec
from msgspec import UNSET

from unbroken.agent.peer_messages import Collect, Receipt
from unbroken.core.codec.digest import digest
from unbroken.core.errors import SaveFailed
from unbroken.core.limits import DRAIN_TIMEOUT_S
from unbroken.core.records import Piece
from unbroken.core.slots import Slot
from unbroken.core.snapshot import NodeSnapshot, Staged
from unbroken.store.packs.parts import Part


def parts_of(found: Iterable[Staged]) -> list[Part]:
    """Return the unsharded pieces as parts that are verified when they are written."""
    return [Part(staged.piece, staged.data, staged.verify) for staged in found if staged.piece.offsets is UNSET]


def fingerprints(pieces: Iterable[tuple[Piece, str]], *, in_detail: bool) -> dict[str, str]:
    """Return a digest of each piece's description and bytes by pointer, or without `in_detail` one digest of them all."""
    each = {piece.pointer: digest(msgspec.json.encode((piece, value))) for piece, value in pieces}
    return each if in_detail else {"": digest(msgspec.json.encode(each, order="sorted"))}


def replica_fingerprints(snapshot: NodeSnapshot, *, in_detail: bool) -> dict[str, str]:
    """Return the fingerprints of a node's replicated state."""
    return fingerprints(((staged.piece, staged.fingerprint.hex()) for staged in snapshot.shared()), in_detail=in_detail)


def make_receipt(request: Collect, slots: Iterable[Slot]) -> Receipt:
    """Build a node's receipt from its held slots. Raises SaveFailed or Damaged if a slot was given up meanwhile."""
    receipt, snapshot = Receipt(request=request), NodeSnapshot(list(slots))
    if differing := list(snapshot.diverged()):
        raise SaveFailed(f"replicas have diverged at step {snapshot.step}: {differing[:3]}")
    for rank in snapshot.ranks:
        receipt.digests[rank] = replica_fingerprints(snapshot, in_detail=request.in_detail)
        receipt.own[rank] = [(staged.piece, bytes(staged.data)) for staged in snapshot.own(rank)]
    if not snapshot.is_intact or (snapshot.generation, snapshot.step) != (request.id.generation, request.id.step):
        raise SaveFailed(f"the snapshot of ranks {snapshot.ranks} was overwritten")
    return receipt


class ReceiptBox:
    """Passes one request at a time from the persist thread to the event loop, and the receipts back."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._changed = threading.Condition()
        self._request: Collect | None = None
        self._unsent: list[tuple[str, Collect]] = []
        self._awaited: set[str] = set()
        self._receipts: list[Receipt] = []
        self._error = ""

    def collect(self, request: Collect, agents: Collection[str]) -> list[Receipt]:
        """Wait for the receipts of these followers. Call in the persist thread. Raises SaveFailed if one cannot deliver."""
        if not agents:
            return []
        with self._changed:
            self._request, self._awaited, self._receipts, self._error = request, set(agents), [], ""
            self._unsent = [(agent, request) for agent in agents]
            self._wake()
            self._changed.wait_for(lambda: self._error or not self._awaited, DRAIN_TIMEOUT_S)
            if self._awaited:
                raise SaveFailed(self._error or f"{len(self._awaited)} nodes sent no receipt within {DRAIN_TIMEOUT_S:g} s")
            return self._receipts

    def take_requests(self) -> list[tuple[str, Collect]]:
        """Return the requests to send, each with its follower."""
        with self._changed:
            unsent, self._unsent = self._unsent, []
            return unsent

    def put(self, agent: str, receipt: Receipt) -> None:
        """Accept a receipt. A late answer to an earlier request is dropped."""
        with self._changed:
            if receipt.request != self._request or agent not in self._awaited:
                return
            if receipt.error:
                self._error = receipt.error
            else:
                self._awaited.remove(agent)
                self._receipts.append(receipt)
            self._changed.notify()

    def fail(self, agent: str, why: str) -> None:
        """Fail the request in progress if it waits for this follower."""
        with self._changed:
            if self._request is not None:
                self.put(agent, Receipt(request=self._request, error=why))
