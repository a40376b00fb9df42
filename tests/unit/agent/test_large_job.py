"""What keeps the coordinator's messages and work small in a job of thousands of nodes."""

import random

import msgspec
import pytest

from tests.rigs.fake_trainer import FakeRank, Told, run_folder
from unbroken.agent.channel import encode
from unbroken.agent.directory import Directory
from unbroken.agent.inventories import Inventories
from unbroken.agent.outbox import Outbox
from unbroken.agent.peer_copy import unreplicated
from unbroken.agent.peer_messages import (
    Done,
    Inventory,
    Left,
    LocalSnapshot,
    Prepare,
    Report,
    Task,
    Write,
)
from unbroken.agent.repeats import Repeats
from unbroken.checkpoint.committer import root_record
from unbroken.checkpoint.placement import holdings_of, place
from unbroken.checkpoint.protocol import Holdings, Ticket
from unbroken.core.journal.records import Generation, Piece
from unbroken.core.limits import MAX_NODES, MAX_RANKS
from unbroken.core.protocol import messages as m
from unbroken.core.protocol.rank_ranges import name_ranks
from unbroken.core.protocol.vector_clock import ClockEntry, newest_positions
from unbroken.core.tensors.boxes import Box
from unbroken.core.tensors.ownership import Layout, ShardMap, disagreements, shard_key, shard_piece
from unbroken.snapshot.memory_source import Entry
from unbroken.snapshot.slot_table import SnapshotId

SNAPSHOT = SnapshotId(1, 0, False, 12)


def test_ranks_are_named_by_a_few_ranges():
    assert name_ranks([10, 9, *range(8), 12]) == "0-7, 9, 10, 12"
    assert name_ranks(range(0, MAX_RANKS, 2)).endswith("28, 30 and 65520 more")


def test_the_clock_has_each_ranks_newest_position():
    clock = newest_positions({(0, 9): {0, 1, 2, 3, 5}, (1, 4): {1, 2}})
    assert clock == [
        ClockEntry(0, 0, 0, 9),
        ClockEntry(1, 2, 1, 4),
        ClockEntry(3, 3, 0, 9),
        ClockEntry(5, 5, 0, 9),
    ]


def test_the_followers_of_the_largest_job_are_sent_in_packets():
    followers = tuple(f"{node:032x}" for node in range(MAX_NODES))
    more, begin = m.Begin(world_size=MAX_RANKS, resume="auto", followers=followers).in_packets()
    assert all(encode(message) for message in (*more, begin))
    assert sorted(agent for message in (*more, begin) for agent in message.followers) == list(
        followers
    )


def test_a_larger_job_is_refused_with_the_limit(tmp_path, monkeypatch):
    with run_folder(tmp_path, monkeypatch) as directory:
        first = FakeRank(directory, 0, MAX_RANKS + 8)
        first.hello()
        with pytest.raises(Told, match="Refused: the job has 131,080 ranks, but at most 131,072"):
            first.begin()


def test_the_journal_vouches_for_all_rank_roots_in_a_short_line():
    roots = [f"{rank:064x}" for rank in range(1000)]
    assert root_record(1, roots[0], roots[:64]).rank_roots == tuple(roots[:64])
    record = root_record(1, roots[0], roots)
    assert len(msgspec.json.encode(record)) < 300
    assert record != root_record(1, roots[0], [*roots[:-2], roots[-1], roots[-2]])


def test_a_nodes_workers_are_relayed_together_or_after_a_short_wait():
    outbox, workers = Outbox(), (8, 9)
    ready = [m.Ready(generation=0, step=1, rank=rank, slot=rank) for rank in workers]
    outbox.add(ready[0], 100_000, 5.0)
    assert outbox.is_waiting(workers, 5.9) and not outbox.is_waiting(workers, 6.0)
    outbox.add(ready[1], 100_000, 5.1)
    assert not outbox.is_waiting(workers, 5.1) and outbox.take().messages == (ready[0],)
    outbox.add(Left(0, 8, ""), 100_000, 7.0)
    assert outbox.is_waiting([9], 7.0) and not outbox.is_waiting([], 7.0)
    assert outbox.take().messages == (Left(0, 8, ""),) and outbox.take() is None


def hsdp(num_nodes, num_shards, nodes_per_domain):
    """Return the parts of a job, and the layout of each layout id.

    A shard of one tensor is on every `num_shards`th node.
    """
    parts = [
        m.SnapshotPart(
            ranks=(node,), domain=f"r{node // nodes_per_domain}", layout_id=str(node % num_shards)
        )
        for node in range(num_nodes)
    ]
    whole = Piece(pointer="/w", dtype="uint8", shape=(num_shards,))
    pieces = {str(shard): [shard_piece(whole, Box((shard,), (1,)))] for shard in range(num_shards)}
    return parts, pieces


def shard_map(parts, pieces):
    return ShardMap(
        {number: Layout.of(pieces[part.layout_id]) for number, part in enumerate(parts)}
    )


