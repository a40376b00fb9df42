"""`unbroken check`: find out in a few steps whether a script resumes to the same bits.

The script trains in a scratch folder, which is copied half-way. New processes resume from the copy.
If their results differ, a second resume starts from the same copy. Lost state gives the same wrong
result twice, and nondeterminism does not. `check_noise.py` handles a job with both. Each execution
of the script is a *trial*, and the uninterrupted one is called `whole`.

An attached program is resumed with its launch record, among the files that the uninterrupted run
has left, as after a failure in its last step. It must then leave the same files.

A script that saves through `Store` or DCP chooses its own steps, so the check resumes from one of
those and compares the next.

An argument `folder` names one of those folders, or is "" if the script has opened a run instead.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.checkpoint.archive import open as open_run
from unbroken.checkpoint.certificate.history import read_history
from unbroken.checkpoint.certificate.resumes import Resume, Verdict, judge_resumes, repeated_steps
from unbroken.checkpoint.writer import CheckpointWriter
from unbroken.core.errors import CheckFailed
from unbroken.core.launch.trial import TRIAL, Course, Trial
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.logs.ending import is_finished, last_events
from unbroken.store.paths import RUN
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.check_files import Contents, different_files, read_contents
from unbroken.training.check_noise import beyond_noise
from unbroken.training.own_loops.held.trial import first_held_difference
from unbroken.training.session.trial_course import have_ranks_exited
from unbroken.worker.job_files.check import ChangedFiles, NeedsPrivileges, traced

DEFAULT_STEPS = 8
MAX_NAMED = 8
OUTPUT_TAIL_CHARS = 3000
POLL_S = 0.1
PARENT_WAIT_S = 10.0
"""How long a command may go on after its ranks have saved the trial's last step and exited."""
FAILED_PARENT_WAIT_S = 60.0
"""The same limit if the ranks have exited by themselves. The launcher may still be diagnosing."""

USAGE_EXIT_CODE = 2

REFUSED = "the command has exited with code 2, as for a wrong argument"
FAILED_WITHOUT_RESTART = (
    "the job has failed before any restart. If the plain command gets past this point, the error "
    "is unbroken's"
)
FAILED_IN_OUR_RESTORE = (
    "unbroken could not resume the job from step {step}. The script has passed the same steps "
    "without a restart, so the error follows from the restore"
)
FAILED_AFTER_RESTART = (
    "the resume from step {step} has failed, in unbroken's restore or in the script's code for a "
    "resume. The same steps have passed without a restart"
)

NOT_SAVED = (
    "the script saved nothing: add unbroken.follow(), unbroken.Run or an UnbrokenCallback, or pass "
    "--attach"
)
NOT_PROTECTED = (
    "the script saved nothing, because no training was attached. `unbroken run` says at the first "
    "step what is missing"
)

_NO_TRACKERS = {
    "WANDB_MODE": "disabled",
    "SWANLAB_MODE": "disabled",
    "COMET_MODE": "DISABLED",
    "DISABLE_MLFLOW_INTEGRATION": "TRUE",
}
_CAUSES_FIRST = ("/rng", "/extras", "/held", "/scheduler", "/model/buffers", "/model")
"""Weights and optimizer state differ whatever the cause is, so other variables say more."""


class CheckResult(Struct, frozen=True, kw_only=True):
    """The outcome of `check`.

    Attributes:
        step: The first step that differs, or None.
        variables: The first things that differ: "batch", "loss" and names of variables.
        carried: For lost state, the script's own variables that seem to carry data between
            iterations, and are not saved.
        files: The program's own files that differ.
        crossed: Which of "epoch", "evaluation" and "save" were seen in the compared steps.
        resume: As in a certificate. It is "not verified" if the compared steps are equal although
            some state may matter later, and with nondeterministic results.
        reasons: What the resumed processes have found, as in their certificate.
    """

    verdict: Literal["exact", "lost-state", "nondeterministic"]
    resumed_from: int
    last_step: int
    step: int | None = None
    variables: list[str] = []
    carried: list[str] = []
    files: list[str] = []
    crossed: list[str] = []
    resume: Verdict = "verified"
    reasons: list[str] = []


def has_attach_flag(command: Sequence[str]) -> bool:
    return any(word.partition("=")[0] == "--attach" for word in command)


