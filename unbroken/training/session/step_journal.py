"""Journal the course of a generation: its start, each step, the pauses between steps, and
its end.
"""

from __future__ import annotations

import warnings

from unbroken.core.errors import SaveWarning
from unbroken.core.events import CLOSED, DIVERGED, EVALUATION, STARTED_FROM, Closed, StartedFrom
from unbroken.core.inexact import is_inexact
from unbroken.core.log import logger
from unbroken.store.tiers.choose import tier_at
from unbroken.training.external_source import ExternalSource
from unbroken.training.progress import Applied
from unbroken.training.recomputed import PartedDigest, RecomputedSteps
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.saver import Saver
from unbroken.training.timing import EvaluationTimer, latest_moments, start_facts
from unbroken.worker.attach.trainings import nearest_training

NOT_CHECKED = (
    "No step is computed again, so state outside the script's Python objects is not checked. "
    "`unbroken check` tests it."
)


class StepJournal:
    """Writes into whichever journal the `Saver` has at the time."""

    def __init__(self, context: RunContext, generation: Generation, saver: Saver) -> None:
        self._context = context
        self._counters = generation.counters
        self._saver = saver
        self._timer = EvaluationTimer(context.watchdog.heartbeat, context.clock.monotonic())
        self._digest_parts = _digest_parts(context, generation)
        self._recomputed: RecomputedSteps | None = None
        if context.exchange.rank == 0 and _must_repeat_steps(context, generation):
            self._recomputed = RecomputedSteps(
                tier_at(context.directory), context.config.lineage, generation.plan, context.clock
            )

    def start(self) -> None:
        """Journal the startup. Call on all ranks."""
        plan = self._saver.plan
        journal = self._saver.journal
        origin = plan.options.get("started_from")
        journal.start(latest_moments(self._context), **start_facts(self._context, origin))
        if plan.source == "fresh" and origin:
            facts: StartedFrom = {
                "taken": ", ".join(origin["taken"]),
                "source": origin["source"],
                "format": origin["format"],
                "source_step": str(origin["step"]),
                "root": origin["root"],
            }
            journal.event(STARTED_FROM.record(0, facts))

    def stepped(self, attempt: int, applied: Applied, now_s: float) -> None:
        """Journal a step that all ranks applied.

        Raises Refused if a step of `unbroken materialize` differs from its record.
        """
        context = self._context
        saver = self._saver
        step = self._counters.step
        if saver.replay is not None:
            saver.replay.stepped(step, applied, context.exchange.world_size)

        # A checkpoint needs the step's record, but not its timing. A bug in either turns off only
        # its own part.
        context.recording.call(lambda: self._time_step(now_s))
        context.saving.call(lambda: saver.journal.step(step, attempt, applied, now_s))
        saver.schedule.step_done()
        context.recording.call(lambda: self._compare_recomputed(applied))

    def end(self) -> None:
        """Record an orderly end, so that readers can tell it from a crash."""
        now_s = self._context.clock.monotonic()
        facts: Closed = {"evaluation_s": self._timer.lap(now_s)}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", SaveWarning)  # the loss of the agent no longer matters
            self._saver.journal.write(CLOSED.record(self._counters.step, facts, at={"end": now_s}))

    def _time_step(self, now_s: float) -> None:
        self._saver.tuner.timings.ends_s.append(now_s)
        seconds = self._timer.lap(now_s)
        if seconds:
            self._saver.journal.write(EVALUATION.record(self._counters.step, {"seconds": seconds}))

    def _compare_recomputed(self, applied: Applied) -> None:
        if self._recomputed is None:
            is_first_step = 1 < self._counters.step == self._saver.plan.step + 1
            if (
                is_first_step
                and self._digest_parts is not None
                and self._context.exchange.rank == 0
            ):
                logger.info(NOT_CHECKED)
            return
        difference = self._recomputed.compare(self._counters.step, applied, self._digest_parts)
        if not difference:
            return
        self._saver.journal.event(DIVERGED.record(self._counters.step, {"reason": difference}))
        steps = 2 * max(1, self._saver.plan.step)
        attached = nearest_training()
        if attached is None:
            advice = (
                "Check that all state is passed to the run, or try `unbroken check --steps "
                f"{steps} SCRIPT`"
            )
        else:
            advice = (
                f"To tell which, run `unbroken check --steps {steps} "
                f"{attached.attachment.arguments}`"
            )
        logger.warning(
            f"WARNING: {difference}. Some state is not saved, the script has changed, or kernels "
            f"are nondeterministic. {advice}"
        )


def _digest_parts(context: RunContext, generation: Generation) -> list[str] | None:
    """See `RecomputedSteps.compare`.

    The first release of `--loops` stored no names, and its digests cannot be compared.
    """
    if (
        not isinstance(context.source, ExternalSource)
        or context.source.facts().get("loader") != "loops"
    ):
        return None
    return str(generation.loader_state.get(PartedDigest.NAMES, "")).splitlines()


def _must_repeat_steps(context: RunContext, generation: Generation) -> bool:
    """Return True if the generation computes steps again that the journal has, and should get the
    same results.
    """
    plan = generation.plan
    if plan.source == "fresh" or plan.last_step <= plan.step:
        return False
    # A quantised checkpoint or another batch split must give other ones.
    return not context.config.allow_lossy and not is_inexact(generation.differences)
