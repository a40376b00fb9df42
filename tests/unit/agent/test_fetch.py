"""A node fetches each piece once from its holders on loopback, early or in the restore."""

import contextlib
import gc
import mmap
import os
import random
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import to_builtins

from unbroken.agent import early_fetch, fetched
from unbroken.agent.channel import address, listen
from unbroken.agent.client import AgentClient
from unbroken.agent.early_fetch import choose_snapshot, fetch_early
from unbroken.agent.fetched import FetchedPieces
from unbroken.agent.folder import RunFolder
from unbroken.agent.follower import Follower
from unbroken.agent.holders import LEASE_KEY, HolderIndex, Published
from unbroken.agent.lock import AgentLock
from unbroken.agent.secret import write_secret
from unbroken.agent.warm import NewRanks
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.core.protocol import messages as m
from unbroken.core.tensors.boxes import Box
from unbroken.snapshot import download
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import checksum
from unbroken.snapshot.transfer import Offer, SnapshotServer
from unbroken.training.recovery import agent_reads
from unbroken.training.recovery.sources import InMemory, open_reader

SECRET, SIZE, WORLD_SIZE = b"s" * 32, 8000, 8
NEW_RANKS = (6, 7)
FROZEN, TRAINED, SHARDED = "/frozen", "/trained", "/sharded"


def snapshot_at(step):
    return SnapshotId(step, 0, False, WORLD_SIZE)


def value(pointer, step, rank=0):
    seed = (pointer, 0 if pointer == FROZEN else step, rank if pointer == SHARDED else 0)
    return random.Random(repr(seed)).randbytes(SIZE)


def staged(pointer, step, rank):
    place = {"offsets": (rank * SIZE,), "global_shape": (WORLD_SIZE * SIZE,)}
    piece = Piece(
        pointer=pointer, dtype="uint8", shape=(SIZE,), **(place if pointer == SHARDED else {})
    )
    data = value(pointer, step, rank)
    return Staged(rank, piece, memoryview(bytearray(data)), checksum(data), b"", None)


def part_of(ranks, step, pointers=(FROZEN, TRAINED, SHARDED)):
    return MemorySource(ranks, [staged(one, step, rank) for rank in ranks for one in pointers])


class Holder(SnapshotServer):
    """A node with steps 1 and 2. The first one also has the copy of the lost node."""

    def __init__(self, first_rank):
        ranks = (first_rank, first_rank + 1)
        self.sources = {(step, first_rank): part_of(ranks, step) for step in (1, 2)}
        if not first_rank:
            self.sources |= {(step, 6): part_of(NEW_RANKS, step, [SHARDED]) for step in (1, 2)}
        self.offered_step, self.sent_bytes, self.before_pull = 2, 0, lambda: None
        self._counting = threading.Lock()
        super().__init__(
            "localhost", SECRET, lambda one, rank: self.sources[one.step, rank], self._describe
        )
        self.parts = [m.SnapshotPart(ranks=ranks, host=self.host, port=self.port)]
        if not first_rank:
            copy = m.SnapshotPart(ranks=NEW_RANKS, host=self.host, port=self.port, is_copy=True)
            self.parts.append(copy)
        self.others = ()

    def _describe(self, first_rank):
        keys = list(part_of(NEW_RANKS, 1).staged) if len(self.parts) > 1 else []
        return Offer([(snapshot_at(self.offered_step), self.parts)], keys, self.others)

    def _answer(self, verified, request):
        views, check = super()._answer(verified, request)
        if check is None:
            self.before_pull()
            with self._counting:
                self.sent_bytes += sum(map(len, views))
        return views, check


