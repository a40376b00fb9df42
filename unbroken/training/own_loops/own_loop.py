"""The driver for a loop that belongs to the script or a framework.

`unbroken.follow` and the trainer integrations build on it.

    own_loop = OwnLoop("runs/gpt", parts=Parts(...), data=OwnLoopData({...}, per_step=8))
    own_loop.enter()                                 # the state is restored; resume at
                                                     # own_loop.completed
    for each step:
        own_loop.begin()                             # before fetching the data
        own_loop.unit(digest, samples, loss)         # once per micro-batch of this rank
        own_loop.step()                              # after the optimizer step, on all ranks
        own_loop.boundary()                          # the step is finished; a snapshot may be taken
    own_loop.close()

The loop reduces its own gradients and uses the global RNGs, so a failed step cannot be undone in
place. The process exits and resumes from the newest snapshot. The result is bit-identical only at
the same world size.
"""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from typing_extensions import Unpack

from unbroken.agent.heartbeat import Phase
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.core.codec.losses import NO_LOSS, loss_bits
from unbroken.core.corruption import SILENT_CORRUPTION
from unbroken.core.errors import SaveWarning, StepLost
from unbroken.core.events import DIVERGED
from unbroken.core.inexact import INEXACT_RESUME
from unbroken.core.log import logger
from unbroken.core.messages import Plan
from unbroken.core.ports import SystemClock, failpoint, position
from unbroken.data.failed import FailedBatch
from unbroken.data.foreign import num_samples
from unbroken.state import sharded
from unbroken.state.finite import first_poison
from unbroken.state.rng import Streams
from unbroken.state.training_state import Parts, TrainingState, keyed_parts
from unbroken.store.tiers.choose import absolute
from unbroken.training.bad_steps import BadSteps
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_step_lost
from unbroken.training.config import Options
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest
from unbroken.training.own_loops.best_weights import BestWeights
from unbroken.training.own_loops.ddp_buckets import (
    BucketOrder,
    can_replay,
    ddp_wrappers,
    skip_next_sync,
    unsynced,
)
from unbroken.training.own_loops.deepspeed_engines import adopt_engines
from unbroken.training.own_loops.gradient_norm import GradientNorm
from unbroken.training.own_loops.held.held_state import HeldState
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.held.trial import write_fingerprints
from unbroken.training.own_loops.identity.job import Job, JobCheck
from unbroken.training.own_loops.joins import JoinWatcher
from unbroken.training.own_loops.named_state import NamedState
from unbroken.training.own_loops.operator_check import OperatorCheck
from unbroken.training.own_loops.own_anomalies import MAX_DROPPED, OwnAnomalies
from unbroken.training.own_loops.own_data import OwnLoopData, config_of, ranks_per_batch
from unbroken.training.own_loops.rank_step import MicroBatch, RankStep
from unbroken.training.own_loops.replica_buffers import track_buffers
from unbroken.training.own_loops.resized_streams import reseed_like, share_host_streams
from unbroken.training.own_loops.safeguard import Safeguard, guarded
from unbroken.training.own_loops.spike_watch import StepValues
from unbroken.training.own_loops.step_report import ReportGatherer, StepTotal, add_reports
from unbroken.training.own_loops.uneven_steps import UnevenSteps
from unbroken.training.progress import Applied
from unbroken.training.recomputed import batches_of
from unbroken.training.recovery.attempts import attempt, launch_id
from unbroken.training.recovery.recorded_launch import JobLogs
from unbroken.training.rewind import Rewind
from unbroken.training.session.context import RunContext, device_of
from unbroken.training.session.generation import Generation
from unbroken.training.session.journal_client import JournalClient
from unbroken.training.session.session import DriverHooks, Session
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.interrupt import Interrupt

__all__ = ["OwnLoop", "OwnLoopData", "content_digest"]


class _LoopRewind(Rewind):
    """Also undoes what repeated code has done to the loop itself."""

    undo_more: Callable[[], None]

    def apply(self) -> None:
        super().apply()
        self.undo_more()


