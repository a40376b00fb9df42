"""Load the option `start_from`, a checkpoint from elsewhere, as a new run's initial state.

`Stages.load` calls this on all ranks. A run that has a snapshot resumes from that instead.
"""

from __future__ import annotations

from functools import partial

from msgspec import structs

from unbroken.checkpoint.importing.footprint import reader_bytes
from unbroken.checkpoint.importing.live import StartReport, start_from
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import FIRST_STEP, first_step_of
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Plan
from unbroken.state.training_state import TrainingState
from unbroken.state.walks import changing
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.together import within_memory
from unbroken.training.session.restore import Restorer


@changing()
def take_over(
    restorer: Restorer, plan: Plan, spec: StartFrom, clock: Clock, *, is_first: bool
) -> Plan:
    """Load `start_from` into a new run, and return the plan with its origin.

    An existing run only gets a note that it is ignored.
    """
    if plan.source != "fresh":
        ignored = (
            f"start_from={spec.source} is not used: the run exists and resumes from its own step "
            f"{plan.step}"
        )
        restorer.notes += (ignored,) if is_first else ()
        return plan
    report = load_source(restorer.exchange, restorer.state, spec, clock)
    restorer.origin = report.facts()
    restorer.notes += tuple(report.lines())
    options = plan.options | {"started_from": restorer.origin}
    is_new = "started_from" not in plan.options
    if is_new and spec.goes_on and report.format == "huggingface":  # the Trainer counts on
        options[FIRST_STEP] = report.step or 0
    return structs.replace(plan, step=first_step_of(options), options=options)


def load_source(
    exchange: Exchange, state: TrainingState, spec: StartFrom, clock: Clock
) -> StartReport:
    """Load a source on as many ranks at once as fit into their host's memory. Call on all ranks.

    A rank of a sharded model reads only its shards, and so sees only their damage. If one finds
    any, all try an older checkpoint.
    """
    need_bytes = 0 if state.is_sharded else reader_bytes(spec.source)
    # After a failed read, only the checkpoints before the step `below` are tried.
    below: int | None = None
    passed: list[str] = []
    attempt = 0
    while True:
        attempt += 1
        load = partial(start_from, state, spec, exchange.rank, lazy=state.is_sharded, below=below)
        try:
            report = within_memory(exchange, load, need_bytes, clock, name=str(attempt))
        except NoCheckpoint as error:
            if not passed:
                raise
            raise NoCheckpoint(
                f"{spec.source}: no usable checkpoint:\n  " + "\n  ".join(passed)
            ) from error
        found = exchange.share((report.step or 0, report.damage), tuple[int, str])
        steps = {step for step, _ in found}
        # The source run has committed between two ranks' reads, so all retry with the older step.
        if report.format == "unbroken" and len(steps) > 1:
            below = min(steps) + 1
        elif damage := next((text for _, text in found if text), ""):
            passed.append(f"step {report.step}: {damage}")
            below = report.step
        else:
            return structs.replace(
                report, notes=[*report.notes, *(f"passed over: {text}" for text in passed)]
            )