class NewNode:
    """The replacement of ranks 6 and 7: a real agent, and the three nodes that are left."""

    def __init__(self, directory, stack, monkeypatch):
        self.directory, self.stack = directory, stack
        self.holders = [stack.enter_context(contextlib.closing(Holder(at))) for at in (0, 2, 4)]
        self.holders[0].others = tuple(holder.parts[0] for holder in self.holders)
        secret_file = write_secret(directory, "main", SECRET).name
        published = to_builtins(Published(secret_file, self.holders[0].parts[0], ()))
        lease = SimpleNamespace(round="job/0/0", status={LEASE_KEY: published})
        monkeypatch.setattr(early_fetch, "read_lease", lambda directory: lease)
        self.pieces = FetchedPieces()

    @property
    def sent_bytes(self):
        return sum(holder.sent_bytes for holder in self.holders)

    def fetch_early(self, job="job", world_size=WORLD_SIZE):
        fetch_early(NewRanks(self.directory, job, NEW_RANKS, world_size), self.pieces)

    def start_agent(self):
        clock, lock, path = SystemClock(), AgentLock(), address(self.directory, first_rank=6)
        assert lock.take(path, clock)
        self.stack.callback(lock.release)
        folder = RunFolder(self.directory, clock, SystemNonces(), "main")
        agent = Follower(folder, lock, listen(path), 6)
        agent.fetches.pieces = self.pieces
        agent._memory.serve(m.Join(host="localhost", port=0, secret_file=""), SECRET)
        thread = threading.Thread(target=agent.serve, daemon=True)
        thread.start()
        self.stack.callback(thread.join, 60)
        self.stack.callback(agent.stop)
        self.links = {}
        for rank in NEW_RANKS:
            hello = m.Hello(role="worker", pid=os.getpid(), rank=rank, world_size=WORLD_SIZE)
            link = AgentClient.open(self.directory, hello, clock, start=False, first_rank=6)
            self.links[rank] = self.stack.enter_context(contextlib.closing(link))

    def restore(self):
        """Read step 2 on both ranks at once, check it, and return the bytes by origin."""
        plan = m.Plan(generation=1, step=2, source="memory", stored_world_size=WORLD_SIZE)
        parts = [part for holder in self.holders for part in holder.parts]
        have_layouts = threading.Barrier(len(NEW_RANKS))  # before a holder dies at its first pull

        def read(rank):
            boxes = {FROZEN: None, TRAINED: None, SHARDED: Box((rank * SIZE,), (SIZE,))}
            memory = InMemory((), parts, SECRET, self.links[rank])
            with open_reader(plan, None, memory, None) as reader:
                have_layouts.wait(60)
                found = {piece.pointer: bytes(data) for piece, data in reader.read(boxes)}
            assert found == {pointer: value(pointer, 2, rank) for pointer in boxes}
            return reader.bytes_from

        self.start_agent()
        with ThreadPoolExecutor(2) as ranks:
            return sum(ranks.map(read, NEW_RANKS), Counter())


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(download, "BATCH_BYTES", 1000)
    with contextlib.ExitStack() as stack:
        yield NewNode(str(tmp_path), stack, monkeypatch)


ONCE = {"peer": 4 * SIZE, "memory": 2 * SIZE}
"""Two shards and two replicated pieces travel, and the second rank shares the replicated ones."""


@pytest.mark.parametrize("packet_bytes", [1, agent_reads.PACKET_BYTES])
def test_two_ranks_get_each_byte_once(node, monkeypatch, packet_bytes):
    monkeypatch.setattr(agent_reads, "PACKET_BYTES", packet_bytes)
    assert (node.restore(), node.sent_bytes) == (ONCE, 4 * SIZE)


def test_one_large_piece_comes_from_all_holders_at_once(node):
    asked, all_asked = set(), threading.Event()

    def wait_for_others(holder):
        asked.add(holder)
        if len(asked) == len(node.holders):
            all_asked.set()
        assert all_asked.wait(60)

    for holder in node.holders:
        holder.before_pull = partial(wait_for_others, holder)
    entry = next(one for one in part_of((0,), 2).entries() if one.piece.pointer == TRAINED)
    order = entry.to_fetch(), node.holders[0].others
    (place,) = node.pieces.fetch(SECRET, snapshot_at(2), [order], 6)
    assert os.pread(node.pieces.fd, SIZE, place.offset) == value(TRAINED, 2)
    assert node.sent_bytes == SIZE and all(holder.sent_bytes for holder in node.holders)


def test_nothing_travels_in_the_restore_after_an_early_fetch(node):
    node.fetch_early()
    assert node.sent_bytes == 4 * SIZE
    assert (node.restore(), node.sent_bytes) == (ONCE, 4 * SIZE)