def check(
    command: Sequence[str],
    steps: int | None,
    say: Callable[[str], None],
    scratch: str | None = None,
) -> CheckResult:
    """Compare `steps` uninterrupted steps with a resume from their middle.

    Args:
        command: The arguments of `unbroken run`: launcher flags, the script and its arguments.
        steps: How many steps to train. With None, an attached job is open-ended: it trains on, for
            a limited time, to include the end of an epoch, an evaluation and a save.
        say: Receives progress messages.
        scratch: Where to create the temporary folders. They need room for about eleven checkpoints.

    Raises:
        CheckFailed: The script failed, saved nothing, or ended too early.
        Refused: An attached program's files cannot be protected.
    """
    try:
        return _check(command, steps, say, scratch, needs_privileges=False)
    except NeedsPrivileges as program:
        say(f"starting again, in a slower way that lets the setuid program {program} work")
    return _check(command, steps, say, scratch, needs_privileges=True)


def _check(
    command: Sequence[str],
    steps: int | None,
    say: Callable[[str], None],
    scratch: str | None,
    *,
    needs_privileges: bool,
) -> CheckResult:
    is_attached = has_attach_flag(command)
    is_open_ended = is_attached and steps is None
    steps = steps or DEFAULT_STEPS
    with tempfile.TemporaryDirectory(
        prefix="unbroken-check-", dir=scratch, ignore_cleanup_errors=True
    ) as name:
        root = os.path.abspath(name)
        whole = Trial(
            directory=os.path.join(root, "whole"),
            kill_step=steps // 2,
            last_step=steps,
            is_open_ended=is_open_ended,
            # Outside `root`, so that the copies outlast an error in putting them back.
            files=f"{root}.files" if is_attached else "",
            needs_privileges=needs_privileges,
        )
        trials = _Trials(command, replace(whole, copies=(whole.copy_at(whole.kill_step),)), say)
        if not is_attached:
            return trials.run()
        os.mkdir(whole.files, 0o700)
        try:
            return trials.run()
        finally:
            ChangedFiles(whole.files).put_back(keeps_caches=trials.num_resumes > 0, say=say)


class _Trials:
    """The uninterrupted run, and the resumes that are compared with it."""

    def __init__(self, command: Sequence[str], whole: Trial, say: Callable[[str], None]) -> None:
        self.num_resumes = 0
        self._command = command
        self._whole = self._newest = whole
        self._say = say
        self._course = Course()

    def run(self) -> CheckResult:
        whole = self._whole
        self._train_whole()
        folder = max(_folders(whole), key=lambda name: len(_saved(whole, name)), default=None)
        if folder is None:
            raise CheckFailed(NOT_PROTECTED if whole.files else NOT_SAVED)
        self._folder = folder
        middle, self._last = _span(whole, folder)
        if whole.is_open_ended:
            self._course = msgspec.json.decode(Path(whole.course_file).read_bytes(), type=Course)

        # The later point comes first, because a resume rewrites the logs from its step on.
        later = [step for step in self._course.points if step < self._last][-1:]
        contents = self._contents()
        noisy = None
        reasons: list[str] = []
        for step in (*later, middle):
            result = self._judge(step, contents)
            if result.verdict == "lost-state":
                return replace(result, resume="inexact")
            if result.verdict == "nondeterministic":
                noisy = result
            reasons += [reason for reason in result.reasons if reason not in reasons]
        verdict: Verdict = "not verified" if noisy or reasons else "verified"
        return replace(noisy or result, resume=verdict, reasons=reasons)

    def _train_whole(self) -> None:
        whole = self._whole
        length = "for up to 2 minutes" if whole.is_open_ended else f"{whole.last_step} steps"
        self._say(f"training {length} without interruption")

        def is_enough(saved: list[int]) -> bool:
            has_middle = any(whole.kill_step <= step for step in saved[:-1])
            return has_middle and saved[-1] >= whole.last_step

        _train(self._command, whole, is_enough)

    def _judge(self, middle: int, expected: Contents) -> CheckResult:
        """Resume from step `middle`, twice if necessary, and compare with the uninterrupted run.

        `expected` has the contents of the program's own files after that run.
        """
        whole = self._whole
        self._say(f"resuming from step {middle} in new processes")
        first = self._resume(middle)
        contents = self._contents()
        step, variables = self._compare(first, whole)
        own = None if self._folder else _certified_resume(first)
        result = CheckResult(
            verdict="exact",
            resumed_from=middle,
            last_step=self._last,
            step=step,
            variables=variables,
            crossed=sorted(self._course.counts),
            reasons=[] if own is None else own.reasons,
        )
        if step is None and own is not None and own.verdict == "inexact":
            return replace(result, verdict="lost-state")
        if step is None and not different_files(expected, contents):
            return result

        self._say("the results differ: resuming once more, to tell lost state from nondeterminism")
        second = self._resume(middle)
        unsaved = _unsaved(whole, first)
        if self._compare(first, second)[0] is not None:
            folders = (_path(trial, self._folder) for trial in (whole, first, second))
            lost_step, parts = beyond_noise(*folders, middle=middle)
            if lost_step is None:
                return replace(result, verdict="nondeterministic")
            return replace(
                result, verdict="lost-state", step=lost_step, variables=parts, carried=unsaved
            )
        files = different_files(expected, contents, self._contents())[:MAX_NAMED]
        if step is None and not files:
            return result
        listed = Path(whole.carried_file)
        carried = listed.read_text(encoding="utf-8").split()[:MAX_NAMED] if listed.exists() else []
        return replace(result, verdict="lost-state", carried=unsaved or carried, files=files)

    def _resume(self, step: int) -> Trial:
        """Run the script from a copy of the folder as it was after `step`."""
        whole, folder = self._whole, self._folder
        last_step = self._last if folder else whole.last_step
        if whole.is_open_ended:
            last_step = self._course.stop_step or self._last + 1
        trial = Trial(
            directory=str(Path(whole.directory).with_name(f"resumed-{self.num_resumes}")),
            kill_step=step,
            last_step=last_step,
            cuts=tuple(self._course.cuts),
            files=whole.files,
            needs_privileges=whole.needs_privileges,
        )
        if folder:
            _copy_stores(whole, trial)
        else:
            shutil.copytree(whole.copy_at(step), trial.directory)
            if (record := Path(self._newest.directory, ".launch")).exists():
                record.rename(Path(trial.directory, record.name))
        _train(self._command, trial, lambda _: max(_saved(trial, folder), default=0) >= self._last)
        self._newest = trial
        self.num_resumes += 1
        return trial

    def _compare(self, one: Trial, other: Trial) -> tuple[int | None, list[str]]:
        """Return the first step at which two trials differ, or None, and what differs in it."""
        compared = range(one.kill_step + 1, one.last_step + 1)
        paths = _path(one, self._folder), _path(other, self._folder)
        step, variables = _first_difference(*paths, compared)
        held_step, held = first_held_difference(one, other, compared)
        if held_step is None or (step is not None and step < held_step):
            return step, variables
        return held_step, [*held, *(variables if step == held_step else ())][:MAX_NAMED]

    def _contents(self) -> Contents:
        changes = ChangedFiles(self._whole.files).changes() if self._whole.files else {}
        return read_contents(path for path, change in changes.items() if change.is_compared)


