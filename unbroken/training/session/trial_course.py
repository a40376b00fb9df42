"""Choose the steps at which a trial of `unbroken check` saves, is copied and ends.

A trial is one run of the script in a scratch folder. A copy of that folder stands for a kill at
that step. An open-ended trial goes on until it has seen the code that runs only now and then: the
end of an epoch, an evaluation and the program's own save.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from pathlib import Path
from typing import Any

import msgspec
from torch import nn

from unbroken.core.launch.trial import EVENTS, PROGRESS, Course, Trial
from unbroken.core.ports import Clock
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.observer import Observer

MAX_TRAINING_S = 120.0
MAX_EPOCH_S = 30.0
NUM_EACH = 3
"""How often an open-ended trial waits to see each kind of event. A program that keeps two
checkpoints first removes one at its third save.
"""


class TrialCourse(Observer):
    """Decides at which steps one trial of `unbroken check` saves and ends.

    All ranks make the same calls, and get the same answers.
    """

    def __init__(self, trial: Trial, clock: Clock) -> None:
        self._trial = trial
        self._clock = clock
        self._course = Course()
        self._began_s = self._epoch_began_s = clock.monotonic()
        PROGRESS.cuts = set(trial.cuts)
        with contextlib.suppress(OSError):  # the file system may have no locks
            # The descriptor stays open. A forked loader worker does not inherit this kind of lock.
            fcntl.lockf(os.open(trial.ranks_file, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_SH)
        if trial.is_open_ended:
            _notice_evaluations()

    def wants_milestone(self, step: int, exchange: Exchange) -> bool:
        if self._trial.is_open_ended:
            self._observe(step, exchange)
        return step in self._trial.saved_steps or step in self._course.points or self.ends_at(step)

    def passed(self, step: int, directory: str, rank: int) -> None:
        """Copy the run folder if this step stands for a kill."""
        if rank != 0:
            return
        trial = self._trial
        copies = trial.copies if step == trial.kill_step else ()
        if step in self._course.points:
            copies = (trial.copy_at(step),)
        for copy in copies:
            shutil.copytree(directory, copy, ignore=shutil.ignore_patterns(".*"))
        if trial.is_open_ended:
            Path(trial.course_file).write_bytes(msgspec.json.encode(self._course))

    def ends_training(self, step: int, *, is_last: bool) -> bool:
        if is_over := is_last or self.ends_at(step):
            self._trial.note_end()
        return is_over

    def ends_at(self, step: int) -> bool:
        if self._trial.is_open_ended:
            return step == self._course.stop_step
        return step >= self._trial.last_step

    def _observe(self, step: int, exchange: Exchange) -> None:
        """Plan an open-ended trial from the events that the ranks have seen in this step.

        The first event of each kind makes the step a *point*, at which the folder is copied. An
        epoch that takes too long gets a *cut*, at which `--loops` ends it.
        """
        course = self._course
        own = sorted(PROGRESS.events), self._clock.monotonic()
        PROGRESS.events.clear()
        shared = exchange.share(own, tuple[list[str], float])
        events = {event for found, _ in shared for event in found}
        now_s = shared[0][1]
        if step <= self._trial.kill_step:
            self._began_s = self._epoch_began_s = now_s
            return

        if "epoch" in events:
            self._epoch_began_s = now_s
        if events - course.counts.keys():
            course.points.append(step)
        elif now_s - self._epoch_began_s > MAX_EPOCH_S:
            self._epoch_began_s = now_s
            course.cuts.append(step)
            PROGRESS.cuts.add(step)
        for event in events:
            course.counts[event] = course.counts.get(event, 0) + 1

        has_seen_all = all(course.counts.get(event, 0) >= NUM_EACH for event in EVENTS)
        is_enough = has_seen_all or now_s - self._began_s > MAX_TRAINING_S
        if is_enough and step >= self._trial.last_step:
            course.stop_step = step


def have_ranks_exited(trial: Trial) -> bool:
    """Return True if the trial has had ranks, and none of them is left. Call in another process."""
    try:
        with open(trial.ranks_file, "r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _notice_evaluations() -> None:
    set_mode = nn.Module.eval

    def noting_eval(module: nn.Module) -> Any:
        PROGRESS.events.add("evaluation")
        return set_mode(module)

    Patch(declared.TRIAL_EVALUATIONS, nn.Module, eval=noting_eval)
