"""Reads between agents on loopback, and the order in which a restore tries its sources."""

import contextlib
import errno
import random
import socket
import threading

import numpy as np
import pytest

from tests.rigs.certificates import tls_folder
from tests.rigs.waiting import wait_until
from unbroken.agent import node_memory, peer_copy
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_copy import Buffers, complete_set, copy_part, divert, pair_up
from unbroken.agent.peer_messages import CopyPart
from unbroken.core.errors import Damaged, Refused, UnbrokenError, Unreadable
from unbroken.core.journal.records import Piece
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.boxes import whole
from unbroken.health.network.routes import Routes
from unbroken.snapshot import download, signed_http, transfer
from unbroken.snapshot.memory_source import Key, MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.peer_layouts import Layouts
from unbroken.snapshot.reader import SnapshotReader
from unbroken.snapshot.signed_http import HttpClient, HttpServer, RemoteError
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import checksum
from unbroken.snapshot.transfer import SnapshotServer, peer_sources

SECRET, SNAPSHOT = b"s" * 32, SnapshotId(1, 0, False, 2)
DATA = random.Random(0).randbytes(3000)
KEY = Key("/w", whole([len(DATA)]))


def source_of(rank, *pointers):
    pieces = [Piece(pointer=pointer, dtype="uint8", shape=(len(DATA),)) for pointer in pointers]
    return MemorySource(
        (rank,),
        [
            Staged(rank, piece, memoryview(bytearray(DATA)), checksum(DATA), b"", None)
            for piece in pieces
        ],
    )


@pytest.fixture
def remote():
    return source_of(1, "/w", "/stage")


@pytest.fixture
def server(remote, monkeypatch):
    monkeypatch.setattr(signed_http, "BLOCK_BYTES", 1000)
    with contextlib.closing(
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: remote)
    ) as one:
        yield one


@contextlib.contextmanager
def peer_of(server, secret=SECRET, pace=lambda size_bytes: None, **part):
    with peer_sources(
        secret,
        SNAPSHOT,
        [SnapshotPart(ranks=(1,), host=server.host, port=server.port, **part)],
        pace,
    ) as (peer,):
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


def reply_to(server, request):
    with socket.create_connection((server.host, server.port), timeout=60) as raw:
        raw.sendall(request)
        return raw.recv(1000)


def test_bad_requests_get_no_data_and_the_server_continues(server, monkeypatch):
    with peer_of(server, b"x" * 32) as peer, pytest.raises(Unreadable, match="cannot be reached"):
        peer.read(KEY)
    for request in (
        b"POST / HTTP/1.1\r\nContent-Length: 9999999999\r\n\r\n",
        b"POST / HTTP/1.1\r\nX-Signature: \xff\r\n\r\n",
    ):
        assert reply_to(server, request).startswith(b"HTTP/1.1 403")
    assert reply_to(server, b"POST / HTTP/1.1\r\n" + b"A: b\r\n" * 101).startswith(b"HTTP/1.1 431")
    assert reply_to(server, b"\x01\x00garbage\r\n").startswith(b"HTTP/1.1 400")
    with (
        contextlib.closing(
            HttpClient(server.host, server.port, SECRET, None, lambda _: None)
        ) as client,
        pytest.raises(RemoteError),
    ):
        client.post(b"not a request")
    monkeypatch.setattr(signed_http, "MAX_REQUEST_BYTES", 500)
    with peer_of(server) as peer, pytest.raises(Unreadable, match="413"):
        peer.read(KEY._replace(pointer="x" * 500))
    monkeypatch.setattr(transfer, "MAX_READ_BYTES", 5000)
    with peer_of(server) as peer:
        for keys, words in [
            ([KEY, KEY], "at most 5000 bytes"),
            ([Key("/w", whole([1 << 50]))], "does not hold /w"),
        ]:
            with pytest.raises(Damaged, match=words):
                peer.read_many(keys)
        assert peer.read(KEY) == DATA


def test_idle_strangers_are_dropped_and_do_not_keep_a_peer_out(server, monkeypatch):
    monkeypatch.setattr(signed_http, "MAX_STRANGERS", 1)
    with (
        peer_of(server) as known,
        socket.create_connection((server.host, server.port), timeout=60) as idle,
    ):
        wait_until(lambda: server._strangers, "it is accepted", 60)
        assert known.read(KEY) == DATA and idle.recv(1) == b""


