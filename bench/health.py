"""CPU time and memory of the health monitor, and how soon it reacts to a bad link. Both run in real time at the default interval.

    python -m bench.health [--simulated] [--seconds 90] [--nodes 3]
    python -m bench.health --fault lossy|slow

Up to four monitors run on loopback; node 0 sees the others as copies of a real report. `--simulated` gives each 8 GPUs and 8 InfiniBand
ports, without the cost of the real NVML library and drivers. `--fault` uses network namespaces and needs root, iproute2 and nftables.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import tempfile
import time
from pathlib import Path

import psutil
from msgspec.structs import replace

from tests.rigs.monitors import Fabric, monitor_process, placement
from unbroken.cluster.health.options import HealthOptions
from unbroken.health.files import job_directory
from unbroken.health.job.reports import RankTimes, read_health, read_reports, write_report
from unbroken.health.network.routes import Routes

WARM_UP_S = 15


def cost(run: Path, nodes: int, seconds: float, simulated: bool) -> dict:
    directory, real = job_directory(str(run), "main"), sorted({index % nodes for index in (0, 1, 2, -1)})
    module = "tests.rigs.simulated_monitor" if simulated else "unbroken.cluster.health"

    def wait(seconds: float) -> None:
        for _ in range(round(seconds / 5)):
            time.sleep(5)
            for report in read_reports(directory, [1], 0):
                for index in set(range(nodes)).difference(real):
                    times = {8 * index + rank: RankTimes(1.0, 0.1, 0.01) for rank in range(8)}
                    write_report(directory, replace(report, node=f"copy{index}", index=index, rank_times=times, contact=None))

    def cpu_s(pid: int) -> float:
        return sum(psutil.Process(pid).cpu_times()[:4])

    with contextlib.ExitStack() as stack:
        pids = [stack.enter_context(monitor_process(HealthOptions(), placement(run, index, nodes), module=module)).pid for index in real]
        wait(WARM_UP_S if nodes == len(real) else WARM_UP_S + 30)  # node 0 creates the copies' verdicts at its second sample
        before, began = [cpu_s(pid) for pid in pids], time.monotonic()
        wait(seconds)
        return {
            f"node {index}": {
                "cores": round((cpu_s(pid) - before[index]) / (time.monotonic() - began), 5),
                "rss_mb": round(psutil.Process(pid).memory_info().rss / 1e6, 1),
            }
            for index, pid in enumerate(pids[:2])
        } | {"nodes_reviewed": len(read_health(str(run), "main", 0).nodes), "simulated": simulated}


def reaction(run: Path, fault: str) -> dict:
    with Fabric() as fabric:
        fabric.start_monitors(run, HealthOptions().interval_s)
        time.sleep(2 * WARM_UP_S)
        old = Routes.load(str(run), "main", 0).addresses[2]
        fabric.degrade(2, int(old.split(".")[2]), fault)
        began, result = time.monotonic(), {"fault": fault}
        while "named" not in result and (elapsed := round(time.monotonic() - began, 1)) < 240:
            if Routes.load(str(run), "main", 0).address(2, old) != old:
                result.setdefault("rerouted_s", elapsed)
            if named := [verdict.node for verdict in read_health(str(run), "main", 0).nodes if verdict.reasons]:
                result |= {"named": named, "named_s": elapsed}
            time.sleep(0.2)
        return result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--simulated", action="store_true")
    parser.add_argument("--seconds", type=float, default=90)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--fault", choices=("lossy", "slow"))
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        print(json.dumps(reaction(folder, args.fault) if args.fault else cost(folder, args.nodes, args.seconds, args.simulated)))
