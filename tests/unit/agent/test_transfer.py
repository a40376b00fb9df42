"""Reads between agents on loopback, and the order in which a restore tries its sources."""

import contextlib
import random
import socket

import pytest
import zmq

from unbroken.agent import peer_copy, transfer
from unbroken.agent.memory_source import Key, MemorySource
from unbroken.agent.network import connect, new_socket
from unbroken.agent.peer_copy import complete_set, copy_part, pair_up
from unbroken.agent.peer_messages import CopyPart
from unbroken.agent.slot_table import SnapshotId
from unbroken.agent.snapshot_reader import SnapshotReader
from unbroken.agent.transfer import SnapshotServer, peer_sources
from unbroken.core.boxes import whole
from unbroken.core.errors import Damaged, UnbrokenError, Unreadable
from unbroken.core.messages import SnapshotPart
from unbroken.core.records import Piece
from unbroken.core.slots import checksum
from unbroken.core.snapshot import Staged

SECRET, SNAPSHOT = b"s" * 32, SnapshotId(1, 0, False, 2)
DATA = random.Random(0).randbytes(3000)
KEY = Key("/w", whole([len(DATA)]))


def source_of(rank, *pointers):
    pieces = [Piece(pointer=pointer, dtype="uint8", shape=(len(DATA),)) for pointer in pointers]
    return MemorySource((rank,), [Staged(rank, piece, memoryview(bytearray(DATA)), checksum(DATA), b"", None) for piece in pieces])


@pytest.fixture
def remote():
    return source_of(1, "/w", "/stage")


@pytest.fixture
def server(remote, monkeypatch):
    monkeypatch.setattr(transfer, "BLOCK_BYTES", 1000)
    with contextlib.closing(SnapshotServer("localhost", SECRET, lambda snapshot, rank: remote)) as one:
        yield one


@contextlib.contextmanager
def peer_of(server, secret=SECRET, **part):
    with peer_sources(secret, SNAPSHOT, [SnapshotPart(ranks=(1,), host=server.host, port=server.port, **part)]) as (peer,):
        yield peer


def test_I3_ranges_arrive_and_a_changed_or_overwritten_slot_is_not_served(server, remote):
    with peer_of(server) as peer:
        assert (peer.read(KEY), peer.read(KEY, 7, 2345)) == (DATA, DATA[7:2345])
        assert peer.layout() == peer.layout(remote.layout()) == remote.layout()
        remote.is_intact = lambda: False
        with pytest.raises(Damaged, match="was overwritten"):
            peer.read(KEY)
    remote.staged[KEY].data[-1] ^= 1
    with peer_of(server) as peer, pytest.raises(Damaged, match="/w does not match its checksum"):
        peer.read(KEY, 0, 10)


def test_bad_requests_get_no_data_and_the_server_continues(server, monkeypatch):
    with peer_of(server, b"x" * 32) as peer, pytest.raises(Unreadable, match="cannot be reached"):
        peer.read(KEY)
    with socket.create_connection((server.host, server.port)) as raw:
        raw.sendall(b"\x01\x00" + b"garbage" * 100)
    with zmq.Context() as context, new_socket(context, zmq.DEALER) as client:
        connect(client, server.host, server.port, SECRET)
        client.send(b"not a request")
        assert [bool(frame) for frame in client.recv_multipart()] == [True, False]
    with peer_of(server) as peer, pytest.raises(Unreadable):
        peer.read(KEY._replace(pointer="x" * transfer.MAX_REQUEST_BYTES))
    monkeypatch.setattr(transfer, "MAX_READ_BYTES", 5000)
    with peer_of(server) as peer:
        for keys, words in [([KEY, KEY], "at most 5000 bytes"), ([Key("/w", whole([1 << 50]))], "does not hold /w")]:
            with pytest.raises(Damaged, match=words):
                peer.read_many(keys)
        assert peer.read(KEY) == DATA


@pytest.mark.timeout(60)  # less than the time-out of a reply
def test_a_closed_port_fails_without_a_time_out(server):
    with peer_of(server, faster_host="127.0.0.2") as connected, peer_of(server) as late:
        assert connected.read(KEY) == DATA, "nothing listens on the preferred address"
        server.close()
        for peer in (connected, late):
            with pytest.raises(Unreadable):
                peer.read(KEY)


@pytest.mark.parametrize(("flip", "bytes_from"), [(0, {"memory": 3000, "peer": 3000}), (1, {"peer": 6000})])
def test_each_piece_comes_from_the_nearest_source_that_verifies(server, flip, bytes_from):
    local = source_of(0, "/w")
    local.staged[KEY].data[0] ^= flip
    with peer_of(server) as peer:
        reader = SnapshotReader([local, peer], None)
        assert {piece.pointer: bytes(data) for piece, data in reader.read(dict.fromkeys(reader.pieces))} == {"/w": DATA, "/stage": DATA}
    assert reader.bytes_from == bytes_from


def parts_in(domains, copies=()):
    return tuple(SnapshotPart(ranks=(rank,), domain=domain, is_copy=rank in copies) for rank, domain in enumerate(domains))


def test_a_copy_omits_replicas_and_unchanged_pieces_and_needs_free_memory(remote, monkeypatch):
    own, order, fetched = source_of(0, "/w"), CopyPart(SNAPSHOT, parts_in("ab"), 1, 1.0), []
    copy = copy_part(order, [own, remote], own, [], fetched.append)
    again = copy_part(order, [own, remote], own, [copy], fetched.append)
    assert [key.pointer for key in again.staged] == ["/stage"] and fetched == [len(DATA)]
    monkeypatch.setattr(peer_copy, "available_memory_bytes", lambda: 2 * len(DATA))
    with pytest.raises(UnbrokenError, match="available memory"):
        copy_part(order, [own, remote], own, [], fetched.append)


@pytest.mark.parametrize("domains", ["ab", "abc", "aabb", "abab", "aabbc", "aaabbc"])
def test_every_node_is_copied_once_into_another_domain(domains):
    pairs = pair_up(parts_in(domains))
    assert sorted(pairs.values()) == list(range(len(domains))) and all(domains[node] != domains[other] for node, other in pairs.items())


def test_copies_stand_in_for_one_domain_only():
    assert complete_set(parts_in("aabb", copies=(0, 1)), 4)
    assert not complete_set(parts_in("aabb", copies=(0, 2)), 4)
