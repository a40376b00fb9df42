"""Inject faults into a checkpoint writer and check that no acknowledged save is lost.

    python -m bench.campaigns.crash [--points 3000] [--seed 0] [--kinds power,error]
    python -m bench.campaigns.crash --kinds nodes --points 10000
    python -m bench.campaigns.crash --point power/pruning/0/812/557302     one point again

tests/rigs/crash_points.py defines the faults, and tests/rigs/crash_oracle.py the checks. As a
control, the campaign also runs power losses against stores that are broken on purpose.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from tests.rigs import crash_object, crash_points, powerloss  # noqa: E402
from tests.rigs.crash_faults import MUTANTS  # noqa: E402
from tests.rigs.store_child import in_child  # noqa: E402
from unbroken.core.errors import UnbrokenError  # noqa: E402

SHARES = {
    "power": 10,
    "nodes": 5,
    "again": 3,
    "moment": 5,
    "failpoint": 4,
    "error": 5,
    "timer": 2,
    "s3": 2,
    "s3kill": 1,
    "agent": 1,
}
"""Relative number of fault points of each kind."""

MUTANT_POINTS = 60


def skipped(kind: str) -> str:
    """Return why this kind of fault cannot run here, or ""."""
    if kind in ("power", "nodes", "again"):
        return powerloss.missing()
    if kind.startswith("s3"):
        try:
            # Imports the client, which this process does not use.
            from tests.rigs.s3_server import weed
        except ImportError as error:
            return str(error)
        return "" if weed() else "weed is not installed: run `make servers`"
    return ""


def points_of(kind: str, count: int, seed: int) -> list[str]:
    """Choose the fault points of one kind."""
    chance = random.Random(f"{kind} {seed}")
    if kind == "s3":
        return list(dict.fromkeys(crash_object.request_points(count, chance)))
    if kind == "s3kill":
        return list(dict.fromkeys(crash_object.kill_points(count, chance, crash_points.IN_BUCKET)))
    return crash_points.points(kind, count, seed)


def run(names: list[str]) -> Iterator[tuple[str, str]]:
    """Run each point and pair it with the violation found, or ""."""
    in_bucket = [name for name in names if name.startswith("s3")]
    for name in names:
        if name not in in_bucket:
            yield name, _alone(name)
    if in_bucket:
        yield from _in_bucket(in_bucket)


def _alone(name: str, mutant: str = "") -> str:
    kind, *words = name.split("/")
    if kind == "nodes":  # replays a recording, so it needs no process of its own
        try:
            crash_points.RUN[kind](*words, mutant)
        except (AssertionError, OSError, UnbrokenError) as error:
            return f"{type(error).__name__}: {error}"
        return ""
    if kind in ("power", "again"):
        crash_points.trace(words[0], int(words[1]), mutant)  # recorded once, for all of its points

    def act(say: Any) -> None:
        crash_points.RUN[kind](*words, *([mutant] if mutant else []))

    said, status = in_child(act)
    if status == 0:
        return ""
    told = [
        number
        for number, line in enumerate(said)
        if (line[:1].strip() and "Error" in line.split(":")[0]) or ".Loss:" in line
    ]
    return " ".join(" ".join(said[told[-1] if told else -3 :]).split()) or f"wait status {status}"


def _in_bucket(names: list[str]) -> Iterator[tuple[str, str]]:
    command = [sys.executable, "-m", "tests.rigs.crash_object"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write("".join(f"{name}\n" for name in names))
        process.stdin.close()
        found = 0
        for line in process.stdout:
            word, name, *reason = line.split(maxsplit=2)
            if word in ("ok", "LOSS"):
                found += 1
                yield name, "" if word == "ok" else (reason[0].strip() if reason else "unknown")
    if found < len(names):
        yield names[found], f"the process that runs the points ended with {process.returncode}"


def mutants(kind: str, history: str, count: int, seed: int) -> dict[str, dict[str, int]]:
    """Count the power losses that expose each deliberately broken store."""
    found: dict[str, dict[str, int]] = {}
    for mutant in MUTANTS:
        chance, losses = random.Random(f"{mutant} {seed}"), 0
        for _ in range(count):
            recording = crash_points.trace(history, seed, mutant)
            name = f"{kind}/{history}/{seed}/{chance.randint(1, len(recording.events))}/{chance.randrange(1 << 30)}"  # noqa: E501
            losses += bool(_alone(name, mutant))
        found[mutant] = {"points": count, "found": losses}
        print(
            f"broken on purpose, {mutant}: {losses} of {count} points find it",
            file=sys.stderr,
            flush=True,
        )
    return found


def campaign(options: argparse.Namespace) -> dict[str, Any]:
    """Run all kinds, and return their counts and the points that lost data."""
    kinds = options.kinds.split(",") if options.kinds else list(SHARES)
    total = sum(SHARES[kind] for kind in kinds)
    by_kind: dict[str, Any] = {}
    losses: list[dict[str, str]] = []
    for kind in kinds:
        if why := skipped(kind):
            by_kind[kind] = {"points": 0, "skipped": why}
            print(f"{kind}: skipped: {why}", file=sys.stderr, flush=True)
            continue
        began_s, began_cpu_s, done = time.monotonic(), sum(os.times()[:4]), 0
        for name, wrong in run(
            points_of(kind, options.points * SHARES[kind] // total, options.seed)
        ):
            done += 1
            if wrong:
                losses.append({"point": name, "wrong": wrong})
                print(
                    f"LOSS python -m bench.campaigns.crash --point {name}\n     {wrong[:600]}",
                    file=sys.stderr,
                    flush=True,
                )
        here = sum(one["point"].startswith(f"{kind}/") for one in losses)
        by_kind[kind] = {
            "points": done,
            "losses": here,
            "seconds": round(time.monotonic() - began_s),
        }
        if kind == "nodes":
            by_kind[kind] |= {
                "distinct_outcomes": len(crash_points.JUDGED),
                "cpu_seconds": round(sum(os.times()[:4]) - began_cpu_s),
            }
        print(f"{kind}: {by_kind[kind]}", file=sys.stderr, flush=True)
    found = {
        "seed": options.seed,
        "host": f"{os.cpu_count()} cores, Python {platform.python_version()}",
        "points": sum(one["points"] for one in by_kind.values()),
        "losses": len(losses),
        "by_kind": by_kind,
        "lost": losses,
    }
    if not options.kinds and not skipped("power"):
        found["broken_on_purpose"] = mutants("power", "pruning", MUTANT_POINTS, options.seed)
    elif kinds == ["nodes"] and not skipped("nodes"):
        found["broken_on_purpose"] = mutants("nodes", "nodes+pruning", MUTANT_POINTS, options.seed)
    return found


def main() -> int:
    """Run the campaign. The exit code is 1 if anything was lost."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--points", type=int, default=3000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--kinds", default="", help=f"some of {','.join(SHARES)}")
    parser.add_argument("--point", default="", help="run this one alone")
    options = parser.parse_args()
    print(f"seed {options.seed}", file=sys.stderr, flush=True)
    if options.point:
        wrong = next(wrong for _, wrong in run([options.point]))
        print(wrong or "ok")
        return bool(wrong)
    found = campaign(options)
    print(json.dumps(found, indent=1))
    return bool(found["losses"])


if __name__ == "__main__":
    sys.exit(main())
