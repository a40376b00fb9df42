"""Connect a training loop that belongs to the script or a trainer to a `Session`.

`unbroken.follow` and each trainer's `Adapter` make these calls, and are called *drivers* here:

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

With short steps, the ranks meet only now and then (`step_queue.py`). A `guarded` method does
nothing once a bug of ours has turned unbroken off (`safeguard.py`). Inside PyTorch's `Join`, the
ranks may make different numbers of steps (`joins.py`).
"""

from __future__ import annotations

import enum
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import torch
from typing_extensions import Unpack

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import SaveWarning
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.interpreter.meter import METER
from unbroken.core.interpreter.restore_parts import parts_run_by
from unbroken.core.ports import COST_CLOCK, SystemClock, failpoint, position
from unbroken.data.batch_size import num_samples
from unbroken.data.failed import FailedBatch
from unbroken.diagnosis import batch
from unbroken.state import sharded
from unbroken.state.optimizer_state import unwrapped
from unbroken.state.parts import Parts
from unbroken.state.walks import unchanging
from unbroken.store.tiers.choose import absolute
from unbroken.training.batch_scaling import scale_learning_rates
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.config import Options
from unbroken.training.launches.attempts import launch_id
from unbroken.training.live_state import LiveState
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest
from unbroken.training.own_loops.deepspeed_engines import DroppedUpdates
from unbroken.training.own_loops.driver import OwnLoopDriver
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.joins import JoinWatcher
from unbroken.training.own_loops.loop_state import LoopState
from unbroken.training.own_loops.own_data import OwnLoopData, config_of
from unbroken.training.own_loops.rank_step import MicroBatch, RankStep, scalar_loss
from unbroken.training.own_loops.restore_errors import RestoreErrors
from unbroken.training.own_loops.safeguard import Safeguard, guarded
from unbroken.training.own_loops.step_checks import StepChecks
from unbroken.training.own_loops.step_queue import StepQueue
from unbroken.training.own_loops.uneven_steps import UnevenSteps
from unbroken.training.recomputed import Comparison
from unbroken.training.rescue.first_results import FirstResults
from unbroken.training.rewind import Rewind
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.session import Session
from unbroken.training.snapshots.decision import SaveRequest
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.exits import uncatchable
from unbroken.worker.interrupt import Interrupt
from unbroken.worker.link import Blamed, tell
from unbroken.worker.start_reason import StartReason, reason_after
from unbroken.worker.suspects import suspect_by_traceback

__all__ = ["OwnLoop", "OwnLoopData", "content_digest"]


class StepPhase(enum.Enum):
    """Where the loop is. Only `AT_BOUNDARY` can the live state be saved as it is.

    AT_BOUNDARY --begin--> IN_STEP --step--> RECORDED --boundary--> AT_BOUNDARY
    """

    AT_BOUNDARY = "the state is that of the last boundary"
    IN_STEP = "the state may have changed since"
    RECORDED = "a step is journalled, and its logging or evaluation may still change the state"
    ABANDONED = "the state is unsound, and nothing more is saved"