def _certified_resume(trial: Trial) -> Resume | None:
    """Return what `unbroken certify` says of the trial's resume, without reading its tensors."""
    repository = Repository.open(DiskTier(trial.directory))
    history = read_history(repository, None)
    resumes = judge_resumes(history, list(repeated_steps(history)), repository.facts.options)
    return resumes[-1] if resumes else None


def _unsaved(*trials: Trial) -> list[str]:
    paths = [Path(trial.unsaved_file) for trial in trials]
    return sorted(
        {
            name
            for path in paths
            if path.exists()
            for name in path.read_text(encoding="utf-8").splitlines()
        }
    )[:MAX_NAMED]


def _train(command: Sequence[str], trial: Trial, is_enough: Callable[[list[int]], bool]) -> None:
    """Run the script for one trial.

    A script that has opened a run stops by itself. One that saves through `Store` or DCP is stopped
    once `is_enough` accepts the saved steps of one of its folders. A parent that outlives its ranks
    is stopped too, as when it waits on a pipe for the result of a finished training.
    """
    environment = os.environ | _NO_TRACKERS | {TRIAL: msgspec.json.encode(trial).decode()}
    with tempfile.TemporaryFile("w+", errors="replace") as errors:
        launch = [
            sys.executable,
            "-m",
            "unbroken",
            "run",
            "--standalone",
            "--max-restarts",
            "0",
            *command,
        ]
        process = subprocess.Popen(
            traced(launch) if trial.files else launch,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
        )
        clock = SystemClock()
        ranks_seen_s = clock.monotonic()
        is_left_waiting = False
        try:
            while process.poll() is None and not is_left_waiting:
                if any(
                    is_enough(saved)
                    for name in _folders(trial)
                    if name and (saved := _saved(trial, name))
                ):
                    return
                clock.sleep(POLL_S)
                if not have_ranks_exited(trial):
                    ranks_seen_s = clock.monotonic()
                limit_s = PARENT_WAIT_S if Path(trial.end_file).exists() else FAILED_PARENT_WAIT_S
                is_left_waiting = clock.monotonic() - ranks_seen_s > limit_s
        finally:
            process.terminate()
            code = process.wait()
        if trial.files:
            ChangedFiles(trial.files).raise_if_ended(trial)
        has_failed = not _has_finished(trial) if is_left_waiting else bool(code)
        # After the last step, a parent may fail because we have ended its ranks.
        if has_failed and not Path(trial.end_file).exists():
            errors.seek(0)
            tail = errors.read()[-OUTPUT_TAIL_CHARS:]
            raise CheckFailed(f"{_describe_failure(trial, code)}:\n{tail}")


