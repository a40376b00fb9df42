"""Probe a node's two neighbours in the ring of nodes, and the node whose snapshots it copies, on
each network that they share.

A node's health monitor calls `probe_next` repeatedly, and publishes `routes` for the agent. The
cost does not grow with the job.

A *peer* is a probed node, and a *link* is the path from one of its addresses to this node. A
*probe* measures a link's latency, loss and rate once (`probe.py`), and `links.py` judges the link.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping

import psutil
from msgspec import Struct

from unbroken.core.host.hosts import is_loopback, source_address
from unbroken.health.network.links import WINDOW, Link, is_unusual, judge, rank
from unbroken.health.network.probe import Probe, ProbeListener, measure
from unbroken.health.network.routes import Routes

MAX_ADDRESSES = 32
MAX_LINKS_PER_PEER = 9

Key = tuple[int, str]
"""A peer's index and address."""


class Contact(Struct, frozen=True):
    """How to probe a node. The first address is the one on the job's own network."""

    first_rank: int
    addresses: tuple[str, ...]
    port: int
    secret: bytes


def neighbours(index: int, num_nodes: int) -> list[int]:
    """Return the nodes that a node probes. Two are enough to tell a bad node from a bad link."""
    return sorted({(index - 1) % num_nodes, (index + 1) % num_nodes} - {index})


class Prober:
    """One node's listener and links.

    Args:
        master: The address of node 0. If it is a loopback address, no other interface is used.
        first_rank: This node's lowest rank.
    """

    def __init__(self, master: str, first_rank: int) -> None:
        self._listener = ProbeListener(loopback=is_loopback(master))
        interfaces = {
            name: found for name, found in psutil.net_if_addrs().items() if not is_loopback(master)
        }
        self._names = {one.address: name for name, found in interfaces.items() for one in found}
        self._networks = {
            one.address: ipaddress.ip_network(f"{one.address}/{one.netmask}", strict=False)
            for found in interfaces.values()
            for one in found
            if one.family == socket.AF_INET and one.netmask and not is_loopback(one.address)
        }
        primary = "127.0.0.1" if is_loopback(master) else source_address(master)
        # Node 0's name resolves to loopback here, but not on the other nodes.
        if is_loopback(primary) and not is_loopback(master):
            primary = master
        addresses = tuple(dict.fromkeys([primary, *self._networks]))[:MAX_ADDRESSES]
        self.contact = Contact(first_rank, addresses, self._listener.port, self._listener.secret)
        self._peers: Mapping[int, Contact] = {}
        self._links: dict[Key, Link] = {}
        self._probes: dict[Key, list[Probe | None]] = {}
        self._ranking: list[Key] = []
        self._best_rates: dict[str, float] = {}
        self._probed_at: dict[Key, int] = {}
        self._turn = 0

    @property
    def links(self) -> list[Link]:
        """The links to this node, best first."""
        return [self._links[key] for key in self._ranking]

    def set_peers(self, peers: Mapping[int, Contact]) -> None:
        """Choose the nodes to probe, by index. The measurements of unchanged peers are kept."""
        if peers == self._peers:
            return
        kept = {
            key: link
            for key, link in self._links.items()
            if peers.get(link.peer) == self._peers[link.peer]
        }
        self._links = {
            (index, link.address): link
            for index, peer in peers.items()
            for link in self._links_from(index, peer)
        } | kept
        self._probes = {key: self._probes[key] if key in kept else [] for key in self._links}
        self._ranking = rank(self._ranking, self._links)
        self._peers = peers

    def probe_next(self, job_rates: Mapping[str, float], source: int | None = None) -> None:
        """Probe one link.

        Links that were never probed come first. After that, the turns alternate between the links
        in use and the others, and each takes the link that has waited longest. The link in use is
        the best one from `source`, the index of the node whose snapshots this node copies. Without
        a source, each peer's best link is in use. `job_rates` is as for `probe`.
        """
        self._turn += 1
        best = {key[0]: key for key in reversed(self._ranking)}
        in_use = [best[source]] if source in best else list(best.values())
        others = [key for key in self._links if key not in in_use]
        new = [key for key in self._links if not self._probes[key]]
        if candidates := new or (others if others and self._turn % 2 else in_use):
            key = min(candidates, key=lambda key: self._probed_at.get(key, 0))
            self._probed_at[key] = self._turn
            self.probe(self._links[key], job_rates)

    def probe(self, link: Link, job_rates: Mapping[str, float]) -> None:
        """Probe one of `links`, and repeat that to confirm an unusual result.

        `job_rates` has the rate of good links by interface.
        """
        key, peer = (link.peer, link.address), self._peers[link.peer]
        reference = max(job_rates.get(link.interface, 0), self._best_rates.get(link.interface, 0))
        for _ in range(WINDOW):
            try:
                probe = measure(link.address, peer.port, peer.secret)
            except OSError:
                probe = None
            self._probes[key] = probes = [*self._probes[key], probe][-WINDOW:]
            self._links[key] = link = judge(link, probes, reference)
            if link.state != "ok" or not is_unusual(probe, reference):
                break
        # A rate raises the reference only if all probes in the window have reached it.
        if len(probes) > 1:
            sustained = min(probe.bytes_per_s if probe else 0 for probe in probes)
            self._best_rates[link.interface] = max(
                sustained, self._best_rates.get(link.interface, 0)
            )
        self._ranking = rank(self._ranking, self._links)

    def routes(self, avoided: frozenset[int]) -> Routes:
        """Return the advice for transfers.

        `avoided` has the first ranks of the nodes that node 0 advises against. This node's own
        measurements take precedence in deciding which peers are degraded.
        """
        best = {
            self._peers[link.peer].first_rank: link
            for link in reversed(self.links)
            if link.bytes_per_s
        }
        degraded = avoided.difference(best) | {
            peer for peer, link in best.items() if link.is_degraded
        }
        return Routes({peer: link.address for peer, link in best.items()}, degraded, avoided)

    def close(self) -> None:
        """Stop answering probes."""
        self._listener.close()

    def _links_from(self, index: int, peer: Contact) -> list[Link]:
        primary, *others = peer.addresses
        if primary in self._names or is_loopback(primary):
            return [Link(index, primary, "lo")]
        shared = [
            address
            for address in others  # container bridges have the same address on every host
            if address not in self._names
            and any(ipaddress.ip_address(address) in network for network in self._networks.values())
        ]
        return [
            Link(index, one, self._names.get(source_address(one), "default"))
            for one in [primary, *shared][:MAX_LINKS_PER_PEER]
        ]