def test_nodes_with_different_representatives_find_the_diverged_replica():
    parts, pieces = hsdp(600, 4, 8)
    tasks = Directory(parts).tasks(Prepare(), SNAPSHOT)
    assert {len(task.parts) for task in tasks} == {8} and len({task.parts for task in tasks}) == 3
    assert all(task.near == {task.node: parts[task.node]} for task in tasks)
    maps = {listed: shard_map(listed, pieces) for listed in {task.parts for task in tasks}}

    def fingerprints(task):
        return maps[task.parts].fingerprints(
            {shard_key(pieces[str(task.node % 4)][0]): "odd" if task.node == 598 else "same"}
        )

    assert disagreements(map(fingerprints, tasks)) == {598: 2}


def test_a_node_that_writes_knows_the_other_shards_of_its_tensors():
    parts, pieces = hsdp(12, 4, 1)
    placement = place([holdings_of(pieces[part.layout_id]) for part in parts]).encode()
    generation = Generation(number=0, parent=None, base_step=0, nonce="n", world_size=12)
    ticket = Ticket(
        log_head=0,
        generation=generation,
        step=1,
        milestone=False,
        placement=placement,
        encoding=None,
        tiled=False,
    )
    tasks = Directory(parts).tasks(Write(ticket, False), SNAPSHOT)
    assert tasks[2].near == dict(enumerate(parts[:4])) and tasks[7].near == {7: parts[7]}


def test_a_placement_and_holdings_travel_only_when_they_change():
    generation = Generation(number=0, parent=None, base_step=0, nonce="n", world_size=12)
    sender, receiver, sizes = Repeats(), Repeats(), []
    # The last is for a checkpoint that one node writes.
    for raw in (b"a" * 1000, b"a" * 1000, b"b" * 1000, b""):
        ticket = Ticket(
            log_head=0,
            generation=generation,
            step=1,
            milestone=False,
            placement=raw,
            encoding=None,
            tiled=False,
        )
        task = Task(Write(ticket, False), SNAPSHOT, (m.SnapshotPart(ranks=(0,)),), 0)
        for message in (task, Done(0, 0, Report(holdings=Holdings(raw or b"c", ())))):
            short = sender.shorten(message)
            sizes.append(len(msgspec.msgpack.encode(short)) // 1000)
            assert receiver.complete(short) == message
    assert sizes == [1, 1, 0, 0, 1, 1, 0, 0]


@pytest.mark.parametrize("nodes_per_domain", [1, 9, 11, 12])
def test_a_narrowed_order_copies_what_the_list_of_all_parts_would(nodes_per_domain):
    parts, pieces = hsdp(12, 4, nodes_per_domain)
    orders = Directory(parts).copy_orders(
        SNAPSHOT, list(map(str, range(12))), 1.0, {3}, {0: 1, 6: 1}
    )
    assert sorted(order.ends[0].ranks[0] for _, order in orders if order.total) == list(range(12))
    for agent, order in orders:
        listed = (*order.parts, *order.ends)
        source, target = listed[order.source].ranks[0], int(agent)
        entries = [Entry(source, pieces[str(source % 4)][0], 1, b"", b"")]
        found = unreplicated(
            entries, shard_map(listed, pieces), listed, order.source, listed.index(parts[target])
        )
        assert found == unreplicated(entries, shard_map(parts, pieces), parts, source, target)


def test_the_index_of_inventories_equals_a_recount_after_any_changes():
    chance, index = random.Random(0), Inventories()

    def snapshot(node, step):
        parts = (m.SnapshotPart(ranks=(node,)), m.SnapshotPart(ranks=(node + 1,), is_copy=True))[
            : chance.randint(1, 2)
        ]
        return LocalSnapshot(
            SnapshotId(step, 0, False, 8), parts, chance.random() < 0.5, chance.random() < 0.5
        )

    for _ in range(300):
        node = chance.randrange(4)
        if chance.random() < 0.2:
            index.pop(str(node))
        else:
            snapshots = tuple(
                snapshot(node, step) for step in chance.sample(range(3), chance.randint(0, 2))
            )
            ranks = chance.choice([(), (node,)])
            index.put(str(node), Inventory(host="h", ranks=ranks, snapshots=snapshots))
        assert index.agent_of == {
            rank: agent for agent, one in index.by_agent.items() for rank in one.ranks
        }
        held = [
            (agent, one)
            for agent, inventory in index.by_agent.items()
            for one in inventory.snapshots
        ]
        assert index.snapshots.keys() == {one.id for _, one in held}
        for name, remote in index.snapshots.items():
            found = {agent: one for agent, one in held if one.id == name}
            assert remote.parts == {agent: one.parts for agent, one in found.items()}
            assert remote.num_ranks == sum(len(one.parts) for one in found.values())
            assert remote.num_unheld == sum(not one.held for one in found.values())
            assert remote.num_copying == sum(not one.is_copy_done for one in found.values())
