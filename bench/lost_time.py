"""Measure all the time that a failure costs, recomputed steps included: `follow` with default
settings beside torchrun.

    python -m bench.lost_time [--layers 6 56 238] [--trials 3] [--seconds 30] [--cases ...]
        [--add-to FILE]

Each layer adds 12.6 MB of state. Both launchers run the same loop on 2 ranks, one after the other.
Rank 1 fails `--seconds` after a save, which by default is the middle of a 60 s interval. It fails
between forward and backward, except in "ddp_update", where no rescue is possible. The time lost
runs from the start of the interrupted step to its end, minus the duration of a usual step. If
unbroken's usual step is slower than torchrun's, the summary subtracts torchrun's.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import statistics
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch

from bench.lost_time_job import SAVED_STEP, WIDTH
from bench.restart_time import Launchers


class Case(NamedTuple):
    """What is trained and how it fails, and the flags of `unbroken run`.

    A lost node has a spare under both launchers.
    """

    kind: str
    failure: str
    flags: tuple[str, ...] = ()


CASES = {
    "ddp_kill": Case("ddp", "kill"),
    "ddp_update": Case("ddp", "update"),
    "fsdp_exception": Case("fsdp", "exception"),
    "fsdp_kill": Case("fsdp", "kill"),
    "ddp_standby": Case("ddp", "kill", ("--standby", "2")),
    "ddp_node": Case("ddp", "node"),
}


def trial(arm: str, case: Case, layers: int, seconds: float) -> dict[str, float]:
    """Run one job until it has made up for its failure."""
    script, loop = (
        Path(__file__).with_name("lost_time_job.py"),
        "follow" if arm == "unbroken" else "plain",
    )
    is_node, flags = case.failure == "node", case.flags if arm == "unbroken" else ()

    def command(folder: Path) -> list[Any]:
        return [script, loop, folder, case.kind, layers, case.failure, seconds]

    with Launchers(arm, "node" if is_node else "worker", command, *flags) as nodes:
        for _ in range(1 + is_node):
            nodes.start()
        nodes.until((nodes.folder / "steps").exists, "the first step")
        if is_node:
            nodes.start()
        nodes.until((nodes.folder / "failed").exists, "the failure")
        failed, waited_s = json.loads((nodes.folder / "failed").read_text()), 0.0
        if is_node:
            nodes.signal(signal.SIGKILL, failed["home"])
            waited_s = time.monotonic() - failed["reached_s"]
        nodes.until(
            lambda: any(step == failed["step"] for step, _ in read_steps(nodes.folder)),
            "the interrupted step",
        )
        steps = read_steps(nodes.folder)

    # The mean includes what snapshots and step records cost. The step before the failure may be
    # logged just after the next has begun.
    first_after = next(
        index
        for index, (before, now) in enumerate(pairwise(steps), 1)
        if now[0] <= before[0] or now[0] == failed["step"]
    )
    usual_s = statistics.mean(b[1] - a[1] for a, b in pairwise(steps[SAVED_STEP + 1 : first_after]))
    made_up_s = next(at_s for step, at_s in steps if step == failed["step"])
    return {
        "lost_s": round(made_up_s - failed["began_s"] - usual_s - waited_s, 2),
        "steps_repeated": failed["step"] - steps[first_after][0],
        "step_s": round(usual_s, 4),
    }


def read_steps(folder: Path) -> list[tuple[int, float]]:
    """Return each finished step, and when it ended."""
    lines = (folder / "steps").read_text().split("\n")[:-1]
    return [(int(step), float(at_s)) for step, at_s in map(str.split, lines)]


def lost_s(one: dict[str, Any], arm: str) -> float:
    """Return the time lost.

    Steps that unbroken has slowed down, as by a checkpoint in the background, must not shorten it.
    """
    return round(one[arm]["lost_s"] + max(0.0, one[arm]["step_s"] - one["torchrun"]["step_s"]), 2)


def summary(trials: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median time lost by case, size and launcher, their ratio, and the most steps that
    unbroken repeated.
    """
    groups: dict[str, list[dict[str, Any]]] = {}
    for one in trials:
        groups.setdefault(f"{one['case']}, {one['state_bytes'] / 1e6:.0f} MB", []).append(one)
    found = {}
    for name, group in groups.items():
        lost = {
            arm: statistics.median(lost_s(one, arm) for one in group)
            for arm in ("torchrun", "unbroken")
        }
        repeated = max(one["unbroken"]["steps_repeated"] for one in group)
        found[name] = lost | {
            "ratio": round(lost["torchrun"] / lost["unbroken"], 1),
            "steps_repeated": repeated,
        }
    return found


def main() -> None:
    """Print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, nargs="+", default=[56])
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument(
        "--add-to", type=Path, help="a results file, to which each trial is added as it ends"
    )
    args = parser.parse_args()
    trials = (
        json.loads(args.add_to.read_text())["trials"]
        if args.add_to and args.add_to.exists()
        else []
    )
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    document: dict[str, Any] = {"machine": machine, "seconds_since_save": args.seconds}
    for layers in args.layers * args.trials:
        # Cases that differ only in our flags share one trial of torchrun.
        peers: dict[Case, dict[str, float]] = {}
        for name in args.cases:
            case, peer = CASES[name], CASES[name]._replace(flags=())
            peers[peer] = peers.get(peer) or trial("torchrun", peer, layers, args.seconds)
            arms = {
                "torchrun": peers[peer],
                "unbroken": trial("unbroken", case, layers, args.seconds),
            }
            trials.append({"case": name, "state_bytes": layers * WIDTH * (WIDTH + 3) * 12, **arms})
            print(trials[-1], file=sys.stderr, flush=True)
            document |= {"lost_s": summary(trials), "trials": trials}
            if args.add_to:
                args.add_to.write_text(json.dumps(document, indent=1) + "\n")
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
