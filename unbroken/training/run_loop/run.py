"""`unbroken.Run`: a training loop that gives the same bits after any failure and at any world size.

    data = unbroken.Batches(dataset, global_batch=64)
    run = unbroken.Run("runs/gpt", model=model, optimizer=optimizer, data=data)
    for batch in run:
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        run.step()

`__iter__` yields this rank's units (micro-batches). `micro.backward` stores each unit's gradient,
and `step` reduces and applies them or undoes the attempt. The request for the next batch is the
step's *boundary*, where a snapshot may be copied to memory for the agent to persist.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import CodeType, TracebackType
from typing import Any

from torch import nn
from typing_extensions import Self, Unpack

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import EnvironmentChanged, Refused, SaveWarning, StepLost
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock
from unbroken.state.parts import Parts, keyed_parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.store.tiers.choose import absolute
from unbroken.training.config import Options, configure
from unbroken.training.live_state import LiveState, device_of
from unbroken.training.rewind import Rewind
from unbroken.training.run_loop.anomaly_guard import AnomalyGuard
from unbroken.training.run_loop.data.foreign import IndexedLoader
from unbroken.training.run_loop.data.loader import OrderedSource, as_source
from unbroken.training.run_loop.driver import RunDriver
from unbroken.training.run_loop.manual_update import ManualStepper, OwnUpdate
from unbroken.training.run_loop.policies.base import FirstAttempt
from unbroken.training.run_loop.policies.choose import choose_policy
from unbroken.training.run_loop.step.micro import Batch
from unbroken.training.schedulers import (
    check_interval,
    describe_scheduler,
    refuse_metric_schedulers,
)
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.session import Session
from unbroken.training.snapshots.decision import SaveRequest
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.interrupt import Interrupt, left_by_error

__all__ = ["EnvironmentChanged", "Run", "SaveWarning", "StepLost"]

_EPOCH_START = -1
"""Names the random streams of the code at the start of an epoch; passes over a batch count
from 0.
"""


class Run:
    """A training run that resumes after any failure, with the same bits on any number of ranks.

    The same script runs under python, torchrun and `unbroken run`. Options can also come from
    UNBROKEN_* variables and unbroken.toml.

    Args:
        directory: The run folder, which is created if necessary, or a URL such as
            "s3://bucket/run".
        model: A module, or a list or dict of modules. Wrap, move and compile it first.
        optimizer: An optimizer, or a list or dict of them.
        data: `Batches`, `Stripes` or a DataLoader.
        scheduler: A scheduler, or a list or dict of them.
        scheduler_interval: `Run` steps the schedulers after each "step" (the default) or "epoch".
            With "manual", your loop does.
        scaler: A GradScaler.
        extras: Other state by name, such as an EMA model, generators or plain values.
        lose_at_most: The interval between checkpoints, such as "30s" or "100 steps". Default: 60 s,
            or up to 30 minutes for a large state or slow storage.
        resume: "auto" resumes if there is a run, "must" requires one, and "never" refuses one.
        **options: See `Options`.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The folder is in use, or its state does not fit the objects.
    """

    _has_stepper = False  # the constructor may fail at any line

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        model: Any,
        optimizer: Any,
        data: Any,
        scheduler: Any = None,
        scheduler_interval: str | None = None,
        scaler: Any = None,
        extras: Mapping[str, Any] | None = None,
        lose_at_most: str | None = None,
        resume: str | None = None,
        **options: Unpack[Options],
    ) -> None:
        began_s = SystemClock().monotonic()
        use_exit_codes()
        self.model = model
        parts = Parts(
            models=keyed_parts(model, "model"),
            optimizers=keyed_parts(optimizer, "optimizer"),
            schedulers=keyed_parts(scheduler, "scheduler"),
            scaler=scaler,
            extras=_extras(extras),
            scheduler_interval=check_interval(scheduler_interval),
        )
        self.loss = float("nan")
        self._clock = SystemClock()
        self._directory = absolute(directory)
        self._config = config = configure(lose_at_most, resume, options)
        device = device_of(parts.models)
        refuse_sync_batch_norm(parts.models)
        if parts.scheduler_interval != "manual":
            refuse_metric_schedulers(parts.schedulers)
        self._source = as_source(data, units=config.units)
        if parts.scheduler_interval == "epoch":
            self._epoch_after(0)  # raises if the data has no epochs
        self._epoch: int | None = None  # inside `epochs`
        self._num_epochs: int | None = None
        self._rewind: Rewind | None = None
        seed = (
            config.seed if config.seed is not None else int(self._source.facts().get("seed") or 0)
        )
        self._streams = RngState(seed, device)
        self._state = TrainingState(parts, self._streams)
        self._interrupt = Interrupt()
        self._guard = AnomalyGuard(config.anomalies)
        self._looping = False
        self._boundary_open = False  # a step was applied, and its boundary has not been reached
        self._loop: CodeType | None = None
        self._versions_left: Any = None  # the state's versions when an interactive loop was left
        driver = RunDriver(
            live=LiveState(self._state, self._source, device),
            enter=self._enter,
            finish=self._finish,
            hand_over=self._hand_over,
            release=self._release,
        )
        self._session = Session(
            RunContext(self._directory, config, driver, self._clock, began_s=began_s)
        )
        self._policy = choose_policy(self._session)
        first = self._policy.open()
        self._directory = (
            self._session.context.settings.directory if config.trial is None else self._directory
        )
        self._is_joining = first is not None  # the other ranks are already inside their loops
        if first is not None:
            self._make_stepper(first)
        if self._session.exchange.rank == 0:
            for one in parts.schedulers.values():
                steps_per_epoch = getattr(self._source, "steps_per_epoch", None)
                describe_scheduler(
                    one,
                    scheduler_interval,
                    steps_per_epoch,
                    config.total_steps or self._source.num_steps(),
                )
        self._streams_at_start: dict[str, Any] | None = self._streams.read()
        self._versions: Any = self._state.versions()

    def __repr__(self) -> str:
        if not self._has_stepper:
            return "<unbroken.Run: not started>"
        done = f"{self.completed} steps done, loss {self.loss:.6g}"
        state = (
            "gave way to a newer Run"
            if self._session.is_superseded
            else "closed"
            if self._session.is_closed
            else "open"
        )
        return f"<unbroken.Run {self._directory!r}: {done}, {state}>"

    # -- the loop ----------------------------------------------------------------------------------

    @property
    def completed(self) -> int:
        """The number of steps since the run was created, including skipped ones."""
        return self._session.counters.step

    @property
    def epoch(self) -> int:
        """The current epoch, from 0. Raises TypeError if the data has no epochs."""
        return self._epoch_after(self.completed - bool(self._boundary_open and self.completed))

    def epochs(self, num: int | None = None) -> Iterator[int]:
        """Yield the unfinished epochs, then close the run.

        Inside, `for batch in run` ends with the epoch.

        Code before and after the inner loop changes the training state exactly once per epoch,
        wherever a failure lands.

        Args:
            num: The total number of epochs. By default, until the data or `total_steps` end. A
                larger number extends a finished run.

        Raises:
            TypeError: The data is a mixture or a stream, which has no epochs.
        """
        self._num_epochs = num
        self._prepare()
        self._require_own_result()
        self._session.stop.underway()
        self._enter_loop()
        try:
            while not self._at_end():
                self._epoch = self._epoch_after(self.completed)
                # After a resume in mid-epoch, the script's code before the inner loop runs a second
                # time. `Rewind` undoes its changes to the state.
                repeats_start = self._is_joining or not self._is_epoch_start()
                self._rewind = (
                    Rewind(self._state, self._session.generation.current_source())
                    if repeats_start
                    else None
                )
                position = self.completed, self._session.checkpointer
                # The code before the inner loop gets random streams of its own, so that it draws
                # the same numbers in a resumed epoch.
                self._streams.enter(self._epoch, 0, _EPOCH_START)
                yield self._epoch
                # The inner loop must have made progress (a step or a recovery), and ended with the
                # epoch or the run.
                if position == (self.completed, self._session.checkpointer) or not (
                    self._is_epoch_start() or self._at_end()
                ):
                    raise RuntimeError(
                        f"epoch {self._epoch} was left before its end: finish `for batch in run`, "
                        "or leave both loops"
                    )
                with self._interrupt.waiting():
                    self._boundary()
                if self._guard.must_go_back:
                    self._roll_back()
        finally:
            self._epoch = None
            self._streams.leave()
        self._end()

    def __iter__(self) -> Iterator[Batch]:
        """Yield one batch per step until the data or `total_steps` ends.

        Asking for the next batch is the step boundary.
        """
        self._prepare()
        self._require_own_result()
        self._looping = True
        self._session.stop.underway()
        self._loop = sys._getframe(1).f_code
        try:
            if self._epoch is None:
                self._enter_loop()
            self._stepper.mark()
            if self._at_end() and self._session.exchange.rank == 0:
                logger.info(
                    f"{self._directory}: nothing to do, all {self.completed} steps are done"
                )
            while self._goes_on():
                if self._stepper.pass_over(self._session.stop.requested, self._clock.monotonic):
                    if self._stepper.was_applied:
                        self._applied()
                else:
                    yield self._stepper.begin()
                    self._stepper.end()
                if self._stepper.was_applied:
                    if self._epoch is not None and self._is_epoch_start():
                        self._interrupt.release()
                        # `epochs` passes the boundary, after the script's code at the end of the
                        # epoch.
                        break
                    self._interrupt.hold()  # a step that was passed over had no run.step()
                    self._boundary()
                self._interrupt.release()
        except Exception as error:
            # The other ranks must neither wait for this one nor continue without it.
            self._session.leave(error)
            raise
        finally:
            self._looping = False
            self._session.heartbeat.mark(Phase.OUTSIDE)
            self._interrupt.hold()
            if hasattr(sys, "ps1") and self._session.is_active:  # an interactive interpreter
                self._leave_loop()
            self._interrupt.let_go()
        if self._epoch is None:
            self._end()

    def _require_own_result(self) -> None:
        """Raise Refused if nothing is left to train, and other settings have trained the run."""
        if self._at_end() and self._epoch is None:
            try:
                self._session.context.relaunch.require_own_result(self.completed)
            except Refused:
                self.close()
                raise

    def _prepare(self) -> None:
        """Return to the last boundary, whatever the script has done since."""
        self._require_open()
        if self._streams_at_start is not None:
            # Random numbers that the script has drawn or seeded since Run(), as in a warm-up, must
            # not affect the training.
            self._streams.write(self._streams_at_start)
            self._streams_at_start = None
        with self._interrupt.waiting():
            self._stepper.give_up()  # the loop may have been left inside a step
        self._require_open()
        self._require_unchanged()
        if self._rewind is not None:
            self._rewind.apply()
            self._rewind = None

    def _end(self) -> None:
        self.close()
        if self._config.replay is not None and self.completed >= self._config.replay.step:
            sys.exit(0)  # what the script does after its loop is for the end of the run

    def _epoch_after(self, completed: int) -> int:
        if (
            not isinstance(self._source, OrderedSource | IndexedLoader)
            or self._source.steps_per_epoch is None
        ):
            raise TypeError(
                "this data has no epochs: use unbroken.Batches with one data set, or count steps "
                "with total_steps"
            )
        return self._source.epoch_of(completed + 1)

    def _is_epoch_start(self) -> bool:
        return not self.completed or self._epoch_after(self.completed) != self._epoch_after(
            self.completed - 1
        )

    def _applied(self) -> None:
        self._boundary_open = True
        for scheduler in self._state.parts.schedulers_per("epoch"):
            for _ in range(
                self._epoch_after(self.completed - 1), self._epoch_after(self.completed)
            ):
                scheduler.step()

    def _enter_loop(self) -> None:
        """Pass the boundary before the first step of a generation. Call on all ranks."""
        if not self._is_joining:
            # Ctrl-C is deferred, because the agent's pending reply would otherwise be taken for the
            # answer to the next request.
            with self._interrupt.waiting():
                self._boundary()
            self._session.stop_if_requested()

    def _goes_on(self) -> bool:
        """Perform any pending change of ranks or rollback, and return True if another
        step follows.
        """
        self._is_joining = False
        if self._stepper.must_regroup:
            self._regroup()
        elif self._guard.must_go_back:
            self._roll_back()
        elif self._policy.lacks_ranks and self._should_admit() and not self._at_end():
            self._regroup()
        return not self._at_end() and self._stepper.has_data()

    def _require_open(self) -> None:
        if self._session.is_superseded:
            raise RuntimeError(
                f"another Run in this process has opened {self._directory} since, which closed "
                "this one: use the new Run"
            )
        if self._session.is_closed:  # also true after the loop has ended by itself
            raise RuntimeError("this run is closed; create a new Run to continue")
        if not (self._stepper.is_whole or self._stepper.is_own):
            raise RuntimeError(
                "a step was interrupted by an error, so the state is inconsistent; create a new "
                "Run, which restores a snapshot"
            )

    def _require_unchanged(self) -> None:
        """Raise RuntimeError if parameters changed between Run() and the loop.

        After a resume, that would overwrite the restored state.
        """
        versions = self._versions
        self._versions = None
        if versions is not None and versions != self._state.versions():
            changed = self._session.changed_parameters()
            if changed:
                raise RuntimeError(
                    f"{len(changed)} parameters changed between Run(...) and the loop, first "
                    f"{changed[0]!r}: load or draw weights before Run(...). Otherwise a resume "
                    "would overwrite the trained weights"
                )

    def _at_end(self, steps_ahead: int = 0) -> bool:
        completed = self.completed + steps_ahead
        if self._num_epochs is not None and self._epoch_after(completed) >= self._num_epochs:
            return True
        ends = [n for n in (self._config.total_steps, self._source.num_steps()) if n is not None]
        return bool(ends) and completed >= min(ends)

    def step(self, *, clip_grad_norm: float | None = None) -> bool:
        """Reduce the units' gradients and apply the update on all ranks, or on none.

        Call once per batch on all ranks.

        Costs two collectives of the gradient's size; see `training.run_loop.step.update`.

        Args:
            clip_grad_norm: The maximum 2-norm of the reduced gradient over all parameters.

        Returns:
            True if the step was applied, or recorded as skipped after a loss-scale overflow or an
            anomaly.
                False if it was undone. The loop then yields the same units again (a collective
                failed) or earlier ones (a rollback).

        Raises:
            StepLost: The step failed and cannot be retried in this process.
            GaveUp: The `Anomalies` rules end the run.
            RuntimeError: The batch was not fully iterated, or was already stepped.
        """
        self._require_open()
        with self._interrupt.waiting(after_success=True):  # Ctrl-C waits until the boundary
            applied = self._stepper.step(
                self._session.stop.requested, clip_grad_norm, self._clock.monotonic
            )
        if applied is None:
            return False
        self.loss = applied.loss
        self._applied()
        return True

    @contextmanager
    def update(self) -> Iterator[OwnUpdate]:
        """Apply an update manually instead of calling `step`, for example to alternate between
        optimizers.

        Inside the block, you unscale, clip, and step the optimizers, schedulers and scaler. The
        block counts as one step, and `loss` becomes that of its last pass. If it raises, the step
        is lost and the run must resume from a snapshot.

        Yields:
            An `OwnUpdate`. Call its `reduce` after each pass over the batch.

        Raises:
            RuntimeError: It is used outside a batch or twice for one batch, or the last pass was
                not reduced.
        """
        self._require_open()
        with self._stepper.update(lambda: self._session.stop.requested) as update:
            yield update
        with self._interrupt.waiting(after_success=True):  # Ctrl-C waits until the boundary
            self.loss = self._stepper.close_update(self._clock.monotonic).loss
        self._applied()

    @contextmanager
    def eval(self) -> Iterator[None]:
        """Evaluate without affecting training: set eval mode and disable gradients, then restore
        the modes and RNG states.

        Use it inside or outside the loop, on all ranks or some. If you swap in other weights, such
        as an EMA, swap them back yourself. After a stop request the block has 2 s to finish, or 12
        s if more than one step would be lost; then the process exits. Costs 90 us, plus 3 us per
        module.
        """
        # A final evaluation follows the loop, whose end has closed the run.
        if not self._session.is_closed:
            self._require_open()
        with self._session.evaluating(self.completed - self._boundary_open):
            yield

    def log(self, metrics: Mapping[str, Any] | None = None, /, **more: Any) -> None:
        """Log metrics for the step just completed.

        Call after `step` and before the next batch. Several calls are merged.

        Any rank may call it, but only rank 0's values are kept. They reach the `log_to` sinks once
        the step is committed. Metrics of an undone step are dropped, because it will be repeated.
        Costs 2 us per value and one message per step, with no device synchronisation.

        Args:
            metrics: Numbers, 0-dim tensors, bools or short strings by name. Use it for names such
                as "train/lr". Any other value, or one with an invalid name, is left out with a
                warning.
            **more: Further metrics.

        Raises:
            RuntimeError: No step has just been completed.
        """
        self._require_open()
        if self._stepper.was_refused:
            return
        if self._stepper.is_inside or not self._boundary_open or not self.completed:
            raise RuntimeError(
                "call run.log() after run.step() and before the next batch: it logs the step that "
                "has just completed"
            )
        self._session.checkpointer.log({**(metrics or {}), **more})

    def once(self, key: str) -> bool:
        """Guard a side effect that should happen once per run, across restarts.

        The key is saved with the next snapshot. After a failure before then it counts as new again,
        so the guarantee is at-least-once. Only rank 0 needs to call it.

        Args:
            key: A short, printable name for the effect.

        Returns:
            True on rank 0 for the first call with this key, otherwise False.

        Raises:
            ValueError: The key is invalid, or the run has too many keys.
        """
        self._require_open()
        return self._session.context.once(key)

    # -- boundaries and snapshots ------------------------------------------------------------------

    def save(self, *, milestone: bool = False, wait: bool = False) -> None:
        """Take a snapshot of the step just applied. Call on all ranks.

        Inside the loop it is taken at the step's boundary, so it includes the rest of the loop
        body, such as an EMA update. Outside the loop it is taken immediately.

        Args:
            milestone: Never prune this checkpoint.
            wait: Block until the checkpoint is durable. Inside the loop, the wait and any error
                come at the boundary.

        Raises:
            SaveFailed: `wait` is set and the checkpoint was not saved.
            RuntimeError: A step is in progress.
        """
        self._require_open()
        milestone = milestone and self._config.replay is None  # a replay keeps only its last step
        if self._stepper.is_inside:
            raise RuntimeError(
                "call run.save() after run.step() or outside the loop: inside a step, the state "
                "is incomplete"
            )
        if self._looping or self._epoch is not None:
            self._session.checkpointer.request(SaveRequest(milestone=milestone, wait=wait))
        else:
            self._session.rescuer.forget_boundary()
            with self._session.heartbeat.within(Phase.SAVE):
                self._session.checkpointer.save(SaveRequest(milestone=milestone, wait=wait))

    def _boundary(self) -> None:
        if self._boundary_open:
            self._boundary_open, last = False, self._at_end()
            # No later loss would reveal a non-finite state after the last step.
            is_checked = last and self._session.can_store()
            if self._guard.finds_poison(
                asked=is_checked or self._session.checkpointer.must_wait,
                bad_norm=self._stepper.has_bad_norm(),
            ):
                return
            if self._session.boundary(
                self._stepper.flags, last=last, put_off=self._stepper.was_skipped
            ):
                self._session.stop_and_exit()
        self._stepper.mark()

    # -- recovery and shutdown ---------------------------------------------------------------------

    def close(self) -> None:
        """Commit the last boundary and wait until it is durable.

        Warns if an automatic save failed. Idempotent.

        While an exception is leaving the loop, a step that has not reached its boundary is not
        saved.
        """
        if self._boundary_open and self.completed and sys.exc_info()[0] is not None:
            self._stepper.is_whole = False
        self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()

    def _roll_back(self) -> None:
        """Resume from an earlier snapshot after an anomaly. Call on all ranks."""
        self._stepper.is_whole = False
        self._guard.go_back()
        self._stepper.close()
        self._session.enter()
        self._stepper.mark()

    def _should_admit(self) -> bool:
        """Return True if replacements are ready, or only one step is left: the code after the loop
        needs all ranks.
        """
        return self._stepper.flags.regroup or self._at_end(steps_ahead=1)

    def _regroup(self) -> None:
        """Keep this process while ranks are lost or replaced. The policy decides how."""
        admit, (report, finished) = self._should_admit(), self._stepper.leave()
        # The new rank has no history, and all ranks must decide alike.
        self._guard = AnomalyGuard(self._config.anomalies)
        first = self._policy.regroup(report, finished, admit=admit)
        if first is None:
            self._enter_loop()
            return
        if self.completed != report.step and self._epoch is not None and self._is_epoch_start():
            raise StepLost(
                f"this rank has missed the end of epoch {self._epoch}, which other ranks have "
                "passed"
            )
        self._make_stepper(first)
        self._stepper.mark()

    def _make_stepper(self, first: FirstAttempt) -> None:
        self._guard.enter(self._session)
        self._stepper: ManualStepper = ManualStepper(
            self._session, self._guard, self._policy, first
        )
        self._has_stepper = True

    def _leave_loop(self) -> None:
        """Take a snapshot when an interactive user leaves the loop, because the next cell may
        change the state.
        """
        self._stepper.give_up()
        if self._stepper.is_whole and not self._boundary_open:
            self._session.hand_over()
        self._versions_left = self._state.versions()

    # -- the session's hooks, see `Driver` ---------------------------------------------------------

    def _enter(self, generation: Generation) -> int:
        self._make_stepper(FirstAttempt())
        self._boundary_open = generation.plan.source == "fresh"
        return self._stepper.gradient_bytes

    def _finish(self) -> bool:
        self._stepper.give_up()
        if self._guard.gave_up:  # GaveUp has already reported what is kept
            return False
        if not self._stepper.is_whole:
            step = self.completed + (not self._boundary_open)
            warnings.warn(
                f"step {step} was interrupted by an error, so its changes are not saved",
                SaveWarning,
                stacklevel=4,
            )
        return self._stepper.is_whole

    def _hand_over(self) -> None:
        """Save a step that ended with `break`, unless the state has changed since."""
        is_left_whole = (
            self._boundary_open
            and not self._looping
            and self._stepper.is_whole
            and not left_by_error(self._loop)
        )
        if is_left_whole and self._versions_left == self._state.versions():
            self._session.hand_over()

    def _release(self) -> None:
        if self._has_stepper:
            self._stepper.close()
        self._interrupt.let_go()


def refuse_sync_batch_norm(models: Mapping[str, nn.Module]) -> None:
    """Raise Refused for SyncBatchNorm, whose results depend on the world size."""
    for model in models.values():
        for name, module in model.named_modules():
            if isinstance(module, nn.SyncBatchNorm):
                raise Refused(
                    f"{name or 'the model'} is SyncBatchNorm, whose result depends on which ranks "
                    "compute a step; use BatchNorm, whose buffers Run averages over units, or "
                    "GroupNorm"
                )


def _extras(given: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the user's own dict, so that its plain values are saved as they change and restored
    where the script reads them.
    """
    if given is not None and not isinstance(given, Mapping):
        raise TypeError(
            f"extras= got a {type(given).__name__}: pass a dict of names and objects, such as "
            "extras={'ema': ema}"
        )
    return given if isinstance(given, dict) else dict(given or {})