class OwnLoop:
    """One process's part in a run with an external loop.

    All ranks make the same calls in the same order.

    The constructor restores the newest state into the live objects, or creates the run from them.
    Each step costs a small collective and one wait for the device; see `step_report`. A snapshot
    costs one copy of the state.

    Args:
        parts: The live objects.
        data: The description of the loop's data.
        wrapped: The modules that reduce gradients, if different from those in `parts`.
        origin: The source of the initial state, if the loop loads one itself.
        has_loaded: The loop has loaded it already.
        goes_on: The loop also takes over the data position of `start_from`.
        holds: Returns the objects in which a trainer keeps further state.
        job: What tells this job from another one.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        parts: Parts,
        data: OwnLoopData,
        wrapped: tuple[Any, ...] = (),
        lose_at_most: str | None = None,
        resume: str | None = None,
        origin: Mapping[str, Any] | None = None,
        has_loaded: bool = True,
        goes_on: bool = False,
        holds: Callable[[], Roots] | None = None,
        job: Job | None = None,
        **options: Unpack[Options],
    ) -> None:
        self._clock = SystemClock()
        moments = {"process": self._clock.monotonic()}
        use_exit_codes()
        directory = absolute(directory)
        self._config = config_of(lose_at_most, resume, options, goes_on=goes_on)
        self._data = data
        data.origin = dict(origin or {})

        # These look at the script's own values, so they come before the restore.
        adopt_engines(parts, wrapped)
        device = device_of(parts.models)
        self._held = self._track_held(parts, holds, device)
        self._state = TrainingState(parts, Streams(self._config.seed or 0, device))
        if has_trained():  # the notes are about arguments, and an attached job passes none
            self._state.notes.clear()
        if job is not None:
            data.job = self._check_job(job, directory, has_loaded=has_loaded and bool(origin))
        self._describe_parallelism(wrapped)

        # Where the loop is.
        self._is_inside = False
        """Whether the state may have changed since the last boundary, so that it must not
        be saved.
        """
        self._boundary_open = False
        """Whether a step has been recorded, and its boundary has not passed."""
        self._gave_up = False
        self._flags = Flags()
        self.loss = float("nan")

        # The step in progress.
        self._units: list[MicroBatch] = []
        self._early_metrics: dict[str, Any] = {}
        self._has_data = False
        self._has_computed = False

        self._joins = JoinWatcher(self._leaving_join, self._left_join)
        self._hooks = ExitStack()
        self._hooks.callback(self._joins.stop)
        context = RunContext(
            directory, self._config, self._state, data, device, self._clock, moments
        )
        hooks = DriverHooks(
            enter=self._enter,
            finish=self._finish,
            hand_over=self.abandon,
            release=self._hooks.close,
        )
        self._session = Session(context, hooks)
        self._uneven = UnevenSteps(self._session)
        seeded = self.streams.read()
        self._session.open()

        # The safeguard starts only now: after an error in a restore, the state is neither the
        # script's nor the snapshot's.
        self.safeguard = Safeguard(self._session, lambda: self._gave_up, self._turn_off)
        self._bad_steps = context.bad_steps
        self._is_inside = self.resumes_early
        self._watch_numbers()
        self.split_change = self._session.generation.split_change
        """How the batch split differs from the checkpoint's, or None.

        The driver must convert its position before the next snapshot.
        """
        if data.job is not None:
            data.job.end()
        if self._held is not None and self.is_resumed:
            self._resume_held(self._held)
        self._follow_split(seeded)
        self._resume_ddp()
        self._named = NamedState(
            parts,
            self._wrappers,
            self._config.variables.saved,
            dict if self._held is None else self._held.objects,
            device,
        )
        self._track_logs()
        if self._session.exchange.world_size > 1:
            self._joins.start()
        self._session.heartbeat.mark(Phase.OUTSIDE)

    def _watch_numbers(self) -> None:
        session = self._session
        with _as_lost("at the start,"):
            self._anomalies = OwnAnomalies(
                session, self._stop_saving, is_state_guessed=self._data.is_state_guessed
            )
        self._operators = OperatorCheck(session)
        self._operators.suspect_step = self._anomalies.spikes.repeated_step
        self._hooks.callback(self._operators.stop)
        self._norm = GradientNorm(self._state, session.exchange.rank, session.exchange.world_size)
        self._hooks.callback(self._norm.close)
        if self._anomalies.is_watching:
            self._norm.install()

    def _track_held(
        self, parts: Parts, holds: Callable[[], Roots] | None, device: torch.device
    ) -> HeldState | None:
        if holds is None:
            return None
        held = HeldState(parts, holds, device, self._clock, self._config.variables)
        parts.held = held
        self._data.held = held
        return held

    def _check_job(self, job: Job, directory: str, *, has_loaded: bool) -> JobCheck:
        continues = self._config.if_changed == "continue" or self._config.trial is not None
        return JobCheck(
            job,
            directory,
            self._state.models.tensor_items,
            self._clock,
            continues=continues,
            has_loaded=has_loaded,
        )

    def _describe_parallelism(self, wrapped: tuple[Any, ...]) -> None:
        data = self._data
        parts = self._state.parts
        self._ranks_per_batch = ranks_per_batch(parts)
        if self._ranks_per_batch > 1:
            data.given = {**data.given, "ranks_per_batch": self._ranks_per_batch}
        self._wrappers = ddp_wrappers(keyed_parts(wrapped, "model") or parts.models)
        data.reducers = tuple(self._wrappers.values())
        data.buckets = {
            key: BucketOrder(model) for key, model in self._wrappers.items() if can_replay(model)
        }

    def _enter(self, generation: Generation) -> int:
        """Take over the settings of the run, which keeps those that it was created with."""
        plan = generation.plan
        exchange = self._session.exchange
        # A run without this option always gathers, so that its journals stay comparable.
        is_small = exchange.world_size <= plan.options.get("gathered_ranks", exchange.world_size)
        self._combine = ReportGatherer() if is_small else add_reports
        self.version: int = plan.options.get("loop_version", 1)
        """See `LOOP_VERSION`."""
        self._buffers = (
            track_buffers(self._state, exchange, self._wrappers.values())
            if self.version == 1
            else None
        )
        self.is_resumed = plan.source != "fresh"
        self.resumes_early = plan.early
        """Whether the restored step's evaluation or save has to be repeated.

        Its boundary is then open after `enter`.
        """
        self._unchecked: Plan | None = plan if self.is_resumed else None
        """The plan of a restart, until its first step has checked the data."""
        self.start_from: StartFrom | None = None if self.is_resumed else self._config.start_from
        """The imported checkpoint, if this start created the run from one."""
        return 0

    def _resume_held(self, held: HeldState) -> None:
        change = self.split_change
        is_resharded = (
            change is not None and change.before["world_size"] != change.now["world_size"]
        )
        # The release that began to save held state also began to store the job's identity, which
        # the first rank keeps.
        is_from_older = (
            self._session.exchange.rank == 0 and self.completed > 0 and "job" not in self.rank_state
        )
        held.resume(
            self.rank_state.get("held", b""), is_resharded=is_resharded, is_from_older=is_from_older
        )

    def _track_logs(self) -> None:
        session = self._session
        self._logs = JobLogs(
            self.rank_state.get("log_lengths", b""),
            session.generation.plan,
            session.exchange,
            lambda: self.completed,
        )
        self._data.log_lengths = self._logs.state

    def _resume_ddp(self) -> None:
        """Give DDP its earlier buckets, which decide the order of additions, and its next broadcast
        of buffers.
        """
        saved_buckets = self.rank_state.get("buckets", {})
        if self.has_stages and self.split_change is not None:  # they may be another stage's
            saved_buckets = {}
        for key, order in self._data.buckets.items():
            order.start(saved_buckets.get(key))
        if self.version > 1:
            self._data.wrappers = self._wrappers
            skip_next_sync(self._wrappers, self.rank_state.get("unsynced", []))

    def _follow_split(self, seeded: dict[str, Any]) -> None:
        """`seeded` has the random streams as the script's set-up has left them."""
        change, exchange = self.split_change, self._session.exchange
        if change is not None and self._ranks_per_batch > 1:
            reseed_like(seeded, self.streams, exchange, self._session.checkpointer.generation)
        if change is not None and change.keeps_steps:
            share_host_streams(seeded, exchange)
        if exchange.rank == 0:
            self._data.announce_batch(change, self._config, exchange.world_size)

    @property
    def parts(self) -> Parts:
        """The live objects, with the optimizers and schedulers that engines bring."""
        return self._state.parts

    @property
    def is_sharded(self) -> bool:
        """Whether the state is divided among the ranks."""
        return self._state.is_sharded

    @property
    def has_stages(self) -> bool:
        """Whether the model is a pipeline."""
        return self._state.parts.stages is not None

    @property
    def completed(self) -> int:
        """The number of steps since the run was created."""
        return self._session.counters.step + len(self._uneven.steps)

    @property
    def joins(self) -> JoinWatcher:
        """Where the loop is in PyTorch's `Join`."""
        return self._joins

    @property
    def rank_state(self) -> dict[str, Any]:
        """What `OwnLoopData.state` gave on this rank when the state was saved; {} for a
        fresh run.
        """
        return self._session.generation.loader_state

    @property
    def streams(self) -> Streams:
        """The process's random streams."""
        return self._state.streams

    @property
    def plan(self) -> Plan:
        """The stored step that the state descends from."""
        return self._session.generation.plan

    @property
    def bad_steps(self) -> BadSteps:
        """The run's records of errors and skipped steps."""
        return self._bad_steps

    @property
    def may_skip(self) -> bool:
        """Whether any step may be left out, so that the loader should deliver its errors as a
        `FailedBatch`.
        """
        return self._bad_steps.is_active

    @property
    def skips_step(self) -> bool:
        """Whether the next step is left out.

        The driver then passes its batches to `drop` and calls `step`, without computing.
        """
        return bool(self._bad_steps.reason(self.completed + 1))

    @guarded
    def on_any_shard(self, found: bool) -> bool:
        """Return True if any rank has found something in its part of the weights.

        Call on all ranks. Replicas need no collective.
        """
        if not self.is_sharded or self._joins.is_inside:
            return found
        with _as_lost(f"in step {self.completed + 1},"):
            return any(self._session.exchange.share(found, bool))

    @guarded
    def report_unprotected(self, reason: str, remedy: str) -> None:
        """Report that the work in progress cannot be saved.

        Raises GaveUp if the run must stop then.
        """
        protection = self._session.checkpointer.protection
        protection.reject(self.completed + 1, reason, remedy)
        protection.stop_if_asked()

    @guarded
    def expect_differences(self) -> None:
        """Save each rank's weights from now on, because the loop updates them with unreduced
        gradients. Call on all ranks.
        """
        with _as_lost(f"in step {self.completed + 1},"):
            self._session.checkpointer.integrity.expect_differences()

    def hold(self) -> Rewind:
        """Remember the training state, to undo the effects of code that runs a second time after a
        restart.
        """
        if self._held is not None:
            self._held.scan({})
        rewind = _LoopRewind(self._state, self._session.generation.current_source())
        skipping = unsynced(self._wrappers)

        def undo_more() -> None:
            skip_next_sync(self._wrappers, skipping)
            self._early_metrics.clear()

        rewind.undo_more = undo_more
        return rewind

    def settle(self) -> None:
        """Restore what the trainer holds.

        Call once the start-up hooks have created it, unless `enter` comes next.
        """
        self._logs.resume()
        if self._held is not None:
            self._held.settle()

    def enter(self) -> None:
        """Start the loop: save a new run's initial state, and defer stop requests to step
        boundaries from now on.
        """
        self._require_open()
        if self._held is not None:
            self._held.begin()
        self._named.restore(self.rank_state.pop("named", {}))
        self._data.named_state = lambda: self._named.state(has_stepped=self.completed > 0)
        self._logs.resume()
        self._session.stop.underway()
        self._session.heartbeat.mark(Phase.BODY)
        self._boundary_open |= self.resumes_early
        if not self.is_resumed and not self.completed:
            self._boundary_open = True
            self.boundary()
        self.safeguard.call(self._session.stop_if_requested)

    def has_data(self, look_ahead: Callable[[], bool]) -> bool:
        """Call a function that fetches the next step's data before the boundary.

        Its time counts for that step.
        """
        heartbeat = self._session.heartbeat
        heartbeat.begin(self.completed + 1)
        heartbeat.mark(Phase.DATA)
        try:
            self._has_data = look_ahead()
        finally:
            heartbeat.mark(Phase.BODY)
        return self._has_data

    @guarded
    def begin(self) -> None:
        """Begin a step. Call before fetching its data."""
        self._require_open()
        self._is_inside = True
        step = self.completed + 1
        position[0] = step
        self._bad_steps.computing = step
        self._units.clear()
        if not self._has_data:  # otherwise `has_data` has started the step's clock
            self._session.heartbeat.begin(step)
        self._has_data = False
        self._session.heartbeat.mark(Phase.DATA)

    @guarded
    def no_data(self) -> bool:
        """Record that the data is exhausted.

        Returns True if no step is in progress, so the state is that of the last boundary.
        """
        if not self._units and not self._boundary_open:
            self._bad_steps.computing = 0
            self._is_inside = False
            self._session.heartbeat.mark(Phase.BODY)
        return not self._is_inside

    @guarded
    def computing(self) -> None:
        """Record that the forward pass of a micro-batch begins."""
        self._has_computed = True
        self._session.heartbeat.mark(Phase.UNIT, len(self._units))
        self._norm.begin()
        self._operators.begin(self.completed + 1)
        failpoint("step.forward")

    @guarded
    def unit(self, digest: str | PendingDigest, samples: int, loss: Any = None) -> None:
        """Record a micro-batch after its backward pass.

        Args:
            digest: The `content_digest` of the micro-batch, or its `digest_later`.
            samples: Its number of samples.
            loss: Its share of this rank's loss for the step, or None if unknown. A tensor is read
                when the step ends.
        """
        failpoint("step.backward")
        if torch.is_tensor(loss):
            loss = sharded.local(loss.detach())
        self._units.append(MicroBatch(digest, samples, loss))

    @guarded
    def drop(self, batches: Sequence[Any]) -> None:
        """Record the batches of a step that is left out."""
        self._bad_steps.keep(self.completed + 1, batches)
        samples = sum(
            num_samples(batch.indices if isinstance(batch, FailedBatch) else batch)
            for batch in batches
        )
        self._units.append(MicroBatch(content_digest(batches), samples, None))

    @guarded
    def keeps_overflowing(self, losses: Sequence[Any]) -> None:
        """Report that a GradScaler has dropped `MAX_DROPPED` updates inside this step, with this
        rank's losses. Call on all ranks.
        """
        if not self._joins.is_inside:
            num_bad = sum(not math.isfinite(float(loss)) for loss in losses)
            self._anomalies.trace_dropped(self.completed + 1, is_suspect=num_bad >= MAX_DROPPED)

    def step(self, *, skipped: bool = False) -> None:
        """Record an optimizer step.

        Call on all ranks. `skipped` means that the GradScaler skipped it after an overflow.

        Raises:
            StepLost: Another rank has failed, or the replicas differ.
            GaveUp: An earlier state was non-finite.
        """
        number = self.completed + 1
        self.safeguard.call(lambda: self._step(skipped=skipped))
        if self.safeguard.is_off:  # drivers count their steps with `completed`
            self._session.counters.step = number
            self._uneven.steps = []

    def _step(self, *, skipped: bool) -> None:
        self._require_open()
        self._bad_steps.computing = 0
        step = RankStep(
            self._units,
            skipped or self.skips_step,
            self._early_metrics,
            self._norm.take(self._session.exchange.device),
        )
        self._units = []
        self._early_metrics = {}
        self._has_computed = False
        self._session.heartbeat.mark(Phase.COLLECTIVE)
        # They take no part in our collective, so `_left_join` records the step.
        if self._joins.has_lost_ranks():
            self._operators.stop()
            self._uneven.steps.append(step)
        else:
            self._record(step)
        self._session.heartbeat.done()
        failpoint("step.applied")
        if not self._uneven.steps:
            self._require_sound()

    def _record(self, step: RankStep, *, is_uneven: bool = False) -> None:
        """Combine the ranks' reports of a step, journal it and open its boundary."""
        counters = self._session.counters
        flags = self._session.checkpointer.flags(self._session.stop.requested)
        wrote_buffers = self._buffers is not None and self._buffers.were_written()
        report, losses = step.report(
            self._session.exchange.device, flags, wrote_buffers=wrote_buffers
        )
        failpoint("step.reduce")
        with _as_lost(f"step {counters.step + 1} was applied, but"):
            total = self._combine(self._session.exchange, report, losses, step.norm)
            if total.wrote_buffers and self._buffers is not None:
                self._buffers.settle()
            self._check_data(counters.step + 1)
        self._flags = total.flags
        applied = self._applied(total, is_uneven=is_uneven)
        if not is_uneven:
            self._judge(applied, step, total)
        self.loss = applied.loss
        counters.step += 1
        counters.samples += applied.num_samples
        counters.applied += applied.status == "applied"
        counters.skipped += applied.status == "skipped"
        self._session.checkpointer.stepped(0, applied, self._clock.monotonic())
        self._boundary_open = True
        self._uneven.has_voted = False
        self.log(step.metrics)

    def _judge(self, applied: Applied, step: RankStep, total: StepTotal) -> None:
        self._require_intact(lambda: self._operators.end(self.completed + 1))
        self._operators.share = total.flags.verify_ppm / 1e6 or self._operators.share
        loss = None if applied.loss_bits == NO_LOSS else applied.loss
        if applied.status == "applied":
            # The step includes an update that was dropped.
            has_overflowed = total.norm == math.inf and self.parts.scaler is not None
            values = StepValues(
                batches_of(total.units),
                applied.num_samples,
                loss,
                None if has_overflowed else total.norm,
            )
            self._anomalies.judge(values, step.own_loss)
        else:
            self._anomalies.dropped(loss, step.own_loss)

    def _require_sound(self) -> None:
        self._require_intact(lambda: self._session.checkpointer.integrity.check(self._flags))
        if self._config.anomalies.nan != "ignore" and self._flags.poisoned:
            self._anomalies.poisoned()
        if self._flags.distrusted:
            self._anomalies.distrusted(self._flags.distrusted)

    def _all_go_on(self, *, goes_on: bool) -> bool:
        with _as_lost(f"after step {self.completed},"):
            return self._uneven.all_go_on(goes_on=goes_on)

    @guarded
    def _leaving_join(self) -> None:
        self._session.heartbeat.mark(Phase.BODY)
        if self._boundary_open:
            self._all_go_on(goes_on=False)

    @guarded
    def _left_join(self) -> None:
        """Record the steps that only some ranks have made.

        All ranks are then at the boundary of the last one.
        """
        checkpointer = self._session.checkpointer
        with _as_lost("at the end of a Join block,"):
            end = self._uneven.meet(
                has_gradients=self._has_computed, has_boundary=self._boundary_open
            )
        for step in end.steps:
            checkpointer.pass_over([self._flags])
            self._record(step, is_uneven=True)
        if not end.has_boundary:
            checkpointer.pass_over([self._flags])
        self._boundary_open = end.has_boundary
        self._is_inside = end.has_boundary or end.has_gradients
        if end.steps:
            self._require_sound()

    def _check_data(self, step: int) -> None:
        """After a restart, lower the certificate's grade if any rank could not reproduce its data
        or held state.
        """
        plan = self._unchecked
        if plan is None:
            return
        self._unchecked = None
        own_reason = self._data.mismatch() or self._named.mismatch
        if not own_reason and self._held is not None:
            own_reason = self._held.mismatch
        exchange = self._session.exchange
        reason = max(exchange.share(own_reason, str))
        if reason:
            journal = JournalClient(
                self._session.context.link, plan, exchange.rank, exchange.world_size
            )
            journal.event(DIVERGED.record(step - 1, {"reason": f"{INEXACT_RESUME}: {reason}"}))

    def _applied(self, total: StepTotal, *, is_uneven: bool) -> Applied:
        """Return the step's journal entry.

        The loss is the mean over all ranks that can have one.
        """
        has_ranks_without_loss = (
            is_uneven or self.has_stages or self._state.parts.divider is not None
        )
        needed = 1 if has_ranks_without_loss else self._session.exchange.world_size
        loss = total.loss_sum / total.num_losses if total.num_losses >= needed else None
        return Applied(
            loss=float("nan") if loss is None else loss,
            loss_bits=loss_bits(loss),
            status="skipped" if total.skipped else "applied",
            num_samples=total.samples // self._ranks_per_batch,
            units=total.units,
            reason=self._bad_steps.reason(self._session.counters.step + 1),
        )

    @guarded
    def before_evaluation(self) -> None:
        """Keep the step just recorded, so that a failure before its boundary need not repeat it.

        Call at most once for each step.
        """
        if self._boundary_open and not self._joins.is_inside:
            with Interrupt().waiting():
                self._session.before_evaluation([self._flags])

    def pass_boundary(self) -> None:
        """Leave out the coming boundary, because the loop cannot describe its position there."""
        self._boundary_open = False

    @guarded
    def boundary(self, *, last: bool = False) -> None:
        """Take a snapshot if one is due. Call after the step's logging and evaluation.

        With `last`, wait until it is durable. If any rank has a stop request, commit and raise
        SystemExit(0).
        """
        if not self._boundary_open:
            return
        self._require_open()
        self._boundary_open = False
        if self._joins.is_inside and not self._all_go_on(goes_on=True):
            return
        if self._held is not None:
            self._held.is_thorough = last or self._config.trial is not None
            write_fingerprints(
                self._held, self._config.trial, self.completed, self._session.exchange.rank
            )
        self._check_before_commit(last=last)
        with Interrupt().waiting():  # or the agent's pending reply would answer the next request
            stop = self._session.boundary([self._flags], last=last)
            self._is_inside = False
        if stop:
            self._session.stop_and_exit()

    def _check_before_commit(self, *, last: bool) -> None:
        """Check a state that the script will wait for.

        Usually the next step's report carries these results.
        """
        checkpointer = self._session.checkpointer
        is_final = last and checkpointer.can_store()
        if not self.completed:
            return
        if is_final:
            self._require_intact(lambda: self._operators.conclude(self.completed))
            self._require_intact(checkpointer.integrity.inspect)
        is_awaited = is_final or checkpointer.must_wait
        if is_awaited and self._config.anomalies.nan != "ignore":
            found = first_poison(self._session.context.pieces(self._session.counters))
            if found:
                self._anomalies.found_alone(found)

    @guarded
    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics of the last step, as `Run.log` does.

        They are dropped if its boundary has passed.
        """
        if self._boundary_open and not self._session.is_closed and self.completed:
            self._session.checkpointer.log(metrics)

    @guarded
    def log_anytime(self, metrics: Mapping[str, Any]) -> None:
        """Like `log`, but if it is too late for the last step, the metrics go to the next one."""
        if self._session.is_closed:
            return
        checkpointer = self._session.checkpointer
        is_unsaved = bool(checkpointer.num_unsaved) and not self._has_computed
        if self.completed and not self._uneven.steps and (self._boundary_open or is_unsaved):
            checkpointer.log(metrics)
            return
        kept = self._early_metrics
        if self._uneven.steps and not self._has_computed:
            kept = self._uneven.steps[-1].metrics
        # The script may overwrite a tensor before the step ends.
        for name, value in metrics.items():
            kept[name] = value.detach().clone() if torch.is_tensor(value) else value

    def best_weights(self) -> BestWeights:
        """Return the access to the weights that `keep_best` has kept."""
        return BestWeights(self._session.context)

    def once(self, key: str) -> bool:
        """See `Run.once`."""
        self._require_open()
        return self._session.context.once(key)

    def evaluating(self) -> AbstractContextManager[None]:
        """See `Run.eval`."""
        return self._session.evaluating(self.completed - self._boundary_open)

    @guarded
    def request_save(self, *, milestone: bool, wait: bool) -> None:
        """Like `save`, but a request that misses the last step's boundary is kept for
        `save_if_requested` or the next boundary.
        """
        if not self._session.is_closed:
            self._session.checkpointer.want(milestone, wait)

    @guarded
    def save_if_requested(self, *, last: bool = False) -> None:
        """Serve a request that came after the boundary.

        Call where a restart can resume, such as between two epochs.
        """
        needs_gradients = self._has_computed and not last  # no snapshot holds them
        if not self._session.is_active or needs_gradients or self._gave_up or self._joins.is_inside:
            return
        if self._session.checkpointer.wanted is not None:
            self._session.rescuer.forget_boundary()
        with Interrupt().waiting(), self._session.heartbeat.within(Phase.SAVE):
            self._session.checkpointer.save_wanted_late()

    @guarded
    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the coming boundary, even if none is due.

        A milestone is never pruned.
        """
        if (self._boundary_open or self._uneven.steps) and not self._session.is_closed:
            self._session.checkpointer.want(milestone, False, explicit=False)

    @guarded
    def save_now(self) -> None:
        """Take a snapshot at once, because the loop has ended. Uses no collective."""
        # Where the ranks meet whose loops have ended without `break`.
        if self._joins.defer(lambda: self.boundary(last=True)):
            return
        if self._session.is_active and not self._gave_up:
            self._is_inside = False
            self._boundary_open = False
            self._session.rescuer.forget_boundary()
            with Interrupt().waiting():
                self._session.checkpointer.save(milestone=False, wait=False, explicit=False)
                self._session.heartbeat.mark(Phase.OUTSIDE)

    def pause(self, by: str) -> None:
        """See `Adapter.pause`."""
        self._session.paused_by = by
        self._data.pause = {"by": by, "launch": launch_id()}

    def continues_pause(self) -> bool:
        """See `Adapter.continues_pause`."""
        own = None
        if pause := self.rank_state.get("pause"):
            launch = launch_id()
            own = pause["by"], pause["launch"] != launch if launch else not attempt()
        for by, is_new_launch in filter(
            None, self._session.exchange.share(own, tuple[str, bool] | None)
        ):
            if not is_new_launch:
                self.pause(by)
            return bool(is_new_launch)
        return False

    def interrupt(self) -> None:
        """Note that the loop was left at an unknown point, so that `close` does not save
        the state.
        """
        self._operators.stop()
        self._is_inside = True
        self._session.heartbeat.mark(Phase.OUTSIDE)
        self.rescue()

    def rescue(self) -> None:
        """Have the last boundary saved, because an exception is leaving the loop.

        The script's handlers may change the state.
        """
        self.safeguard.call(self._session.rescuer.rescue)

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, so that the others do not wait for it."""
        with self.safeguard.guard():  # a second error must not hide the script's
            self._operators.stop()
            self._session.leave(error)

    def close(self) -> None:
        """Commit the last boundary, wait until it is durable, and disconnect.

        Later changes are not saved. Idempotent.
        """
        self._logs.close()
        has_not_trained = (
            self._unchecked is not None
            and self.completed > 0
            and not (self._is_inside or self.resumes_early)
        )
        has_trainer = self._data.job is not None and self._data.job.may_refuse
        if (
            has_not_trained
            and has_trainer
            and not self._data.pause
            and self._session.is_active
            and self._session.exchange.rank == 0
        ):
            logger.warning(
                f"WARNING: this run is already finished at step {self.completed}, so nothing is "
                "left to train. The script continues with its stored result. To train anew, use a "
                "new run folder."
            )
        with self.safeguard.guard():
            self._session.close()
        if self._held is not None:
            self._held.close()

    def abandon(self) -> None:
        """Close without another snapshot. Earlier snapshots still become durable. Idempotent."""
        self._is_inside = True
        self._gave_up = True
        self._session.close()

    def _finish(self) -> bool:
        self._session.heartbeat.mark(Phase.OUTSIDE)
        if self._is_inside and not self._gave_up:
            step = self.completed + (not self._boundary_open)
            warnings.warn(
                f"step {step} was interrupted, so its changes are not saved",
                SaveWarning,
                stacklevel=4,
            )
        return not self._is_inside

    def _require_intact(self, finds_corruption: Callable[[], bool]) -> None:
        """After a corruption, discard the suspect snapshots and raise StepLost, because only a
        restart can rewind the loop.
        """
        with as_step_lost(f"the replicas could not be compared after step {self.completed}"):
            if not finds_corruption():
                return
        self._stop_saving()
        self._session.leave_corruption()
        step = self._session.generation.plan.step
        raise StepLost(
            f"{SILENT_CORRUPTION} was detected. A restart resumes from the verified step {step}"
        )

    def _turn_off(self) -> None:
        self._bad_steps.computing = 0
        self._hooks.close()
        self._stop_saving()

    def _stop_saving(self) -> None:
        self._is_inside = True
        self._gave_up = True
        self._boundary_open = False
        self._session.rescuer.resign()

    def _require_open(self) -> None:
        if self._session.is_closed:
            raise RuntimeError("this run is closed; its loop has ended, or close() was called")


def _as_lost(when: str) -> AbstractContextManager[None]:
    return as_step_lost(f"{when} the connection between the ranks is lost")
