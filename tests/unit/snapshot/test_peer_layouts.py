"""A node asks the others for their layouts only when these change."""

import contextlib
from types import SimpleNamespace

import pytest

from tests.rigs.fake_trainer import pieces_of
from unbroken.agent.node_memory import NodeMemory
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece, SlotIndex
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.core.tensors.ownership import Layout
from unbroken.snapshot.peer_layouts import Layouts, layout_id
from unbroken.snapshot.slot_table import SlotTable


def fill(slot, step, state, own=b"r"):
    placed, data = pieces_of(state, {"/rng": own})
    slot.free()
    with slot.begin(
        SlotIndex(generation=0, step=step, rank=0, world_size=1, milestone=False, pieces=placed)
    ) as view:
        view[:] = data
    slot.finish()


@pytest.fixture
def table():
    with contextlib.closing(SlotTable()) as made:
        yield made


def test_a_layout_is_fetched_once_for_each_new_id():
    layouts = Layouts()

    def ask(ids, pointers):
        """Each node holds one piece.

        Return the nodes that were asked, and the holders of each piece.
        """
        asked, held = (
            [],
            [Layout.of([Piece(pointer=f"/{pointer}", dtype="uint8")]) for pointer in pointers],
        )
        sources = [
            SimpleNamespace(layout=lambda _, node=node: asked.append(node) or held[node])
            for node in range(len(ids))
        ]
        parts = [
            SnapshotPart(ranks=(node,), layout_id=name.strip()) for node, name in enumerate(ids)
        ]
        tilings = layouts.shard_map(parts, sources, held[0]).tilings
        return asked, {pointer: tiling.holders[tiling.whole] for pointer, tiling in tilings.items()}

    assert ask("abab", "abab") == ([0, 1], {"/a": (0, 2), "/b": (1, 3)})
    assert ask("abab", "abab") == ([], {"/a": (0, 2), "/b": (1, 3)})
    assert ask("bbac", "bbac") == ([3], {"/a": (2,), "/b": (0, 1), "/c": (3,)})
    assert ask("b  c", "bxyc") == ([1, 2], {"/b": (0,), "/x": (1,), "/y": (2,), "/c": (3,)})
    assert ask("b  c", "byyc") == ([1, 2], {"/b": (0,), "/y": (1, 2), "/c": (3,)})


def test_the_id_depends_on_the_descriptions_of_the_logical_pieces_only(table):
    (slot,), ids = table.need(0, 1 << 16, 1), []
    for step, (state, own) in enumerate(
        [
            ({"/w": b"1"}, b"r"),
            ({"/w": b"2"}, b"longer"),
            ({"/w": b"11"}, b"r"),
            ({"/v": b"1"}, b"r"),
        ]
    ):
        fill(slot, step, state, own)
        ids.append(layout_id([slot]))
    assert ids[0] == ids[1] and len(set(ids)) == 3 and all(ids)
    slot.free()
    assert layout_id([slot]) == ""
    table.close()
    assert layout_id([slot]) == ""


def test_a_reused_slot_is_not_served_as_the_older_step(table):
    (slot,), memory = table.need(0, 1 << 16, 1), NodeMemory(SystemClock())
    fill(slot, 1, {"/w": b"1"})
    (snapshot,) = memory.update(table)
    fill(slot, 2, {"/v": b"2"})
    with pytest.raises(Damaged, match="step 1 is no longer in memory"):
        memory.source(snapshot, 0)
