"""The folder of a large synthetic job that is running now: a noisy loss, failures, node health,
readings, links and peer copies.
"""

from __future__ import annotations

import math
import random
import time
from pathlib import Path

from tests.rigs.timed_run import TimedRun
from unbroken.health.files import NODES, job_directory, write_json
from unbroken.health.job.reports import SUMMARY_FILE, JobHealth, RankTimes
from unbroken.health.network.links import Link
from unbroken.health.recorder import Recorder
from unbroken.health.records import MIB, Device, Finding, Sample
from unbroken.health.verdicts import NodeVerdict
from unbroken.reporting.timeline import to_utc

ECC = Finding("gpu3", "failing", "ecc", "2 uncorrectable ECC errors", "Replace the GPU.")
HOT = Finding("gpu6", "suspect", "temperature", "91 °C and throttled", "Check the cooling.")
FAILURES = {0.17: 41, 0.44: 3, 0.52: 118, 0.96: 77}
"""The rank that dies, by the share of the steps that is done by then."""


def write_health(
    run: TimedRun, nodes: int, findings: dict[int, Finding], *, name: str = "gpu-{:04}"
) -> None:
    """Publish the monitors' summary.

    The link to node 1 is lossy, and the seventh rank of a hot node is slow.
    """
    rng, per_node, names = (
        random.Random(0),
        run.ranks // nodes,
        [name.format(index) for index in range(nodes)],
    )
    verdicts = [
        NodeVerdict(node, found.severity, reasons=(found,))
        if (found := findings.get(index))
        else NodeVerdict(node)
        for index, node in enumerate(names)
    ]
    links = {
        node: [
            Link(
                (index - 1) % nodes,
                "",
                "ib0",
                "ok",
                rng.uniform(4e-5, 6e-5),
                0.0,
                rng.uniform(11e9, 12e9),
            )
        ]
        for index, node in enumerate(names)
    }
    links[names[1]] = [Link(0, "", "ib0", "lossy", 3e-4, 0.031, 2.1e9)]
    ranks = {
        node: tuple(range(index * per_node, (index + 1) * per_node))
        for index, node in enumerate(names)
    }
    hot = {names[index] for index, found in findings.items() if found is HOT}
    slow = {rank for node in hot for rank in ranks[node][6:7]}
    compute_s = {rank: 3.72 if rank in slow else rng.gauss(3.3, 0.03) for rank in range(run.ranks)}
    times = {
        rank: RankTimes(seconds, 3.95 - seconds, rng.uniform(0.02, 0.05))
        for rank, seconds in compute_s.items()
    }
    readings = {
        node: {
            "temp_c": 91 if node in hot else rng.gauss(70, 3),
            "power_w": rng.gauss(660, 12),
            "util_pct": rng.uniform(94, 99),
        }
        for node in names
    }
    directory = job_directory(str(run.folder), "main")
    directory.mkdir(parents=True, exist_ok=True)
    write_json(
        directory / SUMMARY_FILE,
        JobHealth(
            run.epoch_s + run.now_s,
            verdicts,
            links=links,
            ranks=ranks,
            rank_times=times,
            readings=readings,
        ),
    )


def write_telemetry(run: TimedRun, node: str, finding: Finding, samples: int = 120) -> None:
    """Record a node's 8 GPUs once a minute until now.

    The finding's GPU gets worse in the last third of that time.
    """
    rng, recorder = random.Random(0), Recorder(run.folder / NODES, node, 32 * MIB)
    for sample in range(1, samples + 1):
        gpus = []
        for index in range(8):
            worse = max(0, 3 * sample / samples - 2) * (f"gpu{index}" == finding.device)
            values = {
                "temp_c": round(rng.gauss(63 + index, 0.5) + 22 * worse * (finding is HOT)),
                "power_w": round(rng.gauss(640 + 3 * index, 5)),
                "ecc_corrected": round(900 * worse**2) * (finding is ECC),
            }
            gpus.append(Device(f"gpu{index}", "gpu", "synthetic", values=values))
        recorder.record(
            to_utc(run.epoch_s + run.now_s - 60 * (samples - sample)), Sample(gpus), failed=False
        )


def large_job(folder: Path, steps: int, nodes: int, step_s: float = 4.0) -> TimedRun:
    """Write a job of `nodes` nodes with 8 ranks each. It has done two thirds of its steps."""
    run, rng = (
        TimedRun(folder, ranks=8 * nodes, total_steps=steps * 3 // 2, epoch_s=0),
        random.Random(0),
    )
    redone, outage_s, stall_s, log_every = steps // 150, 75.0, 0.4, max(30, steps // 400)
    computed = steps + redone * len(FAILURES)
    total_s = (
        computed * step_s
        + 5
        + (outage_s + 5) * len(FAILURES)
        + stall_s * (computed // (10 * log_every))
    )
    run.epoch_s = time.time() - total_s

    def loss(step: int) -> float:
        return 2.1 + 4.5 * math.exp(-((30 * step / steps) ** 0.55)) + rng.gauss(0, 0.045)

    def train_to(last: int) -> None:
        while run.step < last:
            run.train(min(log_every - run.step % log_every, last - run.step), step_s, loss)
            if run.step % log_every == 0:
                run.event(
                    "metrics",
                    lr=3e-4 * math.cos(run.step / steps),
                    grad_norm=rng.lognormvariate(-1, 0.1) + loss(run.step) / 4,
                )
            if run.step % (10 * log_every) == 0:
                run.snapshot(stall_s)

    run.start()
    for share, rank in FAILURES.items():
        train_to(int(share * steps))
        run.start(run.step - redone, after_s=outage_s)
        cause = {"node_lost": True} if rank % 2 == 0 else {"signals": {str(rank): "SIGKILL"}}
        run.event(
            "recovery",
            {"detect": run.monotonic() - 65},
            rank=rank,
            node=f"gpu-{rank // 8:04}",
            **cause,
        )
    train_to(steps - 60)
    run.commit()
    run.train(60, step_s, loss)
    peers = [
        {
            "first_rank": 0,
            "last_rank": run.ranks - 1,
            "generation": len(FAILURES),
            "step": steps - 10,
        }
    ]
    run.renew_lease(nodes=nodes, last_ready=steps - 5, clocks={"peer": peers})
    findings = {nodes // 3: ECC, nodes * 3 // 4: HOT}
    write_health(run, nodes, findings)
    for index, finding in findings.items():
        write_telemetry(run, f"gpu-{index:04}", finding)
    return run
