"""A node's snapshots on its local disk: what a new agent finds there, and what is deleted."""

import os
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.rigs.fake_trainer import pieces_of
from unbroken.agent.channel import agent_environment
from unbroken.core.errors import Damaged, UnbrokenError
from unbroken.core.journal.records import SlotIndex
from unbroken.core.protocol.messages import NeedSlots, SnapshotPart
from unbroken.snapshot import local_disk
from unbroken.snapshot.local_disk import LocalDisk
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import NodeSnapshot
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.snapshot.slots import Hashes, checksum

FROZEN = b"f" * 200_000
PEER = SnapshotPart(ranks=(1,), domain="rack 2")


def state_at(step, rank):
    return {"/frozen": FROZEN, "/w": b"%d" % step * 5000, "/rng": b"%d%d" % (rank, step)}


def fill(slot, step, rank, *, depends_on=0):
    """A slot stores either the frozen piece or the others."""
    state = state_at(step, rank)
    is_stored = {name: (name == "/frozen") == bool(slot.frozen_id) for name in state}
    stored = {name: data if is_stored[name] else b"" for name, data in state.items()}
    whole, _ = pieces_of({name: state[name] for name in ("/frozen", "/w")}, {"/rng": state["/rng"]})
    places, data = pieces_of(stored, {})
    pieces = [
        replace(
            place,
            piece=replace(one.piece, kind="frozen" if name == "/frozen" else "value"),
            is_stored=is_stored[name],
        )
        for name, one, place in zip(state, whole, places, strict=True)
    ]
    index = SlotIndex(
        generation=3, step=step, rank=rank, world_size=2, milestone=False, pieces=tuple(pieces)
    )
    slot.claim()
    with slot.begin(index, depends_on) as view:
        view[:] = data[: len(view)]
    slot.finish([Hashes(checksum(one), checksum(one)) for one in state.values()])


class Node:
    """Rank 0's slots, and the copy of rank 1's."""

    def __init__(self, folder, run="run", first_rank=0):
        self.disk, self.table = LocalDisk(str(folder), run, first_rank), SlotTable()

    def slots(self, step, rank):
        (frozen,) = self.table.give(rank, NeedSlots(size_bytes=300_000, num=1, frozen=True))
        (slot,) = self.table.need(rank, 50_000, 1)
        fill(frozen, 0, rank)
        fill(slot, step, rank, depends_on=frozen.frozen_id)
        return [slot, frozen]

    def write(self, step, nonce="a"):
        copies = {PEER: MemorySource.of(NodeSnapshot(self.slots(step, 1)))}
        return self.disk.write(SnapshotId(step, 3, False, 2), nonce, self.slots(step, 0), copies)

    def read(self, nonce="a"):
        """Return the own state and the copies of each step."""
        steps = {}
        for found in self.disk.open(nonce, lambda snapshot: True):
            self.table.adopt(found.own)
            (cut,) = [cut for cut in self.table.partial_cuts() if cut.step == found.id.step]
            own = MemorySource.of(NodeSnapshot(self.table.find(cut.slots)))
            steps[cut.step] = [
                {key.pointer: bytes(source.read(key)) for key in source.staged}
                for source in (own, *found.copies.values())
            ]
        return steps

    def close(self, committed_step=None):
        self.disk.close(committed_step)
        self.table.close()


def left_by(folder, *steps, **options):
    node = Node(folder, **options)
    for step in steps:
        node.write(step)
    node.close()
    return node.disk.path


def found_in(folder, nonce="a", **options):
    node = Node(folder, **options)
    try:
        return node.read(nonce)
    finally:
        node.close()


def whole(*steps):
    return {step: [state_at(step, 0), state_at(step, 1)] for step in steps}


def test_a_new_agent_finds_the_newest_two_also_under_other_ranks(tmp_path):
    left_by(tmp_path, 1, 2, 3)
    assert found_in(tmp_path, first_rank=8) == whole(2, 3)
    assert found_in(tmp_path) == whole(2, 3)


def test_frozen_tensors_are_written_once(tmp_path):
    node = Node(tmp_path)
    first, second = node.write(1), node.write(2)
    node.close()
    assert first - second >= 2 * len(FROZEN) > second


def test_two_agents_of_a_host_have_their_own_files(tmp_path):
    first = Node(tmp_path)
    first.write(1)
    assert left_by(tmp_path, 2) != first.disk.path
    first.close()
    assert found_in(tmp_path) == whole(1)


def test_another_generation_or_run_is_never_used_and_is_deleted(tmp_path):
    left_by(tmp_path, 1)
    assert found_in(tmp_path, run="other") == {}
    assert found_in(tmp_path, nonce="b") == {}
    assert not list(tmp_path.rglob("*.slot"))


def test_what_the_run_folder_has_caught_up_with_is_deleted(tmp_path):
    left_by(tmp_path, 1, 2)
    Node(tmp_path).close(committed_step=1)
    assert found_in(tmp_path) == whole(2)
    Node(tmp_path).close(committed_step=2)
    assert [os.listdir(top) for top in tmp_path.iterdir()] == [[]]


@pytest.mark.parametrize("size", [None, 0, 100, 4200])
def test_a_missing_or_cut_file_costs_only_its_part(tmp_path, size):
    path = left_by(tmp_path, 1, 2)
    for name in ("rank-0-a-2.slot", "copy-1-a-1.slot"):
        os.unlink(path / name) if size is None else os.truncate(path / name, size)
    assert found_in(tmp_path) == {1: [state_at(1, 0)]}


@pytest.mark.parametrize("name", ["rank-0-a-2.slot", "copy-1-a-2.slot"])
def test_I3_a_changed_byte_is_noticed_when_it_is_read(tmp_path, name):
    path = left_by(tmp_path, 2) / name
    path.write_bytes(path.read_bytes().replace(b"2" * 5000, b"2" * 4999 + b"3"))
    with pytest.raises(Damaged, match="/w does not match its checksum"):
        found_in(tmp_path)


def test_on_a_full_disk_idle_runs_make_room_and_the_last_snapshot_stays(tmp_path, monkeypatch):
    idle, busy, node = left_by(tmp_path, 1, run="idle"), Node(tmp_path, "busy"), Node(tmp_path)
    node.write(1)
    assert idle.exists()
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=20_000))
    with pytest.raises(UnbrokenError, match="more than half of the free space"):
        node.write(2)
    assert (idle.exists(), busy.disk.path.exists()) == (False, True)
    node.close(), busy.close()
    assert found_in(tmp_path) == whole(1)


def test_an_abandoned_run_is_deleted(tmp_path):
    old = left_by(tmp_path, 1, run="old")
    os.utime(old, (0, old.stat().st_mtime - local_disk.ABANDONED_S - 1))
    Node(tmp_path).close()
    assert not old.exists()


def test_a_link_in_place_of_the_users_folder_is_refused(tmp_path):
    (tmp_path / f"unbroken-{os.geteuid()}").symlink_to(tmp_path)
    with pytest.raises(UnbrokenError, match="is a link"):
        Node(tmp_path)


def test_the_agent_finds_a_relative_folder_that_does_not_exist_yet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("UNBROKEN_LOCAL_DISK", "disk")
    assert agent_environment()["UNBROKEN_LOCAL_DISK"] == str(tmp_path / "disk")
