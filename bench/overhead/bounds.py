"""Check speed bounds that hold on an idle machine: `make bench NAME=bounds`.

Prints JSON and exits with 1 if a bound is missed.

The test suite asserts no elapsed time, so such bounds live here.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

import unbroken
from tests.rigs.launched import WARM, launched
from tests.rigs.preempted import SCRIPT, Strike, environment, wait_for_no_agent
from tests.rigs.synthetic_run import SyntheticRun
from unbroken.agent.heartbeat import Heartbeat, HeartbeatPage, Phase
from unbroken.checkpoint.certificate.certify import certify
from unbroken.core.order.units import SampleOrder
from unbroken.integrations.dcp import StorageReader, StorageWriter
from unbroken.store.tiers.disk import DiskTier


def best_s(action: Callable[[], object], number: int = 1) -> float:
    """Return the seconds per call in the fastest of three rounds."""
    return min(timeit.repeat(action, number=number, repeat=3)) / number


def import_s(folder: Path) -> float:
    """Start Python and import the package."""
    return best_s(lambda: subprocess.run([sys.executable, "-c", "import unbroken"], check=True))


def heartbeat_us_per_step(folder: Path) -> float:
    page, heartbeat = HeartbeatPage(1), Heartbeat(time.monotonic)
    heartbeat.attach(page.fd)

    def step() -> None:
        heartbeat.begin(1)
        for phase in (Phase.DATA, Phase.UNIT, Phase.COLLECTIVE, Phase.UPDATE):
            heartbeat.mark(phase)

    return best_s(step, 1000) * 1e6


def order_us_per_sample(folder: Path) -> float:
    """Draw sample ids from a data set of a trillion samples."""
    order = SampleOrder(10**12, 4096, 4, seed=7)
    return (
        best_s(lambda: [order.unit_ids(step, unit) for step in range(1, 101) for unit in range(4)])
        / 409_600
        * 1e6
    )


def certify_us_per_step(folder: Path) -> float:
    tier = DiskTier(str(folder))
    run = SyntheticRun(tier)
    run.begin()
    run.train(20_000)
    run.save()
    return best_s(lambda: certify(tier)) / 20_000 * 1e6


def growth(
    save_and_load: Callable[[dict[str, torch.Tensor], str], None], folder: Path, size: int
) -> float:
    """Return how much longer four times as many tensors take: 4 is linear, 16 quadratic."""

    def seconds(num: int) -> float:
        state = {f"layer.{i}": torch.full((4,), float(i)) for i in range(num)}
        return best_s(lambda: save_and_load(state, tempfile.mkdtemp(dir=folder)))

    return seconds(4 * size) / seconds(size)


def store_growth(folder: Path) -> float:
    def save_and_load(state: dict[str, torch.Tensor], path: str) -> None:
        with unbroken.Store(path) as store:
            store.save(1, state, wait=True)
            store.load()

    return growth(save_and_load, folder, 5000)


def dcp_growth(folder: Path) -> float:
    def save_and_load(state: dict[str, torch.Tensor], path: str) -> None:
        dcp.save(state, storage_writer=StorageWriter(path, step=1))
        dcp.load(state, storage_reader=StorageReader(path))

    return growth(save_and_load, folder, 500)


def restart_s(folder: Path) -> float:
    """Time from a worker's death to the start of its replacement."""
    with launched(folder, "if ATTEMPT == 0: os.kill(os.getpid(), signal.SIGKILL)", *WARM) as job:
        assert job.wait() == 0, job.stderr
        first, second = job.marks()
        return second["at"] - first["at"]


def stop_s(folder: Path) -> float:
    """Time from SIGTERM to the end of a job of two ranks, with its last step committed."""
    with launched(
        folder, SCRIPT, *WARM, "--nproc-per-node", "2", env=environment(Strike("", "launcher"), 400)
    ) as job:
        job.wait_for_marks("applied", 2)
        began = time.monotonic()
        job.signal(signal.SIGTERM)
        assert job.wait() == 143, job.stderr
        seconds = time.monotonic() - began
    wait_for_no_agent(folder / "run")
    return seconds


BOUNDS = {
    import_s: 0.15,
    heartbeat_us_per_step: 30,
    order_us_per_sample: 2,
    certify_us_per_step: 60,
    store_growth: 8,
    dcp_growth: 8,
    restart_s: 3,
    stop_s: 10,
}


def main() -> int:
    results = {}
    for measure, bound in BOUNDS.items():
        with tempfile.TemporaryDirectory() as folder:
            results[measure.__name__] = {
                "measured": round(measure(Path(folder)), 3),
                "bound": bound,
            }
    print(json.dumps(results, indent=2))
    return int(any(result["measured"] > result["bound"] for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
