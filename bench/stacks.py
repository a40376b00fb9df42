"""Measure the time from a killed worker to the next step under each stack's own command, and what
attaching adds to a step.

    python -m bench.stacks [trl llamafactory swift] [--steps 51] [--rounds 3]

Install the stacks with tests/stacks/install.sh. Each trains a tiny model with LoRA on 2 CPU ranks,
so a restart is mostly imports and set-up. A sleep stretches each step to about a second
(synthetic).

The baseline is the same command with torchrun's `--max-restarts`, resuming from the Trainer's
newest checkpoint. Rank 1 is killed in the step after that checkpoint. The attached job has the
default settings. Step times are means over the last third of the steps.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
from pathlib import Path
from typing import Any

from tests.stacks import recipes

STACKS = ("trl", "llamafactory", "swift")
STEP_S = 1.0


def measure(
    stack: str, inputs: Path, folder: Path, steps: int, *, is_attached: bool
) -> dict[str, float]:
    options = {"max_steps": steps + 2, "save_steps": steps, "eval_strategy": "no"} | (
        {"add_version": False} if stack == "swift" else {}
    )
    env = {"SABOTAGE_STEP_S": str(STEP_S), "UNBROKEN_LOSE_AT_MOST": ""}
    env |= {} if is_attached else {"PET_MAX_RESTARTS": "3", "SABOTAGE_OWN_RESUME": "1"}
    recipe = getattr(recipes, stack)(inputs, **options)
    job = recipe.start(
        folder, attach=[] if is_attached else None, kills=f"step:{steps + 1}:1", env=env
    ).finish()
    events = job.events()
    (killed_s,) = (at for what, _, at, _ in events if what == "kill")
    first_pid = next(pid for what, _, _, pid in events if what == "step")
    before = {step: at for what, step, at, pid in events if what == "step" and pid == first_pid}
    resumed, next_s = next(
        (step, at) for what, step, at, pid in events if what == "step" and pid != first_pid
    )
    assert resumed == steps + 1, f"{stack} went back to step {resumed}"
    return {
        "kill_to_step_s": next_s - killed_s,
        "step_s": (before[steps] - before[steps - steps // 3]) / (steps // 3),
    }


def compare(stack: str, inputs: Path, root: Path, steps: int, rounds: int) -> dict[str, Any]:
    arms: dict[str, list[dict[str, float]]] = {"torchrun": [], "attached": []}
    for number in range(rounds):
        for arm, results in arms.items():
            results.append(
                measure(
                    stack,
                    inputs,
                    root / f"{stack}-{arm}-{number}",
                    steps,
                    is_attached=arm == "attached",
                )
            )
    plain, attached = (
        {key: statistics.median(one[key] for one in results) for key in results[0]}
        for results in arms.values()
    )
    return {
        "torchrun": {key: round(value, 4) for key, value in plain.items()},
        "attached": {key: round(value, 4) for key, value in attached.items()},
        "times_faster": round(plain["kill_to_step_s"] / attached["kill_to_step_s"], 2),
        "step_overhead_percent": round(100 * (attached["step_s"] / plain["step_s"] - 1), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("stacks", nargs="*", default=STACKS, metavar="STACK")
    parser.add_argument(
        "--steps",
        type=int,
        default=51,
        help="Steps before the kill. The fork server learns during them.",
    )
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="ub", ignore_cleanup_errors=True) as scratch:
        root = Path(scratch)
        (root / "inputs").mkdir()
        inputs = recipes.make_inputs(root / "inputs")
        print(
            json.dumps(
                {
                    stack: compare(stack, inputs, root, args.steps, args.rounds)
                    for stack in args.stacks
                },
                indent=1,
            )
        )


if __name__ == "__main__":
    main()
