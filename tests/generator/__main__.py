"""Compare generated programs under `unbroken run --attach` with their plain commands."""

import argparse
import contextlib
import itertools
import json
import os
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from bench.record import current_commit
from tests.generator.catalogue import complete
from tests.generator.oracle import Verdict
from tests.generator.program import Program
from tests.generator.release import ReleaseRunner, UpgradeRunner, install, is_regression
from tests.generator.runner import Runner
from tests.generator.shrinking import shrink
from tests.rigs.paths import ROOT

BUILD = ROOT / "build/generator"


def seeds(text):
    bounds = [[int(number) for number in part.split(":")] for part in text.split(",")]
    return [seed for part in bounds for seed in (range(*part) if len(part) > 1 else part)]


def parse():
    parser = argparse.ArgumentParser("python -m tests.generator", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seeds, default="0:20", help="such as 1000:1300 or 4,17")
    add("--jobs", type=int, default=2, help="programs at a time")
    add("--python", default=sys.executable, help="the interpreter of another checkout's venv")
    add("--keep", type=Path, default=BUILD, help="for programs that are not equal")
    add("--release", metavar="REVISION", help="also run those programs with this git revision")
    add("--upgrade", metavar="REVISION", help="run each first launch with this git revision")
    add("--json", type=Path, metavar="FILE", help="also write the summary there")
    add("--with", dest="wanted", action="append", default=[], metavar="HABIT[,HABIT]")
    add("--only", action="store_true", help="add only default habits to those of --with")
    add("--cold", action="store_true", help="import torch in every process")
    add("--list", action="store_true", help="print the seeds' habits, and run nothing")
    add("--show", type=int, metavar="SEED", help="print a program, and run nothing")
    add("--shrink", type=int, metavar="SEED", help="print a smaller program with its verdict")
    args = parser.parse_args()
    wanted = [name for names in args.wanted for name in names.split(",")]
    chosen = [seed for seed in (args.show, args.shrink) if seed is not None] or args.seeds
    try:
        programs = [Program.from_seed(seed, wanted) for seed in chosen]
        args.release_python = args.release and install(args.release, BUILD / "releases")
        args.first_python = args.upgrade and install(args.upgrade, BUILD / "releases")
    except ValueError as error:
        parser.error(str(error))
    if args.only:
        if left_out := set(wanted) - set(complete(wanted)):
            parser.error(f"add the habits that {', '.join(left_out)} needs to --with")
        programs = [Program(complete(wanted), seed) for seed in chosen]
    return args, programs


def run_campaign(runner, release, programs, jobs):
    """Yield each program's result with the release's, which is None if that has not run."""

    def check(program):
        result = runner.check(program)
        return result, release and release.check_if_needed(result)

    pool = ThreadPoolExecutor(jobs)
    try:
        for done in as_completed([pool.submit(check, one) for one in programs]):
            result, before = done.result()
            print(f"{result}\n  The release: {before}" if before else result, flush=True)
            yield result, before
    finally:
        pool.shutdown(cancel_futures=True)


def print_shrunk(runner, program):
    numbers = itertools.count()

    def verdict_of(one):
        result = runner.check(one, f"seed-{one.seed}-shrink-{next(numbers)}")
        print(result, flush=True)
        return result.verdict

    verdict = verdict_of(program)
    if verdict is not Verdict.EQUAL:
        print(shrink(program, lambda one: verdict_of(one) is verdict).listing())


def seeds_by_verdict(results):
    found = {
        verdict.value: sorted(one.program.seed for one in results if one.verdict is verdict)
        for verdict in Verdict
    }
    return {verdict: chosen for verdict, chosen in found.items() if chosen}


def summarise(pairs):
    """Return the seeds by their outcome, and how many programs were of each kind."""
    results = [result for result, _ in pairs]
    habits = [habit for one in results for habit in one.program.habits]
    return {
        "verdicts": seeds_by_verdict(results),
        "verdicts_of_release": seeds_by_verdict([before for _, before in pairs if before]),
        "regressions": sorted(
            result.program.seed
            for result, before in pairs
            if before and is_regression(before.verdict, result.verdict)
        ),
        "missed_faults": sorted(one.program.seed for one in results if one.has_missed),
        "kinds": {
            **{
                slot: dict(Counter(habit.name for habit in habits if habit.slot == slot))
                for slot in ("loop", "parent", "history")
            },
            "ranks": dict(Counter(one.program.values["ranks"] for one in results)),
        },
    }


def print_summary(summary, count):
    print()
    for verdict, found in summary["verdicts"].items():
        listed = "" if verdict == Verdict.EQUAL.value else ",".join(map(str, found))
        print(f"{len(found):4} {len(found) / count:6.1%} {verdict} {listed}")
    print("A fault missed:", summary["missed_faults"])
    for kind, counts in summary["kinds"].items():
        print(f"{kind}:", counts)
    print(f"CPU: {sum(os.times()[:4]):.0f} s for {count} programs")


def main():
    args, programs = parse()
    if args.list or args.show is not None:
        for one in programs:
            print(f"{one.seed} {','.join(one.names)}" if args.list else one.listing())
        return 0
    commit = args.json and current_commit()
    with contextlib.ExitStack() as stack:
        has_gpus = "on_gpus" in programs[0].names
        runner = Runner(args.keep, args.python, BUILD / "plain", args.cold, has_gpus)
        stack.enter_context(runner)
        if args.upgrade:
            runner = stack.enter_context(
                UpgradeRunner(args.keep, args.first_python, runner, args.cold)
            )
        if args.shrink is not None:
            print_shrunk(runner, programs[0])
            return 0
        release = args.release and stack.enter_context(
            ReleaseRunner(args.keep / "release", args.release_python, runner, args.cold)
        )
        pairs = list(run_campaign(runner, release, programs, args.jobs))
    summary = summarise(pairs)
    print_summary(summary, len(pairs))
    print(f"The programs that are not equal are in {args.keep}")
    if args.release:
        print(f"Right in {args.release}, and wrong now: {summary['regressions']}")
    if args.json:
        written = {"commit": commit, "release": args.release, **summary}
        args.json.write_text(json.dumps(written, indent=1) + "\n")
    return int(bool(summary["regressions"]) or any(one.verdict.is_failure for one, _ in pairs))


if __name__ == "__main__":
    sys.exit(main())