def test_I3_bytes_that_change_after_their_checksum_and_replies_without_the_secret_are_rejected():
    data = bytearray(DATA)
    with contextlib.closing(
        HttpServer("localhost", SECRET, lambda: lambda request: ([memoryview(data)], data.reverse))
    ) as server:
        with peer_of(server) as peer, pytest.raises(Damaged, match="changed during the transfer"):
            peer.read(KEY)
        server.new_answer = lambda: (
            lambda request: ([DATA], lambda: setattr(server, "secret", b"an impostor's"))
        )
        with (
            peer_of(server) as peer,
            pytest.raises(Unreadable, match="200 without a valid signature"),
        ):
            peer.read(KEY)


def test_each_block_is_paced_and_an_abandoned_read_does_not_disturb_the_next(server):
    blocks = []

    def pace(size_bytes):
        blocks.append(size_bytes)
        if len(blocks) == 1:
            raise Damaged("the snapshot", "was replaced")

    with peer_of(server, pace=pace) as peer:
        with pytest.raises(Damaged, match="was replaced"):
            peer.read(KEY)
        assert peer.read(KEY, 500) == DATA[500:] and blocks == [1000, 1000, 1000, 500]


def test_a_silent_agent_is_given_up_after_the_node_timeout(monkeypatch):
    monkeypatch.setattr(signed_http, "node_timeout_s", lambda: 0.05)
    woken = threading.Event()
    server = SnapshotServer("localhost", SECRET, lambda snapshot, rank: woken.wait(60))
    with (
        contextlib.closing(server),
        peer_of(server) as peer,
        pytest.raises(Unreadable, match="timed out"),
    ):
        peer.read(KEY)
    woken.set()


@pytest.mark.long
def test_a_read_waits_for_a_link_that_is_down(server, monkeypatch):
    errors, post = [OSError(errno.EHOSTUNREACH, "No route to host")], HttpClient.post

    def post_after_errors(client, *request, **options):
        if errors:
            raise errors.pop()
        return post(client, *request, **options)

    monkeypatch.setattr(HttpClient, "post", post_after_errors)
    with peer_of(server) as peer:
        assert peer.read(KEY) == DATA


@pytest.mark.long
def test_tls_needs_a_certificate_of_the_same_authority_on_both_sides(remote, tmp_path, monkeypatch):
    for name in ("own", "other"):
        tls_folder(tmp_path / name)
    # It trusts the server, but is not trusted.
    (tmp_path / "other/ca.crt").write_bytes((tmp_path / "own/ca.crt").read_bytes())
    monkeypatch.setenv("UNBROKEN_PEER_TLS", str(tmp_path / "own"))
    with contextlib.closing(
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: remote)
    ) as server:
        for folder in ("", tmp_path / "other"):
            monkeypatch.setenv("UNBROKEN_PEER_TLS", str(folder))
            with peer_of(server) as peer, pytest.raises(Unreadable, match="same TLS settings"):
                peer.read(KEY)
        monkeypatch.setenv("UNBROKEN_PEER_TLS", str(tmp_path / "own"))
        with peer_of(server) as peer:
            assert peer.read(KEY) == DATA
    monkeypatch.setenv("UNBROKEN_PEER_TLS", str(tmp_path))
    with pytest.raises(Refused, match=r"The folder needs ca\.crt"):
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: remote)


def test_a_closed_port_fails_without_a_time_out(server):
    with peer_of(server, faster_host="127.0.0.2") as connected, peer_of(server) as late:
        assert connected.read(KEY) == DATA, "nothing listens on the preferred address"
        server.close()
        for peer in (connected, late):
            with pytest.raises(Unreadable):
                peer.read(KEY)


@pytest.mark.parametrize(
    ("flip", "bytes_from"), [(0, {"memory": 3000, "peer": 3000}), (1, {"peer": 6000})]
)
def test_each_piece_comes_from_the_nearest_source_that_verifies(server, flip, bytes_from):
    local = source_of(0, "/w")
    local.staged[KEY].data[0] ^= flip
    with peer_of(server) as peer:
        reader = SnapshotReader([local, peer], None)
        assert {
            piece.pointer: bytes(data) for piece, data in reader.read(dict.fromkeys(reader.pieces))
        } == {"/w": DATA, "/stage": DATA}
    assert reader.bytes_from == bytes_from


