"""Time and memory of whole planner commands: one replication of 131,072 GPUs, and a synthetic run
of a million steps.

python -m bench.scale.planner
"""

from __future__ import annotations

import json
import os
import platform
import sys
import tempfile
import time
from pathlib import Path

from tests.rigs.timed_run import TimedRun


def measure(*args: str) -> dict[str, float]:
    began_s, quiet = time.monotonic(), [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    _, status, usage = os.wait4(
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-m", "unbroken", *args],
            os.environ,
            file_actions=quiet,
        ),
        0,
    )
    if status:
        raise RuntimeError(f"unbroken {args[0]} failed")
    return {
        "wall_s": time.monotonic() - began_s,
        "cpu_s": usage.ru_utime + usage.ru_stime,
        "peak_mb": usage.ru_maxrss * 1024 / 1e6,
    }


def main() -> None:
    results = {
        "simulate": measure(
            "simulate",
            "--gpus",
            "131072",
            "--days",
            "30",
            "--policy",
            "barrier",
            "--replications",
            "1",
        )
    }
    with tempfile.TemporaryDirectory(prefix="planner-") as folder:
        run = TimedRun(Path(folder))
        for generation in range(10):
            run.start(run.step, killed=generation > 0)
            for _ in range(100):
                run.train(1000)
                run.snapshot(0.1)
        results |= {command: measure(command, folder) for command in ("status", "report")}
    machine = {"cpus": os.cpu_count(), "machine": platform.machine(), "load": os.getloadavg()[0]}
    print(
        json.dumps(
            {"command": "python -m bench.scale.planner", "machine": machine, **results}, indent=1
        )
    )


if __name__ == "__main__":
    main()
