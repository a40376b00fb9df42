"""Reads that are known beforehand: several at once, few requests, the same bytes and errors as
without.
"""

from __future__ import annotations

import random
import threading
from dataclasses import replace

import pytest

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import drifting, load, start
from unbroken.core.ports import Tier
from unbroken.store.packs.deltas import Encoding
from unbroken.store.repository import Repository
from unbroken.store.tiers.prefetch import BLOCK_BYTES, foreseen
from unbroken.store.tiers.wrapper import WrappedTier

AT_ONCE = 4
DATA = random.Random(1).randbytes(1 << 20)


class Remote(WrappedTier):
    """A tier that is better asked for several things at once; `gate`: no read is answered before so
    many have come.
    """

    def __init__(self, tier: Tier, gate: threading.Barrier | None = None) -> None:
        super().__init__(tier)
        self.traits = replace(self.traits, reads_at_once=AT_ONCE)
        self.asked: list[tuple[str, int, int | None]] = []
        self._gate = gate

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self.asked.append((path, offset, length))
        if self._gate is not None:
            self._gate.wait(60)
        return self._tier.read(path, offset, length)


def filled(gate: threading.Barrier | None = None) -> Remote:
    tier = MemoryTier()
    for path in "abcdefgh":
        tier.create(path, [DATA])
    return Remote(tier, gate)


def test_several_are_asked_for_at_once() -> None:
    tier = filled(threading.Barrier(AT_ONCE))
    with foreseen(tier, [(path, 5, 100) for path in "abcdefgh"]) as early:
        assert [early.read(path, 5, 100) for path in "abcdefgh"] == [DATA[5:105]] * 8


def test_neighbours_come_with_one_request_and_any_order_and_repetition_give_the_same_bytes() -> (
    None
):
    tier = filled()
    ranges = [("a", at, 900) for at in range(0, 100_000, 1000)] + [
        ("a", 900_000, 50),
        ("b", 900_050, 50),
    ]
    with foreseen(tier, ranges) as early:
        for path, offset, length in [
            *random.Random(2).sample(ranges, len(ranges)),
            ("a", 3, 4),
            ranges[0],
        ]:
            assert early.read(path, offset, length) == DATA[offset : offset + length]
        assert early.read("a") == DATA
    assert (
        sorted(tier.asked, key=str)[:3] == [("a", 0, 900), ("a", 0, 99_900), ("a", 0, None)]
        and len(tier.asked) == 6
    )
    assert early.read(*ranges[1]) == DATA[1000:1900], "after the end, too"
    assert BLOCK_BYTES > 99_900


def test_an_error_comes_where_its_range_is_read_and_a_disk_is_left_alone() -> None:
    tier = filled()
    with foreseen(tier, [("a", 0, 10), ("missing", 0, 10), ("b", len(DATA) - 3, 10)]) as early:
        assert early.read("a", 0, 10) == DATA[:10]
        with pytest.raises(FileNotFoundError):
            early.read("missing", 0, 10)
        assert early.read("b", len(DATA) - 3, 10) == DATA[-3:]
    disk = MemoryTier()
    with foreseen(disk, [("never looked at", 0, 1)]) as same:
        assert same is disk


@pytest.mark.parametrize("encoding", [None, Encoding()])
def test_I3_a_checkpoint_is_read_with_fewer_requests_than_chunks(encoding: Encoding | None) -> None:
    memory = MemoryTier()
    trainer = start(memory, encoding=encoding)
    for step in (1, 2, 3):
        trainer.save(step, logical=drifting(step, 400_000))
    tier = Remote(memory)
    repository = Repository.open(tier)
    newest = repository.visible()[-1]
    (manifest,) = repository.manifests(newest)
    tier.asked.clear()
    found = load(repository, newest)
    assert all(found[part.piece.pointer] == bytes(part.data) for part in drifting(3, 400_000))
    requests = [path for path, _, _ in tier.asked if path.startswith("packs/")]
    assert len(requests) <= len({chunk.pack for chunk in manifest.chunks}) < len(manifest.chunks)