def test_pieces_travel_in_batches_on_several_connections(monkeypatch):
    values = [bytearray(random.Random(size).randbytes(size)) for size in [0, 5000, *range(90, 130)]]
    pieces = [
        Piece(pointer=f"/{len(value)}", dtype="uint8", shape=(len(value),)) for value in values
    ]
    source = MemorySource(
        (1,),
        [
            Staged(1, p, memoryview(v), checksum(v), b"", None)
            for p, v in zip(pieces, values, strict=True)
        ],
    )
    monkeypatch.setattr(download, "BATCH_BYTES", 1000)
    threads, together = [], threading.Barrier(download.NUM_STREAMS)

    def find(snapshot, rank):
        threads.append(threading.current_thread())
        if len(set(threads)) == len(threads) <= download.NUM_STREAMS:
            together.wait(60)
        return source

    with (
        contextlib.closing(SnapshotServer("localhost", SECRET, find)) as server,
        peer_of(server) as peer,
    ):
        assert list(map(bytes, peer.read_all(source.entries()))) == values
        assert (len(threads), len(set(threads))) == (10, download.NUM_STREAMS)
        values[1][0] ^= 1
        with pytest.raises(Damaged, match="/5000 does not match its checksum"):
            list(peer.read_all(source.entries()))


def test_a_restore_reads_a_peers_pieces_in_one_request_and_a_damaged_one_from_the_next_holder():
    pointers, requests = [f"/{number}" for number in range(50)], []
    near, far = source_of(1, *pointers), source_of(2, *pointers)

    def restore():
        with peer_of(server) as peer:
            reader = SnapshotReader([peer, far], None)
            requests.clear()
            assert {
                piece.pointer: bytes(data) for piece, data in reader.read(dict.fromkeys(pointers))
            } == dict.fromkeys(pointers, DATA)
        return reader.bytes_from

    with contextlib.closing(
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: requests.append(rank) or near)
    ) as server:
        assert (restore(), len(requests)) == ({"peer": 50 * len(DATA)}, 2), (
            "the list, and one batch"
        )
        near.staged[KEY._replace(pointer="/7")].data[0] ^= 1
        assert restore() == {"peer": 49 * len(DATA), "memory": len(DATA)}


def test_a_restore_asks_for_each_layout_once(remote):
    asked = []
    with contextlib.closing(
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: asked.append(rank) or remote)
    ) as server:
        ids = ["a", "a", "b", "", "b", "", "a"]
        parts = [
            SnapshotPart(ranks=(rank,), host=server.host, port=server.port, layout_id=name)
            for rank, name in enumerate(ids)
        ]
        with peer_sources(SECRET, SNAPSHOT, parts) as peers:
            reader = SnapshotReader(peers, None)
    assert (asked, reader.world_size, sorted(reader.pieces)) == ([0, 2, 3, 5], 7, ["/stage", "/w"])


def parts_in(domains, copies=()):
    return tuple(
        SnapshotPart(ranks=(rank,), domain=domain, is_copy=rank in copies)
        for rank, domain in enumerate(domains)
    )


def test_a_copy_omits_replicas_and_unchanged_pieces_and_needs_free_memory(
    server, remote, monkeypatch
):
    own, order, fetched = source_of(0, "/w"), CopyPart(SNAPSHOT, parts_in("ab"), 1, 1.0), []
    with peer_of(server) as peer:
        monkeypatch.setattr(
            peer,
            "pull",
            lambda all_, into, pull=peer.pull: (
                fetched.extend(e.key for e in all_) or pull(all_, into)
            ),
        )
        copy = copy_part(order, [own, peer], own, [], Layouts(), buffers=Buffers())
        again = copy_part(order, [own, peer], own, [copy], Layouts(), buffers=Buffers())
    assert [key.pointer for key in again.staged] == ["/stage"] and fetched == list(copy.staged)
    monkeypatch.setattr(peer_copy, "available_memory_bytes", lambda: 2 * len(DATA))
    with pytest.raises(UnbrokenError, match="available memory"):
        copy_part(order, [own, remote], own, [], Layouts(), buffers=Buffers())


