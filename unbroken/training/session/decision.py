"""Decide whether training may go on when a resume is known to be inexact (I37).

For example, a scheduler's `load_state_dict` raises. The restore reports the lost state as a
`Finding`. Without `UNBROKEN_IF_CHANGED=lost`, the rank that has found it ends the job before the
first update. The snapshots stay, so a launch with a repaired script resumes exactly. If a recent
checkpoint does not have the problem, the job restarts from there instead (`older_checkpoints.py`).

`core/journal/inexact.py` lists the kinds of findings. Those of every driver come here.
"""

from __future__ import annotations

from typing import NoReturn

from unbroken.core.errors import Refused, StepLost
from unbroken.core.journal.events import HALTED
from unbroken.core.journal.inexact import INEXACT_RESUME, Finding, Halt
from unbroken.core.log import logger
from unbroken.core.options.permissions import allowing
from unbroken.core.protocol.messages import Plan
from unbroken.training.config import RunConfig
from unbroken.training.session.context import RunContext
from unbroken.training.session.journal_client import MAX_FACT_CHARS
from unbroken.training.session.older_checkpoints import LacksLoss, step_without_loss
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.exits import uncatchable
from unbroken.worker.link import Ask, tell

_STOPPED = (
    "{directory} cannot be resumed exactly from step {step}: {reason}. {advice}The run keeps its "
    "snapshots. To train on all the same, set {allowing}"
)


def is_allowed(finding: Finding, config: RunConfig) -> bool:
    """Return True if training may go on despite the finding.

    A trial of `unbroken check` and a replay always go on, because they exist to show the effect.
    """
    return config.is_rehearsal or finding.needs is None or finding.needs in config.permissions


def require_allowed(
    finding: Finding,
    context: RunContext,
    plan: Plan,
    cause: Exception | None = None,
    lacks_loss: LacksLoss | None = None,
) -> None:
    """End this start unless training may go on. Any rank may call it alone, once the run is open.

    Raises:
        StepLost: The next start goes back to a checkpoint for which `lacks_loss` is true.
        Refused: There is none.
    """
    if is_allowed(finding, context.config):
        return
    step = None
    if lacks_loss is not None and can_start_again(context):
        step = step_without_loss(context, plan.step, lacks_loss)
    if step is not None:
        restart = restart_error(finding, f"A restart goes back to step {step}.")
        end_start(Halt(finding, discards=True, back_to=step), restart, context)
    error = refusal_error(finding, context, plan)
    error.__cause__ = cause
    end_start(Halt(finding), error, context)


def can_start_again(context: RunContext) -> bool:
    """Return True if a launcher restarts all ranks when one of them raises StepLost."""
    # Under a policy that continues, the other ranks would train on without this one.
    return tell(Ask()) is not None and not context.settings.policy.continues


def restart_error(finding: Finding, plan: str) -> StepLost:
    """Return the error that asks for a restart. `plan` is a sentence on what that will do."""
    error = StepLost(f"{finding.reason}. {plan}")
    error.__cause__ = ValueError(finding.reason)  # with a cause, no traceback is printed
    return error


def refusal_error(finding: Finding, context: RunContext, plan: Plan) -> Refused:
    """Return the error that names the problem, and the `if_changed` value that allows it."""
    assert finding.needs is not None
    return Refused(
        _STOPPED.format(
            directory=context.settings.directory,
            step=plan.step,
            reason=finding.reason,
            advice=f"{finding.advice} " if finding.advice else "",
            allowing=allowing(finding.needs),
        )
    )


def end_start(halt: Halt, error: Exception, context: RunContext) -> NoReturn:
    """Journal the halt, and raise the error. An attached script cannot catch it."""
    send_event(context, HALTED.name, halt.facts)
    with uncatchable(has_trained(), context.leave):
        raise error


def send_event(context: RunContext, name: str, facts: dict[str, str]) -> None:
    """Journal an event from any rank, through its node's agent."""
    cut = {key: text[:MAX_FACT_CHARS] for key, text in facts.items()}
    context.connections.link.send_note(name, cut)


def warn_of(finding: Finding, lead: str = "") -> None:
    """Warn of a finding that rests on a fact: a comparison that differed, or a known change.

    A suspicion is not printed. The journal has it, for `report` and `certify`. Use this function
    also before a failure, for a loss that would stop a restart.
    """
    if finding.is_inexact:
        logger.warning(f"{lead}{finding.reason}. {finding.advice}".rstrip())


def log_finding(finding: Finding, rank: int = 0) -> None:
    """Tell the user of a finding with which a resume goes on, unless nothing has shown it."""
    where = f" on rank {rank}" if rank else ""
    warn_of(finding, f"{INEXACT_RESUME}{where}: ")
    if finding.is_seen:
        logger.info(f"This resume is not verified{where}: {finding.reason}. {finding.advice}")
