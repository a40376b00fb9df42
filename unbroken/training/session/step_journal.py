"""Journal the course of a generation: its start, each step, the pauses between steps, and its end.

After a resume, it also compares the repeated steps with their first attempts. If a job fails in
step 13 and resumes from step 10, `RecomputedSteps` compares steps 11 and 12. Step 13 is the
*interrupted* one, which each rank compares itself. `differing_step.py` acts on a difference.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from msgspec.structs import replace

from unbroken.core.codec.metrics import encode
from unbroken.core.errors import SaveWarning
from unbroken.core.interpreter.meter import METER
from unbroken.core.journal.events import (
    CLOSED,
    COMPARED,
    EVALUATION,
    METRICS,
    NOISY,
    OVERHEAD,
    ROUNDED,
    STARTED_FROM,
    Closed,
    Compared,
    Overhead,
    StartedFrom,
)
from unbroken.core.journal.inexact import Finding, is_inexact
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.log import logger
from unbroken.core.protocol.messages import Plan
from unbroken.state.environment import nondeterminism
from unbroken.store.tiers.choose import tier_at
from unbroken.training.progress import Applied
from unbroken.training.recomputed import Comparison, RecomputedSteps, has_found_noise
from unbroken.training.session.context import RunContext
from unbroken.training.session.decision import is_allowed, log_finding, require_allowed
from unbroken.training.session.differing_step import NOISE_ADVICE, finding_of, start_again
from unbroken.training.session.generation import Generation
from unbroken.training.session.journal_client import JournalClient
from unbroken.training.session.metrics import Metrics, MetricSinks
from unbroken.training.timing import EvaluationTimer, latest_moments, start_facts

OVERHEAD_INTERVAL_S = 60.0
MIN_OVERHEAD_S = 10.0
"""The training time before the first overhead event. A shorter one gives no useful share."""

NOT_CHECKED = (
    "No step could be compared with an earlier attempt. `unbroken check` tests "
    "whether this script resumes exactly."
)


class StepJournal:
    """Writes one generation's steps, events and metrics to the journal.

    Under the async and shadow policies, the ranks that survive a failure are *detached*: their
    generation has ended, and they keep their records in memory. They open a new one when a snapshot
    is due or replacements join. It starts at the newest checkpoint, and repeats the records since.

    Attributes:
        plan: The restore plan of the generation in progress. `continue_in` replaces it.
        may_round: The kernels may be nondeterministic.
        sinks: The targets of `log_to`. The checkpointer closes them.
    """

    def __init__(self, context: RunContext, generation: Generation) -> None:
        exchange = context.exchange
        self.plan = generation.plan
        self._context = context
        self._counters = generation.counters
        self._upgrade = generation.upgrade
        self._client = JournalClient(
            context.connections.link, self.plan, exchange.rank, exchange.world_size
        )
        # Any rank may become rank 0.
        self._client.keeps_backlog |= context.settings.policy.continues
        self._metrics = Metrics(warns=exchange.rank == 0)
        self.sinks = MetricSinks(context.settings, self.plan, exchange.rank)
        self._timer = EvaluationTimer(
            context.connections.watchdog.heartbeat, context.settings.clock.monotonic()
        )
        self._metered_from: tuple[float, float] | None = None
        self._early: tuple[float, float] | None = None
        self._overhead_due_s = MIN_OVERHEAD_S
        self._digest_parts = context.driver.digest_parts(generation)
        models = context.live.state.parts.models.values()
        self.may_round = bool(nondeterminism(context.settings.device, models))
        self._has_changes = bool(generation.differences) or context.config.allow_lossy
        self._is_inexact = False
        self._suspicions: list[Finding] = []
        self._applied: Applied | None = None
        self._agreeing: set[str] = set()
        self._recomputed: RecomputedSteps | None = None
        if context.exchange.rank == 0 and _must_repeat_steps(context, generation):
            self._recomputed = RecomputedSteps(
                tier_at(context.settings.directory),
                context.config.lineage,
                generation.plan,
                context.settings.clock,
                may_round=self.may_round,
            )

    def start(self) -> None:
        """Journal the startup. Call on all ranks.

        Raises Refused if the plan or an upgrade has lost state, unless the user has allowed that.
        """
        context = self._context
        plan = self.plan
        origin = plan.options.get("started_from")
        moments = latest_moments(context.moments, context.connections, context.settings.clock)
        source, max_steps = context.live.source, context.driver.max_steps
        self._client.start(
            moments, **start_facts(context.settings, source, max_steps, plan.options)
        )
        if plan.source == "fresh" and origin:
            facts: StartedFrom = {
                "taken": ", ".join(origin["taken"]),
                "source": origin["source"],
                "format": origin["format"],
                "source_step": str(origin["step"]),
                "root": origin["root"],
            }
            self.add_event(STARTED_FROM.record(plan.step, facts))
        for finding in filter(None, (plan.lost, self._upgrade)):
            require_allowed(finding, context, plan)
            self.found(finding)
            if context.exchange.rank == 0:
                log_finding(finding)

    def found(self, finding: Finding) -> None:
        """Journal a finding with which training goes on."""
        self._is_inexact |= finding.is_inexact
        if not finding.is_inexact:
            self._suspicions.append(finding)
        self.add_event(finding.record(self._counters.step))

    def stepped(self, attempt: int, applied: Applied, now_s: float) -> None:
        """Journal a step that all ranks applied."""
        context = self._context
        step = self._counters.step
        self._applied = applied

        # A checkpoint needs the step's record, but not its timing. A bug in either turns off only
        # its own part.
        context.recording.call(partial(self._time_step, now_s))
        context.saving.call(partial(self._client.step, step, attempt, applied, now_s))
        context.recording.call(partial(self._review_step, applied, now_s))

    def stepped_quietly(self, steps: Sequence[Applied], ends_s: Sequence[float]) -> None:
        """Like `stepped`, for the last steps together. None of them is a repeated one."""
        first = self._counters.step - len(steps) + 1
        self._context.recording.call(partial(self._time_quiet_steps, first, ends_s))
        self._context.saving.call(partial(self._client.quiet_steps, first, steps, ends_s))

    def compared_with_interrupted(self, of_ranks: Sequence[Comparison]) -> None:
        """Journal how the first step after a restart compares with its interrupted attempt."""
        if self._context.exchange.rank == 0:
            self._context.recording.call(partial(self._compare_interrupted, of_ranks))

    def in_one_message(self) -> AbstractContextManager[None]:
        """Send the block's steps and their events to the agent in one message."""
        return self._client.in_one_message()

    def end(self) -> None:
        """Record an orderly end, so that readers can tell it from a crash."""
        now_s = self._context.settings.clock.monotonic()
        facts: Closed = {"evaluation_s": self._timer.lap(now_s)}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", SaveWarning)  # the loss of the agent no longer matters
            self.add_event(CLOSED.record(self._counters.step, facts, at={"end": now_s}))

    # Events

    def add_event(self, event: EventRecord, *, with_step: bool = False) -> None:
        """Journal an event. With `with_step`, it is kept with its step even while detached."""
        self._client.add_event(event, with_step=with_step)

    # Metrics

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Add metrics for the step just completed."""
        self._context.recording.call(lambda: self._metrics.add(self._counters.step, metrics))

    def flush_metrics(self) -> None:
        """Journal the metrics of the step just completed, even if that must wait for the device."""
        self._context.recording.call(partial(self._send_metrics, wait=True))

    def report(self) -> None:
        """Journal the metrics that have arrived, and pass the committed ones to the sinks."""
        self._send_metrics(wait=False)
        self.sinks.committed(self._context.connections.link.committed)

    def _send_metrics(self, *, wait: bool) -> None:
        for step, values in self._metrics.take(self._counters.step, wait=wait):
            if self._client.keeps_backlog:  # this rank is rank 0, or may become it
                self._client.add_event(METRICS.record(step, encode(values)), with_step=True)

    # From one generation to the next

    @property
    def is_detached(self) -> bool:
        return self._client.is_muted

    def backlog(self) -> list[StepRecord | EventRecord]:
        """Return the records that no checkpoint is known to cover."""
        self.flush_metrics()
        return self._client.backlog

    def detach(self, backlog: list[StepRecord | EventRecord]) -> None:
        """Take over another journal's `backlog`, and keep all records until `continue_in`."""
        self._client.inherit(backlog)
        self._client.is_muted = True

    def continue_in(self, plan: Plan) -> None:
        """Repeat the backlog in a generation that has just been opened."""
        self.plan = plan
        self._client = self._client.continued(self._context.connections.link, plan)

    def _time_step(self, now_s: float) -> None:
        seconds = self._timer.lap(now_s)
        if seconds:
            self._client.write(EVALUATION.record(self._counters.step, {"seconds": seconds}))

    def _time_quiet_steps(self, first: int, ends_s: Sequence[float]) -> None:
        for number, seconds in self._timer.laps(ends_s):
            self._client.write_soon(EVALUATION.record(first + number, {"seconds": seconds}))

    def _review_step(self, applied: Applied, now_s: float) -> None:
        if self._recomputed is not None or self._counters.step == self.plan.step + 1:
            self._compare_recomputed(applied)
        if self._context.settings.is_followed:
            self._note_overhead(now_s)

    def _note_overhead(self, now_s: float) -> None:
        """Journal the time that unbroken has taken so far, at doubling gaps of up to a minute.

        Each event repeats the figures of the first one, as `early_seconds` and `early_of_s`.
        """
        spent_s = METER.total_s
        began_s, before_s = self._metered_from = self._metered_from or (now_s, spent_s)
        of_s = now_s - began_s
        if of_s < self._overhead_due_s:
            return
        self._overhead_due_s = of_s + min(of_s, OVERHEAD_INTERVAL_S)
        # The meter also has estimates for other threads, which may overlap with the hooks' time.
        seconds = min(spent_s - before_s, of_s)
        early_seconds, early_of_s = self._early = self._early or (seconds, of_s)
        facts: Overhead = {
            "seconds": seconds,
            "of_s": of_s,
            "early_seconds": early_seconds,
            "early_of_s": early_of_s,
        }
        self.add_event(OVERHEAD.record(self._counters.step, facts))

    def _compare_recomputed(self, applied: Applied) -> None:
        step, recomputed = self._counters.step, self._recomputed
        comparison = Comparison()
        if recomputed is not None:
            comparison = recomputed.compare(step, applied, self._digest_parts)
            if recomputed.rounded_step == step:
                self.add_event(ROUNDED.record(step, {}))
            self._journal_comparison(comparison, recomputed.generation)
        is_unchecked = comparison == Comparison() and not self.plan.interrupted
        is_first_step = self.plan.is_trained and step == self.plan.step + 1
        is_first_rank = self._context.exchange.rank == 0
        if is_unchecked and is_first_step and is_first_rank and self._digest_parts is not None:
            logger.info(NOT_CHECKED)

    def _compare_interrupted(self, of_ranks: Sequence[Comparison]) -> None:
        equal = {result for one in of_ranks for result in one.equal}
        close = {result for one in of_ranks for result in one.close}
        comparison = Comparison(equal=tuple(sorted(equal - close)), close=tuple(close))
        for rank, one in enumerate(of_ranks):
            if not one.differing:
                continue
            # The first attempt was never applied. If the job has been changed since, as to fix the
            # error, the step is meant to differ.
            if self._has_changes:
                return
            where = f" on rank {rank}" if len(of_ranks) > 1 else ""
            comparison = replace(one, differing=one.differing + where)
            break
        if comparison.close:
            self.add_event(ROUNDED.record(self._counters.step, {}))
        self._journal_comparison(comparison, self.plan.stored_generation)

    def _journal_comparison(self, comparison: Comparison, generation: int) -> None:
        """Act on a difference, or journal an agreement if it covers a new kind of result."""
        step = self._counters.step
        if comparison.differing:
            self._judge_difference(comparison)
        elif not self._agreeing.issuperset(comparison.equal + comparison.close):
            self._agreeing.update(comparison.equal, comparison.close)
            facts: Compared = {
                "generation": generation,
                "equal": list(comparison.equal),
                "close": list(comparison.close),
            }
            self.add_event(COMPARED.record(step, facts))

    def _judge_difference(self, comparison: Comparison) -> None:
        """A repeated step differs: go on as inexact, or end this start (`differing_step.py`)."""
        context, plan, step = self._context, self.plan, self._counters.step
        finding = finding_of(comparison, step, plan, self._suspicions)
        is_evidence = comparison.evidence and not self._may_differ(comparison)
        if is_evidence and not is_allowed(finding, context.config):
            if not self._is_noise(comparison):
                is_repeated = self._recomputed is not None and bool(self._recomputed.tried)
                start_again(finding, context, plan, is_repeated=is_repeated)
            self.add_event(NOISY.record(step, {}))
            finding = replace(finding, advice=NOISE_ADVICE)
        self.found(finding)
        log_finding(finding)

    def _may_differ(self, comparison: Comparison) -> bool:
        """Return True if something that is known and allowed explains the difference."""
        context = self._context
        if self._has_changes or self._is_inexact or context.relaunch.has_differences:
            return True
        # With moving buckets and more than two ranks, DDP may add the gradients in another order. A
        # `--compensate` other than "replay" may have approximated the first attempt.
        may_reorder = (
            self.plan.options.get("buckets") == "moving" and context.exchange.world_size > 2
        )
        is_approximate = context.settings.policy.compensate != "replay"
        return is_approximate or (may_reorder and comparison.evidence == "result")

    def _is_noise(self, comparison: Comparison) -> bool:
        """Return True if the job's results differ even between two starts from one snapshot."""
        context, recomputed = self._context, self._recomputed
        assert self._applied is not None
        if recomputed is not None and recomputed.tried:
            step = self._counters.step
            return recomputed.is_noise(step, self._applied, comparison, self._digest_parts)
        tier = tier_at(context.settings.directory)
        return has_found_noise(tier, context.config.lineage, self.plan)


def _must_repeat_steps(context: RunContext, generation: Generation) -> bool:
    """Return True if the generation computes steps again that the journal has, and should get the
    same results.
    """
    plan = generation.plan
    if plan.source == "fresh" or generation.handover is not None:
        return False
    # The restarts since the snapshot may have failed before their first step.
    if plan.last_step <= plan.step and plan.stored_generation >= plan.generation - 1:
        return False
    # A quantised checkpoint or another batch split must give other results.
    return not context.config.allow_lossy and not is_inexact(generation.differences)