def _has_finished(trial: Trial) -> bool:
    """Return True if the training has reached its own end."""
    if not _saved(trial, ""):
        return False
    run = Repository.open(DiskTier(trial.directory))
    return is_finished(last_events(run.tier, run.lineage, run.log.state.generations))


def _describe_failure(trial: Trial, exit_code: int) -> str:
    """Return the message for a failed trial. Only the uninterrupted trial has `copies`.

    An attached script has no code for our resume, so a failed resume is then blamed on unbroken.
    """
    if trial.copies:
        return REFUSED if exit_code == USAGE_EXIT_CODE else FAILED_WITHOUT_RESTART
    text = FAILED_IN_OUR_RESTORE if trial.files else FAILED_AFTER_RESTART
    return text.format(step=trial.kill_step)


def _folders(trial: Trial) -> list[str]:
    """Return [""] if the script has opened a run.

    Otherwise return the names of the folders that `Store` or DCP has written.
    """
    return (
        [""]
        if Path(trial.directory).exists()
        else sorted(path.name for path in Path(trial.stores).glob("*"))
    )


def _path(trial: Trial, folder: str) -> str:
    return os.path.join(trial.stores, folder) if folder else trial.directory


def _saved(trial: Trial, folder: str) -> list[int]:
    """Return the committed steps of a folder in ascending order."""
    path = _path(trial, folder)
    return (
        [commit.step for commit in Repository.open(DiskTier(path)).visible()]
        if Path(path, RUN).exists()
        else []
    )


def _span(whole: Trial, folder: str) -> tuple[int, int]:
    """Return the step to resume from and the last one to compare.

    With `Store` and DCP, these are steps that the script has saved.
    """
    saved = _saved(whole, folder)
    if not folder:
        if (last := max(saved, default=0)) <= whole.kill_step:
            raise CheckFailed(
                f"the script ended after {last} steps, before it could be interrupted: pass a "
                "smaller --steps"
            )
        return whole.kill_step, last
    if len(saved) < 2:
        raise CheckFailed(
            f"the script saved only the steps {saved}, and the check needs two: let it save more "
            "often"
        )
    middle = next((step for step in saved[:-1] if step >= whole.kill_step), saved[-2])
    return middle, next(
        (step for step in saved if step > middle and step >= whole.last_step), saved[-1]
    )


def _copy_stores(whole: Trial, trial: Trial) -> None:
    """Copy the folders of `Store` and DCP, and roll the copies back to the step at which the trial
    resumes.
    """
    for folder in _folders(whole):
        if kept := [step for step in _saved(whole, folder) if step <= trial.kill_step]:
            tier = DiskTier(
                shutil.copytree(
                    _path(whole, folder), _path(trial, folder), ignore=shutil.ignore_patterns(".*")
                )
            )
            kind = str(Repository.open(tier).facts.options["writer"])
            writer = CheckpointWriter.open(tier, SystemClock(), SystemNonces(), kind=kind)
            try:
                writer.prepare(
                    kept[-1],
                    next(
                        commit for commit in writer.repository.visible() if commit.step == kept[-1]
                    ),
                    "",
                )
            finally:
                writer.release()


def _first_difference(one: str, other: str, steps: range) -> tuple[int | None, list[str]]:
    a, b = open_run(one), open_run(other)
    steps_a, steps_b = (
        {checkpoint.step for checkpoint in run.steps() if checkpoint.step in steps}
        for run in (a, b)
    )
    for step in sorted(steps_a & steps_b):
        diff = a.diff(b, step, step)
        journal = {
            name: at
            for name, at in (("batch", diff.journal.samples), ("loss", diff.journal.losses))
            if at is not None
        }
        if journal or diff.roots[0] != diff.roots[1]:
            names = {
                found.name
                for found in diff.differences
                if found.role == "restored" and not found.name.startswith("/loader")
            }
            ordered = sorted(
                names,
                key=lambda name: ([not name.startswith(prefix) for prefix in _CAUSES_FIRST], name),
            )
            return min([step, *journal.values()]), [*journal, *ordered][:MAX_NAMED]
    ends = max(steps_a, default=steps.start), max(steps_b, default=steps.start)
    is_same = ends[0] == ends[1] and bool(steps_a) == bool(steps_b)
    return (None, []) if is_same else (min(ends), ["the number of steps"])