class OwnLoop:
    """Restores, journals and snapshots one process's training loop, as its driver reports steps.

    All ranks make the same calls in the same order.

    The constructor restores the newest state into the live objects, or creates the run from them.
    A meeting costs a small collective and a wait for the device, and a quiet step neither; see
    `step_queue`. A snapshot costs one copy of the state.

    Args:
        parts: The live objects.
        data: The description of the loop's data.
        wrapped: The wrappers that reduce gradients, such as DDP, if `parts` has the bare models.
        origin: Describes the trainer's own checkpoint, if the loop starts from one.
        has_loaded: The loop has loaded that checkpoint already.
        goes_on: The loop also takes over the data position of `start_from`.
        holds: Returns the objects in which a trainer keeps further state.
        job: The data set and the settings, to notice a launch of another experiment in this folder.

    Attributes:
        is_resumed: A snapshot has been restored.
        resumes_early: The restored step's evaluation or save has to be repeated. Its boundary is
            then still to come after `enter`.
        may_skip: Any step may be left out, so the loader should deliver its errors as a
            `FailedBatch`.
        split_change: How the batch split differs from the checkpoint's, or None. The driver must
            convert its position before the next snapshot.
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
        began_s = self._clock.monotonic()
        use_exit_codes()
        directory = absolute(directory)
        config = config_of(lose_at_most, resume, options, goes_on=goes_on)
        self._data = data
        data.origin = dict(origin or {})

        # These two calls read the values that the script has built, which the restore overwrites.
        with unchanging():
            self.state = LoopState(parts, data, config, COST_CLOCK, wrapped=wrapped, holds=holds)
            if job is not None:
                self.state.identify(job, directory, has_loaded=has_loaded and bool(origin))
        self.streams = self.state.training.streams

        self._phase = StepPhase.AT_BOUNDARY

        # The step in progress.
        self._units: list[MicroBatch] = []
        self._early_metrics: dict[str, Any] = {}
        """Metrics that were logged before their step has ended."""
        self._has_data = False
        self._has_computed = False
        self._dropped_updates: DroppedUpdates | None = None

        self.joins = JoinWatcher(self._leaving_join, self._left_join)
        self._hooks = ExitStack()
        self._hooks.callback(self.joins.stop)
        self.restore_errors = RestoreErrors(directory, config.if_unprotected, data.findings)
        self._hooks.enter_context(parts_run_by(self.restore_errors))
        self._scaling = ExitStack()
        """The hooks that scale the learning rate. Unlike `_hooks`, they outlast `_turn_off`."""
        driver = OwnLoopDriver(
            live=LiveState(self.state.training, data, self.state.device),
            data=data,
            enter=self._adopt_options,
            finish=self._finish,
            hand_over=self.abandon,
            release=self._hooks.close,
        )
        self.session = Session(RunContext(directory, config, driver, self._clock, began_s=began_s))
        self._uneven = UnevenSteps(self.session)
        try:
            self._open()
        except BaseException as error:  # raised again
            self._hooks.close()
            suspect_by_traceback(error, directory, config.if_unprotected)
            raise

    def _open(self) -> None:
        session = self.session
        seeded = self.streams.read()
        session.open()
        self.is_resumed = session.generation.plan.source != "fresh"
        self.resumes_early = session.generation.plan.early
        self.split_change = session.generation.split_change
        self._bad_steps = session.context.bad_steps
        self.may_skip = self._bad_steps.is_active
        if self.resumes_early:
            self._move_to(StepPhase.IN_STEP)

        # The safeguard starts only now: after an error in a restore, the state is neither the
        # script's nor the snapshot's.
        self.safeguard = Safeguard(session, lambda: self._is_abandoned, self._turn_off)
        self.checks = StepChecks(
            session,
            self.safeguard,
            self.joins,
            self._stop_saving,
            is_state_guessed=self._data.is_state_guessed,
        )
        self._hooks.callback(self.checks.close)
        parts = self.state.parts
        optimizers = {unwrapped(one) for one in parts.optimizers.values()}
        optimizers.update(*(engine.optimizers for engine in parts.engines.values()))
        for hook in scale_learning_rates(optimizers, session.context.settings.lr_factor):
            self._scaling.callback(hook.remove)
        self.reports = StepQueue(session, self.state, self.checks)
        self._watch_first_results()
        self.state.resume(session, seeded, lambda: self.completed)
        if session.exchange.world_size > 1:
            self.joins.start()
        session.heartbeat.mark(Phase.OUTSIDE)

    def _watch_first_results(self) -> None:
        """Keep each step's first results for a rescue, and load those of an interrupted step."""
        session = self.session
        self._interrupted = session.generation.plan.interrupted
        own = next((one for one in self._interrupted if one.rank == session.exchange.rank), None)
        self._first_results = session.first_results = FirstResults(
            session.exchange.device, own, may_round=session.journal.may_round
        )
        self._first_results.watch(is_on=session.context.config.rescue or own is not None)
        self._hooks.callback(self._first_results.watch, is_on=False)

    def _adopt_options(self, generation: Generation) -> int:
        """Take over the run's stored options. Returns the bytes that we hold for gradients: 0."""
        self.state.adopt_options(generation.plan)
        return 0

    @property
    def completed(self) -> int:
        """The number of the last finished step."""
        step = self.session.counters.step + len(self.reports.quiet)
        return step + len(self._uneven.steps) if self._uneven.steps else step

    @property
    def is_trained(self) -> bool:
        """Whether the run has made a step. It may have begun at a trainer's later step."""
        return self.completed > self.session.generation.plan.first_step

    @property
    def is_quiet(self) -> bool:
        """Whether the step in progress is quiet, so that its batches need no digest."""
        return self.reports.num_quiet > 0 and not self.joins.is_inside

    @property
    def was_quiet(self) -> bool:
        """Whether the last step was quiet, so that `before_evaluation` would not protect it."""
        return bool(self.reports.quiet)

    @property
    def needs_state_digest(self) -> bool:
        """Whether `--loops` should add a digest of the state to the step in progress.

        A restart compares the steps that it repeats with the journal. So the step after a snapshot
        and each repeated step get a digest, and other steps only if the checks' budget allows it.
        """
        session = self.session
        follows_snapshot = session.checkpointer.newest_step == self.completed
        is_repeated = self.completed <= session.generation.plan.last_step
        return self.checks.may_check or follows_snapshot or is_repeated

    @property
    def loss(self) -> float:
        """The loss of the last step, or NaN."""
        return self.reports.loss

    @property
    def rank_state(self) -> dict[str, Any]:
        """What `OwnLoopData.state` gave on this rank when the state was saved; {} for a
        fresh run.
        """
        return self.session.generation.loader_state

    @property
    def skips_step(self) -> bool:
        """Whether the next step is left out.

        The driver then passes its batches to `drop` and calls `step`, without computing.
        """
        return self.may_skip and bool(self._bad_steps.reason(self.completed + 1))

    # The start

    def hold(self) -> Rewind:
        """Remember the state, to undo the effects of code that a restart runs a second time."""
        return self.state.hold(self._early_metrics.clear)

    def settle(self) -> None:
        """Restore the held state, such as the attributes of the trainer's callbacks.

        Call after start-up hooks such as `on_train_begin`, unless `enter` comes next.
        """
        # The launcher compares the job's files here, and may refuse to go on.
        with uncatchable(has_trained(), self.session.leave):
            self.state.settle()

    @without_collections()
    def enter(self) -> None:
        """Start the loop: save a new run's initial state, and defer stop requests to step
        boundaries from now on.
        """
        self._require_open()
        self.state.begin()
        self._dropped_updates = DroppedUpdates.of(self.state.parts)
        self.session.stop.underway()
        self.session.heartbeat.mark(Phase.BODY)
        if self.resumes_early:
            self._move_to(StepPhase.RECORDED)
        if not self.is_resumed and not self.is_trained:
            self._take_boundary(last=False)
        self.safeguard.call(self.session.stop_if_requested)

    # A step

    def has_data(self, look_ahead: Callable[[], bool]) -> bool:
        """Return the result of `look_ahead`, which fetches the next batch before the boundary.

        The time of the fetch counts for the next step.
        """
        heartbeat = self.session.heartbeat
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
        self._leave_boundary()
        step = self.completed + 1
        position[0] = step
        self._bad_steps.begin_step(step)
        self._units = []
        if not self._has_data:  # otherwise `has_data` has started the step's clock
            self.session.heartbeat.begin(step)
        self._has_data = False
        self.session.heartbeat.mark(Phase.DATA)

    @guarded
    def no_data(self) -> bool:
        """Record that the data is exhausted.

        Returns True if no step is in progress, so the state is that of the last boundary.
        """
        if not self._units and not self._is_recorded:
            self._bad_steps.computing = 0
            batch.current.clear()
            self._move_to(StepPhase.AT_BOUNDARY)
            self.session.heartbeat.mark(Phase.BODY)
        return self._phase is StepPhase.AT_BOUNDARY

    @guarded
    def computing(self, digest: str | PendingDigest = "") -> None:
        """Record that the forward pass of a micro-batch begins, with its digest if it is known."""
        self._has_computed = True
        self.session.heartbeat.mark(Phase.UNIT, len(self._units))
        if self.is_quiet:
            self.checks.before_quiet_forward()
        else:
            step = self.completed + 1
            self.state.before_forward()
            self.checks.before_forward(step)
            self._first_results.computing(step, digest)
        failpoint("step.forward")

    def cancel_computing(self) -> None:
        """Take back `computing`, for a driver that calls it before it knows that there is data."""
        self._has_computed = False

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
        if isinstance(loss, torch.Tensor):
            loss = loss.detach() if type(loss) is torch.Tensor else sharded.local(loss.detach())
        if loss is not None and (type(loss) is not torch.Tensor or loss.ndim):
            loss = scalar_loss(loss)
        self._units.append(MicroBatch(digest, samples, loss))

    @guarded
    def drop(self, batches: Sequence[Any]) -> None:
        """Record the batches of a step that is left out."""
        self._bad_steps.save_batches(self.completed + 1, batches)
        samples = sum(
            num_samples(one.indices if isinstance(one, FailedBatch) else one) for one in batches
        )
        self._units.append(MicroBatch(content_digest(batches), samples, None))

    def step(self, *, skipped: bool = False) -> None:
        """Record an optimizer step.

        Call on all ranks. `skipped` means that the GradScaler skipped it after an overflow.

        Raises:
            StepLost: Another rank has failed, or the replicas differ.
            GaveUp: An earlier state was non-finite.
        """
        number = self.completed + 1
        self._step(skipped=skipped)
        if self.safeguard.is_off:  # drivers count their steps with `completed`
            self.session.counters.step = number
            self._uneven.steps = []

    @guarded
    def _step(self, *, skipped: bool) -> None:
        self._require_open()
        self._bad_steps.end_step()
        if self._dropped_updates is not None:
            skipped |= self._dropped_updates.take()
        skipped = skipped or (self.may_skip and self.skips_step)
        step = RankStep(self._units, skipped, dict(self._early_metrics), self.checks.take_norm())
        self._units = []
        self._early_metrics.clear()
        self._has_computed = False
        is_quiet = self.is_quiet
        # A step that DDP has not finished reducing must send nothing: see `step_queue.py`.
        sends = not is_quiet or self.reports.sends_each_step
        if sends and not self.joins.is_inside and self.reports.hold_back_if_unreduced(step):
            self._move_to(StepPhase.RECORDED)
        elif is_quiet:
            self.reports.keep(step)
            self._move_to(StepPhase.RECORDED)
        else:
            self._meet(step)
        self.session.heartbeat.done()
        failpoint("step.applied")
        if not self._uneven.steps and not self.reports.quiet:
            self.checks.after_step(self.reports.flags)

    def _meet(self, step: RankStep) -> None:
        self.session.heartbeat.mark(Phase.COLLECTIVE)
        # Ranks without data take no part in our collective, so `_left_join` records the step.
        if self.joins.has_lost_ranks():
            self.checks.suspend()
            self._uneven.steps.append(step)
        else:
            self._record(step)

    def _catch_up(self, *, judges: bool = True) -> None:
        """Journal the quiet steps now, as before a save. All ranks must call it at one step.

        With `judges`, they are also checked for NaN and spikes.
        """
        if self.reports.quiet:
            with self.session.heartbeat.within(Phase.COLLECTIVE):
                self.reports.catch_up(judges=judges)

    def _record(self, step: RankStep, *, is_uneven: bool = False) -> None:
        """Combine the ranks' reports of a step, journal it and open its boundary."""
        self.reports.record(step, is_uneven=is_uneven)
        self._move_to(StepPhase.RECORDED)
        self._uneven.has_voted = False
        self._compare_with_interrupted_step()
        may_be_rescued = self.session.context.config.rescue and not self.reports.flags.steps_short
        self._first_results.watch(is_on=may_be_rescued)

    def _compare_with_interrupted_step(self) -> None:
        """Compare this step with what the ranks had computed of it before a failure.

        Only the first step after a restart needs a collective for that.
        """
        session = self.session
        own = self._first_results.finish(session.counters.step)
        if self._interrupted:
            self._interrupted = ()
            with as_connection_lost(f"after step {session.counters.step},"):
                session.journal.compared_with_interrupted(session.exchange.share(own, Comparison))

    # Its boundary

    @guarded
    def before_evaluation(self) -> None:
        """Protect the step just recorded, so that a failure in its evaluation does not lose it.

        Call at most once for each step. A quiet step is not protected: it is cheap to repeat, and
        one rank alone may evaluate.
        """
        if self.reports.quiet:
            self.session.heartbeat.has_paused = True
        elif self._is_recorded and not self.joins.is_inside:
            with Interrupt().waiting():
                METER.stall(lambda: self.session.before_evaluation(self.reports.flags))

    def pass_boundary(self) -> None:
        """Leave out the coming boundary, because the loop cannot describe its position there."""
        if self._is_recorded:
            self._move_to(StepPhase.IN_STEP)

    @guarded
    def boundary(self, *, last: bool = False) -> None:
        """Take a snapshot if one is due. Call after the step's logging and evaluation.

        With `last`, wait until it is durable. If any rank has a stop request, commit and raise
        SystemExit.
        """
        if self._phase is not StepPhase.RECORDED:
            # The end has come unannounced, so `close` takes the last snapshot.
            if last and self._phase is StepPhase.AT_BOUNDARY and not self.state.is_thorough:
                self.state.before_boundary(last=True)
            return
        # A quiet step's boundary has work only at the end, or if a save is requested.
        is_idle = not last and (
            self.session.checkpointer.requested is None or self.reports.is_held_back
        )
        if self.reports.quiet and is_idle and not self.joins.is_inside:
            self._phase = StepPhase.AT_BOUNDARY
            return
        self._require_open()
        self.pass_boundary()  # if the snapshot fails, this boundary is not tried again
        self._take_boundary(last=last)

    @guarded
    def _take_boundary(self, *, last: bool) -> None:
        if self.joins.is_inside and not self._all_go_on(goes_on=True):
            return
        self._catch_up()
        self.state.before_boundary(last=last or self.reports.flags.stop)
        # The last boundary reads the state for its checks, and then for its checkpoint.
        with unchanging() if last else nullcontext():
            self.checks.before_commit(last=last)
            # Defer interrupts, or the agent's pending reply would answer the next request.
            with Interrupt().waiting():
                stop = METER.stall(lambda: self.session.boundary(self.reports.flags, last=last))
                self._move_to(StepPhase.AT_BOUNDARY)
        if stop:
            self.session.stop_and_exit()

    # PyTorch's Join, in which ranks run out of data one by one

    def _all_go_on(self, *, goes_on: bool) -> bool:
        with as_connection_lost(f"after step {self.completed},"):
            return self._uneven.all_go_on(goes_on=goes_on)

    @guarded
    def _leaving_join(self) -> None:
        self.session.heartbeat.mark(Phase.BODY)
        if self._is_recorded:
            self._all_go_on(goes_on=False)

    @guarded
    def _left_join(self) -> None:
        """Record the steps that only some ranks have made.

        All ranks are then at the boundary of the last one.
        """
        checkpointer = self.session.checkpointer
        with as_connection_lost("at the end of a Join block,"):
            end = self._uneven.meet(
                has_gradients=self._has_computed, has_boundary=self._is_recorded
            )
        for step in end.steps:
            checkpointer.pass_over(self.reports.flags)
            self._record(step, is_uneven=True)
        if end.has_boundary:
            self._move_to(StepPhase.RECORDED)
        else:
            checkpointer.pass_over(self.reports.flags)
            self._move_to(StepPhase.IN_STEP if end.has_gradients else StepPhase.AT_BOUNDARY)
        if end.steps:
            self.checks.after_step(self.reports.flags)

    # What the script asks for

    @guarded
    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics of the last step, as `Run.log` does.

        They are dropped if its boundary has passed.
        """
        if self._is_recorded and not self.session.is_closed and self.is_trained:
            self._log_last_step(metrics)

    @guarded
    def log_anytime(self, metrics: Mapping[str, Any]) -> None:
        """Like `log`, but if it is too late for the last step, the metrics go to the next one."""
        if self.session.is_closed:
            return
        is_unsaved = bool(self.reports.quiet or self.session.checkpointer.num_unsaved)
        is_open = self._is_recorded or (is_unsaved and not self._has_computed)
        if self.is_trained and not self._uneven.steps and is_open:
            self._log_last_step(metrics)
        elif self._uneven.steps and not self._has_computed:
            self._uneven.steps[-1].metrics.update(_copied(metrics))
        else:
            self._early_metrics.update(_copied(metrics))

    def _log_last_step(self, metrics: Mapping[str, Any]) -> None:
        if self.reports.quiet:
            self.reports.quiet[-1].metrics.update(_copied(metrics))
        else:
            self.session.checkpointer.log(metrics)

    def once(self, key: str) -> bool:
        """Return True on rank 0 for the run's first call with this key, as `Run.once` does."""
        self._require_open()
        return self.session.context.once(key)

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context in which an evaluation does not affect training, as `Run.eval` does."""
        last_boundary = self.completed - 1 if self._is_recorded else self.completed
        return self.session.evaluating(last_boundary)

    @guarded
    def request_save(self, *, milestone: bool, wait: bool) -> None:
        """Like `save`, but a request that misses the last step's boundary is kept for
        `save_if_requested` or the next boundary.
        """
        if not self.session.is_closed:
            self.session.checkpointer.request(SaveRequest(milestone=milestone, wait=wait))

    @guarded
    def save_if_requested(self, *, last: bool = False) -> None:
        """Serve a request that came after the boundary.

        Call where a restart can resume, such as between two epochs.
        """
        needs_gradients = self._has_computed and not last  # no snapshot holds them
        if not self._can_save or needs_gradients or self.joins.is_inside:
            return
        if self.session.checkpointer.requested is not None:
            self._catch_up(judges=not last)
            self.session.rescuer.forget_boundary()
        with Interrupt().waiting(), self.session.heartbeat.within(Phase.SAVE):
            self.session.checkpointer.save_requested_late()

    @guarded
    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the coming boundary, even if none is due.

        A milestone is kept for good, in the run folder or in its archive.
        """
        if (self._is_recorded or self._uneven.steps) and not self.session.is_closed:
            if not self.joins.is_inside:
                self._catch_up()
            self.session.checkpointer.request(SaveRequest(milestone=milestone, explicit=False))

    @guarded
    def save_now(self) -> None:
        """Take a snapshot at once, because the loop has ended."""
        # Inside `Join`, wait for the end of the block. The ranks whose loops have ended without
        # `break` take their last boundary there too.
        if self.joins.defer(lambda: self.boundary(last=True)):
            return
        if self._can_save:
            self._catch_up(judges=False)
            self._move_to(StepPhase.AT_BOUNDARY)
            self.session.rescuer.forget_boundary()
            with Interrupt().waiting():
                self.session.checkpointer.save(SaveRequest(explicit=False))
                self.session.heartbeat.mark(Phase.OUTSIDE)

    def pause(self, by: str) -> None:
        """Record that the loop ends before the training is finished, as at a time limit.

        `by` names the cause. Call before the last boundary, whose snapshot stores it.
        """
        self.session.paused_by = by
        self._data.pause = {"by": by, "launch": launch_id()}

    def continues_pause(self) -> bool:
        """Return True if an earlier launch has called `pause`, and this launch should train on.

        An automatic restart stays paused. Early stopping counts as a pause if this launch has more
        patience. Call on all ranks.
        """
        if self._data.has_more_patience:
            return True
        own = None
        if pause := self.rank_state.get("pause"):
            own = pause["by"], reason_after(pause["launch"]) is not StartReason.RESTART
        for by, is_new_launch in filter(
            None, self.session.exchange.share(own, tuple[str, bool] | None)
        ):
            if not is_new_launch:
                self.pause(by)
            return bool(is_new_launch)
        return False

    # The end

    def interrupt(self) -> None:
        """Note that the loop was left at an unknown point, so that `close` does not save
        the state.
        """
        self.checks.suspend()
        self._leave_boundary()
        self.session.heartbeat.mark(Phase.OUTSIDE)
        self.rescue()

    def rescue(self) -> None:
        """Have the last boundary saved, because an exception is leaving the loop.

        The script's handlers may change the state.
        """
        self.safeguard.call(self.session.rescuer.rescue)

    def find_cause(self, error: BaseException) -> None:
        """Tell the launcher if one of our hooks or the restore has probably caused an error."""
        self.restore_errors.judge(error, self.session, self.completed)

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, so that the others do not wait for it."""
        self.find_cause(error)
        with self.safeguard.guard():  # a second error must not hide the script's
            self.checks.suspend()
            if self.reports.quiet:  # the journal cannot tell the launcher
                tell(Blamed(self.completed + 1))
            self.session.leave(error)

    def close(self) -> None:
        """Commit the last boundary, wait until it is durable, and disconnect.

        Later changes are not saved. Idempotent.
        """
        self.state.logs.close()
        is_whole = self._phase is StepPhase.AT_BOUNDARY and self.session.is_active
        if is_whole:
            self.safeguard.call(lambda: self._catch_up(judges=False))
        with self.safeguard.guard():
            self.session.close()
        self.state.close()
        self._scaling.close()
        if is_whole and not self.resumes_early:
            self.state.check_if_finished_before()

    def abandon(self) -> None:
        """Close without another snapshot. Earlier snapshots still become durable. Idempotent."""
        self._move_to(StepPhase.ABANDONED)
        self.session.close()
        self._scaling.close()

    def _finish(self) -> bool:
        """Implement `Driver.finish`: return True if the live state may be saved."""
        self.session.heartbeat.mark(Phase.OUTSIDE)
        if self._phase in (StepPhase.IN_STEP, StepPhase.RECORDED):
            step = self.completed if self._is_recorded else self.completed + 1
            warnings.warn(
                f"step {step} was interrupted, so its changes are not saved",
                SaveWarning,
                stacklevel=4,
            )
        return self._phase is StepPhase.AT_BOUNDARY and not self.reports.quiet

    def _turn_off(self) -> None:
        self._bad_steps.computing = 0
        self.session.counters.step += len(self.reports.quiet)
        self._hooks.close()
        self._stop_saving()

    def _stop_saving(self) -> None:
        self._move_to(StepPhase.ABANDONED)
        self.reports.quiet.clear()
        self.session.rescuer.resign()

    # The phase

    def _move_to(self, phase: StepPhase) -> None:
        if self._phase is not StepPhase.ABANDONED:
            self._phase = phase

    def _leave_boundary(self) -> None:
        if self._phase is StepPhase.AT_BOUNDARY:
            self._phase = StepPhase.IN_STEP

    @property
    def _is_recorded(self) -> bool:
        return self._phase is StepPhase.RECORDED

    @property
    def _is_abandoned(self) -> bool:
        return self._phase is StepPhase.ABANDONED

    @property
    def _can_save(self) -> bool:
        return self.session.is_active and not self._is_abandoned

    def _require_open(self) -> None:
        if self.session.is_closed:
            raise RuntimeError("this run is closed; its loop has ended, or close() was called")


def _copied(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """The script may overwrite a tensor before its step is journalled."""
    return {
        name: value.detach().clone() if isinstance(value, torch.Tensor) else value
        for name, value in metrics.items()
    }
