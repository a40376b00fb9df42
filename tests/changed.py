"""Choose the files whose long tests a change needs, and run them: `make test-changed`.

Each changed file adds to the choice:

1. A test file adds itself.
2. Another file of `tests` or `examples` adds the test files that name it, directly or through
   the rigs and scripts that name it. If there are none, it adds those of the nearest folder above.
   The files of a stored run count as its folder.
3. A source file adds the folder of `tests/unit` that mirrors its package, and the scenarios in the
   longest row of `SCENARIOS` that its path begins with.

The choice is a guess that saves hours. `make test-all` is the proof.
"""

import argparse
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from tests.rigs.paths import ROOT, SCRIPTS

CONTRACT = "e2e/trainers/test_adapter_contract.py"
SCENARIOS = {
    "": "e2e/run/test_exact.py e2e/follow/test_follow.py",
    "agent/": "e2e/launcher/test_agent_dies.py e2e/cluster/test_nodes.py crash/test_agent_kill.py",
    "agent/rescue/": "e2e/rescue",
    "checkpoint/": "e2e/storage contract/test_dcp.py",
    "checkpoint/certificate/": "e2e/storage/test_tamper.py e2e/storage/test_damaged_checkpoint.py",
    "checkpoint/importing/": "e2e/state/test_start_from.py",
    "cli/": "e2e/operations/test_manual.py",
    "cli/check.py": "e2e/follow/test_check.py",
    "cli/demo/": "e2e/operations/test_demo.py",
    "cli/selftest/": "e2e/state/test_selftest.py",
    "cluster/": "e2e/launcher/test_launcher*.py e2e/cluster/test_nodes.py sim",
    "cluster/attached/": "e2e/cluster/test_attach.py e2e/launcher/test_below_a_shell.py generator",
    "cluster/health/": "e2e/network/test_health.py e2e/cluster/test_drain.py",
    "cluster/launcher/": "e2e/launcher sim",
    "cluster/leader/": "e2e/cluster e2e/network/test_network_faults.py e2e/hosts sim "
    "e2e/network/test_link_flaps.py",
    "cluster/pool/": "e2e/launcher/test_launcher.py e2e/cluster/test_standby*.py",
    "cluster/slurm.py": "e2e/network/test_slurm.py",
    "core/codec/": "e2e/storage/test_incremental.py e2e/storage/test_quantised.py fuzz",
    "core/order/": "e2e/data",
    "data/": "e2e/data e2e/trainers/test_loader_draws.py",
    "diagnosis/": "e2e/launcher/test_diagnosis.py e2e/launcher/test_hang.py",
    "health/": "e2e/network/test_health.py",
    "integrations/": f"{CONTRACT} e2e/follow/test_follow*.py e2e/trainers/test_accelerate.py",
    "integrations/dcp/": "contract/test_dcp.py e2e/engines/test_*dcp*.py",
    "integrations/deepspeed/": "e2e/deepspeed",
    "integrations/huggingface/": f"{CONTRACT} e2e/trainers/test_huggingface.py "
    "e2e/trainers/test_trainer_*.py e2e/trainers/test_evaluations.py",
    "integrations/jax/": "e2e/engines/test_jax.py",
    "integrations/lightning/": f"{CONTRACT} e2e/trainers/test_lightning*.py",
    "integrations/loops/": "e2e/trainers/test_*loops*.py generator",
    "integrations/megatron/": f"{CONTRACT} e2e/engines/test_megatron.py",
    "integrations/ray/": "e2e/engines/test_ray.py",
    "integrations/torchtitan/": f"{CONTRACT} e2e/engines/test_torchtitan.py",
    "loggers/": "e2e/operations/test_log*.py",
    "planner/": "e2e/operations/test_planned_command.py e2e/operations/test_time_ledger.py",
    "reporting/": "e2e/operations/test_planned_command.py e2e/operations/test_time_ledger.py",
    "same_training/": "e2e/trainers/test_changed_launch.py e2e/trainers/test_other_job.py "
    "e2e/trainers/test_relaunches.py generator",
    "snapshot/": "e2e/state/test_memory_snapshots.py e2e/state/test_shared_staging.py "
    "contract/test_device_snapshots.py crash/test_slots_kill.py",
    "state/": "e2e/state e2e/sharded/test_own_state.py",
    "state/deepspeed/": "e2e/deepspeed",
    "state/discovery/": "e2e/trainers/test_held_state.py e2e/trainers/test_state_kinds.py",
    "store/": "e2e/storage crash fuzz golden",
    "training/collectives/": "e2e/run/test_exact.py e2e/sharded contract/test_device_exchange.py",
    "training/integrity/": "e2e/state/test_corruption.py e2e/state/test_wrong_numbers.py",
    "training/launches/": "e2e/trainers/test_changed_launch.py e2e/trainers/test_other_job.py",
    "training/own_loops/": f"{CONTRACT} e2e/follow e2e/rescue/test_short_steps.py",
    "training/recovery/": "e2e/cluster/test_nodes.py e2e/storage/test_damaged_checkpoint.py",
    "training/rescue/": "e2e/rescue",
    "training/run_loop/": "e2e/run e2e/policies",
    "training/snapshots/": "e2e/state/test_memory_snapshots.py e2e/rescue/test_short_steps.py "
    "contract/test_device_snapshots.py",
    "web/": "e2e/operations/test_dashboard*.py",
    "worker/": "e2e/launcher/test_launcher*.py e2e/launcher/test_preempt.py",
    "worker/attach/": "e2e/cluster/test_attach.py e2e/trainers/test_own_*.py generator",
    "worker/job_files/": "e2e/trainers/test_same_job.py e2e/trainers/test_own_files.py generator",
    "worker/record/": "e2e/trainers/test_same_job.py e2e/trainers/test_own_files.py generator",
    "worker/standby/": "e2e/cluster/test_standby*.py",
}
"""For the start of a path in `unbroken`, the folders and files in `tests` that exercise it most."""


