"""The cost of the health monitor, how soon transfers leave a bad link, and the pause of a
migration.

All run in real time.

    python -m bench.health [--simulated] [--seconds 90] [--nodes 3]
    python -m bench.health --fault lossy|slow
    python -m bench.health --migrate [--standby 1] [--prepare-s 0]

Up to four monitors run on loopback; node 0 sees the others as copies of a real report.
`--simulated` gives each 8 GPUs and 8 InfiniBand ports, without the cost of the real NVML library
and drivers. `--fault` uses network namespaces and needs root, iproute2 and nftables. `--migrate`
gives one of three nodes a synthetic trace of growing memory errors, until a spare has replaced it.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
from pathlib import Path

import psutil
from msgspec.structs import replace

from tests.rigs.migration import spared_job
from tests.rigs.monitors import Fabric, monitor_process, placement
from unbroken.cluster.health.drainer import POLL_S, Drainer
from unbroken.cluster.health.options import HealthOptions
from unbroken.core.ports import SystemClock
from unbroken.health.files import job_directory
from unbroken.health.job.gathering import GROUP_NODES, Gatherer
from unbroken.health.job.reports import RankTimes, read_health, read_reports, write_report
from unbroken.health.network.routes import Routes

WARM_UP_S = 15


def cost(run: Path, nodes: int, seconds: float, simulated: bool) -> dict:
    directory, real = (
        job_directory(str(run), "main"),
        sorted({index % nodes for index in (0, 1, 2, -1)}),
    )
    module = "tests.scripts.simulated_monitor" if simulated else "unbroken.cluster.health"

    def wait(seconds: float) -> None:
        for _ in range(round(seconds / 5)):
            time.sleep(5)
            for report in read_reports(directory, [1], 0):
                for index in set(range(nodes)).difference(real):
                    times = {8 * index + rank: RankTimes(1.0, 0.1, 0.01) for rank in range(8)}
                    write_report(
                        directory,
                        replace(
                            report, node=f"copy{index}", index=index, rank_times=times, contact=None
                        ),
                    )
                for index in set(range(GROUP_NODES, nodes, GROUP_NODES)).difference(real):
                    Gatherer(directory, index, nodes).relay(0, is_due=True)

    def cpu_s(pid: int) -> float:
        return sum(psutil.Process(pid).cpu_times()[:4])

    with contextlib.ExitStack() as stack:
        pids = [
            stack.enter_context(
                monitor_process(HealthOptions(), placement(run, index, nodes), module=module)
            ).pid
            for index in real
        ]
        # Node 0 creates the copies' verdicts at its second sample.
        wait(WARM_UP_S if nodes == len(real) else WARM_UP_S + 30)
        before, began = [cpu_s(pid) for pid in pids], time.monotonic()
        wait(seconds)
        return {
            f"node {index}": {
                "cores": round((cpu_s(pid) - before[index]) / (time.monotonic() - began), 5),
                "rss_mb": round(psutil.Process(pid).memory_info().rss / 1e6, 1),
            }
            for index, pid in enumerate(pids[:2])
        } | {
            "nodes_reviewed": len(read_health(str(run), "main", 0).nodes),
            "simulated": simulated,
            "drainer_cores": drainer_cores(run, nodes),
        }


def drainer_cores(run: Path, nodes: int) -> float:
    """The launcher's thread that polls for drain requests, on node 0."""
    drainer, began_s = Drainer(HealthOptions(), print, SystemClock()), time.thread_time()
    for _ in range(20):
        drainer.tick(placement(run, 0, nodes))
        time.sleep(0.1)
    return round((time.thread_time() - began_s) / 20 / POLL_S, 5)


def reaction(folder: Path, fault: str) -> dict:
    run = folder / "run"
    with Fabric() as fabric, contextlib.redirect_stdout(sys.stderr):
        cluster = fabric.start_job(folder, {})
        cluster.until(lambda: Routes.load(str(run), "main", 1).addresses.get(2), "a route")
        time.sleep(2 * WARM_UP_S)
        rail = int(Routes.load(str(run), "main", 1).addresses[2].split(".")[2])
        fabric.count_transfers(2, 1)
        fabric.degrade(2, rail, fault)
        began, result = time.monotonic(), {"fault": fault}
        while "named" not in result and (elapsed := round(time.monotonic() - began, 1)) < 180:
            if fabric.transferred(2)[1 - rail]:
                result.setdefault("moved_s", elapsed)
            if named := [
                verdict.node
                for verdict in read_health(str(run), "main", 0).nodes
                if verdict.reasons
            ]:
                result |= {"named": named, "named_s": elapsed}
            time.sleep(0.2)
        fabric.close()
    return result


def migration(folder: Path, standby: str, prepare_s: int) -> dict:
    env = {
        "UNBROKEN_HEALTH_INTERVAL_S": "1",
        "UNBROKEN_HEALTH_MIGRATE": "true",
        "MONITORED_UNIT_S": "0.1",
    }
    env["UNBROKEN_HEALTH_PREPARE_S"] = str(prepare_s)
    with (
        contextlib.redirect_stdout(sys.stderr),
        spared_job(folder, f"--standby={standby}", env=env) as job,
    ):
        if standby.isdecimal():
            job.until(
                lambda: all("with the state of step" in node.stderr for node in job.nodes),
                "hot standbys",
            )
        job.wait_for("", steps=10)
        job.exporter.degrading = "n1"
        job.wait_for("health: n1 is drained", steps=5)
        job.stop()
        steps = [record["step"] for record in job.steps()]
        return {
            "standby": standby,
            "steps_repeated": len(steps) - len(set(steps)),
            **job.timing(),
            "phases_s": job.timeline(),
        }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--simulated", action="store_true")
    parser.add_argument("--seconds", type=float, default=90)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--fault", choices=("lossy", "slow"))
    parser.add_argument("--migrate", action="store_true")
    parser.add_argument("--standby", default="plain")
    parser.add_argument("--prepare-s", type=int, default=HealthOptions().prepare_s)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        if args.migrate or args.fault:
            print(
                json.dumps(
                    migration(folder, args.standby, args.prepare_s)
                    if args.migrate
                    else reaction(folder, args.fault)
                )
            )
        else:
            print(json.dumps(cost(folder, args.nodes, args.seconds, args.simulated)))
