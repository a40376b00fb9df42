"""Download a new node's state from the other nodes while its workers still run their set-up.

For example, a spare takes over ranks 8 to 15. Its launcher tells the agent that it has started
ahead of time (`warm.py`). That agent asks the nodes that `holders.py` names what they hold, and
fetches the pieces that these ranks are likely to restore.

No step has been planned yet, so this guesses the step and the pieces. A wrong guess or a failure
only costs time, because the restore fetches whatever it does not find (`agent/fetched.py`).
"""

from __future__ import annotations

import contextlib
import threading
from collections import defaultdict
from collections.abc import Sequence

import msgspec

from unbroken.agent.client import ask_agent
from unbroken.agent.fetched import NO_RANK, FetchedPieces, Order
from unbroken.agent.holders import LEASE_KEY, Published
from unbroken.agent.peer_copy import HEADROOM
from unbroken.agent.secret import read_secret
from unbroken.agent.service import say
from unbroken.agent.warm import NewRanks
from unbroken.core.errors import Damaged, describe
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.journal.records import MAIN_LINEAGE, STAGED_ONCE
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.boxes import whole
from unbroken.core.tensors.ownership import whole_piece
from unbroken.snapshot.download import MAX_HOLDERS
from unbroken.snapshot.memory_source import Entry, Key
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.transfer import Offer, PeerSource, peer_sources
from unbroken.store.logs.lease import read_lease
from unbroken.store.pipeline import side_by_side

_ANY_SNAPSHOT = SnapshotId(0, 0, False, 0)


def start_early_fetch(node: NewRanks, pieces: FetchedPieces) -> None:
    """Call `fetch_early` in a thread, which goes on after a worker has claimed the agent."""

    def run() -> None:
        try:
            fetch_early(node, pieces)
        except Exception as error:  # noqa: BLE001  the restore does not depend on it
            say(f"the early fetch has failed: {describe(error)}")

    threading.Thread(target=run, name="early-fetch", daemon=True).start()


def fetch_early(node: NewRanks, pieces: FetchedPieces) -> None:
    """Fetch what these ranks are likely to restore."""
    first_rank = node.ranks[0]
    lease = read_lease(node.directory)
    # Another job may train in this folder, if ours is on a branch.
    if lease is None or not lease.round.startswith(f"{node.job}/") or LEASE_KEY not in lease.status:
        return
    # An earlier agent of these ranks has outlived its launcher. The workers will use that one.
    if ask_agent((node.directory, MAIN_LINEAGE, first_rank)) is not None:
        return
    published = msgspec.convert(lease.status[LEASE_KEY], Published)
    secret = read_secret(node.directory, published.secret_file, SystemClock())
    offers = _collect_offers(secret, published, first_rank)
    if (snapshot := choose_snapshot(offers, first_rank)) is None:
        return
    orders = _list_pieces(secret, snapshot, offers, node)
    if HEADROOM * sum(piece.size_bytes for piece, _ in orders) <= available_memory_bytes():
        pieces.fetch(secret, snapshot, orders, NO_RANK)


def choose_snapshot(offers: Sequence[Offer], first_rank: int) -> SnapshotId | None:
    """Return the newest snapshot that includes `first_rank` and is in all `offers`.

    If there is none, as when the job grows, take the one that comes closest.
    """
    num_nodes: defaultdict[SnapshotId, int] = defaultdict(int)
    has_rank = set()
    for offer in offers:
        for snapshot, parts in offer.snapshots:
            num_nodes[snapshot] += 1
            if any(first_rank in part.ranks for part in parts):
                has_rank.add(snapshot)
    return max(num_nodes, key=lambda one: (one in has_rank, num_nodes[one], one), default=None)


def _collect_offers(secret: bytes, published: Published, first_rank: int) -> list[Offer]:
    def ask(agent: PeerSource) -> Offer | None:
        with contextlib.suppress(Damaged):
            return agent.offer(first_rank)
        return None

    agents = published.of_first_node
    if first_rank:
        with peer_sources(secret, _ANY_SNAPSHOT, [published.coordinator]) as (coordinator,):
            offer = ask(coordinator)
        agents = agents if offer is None else offer.holders
    with peer_sources(secret, _ANY_SNAPSHOT, agents) as sources:
        return [offer for offer in side_by_side(sources, ask, MAX_HOLDERS) if offer is not None]


def _list_pieces(
    secret: bytes, snapshot: SnapshotId, offers: Sequence[Offer], node: NewRanks
) -> list[Order]:
    """Return the pieces that the node is likely to need, each with its holders."""
    parts = [part for offer in offers for part in dict(offer.snapshots).get(snapshot, ())]
    parts = [part for part in parts if not part.is_copy or node.ranks[0] in part.ranks]
    entries: dict[Key, Entry] = {}
    holders: defaultdict[Key, list[SnapshotPart]] = defaultdict(list)
    with peer_sources(secret, snapshot, parts) as sources:
        for part, source in zip(parts, sources, strict=True):
            with contextlib.suppress(Damaged):
                for entry in source.entries():
                    entries.setdefault(entry.key, entry)
                    holders[entry.key].append(part)

    # With the same mesh, the node needs the pieces that its predecessor had. Otherwise its shards
    # are unknown until the set-up has ended, so only unsharded pieces are fetched.
    had = {key for offer in offers for key in offer.keys}
    if not had or snapshot.world_size != node.world_size:
        had = {
            key for key, one in entries.items() if key.box == whole(whole_piece(one.piece).shape)
        }
    needed = [
        entry
        for key, entry in entries.items()
        if (key in had if key.rank is None else key.rank in node.ranks)
    ]
    # Fetch frozen weights first, because they are useful whichever step is planned.
    needed.sort(key=lambda entry: entry.piece.kind not in STAGED_ONCE)
    return [(entry.to_fetch(), tuple(holders[entry.key])) for entry in needed]
