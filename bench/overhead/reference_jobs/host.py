"""Measure this host: the ring beside a bare copy, and the Python time of records and snapshots."""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch
from xxhash import xxh3_128

from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture import staging
from unbroken.snapshot.capture.staging import BUFFER_BYTES, Ring, Transfer
from unbroken.store.pipeline import side_by_side

NUM_PIECES = 16
PIECE_BYTES = 8 * BUFFER_BYTES


class RingRates(NamedTuple):
    """Bytes per second, and the median of the trials' ratios."""

    ring: float
    bare: float
    ratio: float


class Contention(NamedTuple):
    """The bytes per second of one thread of the ring, by what the training thread does.

    A forward pass gives up the GIL for each operator. Plain Python, such as a collator, never does.
    """

    alone: float
    forward: float
    python: float

    def ring_bytes_per_s(self, threads: int, each_bytes_per_s: float) -> float:
        """Return the rate of so many threads beside the worst of these, given that of one without.

        All threads wait for one GIL, so their waits cannot overlap.
        """
        wait_s_per_byte = max(0.0, 1 / min(self.forward, self.python) - 1 / self.alone)
        return 1 / max(wait_s_per_byte, (1 / each_bytes_per_s + wait_s_per_byte) / threads)


class PythonTimes(NamedTuple):
    """Medians of a job's CPU time for one record and one snapshot, and its number of tensors."""

    record_s: float
    snapshot_s: float
    tensors: int


class _Delivered:
    """Stands for bytes that a device's copy engine delivers, at no cost to the host."""

    @classmethod
    def __torch_function__(cls, *_: object, **__: object) -> None:
        pass


def ring_rates(threads: int, trials: int) -> RingRates:
    """Time the ring without a device, in turns with a copy of whole buffers to the same memory."""
    targets = [np.ones(PIECE_BYTES, np.uint8) for _ in range(NUM_PIECES)]
    transfers = {
        Piece(pointer=f"/{number}", dtype="uint8"): Transfer(
            PIECE_BYTES, lambda *_: _Delivered(), BUFFER_BYTES, target.data
        )
        for number, target in enumerate(targets)
    }
    stream = SimpleNamespace(device=None, use=lambda **_: contextlib.nullcontext())
    buffers = [torch.ones(BUFFER_BYTES, dtype=torch.uint8) for _ in range(threads)]

    def through_ring() -> None:
        with (
            mock.patch.object(staging, "enter_side_thread"),
            mock.patch.object(torch, "empty", side_effect=buffers),
        ):
            Ring(transfers).finish(stream, threads)

    def copy(number: int) -> None:
        for target in targets[number::threads]:
            target.reshape(-1, BUFFER_BYTES)[:] = buffers[number].numpy()

    def rate(work) -> float:
        began_s = time.perf_counter()
        work()
        return NUM_PIECES * PIECE_BYTES / (time.perf_counter() - began_s)

    pairs = [
        (rate(through_ring), rate(lambda: list(side_by_side(range(threads), copy, threads))))
        for _ in range(trials)
    ]
    ring, bare = map(statistics.median, zip(*pairs, strict=True))
    return RingRates(ring, bare, statistics.median(one / other for one, other in pairs))


def contention(trials: int, seconds: float = 0.3) -> Contention:
    """Time one thread's copies of whole buffers while this thread works. Needs two idle cores."""
    source, slot = np.ones(BUFFER_BYTES, np.uint8), np.ones((32, BUFFER_BYTES), np.uint8)
    layers = [torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.ReLU()) for _ in range(100)]
    forward = partial(torch.nn.Sequential(*layers), torch.ones(8, 16))

    def copy() -> float:
        began_s, num = time.perf_counter(), 0
        while (passed_s := time.perf_counter() - began_s) < seconds:
            staging.copy_and_hash(source.data, slot[num % len(slot)].data, xxh3_128())
            num += 1
        return num * BUFFER_BYTES / passed_s

    def rate(work) -> float:
        with ThreadPoolExecutor(1) as pool:
            copying = pool.submit(copy)
            while work and not copying.done():
                work()
            return copying.result()

    works = (None, forward, lambda: sum(range(10_000)))
    return Contention(*(statistics.median(rate(one) for _ in range(trials)) for one in works))


def python_times(layout: str) -> PythonTimes:
    """Attach to `narrow_job.py` on two ranks. `layout` is "lora" or "fsdp2"."""
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "train.py")
        script.write_text(Path(__file__).with_name("narrow_job.py").read_text())
        attach = ["run", "--attach", "run", *["--loops"] * (layout == "fsdp2")]
        ranks = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        variables = {"HF_HUB_OFFLINE": "1", "UNBROKEN_SNAPSHOT_EVERY": "2 steps"}
        done = subprocess.run(
            [sys.executable, "-m", "unbroken", *attach, *ranks, script.name, layout],
            cwd=folder,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            sys.exit(done.stderr)
        return PythonTimes(**json.loads(Path(folder, "times.json").read_text()))
