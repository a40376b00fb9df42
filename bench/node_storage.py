"""Measure what storage costs a node of a large job.

    python -m bench.node_storage save [--mb 1000] [--rounds 5]
        CPU time and rate of a durable save of shards, without the disk
    python -m bench.node_storage deletion [--packs 3000] [--rounds 5]
        checkpoints on a real S3 server behind 20 ms of delay
    python -m bench.node_storage requeue [--width 2048]
        bytes that 4 replicas read when they resume

`save` runs the writer of the middle one of three nodes with 8 ranks each, including the slots'
checksums and the NaN scan. Packs go through the real block writer to /dev/null. "Aligned" shards
begin at leaves of their tensor, as they do with power-of-two meshes. `deletion` times each commit
from its submission to its report, with and without the packs of a large job to delete after the one
before.
"""

from __future__ import annotations

import argparse
import json
import mmap
import os
import queue
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from tests.rigs.fake_trainer import run_folder
from tests.rigs.lossy_proxy import lossy_proxy
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.persist_jobs import job_of
from tests.rigs.ranks import run_ranks
from tests.rigs.s3_server import s3_server, weed
from tests.rigs.writing_nodes import Cluster
from unbroken.agent.folder import RunFolder
from unbroken.agent.persist import Outcome, Persister
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.placement import holdings_of
from unbroken.core.codec.finite import poison
from unbroken.core.messages import Begin, Opened
from unbroken.core.ports import Buffer, SystemClock, SystemNonces
from unbroken.core.records import Piece
from unbroken.snapshot.slots import checksum
from unbroken.store import paths
from unbroken.store.packs.parts import Part
from unbroken.store.pipeline import side_by_side
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.direct import BlockWriter

RANKS, NODES = 8, 3
SHARDS = {"aligned": (256, 8192), "unaligned": (459, 4104)}
DELAY_S = 0.02


class NoDisk(MemoryTier):
    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        if not path.startswith(paths.PACKS):
            return super().create(path, parts)
        with open(os.devnull, "wb") as file:
            writer = BlockWriter(file.fileno())
            for part in parts:
                writer.add(part)
            return writer.finish()


