"""The first start, the function calls of a step and a kill, under torchrun, NVRx and unbroken.

Each launcher runs `launchers_job.py` on one rank, with its defaults and with restarts allowed. They
take turns. The worker is killed from outside at a random moment, 25 to 30 s after its first step.
The script saves nothing, so only unbroken resumes: the time to the next step leaves out the steps
that are repeated.
"""

import argparse
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

from tests.rigs.ports import reserve_port

SCRIPT = Path(__file__).with_name("launchers_job.py")
RANKS = "--nproc-per-node 1 --max-restarts 3 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port}"
LAUNCHERS = {
    "torchrun": f"torch.distributed.run {RANKS} {SCRIPT.name}",
    "nvrx": f"nvidia_resiliency_ext.fault_tolerance.launcher {RANKS} {SCRIPT.name} heartbeats",
    "unbroken": f"unbroken run --attach run --loops -- torchrun {RANKS} {SCRIPT.name}",
}
KILL_AFTER_S = (25, 30)


class Step(NamedTuple):
    number: int
    pid: int
    ended_s: float


def steps_in(output: IO[str], found: dict[str, float]) -> Iterator[Step]:
    """Yield the job's steps, and add its count of calls to `found`."""
    for line in output:
        if match := re.search(r"stepped (\d+) (\d+) (\S+)", line):
            yield Step(int(match[1]), int(match[2]), float(match[3]))
        elif match := re.search(r"calls (\d+)", line):
            found["calls_per_step"] = int(match[1])


def trial(launcher: str, folder: str) -> dict[str, float]:
    shutil.copy(SCRIPT, folder)
    command = [sys.executable, "-m", *LAUNCHERS[launcher].format(port=reserve_port()).split()]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"OMP_NUM_THREADS": "1", "PATH": path}
    found: dict[str, float] = {}
    began_s = time.monotonic()
    with subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.PIPE, text=True) as job:
        try:
            assert job.stdout is not None
            steps = steps_in(job.stdout, found)
            last = first = next(steps)
            due_s = first.ended_s + random.uniform(*KILL_AFTER_S)
            while last.ended_s < due_s:
                last = next(steps)
            killed_s = time.monotonic()
            os.kill(last.pid, signal.SIGKILL)
            while (step := next(steps)).pid == last.pid:
                last = step
        finally:
            job.terminate()
            job.communicate()
    return found | {
        "first_step_s": first.ended_s - began_s,
        "kill_to_next_step_s": step.ended_s - killed_s,
        "steps_repeated": last.number + 1 - step.number,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--launchers", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS))
    parser.add_argument("--trials", type=int, default=3)
    args = parser.parse_args()
    result: dict[str, dict[str, list[float]]] = {name: {} for name in args.launchers}
    for _ in range(args.trials):
        for name, figures in result.items():
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                for key, value in trial(name, folder).items():
                    figures.setdefault(key, []).append(round(value, 2))
    print(json.dumps(result))


if __name__ == "__main__":
    main()
