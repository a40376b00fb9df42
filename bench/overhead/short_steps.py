"""What attaching costs healthy jobs with short steps, on one rank with a free core.

The plain and the attached command take turns. Throughput is given for all steps, and for their
second half. `at_risk_s` is the mean time between two snapshots in that half.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.rigs.journals import events

SCRIPT = Path(__file__).with_name("short_steps_job.py")
STEPS = {"images": 240, "lightning": 1000, "lora": 220}
VARIABLES = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": f"{sys.prefix}/engines"}


def step_ends_s(job: str, folder: str, prefix: list[str]) -> list[float]:
    """Return when each step ended, counted from the launch."""
    command = [*prefix, sys.executable, shutil.copy(SCRIPT, folder), job, str(STEPS[job])]
    began_s = time.monotonic()
    done = subprocess.run(
        command, cwd=folder, env=os.environ | VARIABLES, stdout=subprocess.PIPE, check=True
    )
    return [float(at) - began_s for at in re.findall(rb"stepped (\S+)\n", done.stdout)]


def trial(job: str) -> dict[str, float]:
    half = STEPS[job] // 2
    flags = ["--loops"] if job == "images" else []
    with tempfile.TemporaryDirectory() as folder:
        plain = step_ends_s(job, folder, [])
        ours = step_ends_s(
            job, folder, [sys.executable, "-m", "unbroken", "run", "--attach", "run", *flags, "--"]
        )
        num_snapshots = sum(
            half < one.step < STEPS[job] for one in events(Path(folder, "run"), "captured")
        )
    return {
        "step_s": (plain[-1] - plain[0]) / (len(plain) - 1),
        "throughput": (plain[-1] - plain[0]) / (ours[-1] - ours[0]),
        "later_throughput": (plain[-1] - plain[half]) / (ours[-1] - ours[half]),
        "at_risk_s": (ours[-1] - ours[half]) / max(1, num_snapshots),
        "added_start_s": ours[0] - plain[0],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--trials", type=int, default=3)
    args = parser.parse_args()
    result = {}
    for job in args.jobs:
        trials = [trial(job) for _ in range(args.trials)]
        result[job] = {name: sorted(round(one[name], 3) for one in trials) for name in trials[0]}
        print(job, result[job], file=sys.stderr)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
