"""A snapshot is verified in the pass that scans and hashes it for a checkpoint (I3)."""

import random

import pytest

from unbroken.agent.receipts import node_state
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Piece
from unbroken.core.limits import CHUNK_BYTES
from unbroken.core.tensors.boxes import Box
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import Staged, Verifier
from unbroken.snapshot.slots import checksum
from unbroken.store.packs.layout import Layout
from unbroken.store.packs.parts import LatePart, Part

SIZE = 2 * CHUNK_BYTES + 5
DATA = random.Random(0).randbytes(SIZE)


def staged(**shard):
    piece = Piece(pointer="/w", dtype="uint8", shape=(SIZE,), **shard)
    return Staged(0, piece, memoryview(bytearray(DATA)), checksum(DATA), b"", None)


def test_blocks_may_come_in_any_order():
    verifier = Verifier(one := staged())
    for end in (5000, 100, 5000, 9000):
        verifier.advance(end)
    one.data[8999] ^= 1  # it is not read again
    verifier.finish()


def test_each_chunk_is_verified_right_before_it_is_scanned(monkeypatch):
    events, advance = [], Verifier.advance
    monkeypatch.setattr(
        Verifier, "advance", lambda self, end: events.append(end) or advance(self, end)
    )
    one = staged()
    layout = Layout(
        list(node_state(MemorySource((0,), [one])).unsharded.values()),
        {},
        look=lambda *_: events.append("scan") or "",
    )
    chunks = [chunk.id for chunk in layout]
    assert list(dict.fromkeys(events)) == [CHUNK_BYTES, "scan", 2 * CHUNK_BYTES, SIZE]
    assert chunks == [chunk.id for chunk in Layout([Part(one.piece, memoryview(DATA))], {})]


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("flipped", [0, CHUNK_BYTES + 1, SIZE - 1])
def test_a_flipped_bit_fails_the_write_even_if_this_node_stores_only_some_rows(threads, flipped):
    one = staged(offsets=(0,), global_shape=(2 * SIZE,))
    state, box = node_state(MemorySource((0,), [one])), Box((7,), (CHUNK_BYTES + 9,))
    rows = LatePart(
        one.piece, box.volume, lambda: state.read_box("/w", box), segments=state.segments("/w", box)
    )
    one.data[flipped] ^= 1
    with pytest.raises(Damaged, match="/w does not match its checksum"):
        list(Layout([rows], {}).chunks(threads))
