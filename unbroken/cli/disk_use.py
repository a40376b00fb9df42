"""How much disk space a run folder takes, and how to free it."""

from __future__ import annotations

import itertools
import os
import shlex

from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.readable.amounts import size
from unbroken.health.doctor.capacity import folder_bytes


def finished_lines(directory: str) -> list[str]:
    """Return what a launch says at its end, if its last run is finished."""
    from unbroken.same_training.runs import run_is_finished
    from unbroken.worker.attach.trainings import has_run

    attachment = attachment_in_force()
    if not os.path.isdir(directory) or not run_is_finished(directory):
        return []
    runs = [directory]
    if attachment is not None:
        numbered = map(attachment.directory_of, itertools.count(1))
        runs = list(itertools.takewhile(has_run, numbered)) or runs
    held = size(sum(folder_bytes(run) or 0 for run in runs))
    if len(runs) > 1:
        holds = f"The run folders {runs[0]} to {runs[-1]} hold {held}. Delete them"
    else:
        holds = f"The run folder {runs[0]} holds {held}. Delete it"
    prune = f"unbroken prune {shlex.quote(runs[-1])} --keep 1"
    return [f"Finished. {holds} once you have your model, or keep one checkpoint with `{prune}`."]
