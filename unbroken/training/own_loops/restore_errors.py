"""Tell whether an error comes from unbroken's restore or from the script (invariant I33).

A restore consists of named *parts*, such as one callback's state or the loader's position. If the
script fails right after a restart, at a step that an earlier start has passed, a part may be the
cause. That part is reported to the launcher as the *suspect*, and a later start may do without it.
`core/restarts/step_down.py` describes what the launcher does.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.core.restarts.step_down import StepDown
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.training.own_loops.findings import ResumeFindings
from unbroken.training.session.session import Session
from unbroken.worker import suspects
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.exits import exit_at_once
from unbroken.worker.stepped_down import step_downs


class RestoreErrors:
    """Runs each part of a restore (as the `PartRunner`), and judges the error that ends the loop.

    Args:
        directory: The run folder.
        if_unprotected: The option of that name.
        findings: Hears of each part that has failed, or is left out.

    Attributes:
        at_work: The part that the script's own code is carrying out, if any. For example, a loader
            moves to its position in the script's next fetch, which is outside any call of `run`.
        is_untried: Returns True while some code of the script has yet to meet restored values that
            were chosen by a guess. Otherwise a restore is trusted after its first new step.
    """

    def __init__(self, directory: str, if_unprotected: str, findings: ResumeFindings) -> None:
        self.at_work: StepDown | None = None
        self.is_untried: Callable[[], bool] = lambda: False
        self._directory = directory
        self._if_unprotected = if_unprotected
        self._findings = findings
        self._left_out = set(step_downs())
        self._has_lost_values = False
        self._last_reread_step = 0
        """Up to this step, the loop gets samples that an earlier start has trained on."""

    def note_missing_hooks(self) -> None:
        """Call after a restore. It may have depended on a hook that the job runs without."""
        for part in self._left_out:
            if part.level == "hook":
                self._findings.add(Finding.suspected(f"{part.subject} was left out after an error"))

    def is_left_out(self, part: StepDown) -> bool:
        """Return True if this start does without the part."""
        # After a value was lost, a check that compares the state with the snapshot could only fail.
        return part in self._left_out or (part.level == "check" and self._has_lost_values)

    def run(self, part: StepDown, action: Callable[[], object]) -> bool:
        """Call `action` unless the part is left out. Returns True if it has succeeded.

        Raises:
            Refused: A value is lost, and the user has not allowed that.
        """
        if self.is_left_out(part):
            return False
        try:
            action()
        except Exception as error:
            if suspects.is_reported(error) or not suspects.may_be_ours(error):
                raise
            if part.level in ("value", "check"):
                self._has_lost_values = True
                reason = f"{part.subject} has failed ({describe(error)})"
                self._findings.add(Finding.lost(reason), cause=error)
                return False
            self._report(error, part)
            if has_trained():  # an attached script must not catch this error (I28)
                exit_at_once(error)
            raise
        return True

    def begin_epoch_again(self, data: StepDown, session: Session, num_steps: float) -> None:
        """Record that the data of the epoch's first steps is read a second time."""
        counters = session.counters
        self._last_reread_step = counters.step + math.floor(num_steps)
        num_samples = round(
            num_steps * counters.samples / max(1, counters.applied + counters.skipped)
        )
        what = f"about {num_samples:,} samples" if num_samples else f"{num_steps:g} steps"
        reason = f"{data.name} is read from the start of the epoch, which repeats {what}"
        self._findings.add(Finding.lost(reason, needs=Permission.DATA))

    def judge(self, error: BaseException, session: Session, completed: int) -> None:
        """Report the suspect of an error that ends the loop, or record it as the script's.

        No step is skipped for an error that has a suspect. `completed` counts the finished steps.
        """
        if not isinstance(error, Exception) or isinstance(error, UnbrokenError):
            return
        bad_steps, step = session.context.bad_steps, completed + 1
        with OptionalPart("the search for the cause of this error").guard():
            suspects.suspect_by_traceback(
                error, self._directory, self._if_unprotected, at_work=self.at_work
            )
            is_doubted = self._may_be_from_restore(error, session, completed)
            if is_doubted and not bad_steps.is_error_recorded(step, error):
                part = self.at_work or suspects.whole_run(self._directory)
                self._report(error, part, guessed_step=step)
            if suspects.is_reported(error):
                bad_steps.computing = 0
            elif kind_of_exception(error) in ("script", "data"):
                bad_steps.record_script_error(step, error)

    def _may_be_from_restore(self, error: Exception, session: Session, completed: int) -> bool:
        """Return True if the error comes so soon after a resume that the restore is suspect.

        That is during the steps that an earlier start has passed, in the first step after the
        restore, and while the restore `is_untried`.
        """
        plan = session.generation.plan
        # Our own search for the origin of a NaN raises FloatingPointError.
        if not plan.is_trained or isinstance(error, FloatingPointError):
            return False
        is_repeated = completed < max(plan.last_step, self._last_reread_step)
        is_new = is_repeated or completed <= plan.step or self.is_untried()
        if not is_new or not suspects.may_be_ours(error):
            return False
        if is_repeated or self.at_work is not None:
            return True  # an earlier start has got past this point
        if completed > plan.step and suspects.is_raised_by_script(error):
            return False  # the restored state has trained, and may be why the script stops
        # After the first step, an error inside a step may as well come from a bad batch.
        is_computing = bool(session.context.bad_steps.computing)
        may_be_batch = completed > plan.step and is_computing and not isinstance(error, NameError)
        return kind_of_exception(error) == "script" and not may_be_batch

    def _report(self, error: Exception, part: StepDown, guessed_step: int | None = None) -> None:
        suspects.report_suspect(
            error, part, self._directory, self._if_unprotected, guessed_step=guessed_step
        )
