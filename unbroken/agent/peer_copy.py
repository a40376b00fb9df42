"""Keep each node's part of a snapshot in a second failure domain, so that a lost node is restored
without reading storage.

A node's *part* consists of the snapshots of its ranks. The node that keeps a copy of it is the
*holder*, and the copied node is the *source*. Data-parallel replicas count as copies. With DDP or
HSDP only the ranks' own state, such as their random state, is therefore transferred.

A failure domain is a host, or the hosts with the same UNBROKEN_FAILURE_DOMAIN. The coordinator
assigns the copies with `pair_up` and `divert`, and each node fetches its own with `copy_part`.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace

from unbroken.agent.peer_messages import CopyPart
from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.journal.records import STAGED_ONCE
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import ShardMap
from unbroken.snapshot.memory_source import Entry, MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.peer_layouts import Layouts

if TYPE_CHECKING:  # a single node does not load the HTTP server
    from numpy.typing import NDArray

    from unbroken.snapshot.transfer import PeerSource

HEADROOM = 3
"""A copy is made only if this many times its size is available, which leaves room for the next
snapshot and its copy.
"""
MAX_CANDIDATES = 64
"""The number of nodes among which a risky node looks for one to exchange copies with."""
_NO_RISKS: Mapping[int, int] = {}


def pair_up(
    parts: Sequence[SnapshotPart], risks: Mapping[int, int] = _NO_RISKS
) -> Mapping[int, int]:
    """Map each node to the node that it copies.

    They are in different domains unless one domain has more than half of the nodes.

    Losing a node together with the holder of its copy loses the snapshot. If both are risky, the
    holder therefore exchanges its source with that of a safer pair. All other pairs stay, because a
    new holder must fetch the frozen tensors again.

    Args:
        parts: The part of each node.
        risks: The `NodeVerdict.risk_level` of each node that has one above 0, by its first rank.
    """
    domains = tuple(part.domain for part in parts)
    return _pair_up(domains, tuple(risks.get(part.ranks[0], 0) for part in parts))


@functools.lru_cache(maxsize=1)  # every snapshot asks, and the answer seldom changes
def _pair_up(domains: tuple[str, ...], risks: tuple[int, ...]) -> Mapping[int, int]:
    count = len(domains)
    ring = sorted(range(count), key=domains.__getitem__)
    # With the nodes sorted by domain, each copies the one opposite it in the ring: four nodes in
    # the domains A, A, B, B form the pairs 0-2 and 1-3.
    source_of = {node: ring[(position + count // 2) % count] for position, node in enumerate(ring)}
    stride = math.ceil(count / MAX_CANDIDATES)  # a large job samples its candidates evenly
    for holder in sorted(ring, key=lambda node: -risks[node]):
        source = source_of[holder]
        if not risks[holder] or not risks[source]:
            continue
        safer = [
            other
            for other in (node % count for node in range(holder + stride, holder + count, stride))
            if risks[other] < risks[holder]
            and risks[source_of[other]] < risks[source]
            and _can_take_over(domains, source, holder, other)
            and _can_take_over(domains, source_of[other], other, holder)
        ]
        if safer:
            other = min(safer, key=lambda one: risks[one] + risks[source_of[one]])
            source_of[holder], source_of[other] = source_of[other], source
    return source_of


def _can_take_over(domains: Sequence[str], source: int, holder: int, other: int) -> bool:
    """Return True if `other` may hold the copy of `source` in place of `holder`.

    The copy must not move to `source` itself, nor from another domain into that of `source`.
    """
    domain = domains[source]
    return other != source and (domains[other] != domain or domains[holder] == domain)


def divert(
    orders: Sequence[tuple[str, CopyPart]],
    avoided: Collection[int],
    risks: Mapping[int, int] = _NO_RISKS,
) -> list[tuple[str, CopyPart]]:
    """Move the copies that avoided nodes would hold to other nodes.

    Each goes to the safest node that can hold it besides the copy that it has already. That node
    gets two orders (`total=2`), and the avoided one an empty order (`total=0`). If there is no such
    node, the order is left as it is.

    Args:
        orders: One order for each node of a snapshot, with its agent, as `pair_up` assigns them.
        avoided: The first ranks of the nodes that are failing, or whose links are degraded.
        risks: The same risk levels that `pair_up` was given.
    """
    if not orders or not avoided:
        return list(orders)
    parts = orders[0][1].parts
    domains = [part.domain for part in parts]
    target_of = {source: node for node, source in pair_up(parts, risks).items()}
    by_node = {target_of[order.source]: (agent, order) for agent, order in orders}
    free = {node for node in by_node if parts[node].ranks[0] not in avoided}
    extra = []
    for node in [node for node in by_node if node not in free]:
        agent, order = by_node[node]
        if others := [one for one in free if _can_take_over(domains, order.source, node, one)]:
            holder = min(
                others,
                key=lambda one: (risks.get(parts[one].ranks[0], 0), (one - node) % len(parts)),
            )
            free.remove(holder)
            by_node[node] = agent, replace(order, total=0)
            by_node[holder] = by_node[holder][0], replace(by_node[holder][1], total=2)
            extra.append((by_node[holder][0], replace(order, total=2)))
    return [*by_node.values(), *extra]


def complete_set(parts: Iterable[SnapshotPart], world_size: int) -> list[SnapshotPart]:
    """Choose parts that hold each rank once, in rank order, or return [] if the snapshot may be
    incomplete.

    A copy omits the pieces that have a replica in another domain. Copies can therefore stand in for
    the nodes of one domain only.
    """
    chosen: list[SnapshotPart] = []
    covered: set[int] = set()
    for part in sorted(parts, key=lambda part: (-len(part.ranks), part.is_copy)):
        if covered.isdisjoint(part.ranks):
            chosen.append(part)
            covered.update(part.ranks)
    is_complete = (
        len(covered) == world_size and len({part.domain for part in chosen if part.is_copy}) <= 1
    )
    return sorted(chosen, key=lambda part: part.ranks) if is_complete else []


def unreplicated(
    entries: Iterable[Entry],
    shards: ShardMap,
    parts: Sequence[SnapshotPart],
    source: int,
    target: int,
) -> list[Entry]:
    """Return the pieces of node `source` that neither node `target` nor a node of another domain
    holds.
    """
    safe = {
        target,
        *(node for node, part in enumerate(parts) if part.domain != parts[source].domain),
    }
    return [
        e
        for e in entries
        if e.piece.scope == "rank"
        or safe.isdisjoint(shards.tilings[e.piece.pointer].holders.get(e.key.box, ()))
    ]


class Buffers:
    """Allocates the memory of peer copies, and reuses the buffer of the last copy that was dropped.

    Touching fresh pages would take as long as the transfer itself.
    """

    def __init__(self) -> None:
        self._spare: deque[NDArray[np.uint8]] = deque(maxlen=1)

    @property
    def spare_bytes(self) -> int:
        return sum(map(len, list(self._spare)))

    def take(self, size_bytes: int) -> memoryview:
        """Return a buffer.

        It becomes the spare when its last view is gone, so a slow reader of an old copy is safe.
        """
        whole = self._spare.pop() if self._spare else None
        if whole is None or not size_bytes <= len(whole) <= 2 * size_bytes:
            whole = np.empty(size_bytes + size_bytes // 128, np.uint8)
        used = whole[:size_bytes]
        weakref.finalize(used, self._spare.append, whole)
        return used.data


def copy_part(
    order: CopyPart,
    peers: Sequence[PeerSource],
    own: MemorySource,
    older: Iterable[MemorySource],
    layouts: Layouts,
    *,
    buffers: Buffers,
) -> MemorySource:
    """Fetch and verify another node's part of a snapshot.

    Args:
        order: What to copy.
        peers: The sources of `order.parts`.
        own: This node's part.
        older: Earlier copies. Their unchanged pieces, such as frozen tensors, are not fetched
            again.
        layouts: The layouts that this node knows.
        buffers: Supplies the memory for the pieces that are not frozen.

    Raises:
        UnbrokenError: Memory is short, or the part is corrupt or gone.
    """
    peer, target = peers[order.source], [part.ranks for part in order.parts].index(own.ranks)
    shards = layouts.shard_map(order.parts, peers, own.layout())
    listed = peer.entries()
    entries = unreplicated(listed, shards, order.parts, order.source, target)
    known = {one.checksum: one.data for copy in older for one in copy.staged.values()}
    need_bytes = (
        sum(entry.size_bytes for entry in entries if entry.checksum not in known)
        - buffers.spare_bytes
    )
    if HEADROOM * need_bytes > (have_bytes := available_memory_bytes()):
        raise UnbrokenError(
            f"a copy of {need_bytes} bytes needs {HEADROOM} times as much available memory, but "
            f"{have_bytes} bytes are"
        )

    # A buffer lives as long as any of its pieces. Frozen ones outlive this copy, so they have one
    # of their own.
    frozen = [entry for entry in entries if entry.piece.kind in STAGED_ONCE]
    staged = [
        _verified(entry, known[entry.checksum]) for entry in frozen if entry.checksum in known
    ]
    missing = [entry for entry in frozen if entry.checksum not in known]
    staged += _pull(peer, missing, np.empty(_size_of(missing), np.uint8).data)

    changing = [entry for entry in entries if entry.piece.kind not in STAGED_ONCE]
    missing = [entry for entry in changing if entry.checksum not in known]
    buffer, start = buffers.take(_size_of(changing)), _size_of(missing)
    staged += _pull(peer, missing, buffer[:start])
    for entry in changing:
        if entry.checksum in known:
            place = buffer[start : start + entry.size_bytes]
            place[:] = known[entry.checksum]
            staged.append(_verified(entry, place))
            start += entry.size_bytes
    copy = MemorySource(peer.ranks, staged)
    copy.original = listed
    return copy


def _size_of(entries: Iterable[Entry]) -> int:
    return sum(entry.size_bytes for entry in entries)


def _pull(peer: PeerSource, entries: Sequence[Entry], target: memoryview) -> list[Staged]:
    return [
        entry.staged(data) for entry, data in zip(entries, peer.pull(entries, target), strict=True)
    ]


def _verified(entry: Entry, data: memoryview) -> Staged:
    staged = entry.staged(data)
    staged.verify()
    return staged
