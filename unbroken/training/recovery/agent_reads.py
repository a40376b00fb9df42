"""Read pieces of other nodes through this node's agent, which fetches each once for all its ranks.

The eight DDP ranks of a replacement node, for example, all need the same weights from a peer. The
agent downloads them into shared memory (`agent/fetched.py`), which each rank maps.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence
from itertools import islice

from unbroken.agent.channel import in_packets
from unbroken.agent.client import AGENT_ERRORS, AgentClient
from unbroken.core.limits import MAX_MESSAGE_BYTES
from unbroken.core.protocol.messages import Fetch, Fetched, SnapshotPart, Wait
from unbroken.snapshot.memory_source import Entry
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import checksum
from unbroken.store.pipeline import on_own_cores

PACKET_BYTES = MAX_MESSAGE_BYTES * 3 // 4
"""The room for the list of pieces in one request. The rest is for the list of their holders."""

_Arrived = tuple[Entry, memoryview, str]


def read_through_agent(
    link: AgentClient,
    snapshot: SnapshotId,
    entries: Sequence[Entry],
    holders: Sequence[SnapshotPart],
) -> Iterator[_Arrived]:
    """Yield each piece that arrives and verifies (I3), with its data and the kind of its source."""
    remaining = iter(entries)
    for pieces in in_packets((entry.to_fetch() for entry in entries), PACKET_BYTES):
        packet = list(islice(remaining, len(pieces)))
        try:
            reply, fds = _ask(link, Fetch(snapshot=snapshot, holders=tuple(holders), pieces=pieces))
            if not fds:
                return
            arrived = _mapped(packet, reply, fds[0])
        except AGENT_ERRORS:  # the caller reads the rest from the holders
            return
        yield from filter(None, on_own_cores(arrived, _if_intact, lambda one: len(one[1])))


def _ask(link: AgentClient, request: Fetch) -> tuple[Fetched, list[int]]:
    link.send(request)
    answers: tuple[type[Fetched], type[Wait]] = Fetched, Wait
    while True:  # the agent's sockets have timeouts
        reply, fds = link.expect(answers)
        if isinstance(reply, Fetched):
            return reply, fds


def _mapped(entries: Sequence[Entry], reply: Fetched, fd: int) -> list[_Arrived]:
    """Return views of the agent's file, and close `fd`. The mapping ends with the last view."""
    found = [(entry, place) for entry, place in zip(entries, reply.pieces, strict=True) if place]
    end = max(place.offset + entry.size_bytes for entry, place in found)
    try:
        memory = memoryview(mmap.mmap(fd, max(end, 1), prot=mmap.PROT_READ))
    finally:
        os.close(fd)
    return [
        (
            entry,
            memory[place.offset : place.offset + entry.size_bytes],
            "memory" if place.is_shared else "peer",
        )
        for entry, place in found
    ]


def _if_intact(arrived: _Arrived) -> _Arrived | None:
    entry, data, _ = arrived
    return arrived if checksum(data) == entry.checksum else None
