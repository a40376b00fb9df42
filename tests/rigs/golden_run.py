"""The run that the golden files hold: `write(root)` makes it anew, with the same `payloads` as long
as the format is the same.

To renew the files after a wanted change of format: `python -c "from tests.rigs.golden_run import
write; write('tests/golden/vN/run')"`, in a new folder; the old ones stay, because old files must
stay readable. `v1` is as first written, `v1b` has the fields added since. `v2`, of format 2, has
its states as differences; zstd may compress otherwise one day, so that it is only read
(`encoding=Encoding()`). `v3`, of format 3, was written by two ranks of
torch.distributed.checkpoint. It is only read. `v4`, of format 4, has quantised checkpoints and is
made by `write_quantised`; it is only read, too. `v5`, of format 5, is the same with all its tables
squeezed (`write_squeezed`). `v6`, of format 6, has copies that are derived from their masters
(`states=halved`). `v7`, of format 7, is written by three nodes
(`tests.rigs.writing_nodes.write_golden`).
"""

from __future__ import annotations

import random
import re
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from tests.rigs.quantised_run import LOSSY, moved
from tests.rigs.store_run import WRITER, CountedNonces, StillClock, opened, part, state
from unbroken.core.codec.halves import halve
from unbroken.core.journal.records import (
    BeginRecord,
    CommitEntry,
    EventRecord,
    Piece,
    RunFacts,
    StepRecord,
)
from unbroken.store.commits.quantise import Quantiser, Rules
from unbroken.store.packs.deltas import Encoding
from unbroken.store.repository import Part, Repository
from unbroken.store.sealed import SQUEEZED_FORMAT, unsqueezed
from unbroken.store.tiers.disk import DiskTier

FACTS = RunFacts(
    run_id="golden",
    created="2026-01-01T00:00:00.000Z",
    options={"units": 2, "seed": 7, "order": {"epochs": 1}},
)


def payloads(root: Path) -> dict[str, bytes]:
    """Return the bytes of a run's files, without their format numbers and the digests over them."""
    return {
        str(path.relative_to(root)): _payload(path) for path in root.rglob("*") if path.is_file()
    }


def _payload(path: Path) -> bytes:
    raw = path.read_bytes()
    if path.suffix == ".pack":
        (number,) = struct.unpack_from("<I", raw, 16)
        (footer_at,) = struct.unpack_from("<Q", raw, len(raw) - 64)
        footer = raw[footer_at:-64]
        lines = unsqueezed(footer, 1 << 20) if number >= SQUEEZED_FORMAT else footer
        return raw[:16] + raw[24:footer_at] + lines
    if path.suffix == ".json":
        raw = re.sub(rb'"format":\d+,"min_reader":\d+,"checksum":"\w+"', b"", raw)
    if path.parent.name == "log":  # the digests of the previous entry and of the manifests
        raw = re.sub(rb'"(previous|digest)":"\w+"', b"", raw)
    return raw