def shard_pieces(node: int, size_mb: int, rows: int, columns: int) -> list[Piece]:
    form = Piece(
        pointer="",
        dtype="float32",
        shape=(rows, columns),
        kind="parameter",
        global_shape=(NODES * RANKS * rows, columns),
    )
    num = max(1, size_mb * 10**6 // (RANKS * rows * columns * 4))
    return [
        replace(form, pointer=f"/w{i}", offsets=((node * RANKS + rank) * rows, 0))
        for i in range(num)
        for rank in range(RANKS)
    ]


def in_slot(piece: Piece) -> Part:
    data = memoryview(mmap.mmap(-1, 4 * piece.shape[0] * piece.shape[1]))
    np.random.default_rng().random(out=np.frombuffer(data, np.float32), dtype=np.float32)
    checked: list[bytes] = []
    return Part(piece, data, lambda: None if checked else checked.append(checksum(data)))


def save_shards(size_mb: int, rounds: int, shape: tuple[int, int]) -> dict[str, Any]:
    holdings = [holdings_of(shard_pieces(node, size_mb, *shape)) for node in range(NODES)]
    cluster, allowed = Cluster.start(NoDisk(), NODES * RANKS), sorted(os.sched_getaffinity(0))
    seen: dict[int, list[tuple[float, float]]] = {1: [], 2: []}
    for step, cores in enumerate([1, 2] * rounds):
        parts = [in_slot(piece) for piece in shard_pieces(1, size_mb, *shape)]
        gigabytes = sum(part.size_bytes for part in parts) / 1e9
        ticket = cluster.committer.plan(cluster.journal.generation, step, holdings)
        os.sched_setaffinity(0, allowed[:cores])
        began_s, used_s = time.perf_counter(), time.process_time()
        NodeWriter.of(cluster.repository).write(
            ticket, 1, NodeState(parts, {RANKS: ()}), look=poison
        )
        seen[cores].append(
            (
                (time.process_time() - used_s) / gigabytes,
                gigabytes / (time.perf_counter() - began_s),
            )
        )
        os.sched_setaffinity(0, allowed)
    rates = {cores: median(rate for _, rate in found) for cores, found in seen.items()}
    cpu = {cores: median(cpu_s for cpu_s, _ in found) for cores, found in seen.items()}
    return {"cpu_s_per_gb": cpu, "gb_per_s": rates, "two_cores_over_one": rates[2] / rates[1]}


def deletion(num_packs: int, rounds: int) -> dict[str, Any]:
    program = weed()
    assert program is not None, "run `make servers`"
    with (
        s3_server(program) as server,
        lossy_proxy(server.endpoint) as proxy,
        patch.dict(os.environ, server.environment()),
    ):
        url = server.place()
        direct = tier_at(url)
        proxy.answer = lambda request, forward: time.sleep(DELAY_S) or forward(request)  # type: ignore[func-returns-value]
        os.environ["AWS_ENDPOINT_URL"] = proxy.endpoint
        folder = RunFolder(url, SystemClock(), SystemNonces())
        plan = folder.begin(
            Begin(world_size=1, resume="auto", options={"keep": 1}),
            [],
            witnessed=False,
            last_applied=None,
        )
        journal = folder.opened(Opened(generation=plan.generation, step=plan.step, loaded_root=""))
        outcomes: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        persister, steps = Persister(folder, outcomes.put), iter(range(1, 10**6))
        persister.start()

        def commit_s() -> float:
            step = next(steps)
            job, began_s = job_of(folder, journal, step, {"/w": b"%d" % step}), time.perf_counter()
            persister.submit(job)
            outcome = outcomes.get(timeout=300)
            assert not outcome.error, outcome.error
            return time.perf_counter() - began_s

        seconds: dict[str, list[float]] = {}
        for num in [0] + [0, num_packs] * rounds:
            packs = [paths.pack(SystemNonces().nonce()) for _ in range(num)]
            list(side_by_side(packs, lambda path: direct.create(path, [b"pack"]), 8))
            # As if they had belonged to the checkpoint that is withdrawn next.
            folder.repository.holds.doomed.update(packs)
            before_s, began_s = commit_s(), time.perf_counter()
            next_s = commit_s()
            assert folder.remover.wait(300) and len(direct.list(paths.PACKS)) == 1
            for name, value in {
                "commit": before_s,
                "next_commit": next_s,
                "until_deleted": time.perf_counter() - began_s,
            }.items():
                seconds.setdefault(f"{name}_with{'' if num else 'out'}_packs_s", []).append(value)
        persister.stop(60)
        folder.close()
    return {"packs": num_packs, "delay_s": DELAY_S} | {
        name: median(values[-rounds:]) for name, values in seconds.items()
    }


def requeue(width: int, kind: str, num_ranks: int) -> dict[str, Any]:
    def train(place: Path, steps: int) -> list[dict[str, int]]:
        with pytest.MonkeyPatch.context() as changes, run_folder(place, changes) as folder:
            said = run_ranks(
                ["-m", "tests.scripts.requeue", folder, kind, str(steps), str(width)],
                num_ranks,
                timeout_s=600,
            )
        return [json.loads(out.splitlines()[-1]) for out in said]

    with tempfile.TemporaryDirectory() as base:
        Path(base, "first").mkdir()
        train(Path(base, "first"), 2)
        shutil.copytree(
            Path(base, "first"), Path(base, "second"), ignore=shutil.ignore_patterns(paths.WRITER)
        )
        counts = train(Path(base, "second"), 3)
    read_bytes, state_bytes = (
        sum(one["packs"] + one["manifests"] + one["log"] for one in counts),
        counts[0]["state_bytes"],
    )
    return {
        "ranks": num_ranks,
        "state_bytes": state_bytes,
        "read_bytes": read_bytes,
        "read_over_state": read_bytes / state_bytes,
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("parts", nargs="+", choices=["save", "deletion", "requeue"])
    for name, default in {"mb": 1000, "packs": 3000, "width": 2048, "rounds": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    measures = {
        "save": lambda: {
            name: save_shards(options.mb, options.rounds, shape) for name, shape in SHARDS.items()
        },
        "deletion": lambda: deletion(options.packs, options.rounds),
        "requeue": lambda: {
            kind: requeue(options.width, kind, num_ranks)
            for kind, num_ranks in (("ddp", 4), ("hsdp", 8))
        },
    }
    machine = {"cpus": os.cpu_count(), "load_before": os.getloadavg()[0]}
    results = {part: measures[part]() for part in options.parts}
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.node_storage", *sys.argv[1:]]),
                "machine": machine,
                **results,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