def is_test(path):
    return path.match("test_*.py")


def expand(pattern):
    """Return the test files for one word of `SCENARIOS`."""
    found = []
    for path in (ROOT / "tests").glob(pattern):
        found += path.rglob("test_*.py") if path.is_dir() else [path]
    return found


def for_source(path):
    inside = path.relative_to(ROOT / "unbroken")
    mirrors = (ROOT / "tests/unit" / folder for folder in inside.parents)
    found = list(next(filter(Path.is_dir, mirrors)).glob("test_*.py"))
    row = max((start for start in SCENARIOS if str(inside).startswith(start)), key=len)
    for pattern in SCENARIOS[row].split():
        found += expand(pattern)
    return found


def users_of(path, texts):
    """Return the files that import or start this one."""
    package = ".".join(path.parent.relative_to(ROOT).parts)
    # Nobody names a sitecustomize.py, but only its folder.
    name = path.parent.name if path.stem == "sitecustomize" else path.stem
    ways = [
        rf"{re.escape(package)}(\.| import .*\b){re.escape(name)}\b",
        rf'["/]{re.escape(path.name)}\b',
    ]
    if path.is_relative_to(SCRIPTS):
        ways += [f'"{re.escape(name)}"', rf"\n(from|import) {re.escape(name)}\b"]
    return {
        user for user, text in texts.items() if name in text and re.search("|".join(ways), text)
    }


def for_helper(path, texts):
    # A stored run is named as a whole.
    path = next((run for run in path.parents if (run / "run.json").exists()), path)
    reached, pending = {path}, [path]
    while pending:
        users = users_of(pending.pop(), texts) - reached
        reached |= users
        pending += [user for user in users if not is_test(user)]
    if found := list(filter(is_test, reached)):
        return found
    folders = (folder for folder in path.parents if folder.is_relative_to(ROOT / "tests"))
    return next(filter(None, (list(folder.glob("test_*.py")) for folder in folders)), [])


def choose(changed):
    """Return the test files to run, each with the changed files that have chosen it."""
    texts = {path: path.read_text() for path in (ROOT / "tests").rglob("*.py")}
    del texts[Path(__file__).resolve()]
    chosen = defaultdict(list)
    for name in changed:
        path = ROOT / name
        if name.startswith("unbroken/"):
            found = for_source(path)
        elif not name.startswith(("tests/", "examples/")):
            continue
        elif is_test(path):
            found = [path] if path.exists() else []
        else:
            found = for_helper(path, texts)
        for test in set(found):
            if re.search(r"mark\.(long|matrix|real)", texts[test]):
                chosen[str(test.relative_to(ROOT))].append(name)
    return dict(sorted(chosen.items()))


def git(*words):
    done = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"`git {' '.join(words)}` has failed. Name a commit with SINCE=")
    return done.stdout.splitlines()


def changed_since(base):
    """Return the files that differ from the last commit in common with `base`, and the new ones."""
    tracked = git("diff", "--name-only", "--no-renames", "--merge-base", base)
    return tracked + git("ls-files", "--others", "--exclude-standard")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("base", help="the commit to compare with")
    parser.add_argument("pytest", nargs=argparse.REMAINDER, help="without it, only print")
    args = parser.parse_args()
    chosen = choose(changed_since(args.base))
    for test, causes in chosen.items():
        more = f" and {len(causes) - 1} more" if causes[1:] else ""
        print(f"{test}, for {causes[0]}{more}")
    print(f"The changes since {args.base} choose {len(chosen)} files.", flush=True)
    if not (chosen and args.pytest):
        return 0
    code = subprocess.run([*args.pytest, *chosen], cwd=ROOT).returncode
    no_tests_collected = 5
    return 0 if code == no_tests_collected else code


if __name__ == "__main__":
    sys.exit(main())