def moving(step: int) -> list[Part]:
    """Weights of which each moves a little from step to step, in two types, a table with one row
    that changes, flags, and noise.
    """
    noise = random.Random(5)
    old = [noise.gauss(0, 0.02) for _ in range(17_000)]
    weights = struct.pack("<17000f", *(w + step * noise.gauss(0, 1e-4) for w in old))
    moments = struct.pack("<8500d", *(w * step for w in old[:8_500]))
    table = bytearray(struct.pack("<17000f", *reversed(old)))
    table[400 * step : 400 * step + 4] = b"\xff\xff\xff\x7f"
    pieces = {
        "/model/w": ("float32", weights, 4),
        "/opt/m": ("float64", moments, 8),
        "/table": ("float32", bytes(table), 4),
    }
    bits, flips = random.Random(1).randbytes(68_000), random.Random(step)
    pieces["/flags"] = ("uint8", bytes(b ^ flips.choice((0, 0x08, 0x80, 0x88)) for b in bits), 1)
    pieces["/noise"] = ("uint8", random.Random(step).randbytes(68_000), 1)
    return [
        Part(Piece(pointer=pointer, dtype=dtype, shape=(len(data) // width,)), memoryview(data))
        for pointer, (dtype, data, width) in pieces.items()
    ]


def write_squeezed(root: str) -> list[CommitEntry]:
    """The run of `v2`, as if it were so large that its manifests are compressed."""
    with patch("unbroken.store.sealed.SQUEEZED_ABOVE", 0):
        return write(root, Encoding())


def halved(step: int) -> list[Part]:
    """A master with every kind of number but NaN, its copies in both half precisions, and two that
    are none by a bit.
    """
    chance = random.Random(11)
    numbers = [chance.gauss(0, 1) * 10.0 ** chance.randint(-48, 37) for _ in range(290)] + [
        0.0,
        -0.0,
        float("inf"),
        65504.0,
        65520.0,
        5.0**-23,
    ]
    master = struct.pack(
        "<300f", *(x * step for x in (*numbers, 1.0, 1.00390625, 2.0**-133, float("-inf")))
    )
    found = [Part(Piece(pointer="/opt/master", dtype="float32", shape=(300,)), memoryview(master))]
    for name, dtype in (("b", "bfloat16"), ("h", "float16")):
        copy = bytearray(600)
        halve(f"float32 to {dtype}", master, memoryview(copy))
        found.append(
            Part(
                Piece(pointer=f"/model/{name}", dtype=dtype, shape=(300,)), memoryview(bytes(copy))
            )
        )
        copy[-1] ^= 1
        found.append(
            Part(Piece(pointer=f"/model/{name}_other", dtype=dtype, shape=(300,)), memoryview(copy))
        )
    return found


def _whole(step: int) -> list[Part]:
    return state(step, 50)


def write(
    root: str, encoding: Encoding | None = None, states: Callable[[int], list[Part]] = _whole
) -> list[CommitEntry]:
    """Two generations, four checkpoints of which one is pruned, one a milestone and one condemned;
    its commits.
    """
    nonces = CountedNonces("golden")
    tier = DiskTier(root)
    repository = Repository.create(tier, FACTS, nonces=nonces)
    first = opened(repository, None, nonces, encoding=encoding)
    commits = []
    for step in (1, 2, 3):
        first.journal.add(
            StepRecord(
                step=step,
                units=("00" * 16, "11" * 16),
                num_samples=8,
                loss="3ff0000000000000",
                clock=((0, step, 2),),
                time_s=1.5,
            )
        )
        logical = [
            *(states(step) if encoding is None else moving(step)),
            part("/void", b""),
            part("/lr", b"\0" * 8, dtype="py:float", role="compared"),
        ]
        commits.append(first.save(step, milestone=step == 2, logical=logical))
    first.collect(2)
    repository = Repository.open(tier, nonces=nonces)
    # The others may hold what it is a difference from.
    pack = repository.manifests(commits[2])[0].chunks[-1].pack
    repository.condemn(3, 0, [pack], "a golden example", writer=WRITER, clock=StillClock())
    second = opened(repository, commits[1], nonces, encoding=encoding)
    second.journal.add(
        BeginRecord(
            generation=1,
            base_step=2,
            source="disk",
            loaded_root=commits[1].state_root,
            world_size=2,
            time_s=2.5,
        )
    )
    second.journal.add(
        EventRecord(name="fell_back", step=2, at={"detect_s": 0.5}, facts={"from": 3})
    )
    commits.append(second.save(3, logical=states(3) if encoding is None else moving(4)))
    return commits


def table(step: int) -> np.ndarray[Any, Any]:
    """A tensor of 5 x 300, of which only the first row changes from step to step."""
    found = np.random.default_rng(3).standard_normal((5, 300)).astype("<f4")
    found[0] *= step
    return found


def write_quantised(root: str) -> list[CommitEntry]:
    """Three checkpoints of which the first two are quantised, all as they are then.

    What zstd makes of them may change one day.
    """
    nonces, tier = CountedNonces("golden v4"), DiskTier(root)
    trainer = opened(Repository.create(tier, FACTS, nonces=nonces), None, nonces)
    for step in (1, 2, 3):
        trainer.save(
            step,
            logical=[
                one
                for one in moved(step, 16_500)
                if one.piece.pointer in LOSSY or one.size_bytes < 5000
            ],
        )
    repository = Repository.open(tier, nonces=nonces)
    last = opened(repository, repository.visible()[-1], nonces)
    log, holds = repository.log, repository.holds
    quantiser = Quantiser(
        log,
        holds,
        last.generation,
        writer=WRITER,
        clock=StillClock(),
        nonces=nonces,
    )
    for commit in repository.visible()[:-1]:
        quantiser.run(commit, Rules())
    last.collect(9)
    return list(repository.visible(lossy=True))
