"""`unbroken check`: find out in a few steps whether a script resumes to the same bits.

The script trains in a scratch folder, which is copied half-way. New processes resume from the copy. If they end elsewhere, a second resume
from the same copy tells lost state, which gives the same wrong result twice, from nondeterminism, which does not.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from unbroken.checkpoint.archive import open as open_run
from unbroken.core.errors import CheckFailed
from unbroken.core.trial import TRIAL, Trial

MAX_NAMED = 8
OUTPUT_TAIL_CHARS = 3000

_NO_TRACKERS = {"WANDB_MODE": "disabled", "SWANLAB_MODE": "disabled", "COMET_MODE": "DISABLED", "DISABLE_MLFLOW_INTEGRATION": "TRUE"}
_CAUSES_FIRST = ("/rng", "/extras", "/scheduler", "/model/buffers", "/model")
"""Weights and optimizer state differ whatever the cause is, so other variables say more."""


class CheckResult(Struct, frozen=True, kw_only=True):
    """The outcome of `check`.

    Attributes:
        step: The first step that differs, or None.
        variables: The first things that differ: "batch", "loss" and names of variables.
    """

    verdict: Literal["exact", "lost-state", "nondeterministic"]
    resumed_from: int
    last_step: int
    step: int | None = None
    variables: list[str] = []


def check(command: Sequence[str], steps: int, say: Callable[[str], None], scratch: str | None = None) -> CheckResult:
    """Compare `steps` uninterrupted steps with a resume from their middle.

    Args:
        command: The arguments of `unbroken run`: launcher flags, the script and its arguments.
        steps: How many steps to train.
        say: Receives progress messages.
        scratch: Where to create the temporary folders. They need room for about eleven checkpoints.

    Raises:
        CheckFailed: The script failed, opened no run, or ended too early.
    """
    with tempfile.TemporaryDirectory(prefix="unbroken-check-", dir=scratch, ignore_cleanup_errors=True) as root:
        whole, first, second = (os.path.abspath(os.path.join(root, name)) for name in ("whole", "resumed", "resumed-again"))
        middle = steps // 2
        say(f"training {steps} steps without interruption")
        last = _train(command, Trial(directory=whole, kill_step=middle, last_step=steps, copies=(first, second)))
        if last <= middle:
            raise CheckFailed(f"the script ended after {last} steps, before it could be interrupted: pass a smaller --steps")
        say(f"resuming from step {middle} in new processes")
        _train(command, Trial(directory=first, kill_step=middle, last_step=steps))
        step, variables = _first_difference(whole, first, middle)
        if step is None:
            return CheckResult(verdict="exact", resumed_from=middle, last_step=last)
        say("the results differ: resuming once more, to tell lost state from nondeterminism")
        _train(command, Trial(directory=second, kill_step=middle, last_step=steps))
        is_repeatable = _first_difference(first, second, middle)[0] is None
    return CheckResult(
        verdict="lost-state" if is_repeatable else "nondeterministic", resumed_from=middle, last_step=last, step=step, variables=variables
    )


def _train(command: Sequence[str], trial: Trial) -> int:
    """Run the script and return its last committed step."""
    environment = os.environ | _NO_TRACKERS | {TRIAL: msgspec.json.encode(trial).decode()}
    launch = [sys.executable, "-m", "unbroken", "run", "--standalone", "--max-restarts", "0", *command]
    done = subprocess.run(launch, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise CheckFailed(f"the script failed {'without' if trial.copies else 'after'} a restart:\n{done.stderr[-OUTPUT_TAIL_CHARS:]}")
    if not Path(trial.directory).exists():
        raise CheckFailed("the script opened no run: add unbroken.follow(), unbroken.Run or an UnbrokenCallback")
    return max((checkpoint.step for checkpoint in open_run(trial.directory).steps()), default=0)


def _first_difference(one: str, other: str, after: int) -> tuple[int | None, list[str]]:
    a, b = open_run(one), open_run(other)
    steps_a, steps_b = ({checkpoint.step for checkpoint in run.steps() if checkpoint.step > after} for run in (a, b))
    for step in sorted(steps_a & steps_b):
        diff = a.diff(b, step, step)
        journal = {name: at for name, at in (("batch", diff.journal.samples), ("loss", diff.journal.losses)) if at is not None}
        if journal or diff.roots[0] != diff.roots[1]:
            names = {found.name for found in diff.differences if found.role == "restored" and not found.name.startswith("/loader")}
            ordered = sorted(names, key=lambda name: ([not name.startswith(prefix) for prefix in _CAUSES_FIRST], name))
            return min([step, *journal.values()]), [*journal, *ordered][:MAX_NAMED]
    return (min(steps_a ^ steps_b), ["the number of steps"]) if steps_a != steps_b else (None, [])
