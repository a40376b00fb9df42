"""Measure how well `unbroken simulate --from` forecasts the second half of a run with kills.

    python -m bench.recovery.twin [--trials 3] [--half 130] [--kills 5]

An unchanged loop with 6 MB of state runs under `--attach --loops` with default settings. Its steps
are sleeps. Each half begins with 30 s and ends with 10 s without kills. The rest has `--kills`
equal parts, and this process kills the worker at a random moment of each. A worker that has not
made a step yet is killed after its first. The halves thus have equally many kills, and the
comparison tests the model and not the luck of the draw.

The simulator sees a copy of the run folder as it was after the first half. The measured share is
the difference between the reports of that copy and of the whole run. The report counts the metered
overhead inside the steps as productive, and the simulator does not. `lost_with_overhead` compares
the two with that part. `lost` leaves it out, and is the report's 1 - ETTR.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.rigs.waiting import wait_until
from unbroken.planner.formulas import DAY_S

UNBROKEN = [sys.executable, "-m", "unbroken"]
SCRIPT = Path(__file__).with_name("twin_job.py")
TIMEOUT_S = 300.0

SETTLE_S = 30.0
"""For the launcher to learn the script's imports, as in `random_kills`."""

TAIL_S = 10.0
"""For the last restart to reach the journal."""


def printed(*arguments: object) -> dict[str, Any]:
    command = [*UNBROKEN, *map(str, arguments), "--json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def worker_after(output: Path, killed: int) -> int:
    """Wait for a step of another process than `killed`, and return its pid."""

    def newest() -> int:
        return int([killed, *output.read_text().split("\n")[:-1]][-1])

    wait_until(lambda: newest() != killed, "a step", TIMEOUT_S)
    return newest()


def run_half(output: Path, seconds: float, kills: int, chance: random.Random) -> None:
    killed = 0
    began_s = time.monotonic()
    for part in range(kills):
        at_s = began_s + SETTLE_S + (part + chance.random()) * (seconds - SETTLE_S - TAIL_S) / kills
        time.sleep(max(0.0, at_s - time.monotonic()))
        killed = worker_after(output, killed)
        os.kill(killed, signal.SIGKILL)
    worker_after(output, killed)
    time.sleep(max(TAIL_S, began_s + seconds - time.monotonic()))


def hidden_overhead_s(report: dict[str, Any]) -> float:
    """Return the metered time that the report counts as productive."""
    lost_s = report["lost_s"]
    in_loop = ("recomputed", "snapshot", "stragglers", "evaluation")
    running_s = report["productive_s"] + sum(lost_s[cause] for cause in in_loop)
    return max(0.0, (report["overhead"] or 0.0) * running_s - lost_s["snapshot"])


def compare(first_half: Path, run: Path) -> dict[str, Any]:
    first, whole = printed("report", first_half), printed("report", run)
    wall_s = whole["wall_s"] - first["wall_s"]
    # Like the second half, the simulated job is already running.
    length = ["--days", wall_s / DAY_S, "--set", "requeue_s=0", "--replications", 1000]
    twin = printed("simulate", "--from", first_half, *length)
    measured = {name: (whole["lost_s"][name] - s) / wall_s for name, s in first["lost_s"].items()}
    measured["overhead"] = (hidden_overhead_s(whole) - hidden_overhead_s(first)) / wall_s
    forecast = {name: seconds / twin["wall_s"] for name, seconds in twin["lost_s"].items()}

    def summary(shares: dict[str, float]) -> dict[str, Any]:
        total = sum(shares.values())
        return {
            "lost": round(total - shares.get("overhead", 0.0), 4),
            "lost_with_overhead": round(total, 4),
            "by_cause": {name: round(share, 4) for name, share in shares.items() if share},
        }

    return {
        "forecast": summary(forecast),
        "first_half": summary(
            {name: s / first["wall_s"] for name, s in first["lost_s"].items()}
            | {"overhead": hidden_overhead_s(first) / first["wall_s"]}
        ),
        "second_half": summary(measured),
        "outages_s": [round(one["outage_s"], 1) for one in whole["incidents"]],
    }


def trial(seed: int, options: argparse.Namespace) -> dict[str, Any]:
    chance, loads = random.Random(seed), []
    with tempfile.TemporaryDirectory(prefix="twin-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        run, copy, output = folder / "run", folder / "first-half", folder / "output"
        command = [*UNBROKEN, "run", "--attach", run, "--loops", "--", sys.executable, SCRIPT]
        with output.open("w") as stdout:
            job = subprocess.Popen(command, cwd=folder, stdout=stdout)
        try:
            worker_after(output, 0)
            run_half(output, options.half, options.kills, chance)
            loads.append(os.getloadavg()[0])
            for part in ("runs", "manifests"):
                shutil.copytree(run / part, copy / part, ignore=shutil.ignore_patterns(".*"))
            shutil.copy(run / "run.json", copy)
            run_half(output, options.half, options.kills, chance)
            loads.append(os.getloadavg()[0])
        finally:
            job.terminate()
            job.wait(TIMEOUT_S)
        return {"seed": seed, "load": [round(load, 1) for load in loads], **compare(copy, run)}


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--half", type=float, default=130.0, help="in seconds")
    parser.add_argument("--kills", type=int, default=5, help="in each half")
    options = parser.parse_args()
    document = {
        "command": " ".join(["python -m bench.recovery.twin", *sys.argv[1:]]),
        "cpus": os.cpu_count(),
        "trials": [trial(seed, options) for seed in range(options.trials)],
    }
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