def test_a_copy_reuses_the_memory_of_a_dropped_one_but_not_while_it_is_read(server):
    own, order, buffers = source_of(0, "/w"), CopyPart(SNAPSHOT, parts_in("ab"), 1, 1.0), Buffers()

    def copy():
        with peer_of(server) as peer:
            (staged,) = copy_part(
                order, [own, peer], own, [], Layouts(), buffers=buffers
            ).staged.values()
        return staged.data

    def address(data):
        return np.frombuffer(data, np.uint8).ctypes.data

    first = copy()
    was_at, part = address(first), first[1:]
    del first
    second = copy()
    assert address(second) != was_at and not buffers.spare_bytes
    del part
    assert buffers.spare_bytes >= len(DATA) and address(copy()) == was_at


def test_a_copy_of_corrupt_memory_is_refused_on_arrival(server, remote):
    own, order = source_of(0, "/w"), CopyPart(SNAPSHOT, parts_in("ab"), 1, 1.0)
    next(one for one in remote.staged.values() if one.piece.pointer == "/stage").data[0] ^= 1
    with peer_of(server) as peer, pytest.raises(Damaged, match="/stage"):
        copy_part(order, [own, peer], own, [], Layouts(), buffers=Buffers())


@pytest.mark.parametrize("domains", ["ab", "abc", "aabb", "abab", "aabbc", "aaabbc"])
def test_every_node_is_copied_once_into_another_domain(domains):
    pairs = pair_up(parts_in(domains))
    assert sorted(pairs.values()) == list(range(len(domains))) and all(
        domains[node] != domains[other] for node, other in pairs.items()
    )


@pytest.mark.parametrize(
    ("domains", "avoided", "staying"),
    [
        ("abc", {1}, set()),
        ("abcde", {0, 3}, set()),
        ("aabb", {2}, set()),
        ("ab", {0}, {0}),
        ("aabb", {2, 3}, {2, 3}),
        ("abc", {0, 1, 2}, {0, 1, 2}),
    ],
)
def test_an_avoided_node_holds_no_copy_if_another_domain_can(domains, avoided, staying):
    parts = parts_in(domains)
    orders = divert(
        [(node, CopyPart(SNAPSHOT, parts, source, 1.0)) for node, source in pair_up(parts).items()],
        avoided,
    )
    copies = [(node, order.source) for node, order in orders if order.total]
    assert sorted(source for _, source in copies) == list(range(len(parts))) and all(
        domains[a] != domains[b] for a, b in copies
    )
    assert {node for node, _ in copies} & avoided == staying and len(
        {node for node, _ in orders}
    ) == len(parts)
    assert all(order.total == [one for one, _ in copies].count(node) <= 2 for node, order in orders)


@pytest.mark.parametrize("sources", [[], [1, 2]])
def test_a_node_offers_all_the_copies_that_it_was_ordered_to_make(monkeypatch, sources):
    memory, parts = NodeMemory(SystemClock()), parts_in("abc")
    memory._snapshots[SNAPSHOT] = node_memory._Snapshot((0,), [], source_of(0, "/w"))
    monkeypatch.setattr(
        memory,
        "peers",
        lambda *_: contextlib.nullcontext([source_of(rank, "/w", f"/{rank}") for rank in range(3)]),
    )
    monkeypatch.setattr(
        MemorySource,
        "pull",
        lambda source, entries, target: source.read_all(entries),
        raising=False,
    )
    for source in sources or [1]:
        assert not memory.is_copy_done(SNAPSHOT)
        memory.start_copy(CopyPart(SNAPSHOT, parts, source, 1.0, len(sources)), Routes())
        wait_until(memory.take_news, "the copy", 60)
    assert memory.is_copy_done(SNAPSHOT) and [part.ranks[0] for part in memory.parts(SNAPSHOT)] == [
        0,
        *sources,
    ]
    assert [[key.pointer for key in memory.source(SNAPSHOT, rank).staged] for rank in sources] == [
        [f"/{rank}"] for rank in sources
    ]


def test_copies_stand_in_for_one_domain_only():
    assert complete_set(parts_in("aabb", copies=(0, 1)), 4)
    assert not complete_set(parts_in("aabb", copies=(0, 2)), 4)