def test_I5_of_an_early_fetch_of_another_step_only_equal_pieces_are_used(node):
    for holder in node.holders:
        holder.offered_step = 1
    node.fetch_early()
    assert (node.restore(), node.sent_bytes) == (ONCE, 4 * SIZE + 3 * SIZE)


def test_for_another_mesh_only_the_unsharded_pieces_are_fetched_early(node):
    node.fetch_early(world_size=10)
    assert node.sent_bytes == 2 * SIZE


def test_the_other_holders_take_over_from_one_that_dies_during_the_fetch(node):
    dying = node.holders[1]
    dying.before_pull = dying.close
    node.fetch_early()
    assert node.sent_bytes - dying.sent_bytes == 4 * SIZE
    assert all(place.is_verified for place in node.pieces._places.values())


def test_the_restore_completes_an_early_fetch_that_has_failed(node):
    def fail():
        raise Damaged("memory slots", "are gone")

    node.holders[0].before_pull = fail
    node.fetch_early()
    assert node.sent_bytes == 2 * SIZE, "the shards have no other holder"
    node.holders[0].before_pull = lambda: None
    assert (node.restore(), node.sent_bytes) == (ONCE, 4 * SIZE)


@pytest.mark.parametrize("where", ["agent", "holder"])
def test_I3_a_bit_that_flips_is_not_restored(node, where):
    if where == "holder":
        for staged_piece in node.holders[1].sources[2, 2].staged.values():
            staged_piece.data[:] = bytes(SIZE)
    node.fetch_early()
    if where == "agent":
        with mmap.mmap(node.pieces.fd, SIZE) as memory:
            memory[0] ^= 1
    assert sum(node.restore().values()) == 6 * SIZE


def test_without_memory_in_the_agent_each_rank_reads_for_itself(node, monkeypatch):
    for module in (fetched, early_fetch):
        monkeypatch.setattr(module, "available_memory_bytes", lambda: 0)
    node.fetch_early()
    assert (node.restore(), node.sent_bytes) == ({"peer": 6 * SIZE}, 6 * SIZE)


def test_nothing_is_fetched_early_from_another_job_or_beside_an_agent_that_has_survived(node):
    node.fetch_early(job="other")
    node.start_agent()
    node.fetch_early()
    assert node.sent_bytes == 0


def test_the_memory_is_freed_when_the_generation_opens(node, request):
    gc.disable()
    request.addfinalizer(gc.enable)
    node.holders[1].before_pull = node.holders[1].close
    node.restore()
    inode = os.fstat(node.pieces.fd).st_ino
    del node.pieces

    def is_mapped():
        return re.search(rf" {inode} +/memfd:unbroken-fetched", Path("/proc/self/maps").read_text())

    assert is_mapped()
    node.links[6].ask(m.Resumed(generation=1, keep_step=2), m.Resumed)
    assert not is_mapped()


def test_the_early_fetch_takes_the_newest_step_that_has_its_ranks():
    def offer(*steps, copied=()):
        own, copy = m.SnapshotPart(ranks=(0,)), m.SnapshotPart(ranks=(1,), is_copy=True)
        return Offer([(snapshot_at(step), [own, *[copy] * (step in copied)]) for step in steps])

    assert choose_snapshot([offer(1, 2, 3, copied=(1, 2)), offer(1, 2, 3)], 1).step == 2
    assert choose_snapshot([offer(1, 2, 3), offer(1, 2)], 1).step == 2
    assert choose_snapshot([offer()], 1) is None


def test_a_new_node_of_a_large_job_hears_of_its_copy_and_a_few_replicas():
    def parts(rank):
        own = m.SnapshotPart(ranks=(rank,), port=rank, layout_id=f"stage {rank % 4}")
        return own, m.SnapshotPart(ranks=((rank + 501) % 1000,), is_copy=True)

    index = HolderIndex()
    index.update(map(parts, range(1000)))
    # Node 0 is lost, and the copy of the newest step has not arrived.
    index.update(parts(rank)[:1] for rank in range(1, 1000))
    assert [part.port for part in index.choose(0)] == [499, 4, 8, 12, 16, 20, 24, 28]
