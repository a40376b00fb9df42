"""`unbroken stop`, `save` and `rollback`: steer a job from any host that sees its run folder.

Each writes a request that the job's launcher reads (`store/logs/requests.py`), and then watches the
folder until the request has had its effect.
"""

from __future__ import annotations

import shlex
from typing import Annotated

import typer

from unbroken.cli import branch
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    print_line_or_json,
)
from unbroken.cli.progress import showing_progress


def stop(directory: DirArgument, as_json: JsonOption = False) -> None:
    """Stop a job after its current step, and wait until that step is stored.

    The job exits with 143, and the same command continues it. Slurm does not requeue it.
    """
    with showing_progress("Stopping", as_json):
        from unbroken.cli.job_requests import RunningJob

        job = RunningJob(directory)
        was_running = job.stop()
        present = job.in_present_training()
        step = present.newest_step()
    where = "" if present is job else f" in {present.root}"
    text = "Stopped before the first checkpoint" if step is None else f"Stopped at step {step:,}"
    text = f"{text}{where}."
    text = f"{text} The same command continues." if was_running else f"No job runs in {directory}."
    print_line_or_json(text, {"step": step, "was_running": was_running}, as_json)


def save(
    directory: DirArgument,
    keep: Annotated[
        bool, typer.Option("--keep", help="Make it a milestone, which is never deleted.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Take a checkpoint of a running job now, and wait until it is stored."""
    with showing_progress("Saving", as_json):
        from unbroken.cli.job_requests import RunningJob

        job = RunningJob(directory)
        present = job.in_present_training()
        step = present.save(keep=keep)
    where = "" if present is job else f" in {present.root}"
    text = f"Saved step {step:,}{where}{' as a milestone' * keep}."
    print_line_or_json(text, {"step": step, "milestone": keep}, as_json)


def rollback(
    directory: DirArgument,
    step: Annotated[
        int, typer.Argument(metavar="STEP", min=0, help="A step that `unbroken ls` lists.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Go back to an older checkpoint. A running job trains on from there.

    The run continues on a new branch, and the later steps are kept.
    """
    with showing_progress("Going back", as_json):
        from unbroken.cli.job_requests import RunningJob
        from unbroken.store.heads import find_head, read_heads

        job = RunningJob(directory)
        left = find_head(job.root, read_heads(job.root)).name
        made = branch.create(directory, step, switch=True)
        is_running = job.restart()
    how = "The job trains on from there." if is_running else "The same command continues there."
    kept = shlex.quote(f"{job.root}@{left}")
    text = f"Went back to step {step:,}. {how} The later steps are kept as {kept}."
    facts = {"step": step, "branch": made.lineage, "left": left, "is_running": is_running}
    print_line_or_json(text, facts, as_json)
