"""Is the right rank named, and is a healthy job left alone? Prints JSON, and exits with 1 if not.

    python -m bench.diagnosis faults [--per-job 11] [--jobs 12] [--device standin]
    python -m bench.diagnosis healthy [--jobs 20] [--parallel 4]

`faults` runs DDP, FSDP2 and the Trainer on 3 and 4 ranks and on one and two nodes, which are
launchers on this machine. Each job has many faults, a hang timeout of 2 s and a spare device.
`healthy` keeps all defaults, and lets one rank pause for longer than a step may take.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from unbroken.cli.demo.job import free_port
from unbroken.core.limits import HANG_FLOOR_S, MIN_STEP_TIMES

SCRIPT = Path(__file__).with_name("diagnosis_job.py")
STACKS = ("ddp", "fsdp2", "trainer")
HANGS = ("loader", "forward", "backward", "logging", "frozen")
MISMATCHES = ("extra collective", "missing collective", "larger collective", "smaller collective")
FAULTS = (*HANGS, *MISMATCHES, "exception", "bad sample")
TASKS = ("evaluation", "save", "compilation", "program")
PAUSES = tuple(f"{task} {where}" for where in ("in the step", "after the step") for task in TASKS)
MIN_NAMED = 0.95


@dataclass(frozen=True)
class Job:
    """`faults` has the kind and rank of each start's fault or pause.

    Without a `hang_timeout`, all settings are the defaults.
    """

    stack: str
    ranks: int
    nodes: int
    faults: list[tuple[str, int]]
    device: str = "cpu"
    hang_timeout: str | None = "2s"
    pause_s: float = 0.0


@dataclass(frozen=True)
class Result:
    """What the launcher has said about one fault. `rank_named` is -1 if it has named none."""

    kind: str
    rank: int
    rank_named: int
    has_line: bool
    text: str

    @property
    def is_named(self) -> bool:
        return self.rank_named == self.rank and self.has_line

    @property
    def is_wrong(self) -> bool:
        return self.rank_named not in (self.rank, -1)


def launch(job: Job, folder: Path) -> dict[str, Any]:
    """Run a job to its end, and return the outcome of node 0."""
    calm_steps = 3 if job.hang_timeout else MIN_STEP_TIMES + 2
    (folder / "struck").mkdir(parents=True)
    (folder / "plan.json").write_text(
        json.dumps(
            asdict(job)
            | {"calm_steps": calm_steps, "steps": (calm_steps + 2) * (len(job.faults) + 1)}
        )
    )
    environment = os.environ | {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "CUDA_VISIBLE_DEVICES": "a,b,c,d,e",
    }
    if job.hang_timeout:
        environment |= {
            "UNBROKEN_HANG_TIMEOUT": job.hang_timeout,
            "UNBROKEN_LOSE_AT_MOST": "1 steps",
        }
    meeting = f"--nnodes {job.nodes} --master-addr 127.0.0.1 --master-port {free_port()}".split()
    attach = ["--attach", str(folder / "run")] if job.stack == "trainer" else []
    launchers = []
    try:
        for node in range(job.nodes):
            workers = len(range(node, job.ranks, job.nodes))
            flags = [
                *attach,
                "--json",
                *meeting,
                "--node-rank",
                str(node),
                "--nproc-per-node",
                str(workers),
            ]
            with open(folder / f"out{node}", "w") as out, open(folder / f"err{node}", "w") as err:
                command = [
                    sys.executable,
                    "-m",
                    "unbroken",
                    "run",
                    *flags,
                    str(SCRIPT),
                    str(folder),
                ]
                launchers.append(
                    subprocess.Popen(command, env=environment, stdout=out, stderr=err, cwd=folder)
                )
        for launcher in launchers:
            launcher.wait(120 + 2 * job.pause_s + 45 * len(job.faults))
    finally:
        for launcher in launchers:
            launcher.kill()
    return dict(json.loads((folder / "out0").read_text().splitlines()[-1]))


def judge(job: Job, folder: Path, outcome: dict[str, Any]) -> list[Result]:
    """Compare each failure with its fault.

    For a missing collective, the line is where the other ranks call it.
    """
    results = []
    for number, (kind, rank) in enumerate(job.faults):
        mark = folder / "struck" / str(number)
        if number >= len(outcome["failures"]) or not mark.exists():
            results.append(Result(kind, rank, -1, False, f"not reached: {outcome['reason']}"))
            continue
        failure, line = (
            outcome["failures"][number],
            re.compile(rf"{SCRIPT.name}:{mark.read_text()}\b"),
        )
        has_line = (
            line.search(failure["summary"])
            if kind == "missing collective"
            else line.match(failure["line"])
        )
        results.append(
            Result(
                kind, rank, failure["rank"], bool(has_line), failure["summary"] or failure["error"]
            )
        )
    return results


def fault_jobs(num_jobs: int, per_job: int, device: str, seed: int) -> list[Job]:
    """Deal the kinds of fault to the jobs, each on a random rank.

    Other devices than the CPU get only the hangs.
    """
    dice = random.Random(seed)
    kinds, stacks = (FAULTS, STACKS) if device == "cpu" else (HANGS, STACKS[:2])
    shapes = [
        (stack, ranks, nodes)
        for ranks, nodes in ((3, 1), (4, 2), (4, 1), (3, 2))
        for stack in stacks
    ]
    jobs = []
    for stack, ranks, nodes in itertools.islice(itertools.cycle(shapes), num_jobs):
        order = itertools.islice(itertools.cycle(dice.sample(kinds, len(kinds))), per_job)
        jobs.append(
            Job(stack, ranks, nodes, [(kind, dice.randrange(ranks)) for kind in order], device)
        )
    return jobs


def faults(jobs: list[Job], root: Path) -> dict[str, Any]:
    results: list[Result] = []
    evicted, spurious = [], 0
    for number, job in enumerate(jobs):
        outcome = launch(job, root / str(number))
        found = judge(job, root / str(number), outcome)
        for one in found:
            verdict = "named" if one.is_named else "WRONG" if one.is_wrong else "MISSED"
            print(
                f"{job.stack} {job.ranks}/{job.nodes}, {one.kind} on rank {one.rank}: {verdict}: "
                f"{one.text}",
                file=sys.stderr,
                flush=True,
            )
        results += found
        evicted += outcome["evicted"]
        spurious += max(0, len(outcome["failures"]) - len(job.faults)) + bool(outcome["exit_code"])
    named, wrong = sum(one.is_named for one in results), sum(one.is_wrong for one in results)
    counts = {
        "faults": len(results),
        "named": named,
        "wrong_rank": wrong,
        "evicted": len(evicted),
        "other_failures": spurious,
    }
    is_right = named >= MIN_NAMED * len(results) and not (wrong or evicted or spurious)
    return counts | {
        "passed": is_right,
        "missed": [asdict(one) for one in results if not one.is_named],
    }


def healthy(num_jobs: int, parallel: int, seed: int, root: Path) -> dict[str, Any]:
    dice = random.Random(seed)
    shapes = itertools.islice(zip(itertools.cycle(STACKS), itertools.cycle(PAUSES)), num_jobs)
    jobs = [
        Job(
            stack, 3, 1, [(pause, dice.randrange(3))], hang_timeout=None, pause_s=1.5 * HANG_FLOOR_S
        )
        for stack, pause in shapes
    ]

    def problem(number: int) -> str:
        outcome = launch(jobs[number], root / str(number))
        if outcome["failures"] or outcome["exit_code"]:
            return (
                f"{jobs[number]}: "
                f"{[one['error'] for one in outcome['failures']] or outcome['reason']}"
            )
        return (
            ""
            if (root / str(number) / "struck" / "0").exists()
            else f"{jobs[number]}: it never paused"
        )

    with ThreadPoolExecutor(parallel) as pool:
        problems = list(filter(None, pool.map(problem, range(num_jobs))))
    return {
        "jobs": num_jobs,
        "pause_s": jobs[0].pause_s,
        "passed": not problems,
        "problems": problems,
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=("faults", "healthy"))
    parser.add_argument("--jobs", type=int)
    parser.add_argument("--per-job", type=int, default=len(FAULTS))
    parser.add_argument("--parallel", type=int, default=4)
    parser.add_argument(
        "--device",
        default="cpu",
        help='"standin" compiles and uses the simulated accelerator of the tests',
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="keep the jobs' folders and output here"
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="diagnosis") as scratch:
        root = (args.keep or Path(scratch)).absolute()
        if args.device == "standin":
            subprocess.run(
                [
                    sys.executable,
                    SCRIPT.parents[1] / "tests/rigs/standin/install.py",
                    Path(scratch, "device"),
                ],
                check=True,
            )
            os.environ["PYTHONPATH"] = os.pathsep.join(
                filter(None, [f"{scratch}/device", os.environ.get("PYTHONPATH")])
            )
        if args.what == "faults":
            report = faults(fault_jobs(args.jobs or 12, args.per_job, args.device, args.seed), root)
        else:
            report = healthy(args.jobs or 20, args.parallel, args.seed, root)
    print(json.dumps(report, indent=1))
    return 0 if report["passed"] else 1


if __name__ == "__main__":
    sys.exit(main())
