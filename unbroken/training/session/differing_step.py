"""Find out why a repeated step differs from its first attempt, and stop if state was lost.

After a restart, `StepJournal` compares the steps that are computed again with their first results.
One difference proves little: the script may draw from an unseeded generator, or a kernel may not
repeat its bits. So the job runs an experiment, which costs at most two restarts:

    start 1   differs from the first attempt    restart from the same snapshot
    start 2   differs from start 1 too          that is noise: go on, as inexact
              equals start 1                    restart without shortcuts such as the fork server
    start 3   equals start 1                    the restore lacks something: stop

A start that agrees with the first attempt goes on, and nothing of the others is kept. After noise
has been found once, later resumes go on at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

from msgspec.structs import replace

from unbroken.core.journal.inexact import Finding, Halt
from unbroken.core.options.permissions import Permission
from unbroken.core.protocol.messages import Plan
from unbroken.core.restarts.step_down import SHORTCUTS
from unbroken.training.recomputed import Comparison
from unbroken.training.session.context import RunContext
from unbroken.training.session.decision import (
    can_start_again,
    end_start,
    refusal_error,
    restart_error,
)
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.stepped_down import allows_shortcuts
from unbroken.worker.suspects import report_suspect

_AGAIN = "Another start from step {step} will show whether the result differs by itself."
_REPEATED = "Two starts have had the same result, so some state is not restored."
NOISE_ADVICE = "Two starts differ from each other too, so it has unseeded draws or noisy kernels."


def finding_of(
    comparison: Comparison, step: int, plan: Plan, suspicions: Sequence[Finding]
) -> Finding:
    """Describe the difference, with its possible causes and the command that looks for others."""
    reason = f"step {step} was recomputed with a different {comparison.differing}"
    check = f"unbroken check --steps {2 * max(1, plan.step)}"
    if (attached := nearest_training()) is None:
        advice = f"Check that all state is passed to the run, or try `{check} SCRIPT`."
    else:
        advice = f"To find the cause, run `{check} {attached.attachment.arguments}`."
    needs = Permission.DATA if comparison.evidence == "batch" else Permission.LOST
    causes = [f"A possible cause: {one.reason}. {one.advice}".rstrip() for one in suspicions]
    return Finding.differed(reason, " ".join([*causes, advice]), needs)


def start_again(
    finding: Finding, context: RunContext, plan: Plan, *, is_repeated: bool
) -> NoReturn:
    """End this start, and give up what it has saved.

    Args:
        is_repeated: An earlier start from this snapshot has differed in the same way.
    """
    verdict = _REPEATED if is_repeated else _AGAIN.format(step=plan.step)
    error: Exception = refusal_error(
        replace(finding, advice=f"{verdict} {finding.advice}"), context, plan
    )
    if can_start_again(context):
        if not is_repeated:
            error = restart_error(finding, verdict)
        elif allows_shortcuts():
            report_suspect(error, SHORTCUTS, context.settings.directory, None)
    end_start(Halt(finding, discards=True), error, context)
