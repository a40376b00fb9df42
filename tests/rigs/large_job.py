"""The folder of a large synthetic job that is running now: a noisy loss, failures, node health, links and peer copies."""

from __future__ import annotations

import math
import random
import time
from pathlib import Path

from tests.rigs.timed_run import TimedRun
from unbroken.health.files import job_directory, write_json
from unbroken.health.job.reports import SUMMARY_FILE, JobHealth
from unbroken.health.network.links import Link
from unbroken.health.records import Finding
from unbroken.health.verdicts import NodeVerdict

ECC = Finding("gpu3", "failing", "ecc", "2 uncorrectable ECC errors", "Replace the GPU.")
HOT = Finding("gpu6", "suspect", "temperature", "91 °C and throttled", "Check the cooling.")
FAILURES = {0.17: 41, 0.44: 3, 0.52: 118, 0.96: 77}
"""The rank that dies, by the share of the steps that is done by then."""


def write_health(run: TimedRun, nodes: int, findings: dict[int, Finding], *, name: str = "gpu-{:04}") -> None:
    """Publish the monitors' summary. The link to node 1 is lossy."""
    rng, per_node, names = random.Random(0), run.ranks // nodes, [name.format(index) for index in range(nodes)]
    verdicts = [
        NodeVerdict(node, found.severity, reasons=(found,)) if (found := findings.get(index)) else NodeVerdict(node)
        for index, node in enumerate(names)
    ]
    links = {
        node: [Link((index - 1) % nodes, "", "ib0", "ok", rng.uniform(4e-5, 6e-5), 0.0, rng.uniform(11e9, 12e9))]
        for index, node in enumerate(names)
    }
    links[names[1]] = [Link(0, "", "ib0", "lossy", 3e-4, 0.031, 2.1e9)]
    ranks = {node: tuple(range(index * per_node, (index + 1) * per_node)) for index, node in enumerate(names)}
    directory = job_directory(str(run.folder), "main")
    directory.mkdir(parents=True, exist_ok=True)
    write_json(directory / SUMMARY_FILE, JobHealth(run.epoch_s + run.now_s, verdicts, links=links, ranks=ranks))


def large_job(folder: Path, steps: int, nodes: int, step_s: float = 4.0) -> TimedRun:
    """Write a job of `nodes` nodes with 8 ranks each. It has done two thirds of its steps."""
    run, rng = TimedRun(folder, ranks=8 * nodes, total_steps=steps * 3 // 2, epoch_s=0), random.Random(0)
    redone, outage_s, stall_s, snapshots = steps // 150, 75.0, 0.4, min(100, steps // 300)
    total_s = (steps + redone * len(FAILURES)) * step_s + 5 + (outage_s + 5) * len(FAILURES) + stall_s * snapshots * (len(FAILURES) + 1)
    run.epoch_s = time.time() - total_s

    def loss(step: int) -> float:
        return 2.1 + 4.5 * math.exp(-((30 * step / steps) ** 0.55)) + rng.gauss(0, 0.045)

    def train_to(last: int) -> None:
        for left in range(snapshots, 0, -1):
            run.train((last - run.step) // left, step_s, loss)
            run.event("metrics", lr=3e-4 * math.cos(run.step / steps), grad_norm=rng.lognormvariate(-1, 0.2))
            run.snapshot(stall_s)

    run.start()
    for share, rank in FAILURES.items():
        train_to(int(share * steps))
        run.start(run.step - redone, after_s=outage_s)
        cause = {"node_lost": True} if rank % 2 == 0 else {"signals": {str(rank): "SIGKILL"}}
        run.event("recovery", {"detect": run.monotonic() - 65}, rank=rank, **cause)
    train_to(steps - 60)
    run.commit()
    run.train(60, step_s, loss)
    peers = [{"first_rank": 0, "last_rank": run.ranks - 1, "generation": len(FAILURES), "step": steps - 10}]
    run.renew_lease(nodes=nodes, last_ready=steps - 5, clocks={"peer": peers})
    write_health(run, nodes, {nodes // 3: ECC, nodes * 3 // 4: HOT})
    return run
