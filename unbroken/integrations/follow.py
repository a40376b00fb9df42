"""`unbroken.follow`: fault tolerance for a plain PyTorch loop, with the same bits as the unmodified
script.

A snapshot is taken when the loop asks for the batch after an optimizer step. For the last step of
an epoch that is after the code at the end of the epoch, so a per-epoch scheduler takes effect
exactly once. When an epoch is resumed in the middle, the code at its start runs again, and its
changes to the training state are undone.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from itertools import islice
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from typing_extensions import Unpack

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter.frames import is_break
from unbroken.core.interpreter.meter import metered
from unbroken.core.interpreter.restore_parts import TRAINING_DATA, run_part
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import logger
from unbroken.core.order.ledger import UNKNOWN_UNIT
from unbroken.data.batch_size import num_samples
from unbroken.data.failed import loaded
from unbroken.data.loader_graph import ids_below
from unbroken.data.plain import PlainLoader
from unbroken.data.split import SplitChange
from unbroken.diagnosis.batch import current as current_batch
from unbroken.integrations.adapter import Adapter, Roots, TrainingSetup
from unbroken.integrations.library_changes import live_objects, require_libraries
from unbroken.state.parts import Parts, keyed_parts
from unbroken.state.stages import undo_shape_inference, unpack_stages
from unbroken.training.config import Options
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest
from unbroken.training.own_loops.carried import CarriedVariables
from unbroken.training.own_loops.controls import Controls
from unbroken.training.own_loops.ddp_buckets import ddp_wrappers
from unbroken.training.own_loops.held.roots import calling_code
from unbroken.training.own_loops.own_anomalies import Overflows
from unbroken.training.own_loops.updates import Updates
from unbroken.worker.start_reason import attempt

MAX_ITERATIONS = 2000
"""No script is expected to accumulate the gradients of so many iterations."""

NO_UPDATE = (
    "Pass the optimizer that the loop steps, or call run.step(loss, updated=True) after each update"
)


def follow(
    directory: str | os.PathLike[str],
    *,
    model: Any,
    optimizer: Any = None,
    loader: Any = None,
    scheduler: Any = None,
    scaler: Any = None,
    extras: dict[str, Any] | None = None,
    rank_extras: dict[str, Any] | None = None,
    lose_at_most: str | timedelta | None = None,
    resume: str | None = None,
    **options: Unpack[Options],
) -> FollowedRun:
    """Open a run for your own training loop, and restore its newest state.

    Call on all ranks, right before the loop.

    Args:
        directory: The run folder, which is created if necessary, or a URL such as
            "s3://bucket/run".
        model: A module, or a list or dict of modules. It may be sharded. Pass the DDP or FSDP
            wrapper if there is one. For a pipeline, pass this rank's `PipelineStage`, or a list of
            them. With DeepSpeed, pass the engine.
        optimizer: An optimizer, or a list or dict of them. A DeepSpeed engine brings its own, and
            its scheduler.
        loader: The training DataLoader, for `epochs` and `batches`. Omit it for `steps`.
        scheduler: A scheduler, or a list or dict of them. Your loop keeps stepping it.
        scaler: A GradScaler.
        extras: Other state by name: objects with `state_dict`, generators, or plain values. The
            dict is updated in place.
        rank_extras: Like `extras`, for state that differs between ranks, such as a generator seeded
            by rank or a running loss.
        lose_at_most: The interval between checkpoints, such as "30s" or "100 steps". Default: 60 s,
            or up to 30 minutes for a large state or slow storage.
        resume: "auto", "must" or "never".
        **options: See `Options`. `total_steps`, `units` and `reduce` do not apply.

    Returns:
        The run, whose iterators replace those of the loop.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The folder is in use, its state does not fit the objects, or an installed library
            lacks a name that unbroken needs.
    """
    require_libraries(live_objects(model, optimizer, scaler, loader))
    models, stages = unpack_stages(keyed_parts(model, "model"))
    parts = Parts(
        models=models,
        stages=stages,
        optimizers=keyed_parts(optimizer, "optimizer"),
        schedulers=keyed_parts(scheduler, "scheduler"),
        scaler=scaler,
        extras={} if extras is None else {"own": extras},
        rank_extras={} if rank_extras is None else rank_extras,
    )
    run = FollowedRun(
        directory, parts, loader, {"lose_at_most": lose_at_most, "resume": resume, **options}
    )
    if stages is not None and run.completed:
        for stage in keyed_parts(model, "model").values():
            undo_shape_inference(stage, run._loop.streams)
    return run


@dataclass
class _Position:
    """Finished epochs, finished iterations of the current one, and whether the script has left the
    loop with `break`.
    """

    epoch: int = 0
    done: int = 0
    has_left: bool = False

    def state_dict(self) -> dict[str, Any]:
        return asdict(self)

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        vars(self).update(saved)

    def next_epoch(self) -> None:
        self.epoch += 1
        self.done = 0


class _ScriptAdapter(Adapter):
    """The adapter whose stack is the script.

    `FollowedRun` turns the script's iteration into its events.
    """

    may_train_unprotected = False

    def __init__(
        self,
        directory: str | os.PathLike[str],
        setup: TrainingSetup,
        rank_state: Callable[[], dict[str, Any]],
        options: dict[str, Any],
    ) -> None:
        super().__init__(None, directory, **options)
        self._setup = setup
        self._read_rank_state = rank_state

    def describe(self) -> TrainingSetup:
        return self._setup

    def rank_state(self) -> dict[str, Any]:
        return self._read_rank_state()


class FollowedRun(Controls):
    """The run that `unbroken.follow` returns.

    All ranks must run the same number of iterations, except inside DDP's `join()`.
    """

    def __init__(
        self, directory: str | os.PathLike[str], parts: Parts, loader: Any, options: dict[str, Any]
    ) -> None:
        self._position = _Position()
        parts.extras["loop"] = self._position
        self._training_loader = loader
        self._loader = None if loader is None else PlainLoader(loader, self._digest_now)
        self._script_loop = calling_code()
        self._updates = Updates()
        self._is_first_rank = not dist.is_initialized() or dist.get_rank() == 0

        # For `unbroken check`, which looks for variables of the script that are not saved.
        self._carried: CarriedVariables | None = None
        self._saved_dicts = [parts.extras.get("own", {}), parts.rank_extras]

        # The epoch in progress.
        self._num_epochs: int | None = None
        self._epoch_streams: dict[str, Any] = {}
        """The generators before the script's code at the start of the epoch."""
        self._is_exhausted = False

        # The step in progress.
        self._is_accumulating = False
        self._iterations = 0
        self._digest = ""
        self._is_hashing = True
        self._samples = 0
        self._losses: list[Any] = []
        self._batch_digest: str | PendingDigest = ""
        self._is_declared = False
        """Whether the script passed `updated=` to its last call of `step`."""
        self._was_denied = False
        """Whether it has passed `updated=False` in this iteration."""

        self._adapter = self._open(directory, parts, options)
        self._control(self._adapter.own_loop)
        parts = self._loop.state.parts
        self._evaluation = self._adapter.resume_order.evaluation
        # Decide this before `_resume`, where another batch size may round the position down to 0.
        self._resumes_mid_epoch = self._position.done > 0
        self._overflows = Overflows(parts.scaler)
        self._evaluation.find(loader)
        if self._loop.may_skip and self._loader is not None:
            self._loader.tolerate_errors()
        self._warn_of_missing_wrapper(parts)
        if self._loop.is_resumed:
            self._resume(parts)
        self._watch_updates(parts)

    def _open(
        self, directory: str | os.PathLike[str], parts: Parts, options: dict[str, Any]
    ) -> Adapter:
        world_size = dist.get_world_size() if dist.is_initialized() else 1
        setup = TrainingSetup(
            model=parts.models,
            stages=parts.stages,
            optimizer=parts.optimizers,
            scheduler=parts.schedulers,
            scaler=parts.scaler,
            extras=parts.extras,
            rank_extras=parts.rank_extras,
            settings={"loader": "plain", "world_size": world_size},
            batches_per_step=world_size,
            dataset=getattr(self._training_loader, "dataset", None),
            has_start_hooks=False,  # `_begin_epoch` decides whether repeated code must be undone
            resplit=self._resplit,
            refuses_other_job=False,
            discovery=lambda: Roots(
                loop=self._script_loop, ignored_ids=ids_below(self._training_loader)
            ),
        )
        if self._loader is not None:
            setup.settings = {**setup.settings, **self._loader.metadata()}
            setup.inexact = self._loader.inexact
            setup.mismatch = self._loader.mismatch
        adapter = _ScriptAdapter(directory, setup, self._rank_state, options)
        try:
            adapter.open()
        except BaseException:  # raised again: the loader must be as it was
            if self._loader is not None:
                self._loader.close()
            raise
        return adapter

    def _warn_of_missing_wrapper(self, parts: Parts) -> None:
        has_peers = dist.is_initialized() and dist.get_world_size() > 1
        has_reducer = (
            self._loop.state.training.is_sharded or parts.engines or ddp_wrappers(parts.models)
        )
        if has_peers and self._is_first_rank and not has_reducer:
            logger.warning(
                "model= has no DistributedDataParallel wrapper. If the script uses one, "
                "pass it, or resumes may differ"
            )

    def _resume(self, parts: Parts) -> None:
        loop = self._loop
        self._epoch_streams = loop.rank_state.get("epoch_rng", {})
        if self._loader is not None:
            saved, is_resplit = loop.rank_state["loader"], loop.split_change is not None
            run_part(TRAINING_DATA, partial(self._loader.restore, saved, is_resplit=is_resplit))
            if loop.split_change is not None:
                self._position.done = loop.split_change.batches(self._position.done)
        if loop.completed:
            for optimizer in parts.optimizers.values():
                # Or a scheduler that is stepped first after a restart would warn about the order.
                vars(optimizer)["_opt_called"] = True

    def _watch_updates(self, parts: Parts) -> None:
        loop = self._loop
        self._updates.watch(parts.optimizers.values(), loop.checks.on_any_shard)
        self._updates.interval = loop.rank_state.get("update_interval", 1)

    @property
    def epoch(self) -> int:
        """The current epoch, from 0."""
        return self._position.epoch

    @property
    def batch_index(self) -> int:
        """The index of the current batch in its epoch.

        Use it instead of `enumerate`, which starts at 0 again after a restart.
        """
        return self._position.done - 1

    def epochs(self, num: int) -> Iterator[int]:
        """Yield the unfinished epochs of `range(num)`, then close the run.

        A larger `num` extends a finished run.
        """
        position = self._position
        self._num_epochs = num
        if not self._enter():
            num = 0
        for epoch in range(position.epoch, num):
            self._begin_epoch()
            try:
                yield epoch
            except GeneratorExit:
                self._updates.end_iteration()
                self._left(sys._getframe().f_back)
                raise
            self._end_epoch()
        self._finish()

    def batches(self) -> Iterator[Any]:
        """Yield the unfinished batches of the current epoch.

        Without `epochs`, the run is one epoch long.
        """
        if self._loader is None:
            raise TypeError(
                "run.batches() needs a loader: pass loader= to unbroken.follow(), or use "
                "run.steps(n)"
            )
        if self._num_epochs is None:
            for _ in self.epochs(1):
                yield from self.batches()
            return
        if self._is_exhausted:
            raise RuntimeError(
                "run.batches() was called twice in one epoch: write the outer loop as `for epoch "
                "in run.epochs(n)`"
            )
        self._adapter.rewind()
        position = self._position
        length = self._loader.length
        batches = self._rest_of_epoch(self._loader)
        stepped_at = position.done
        while True:
            current_batch.epoch = position.epoch
            current_batch.index = position.done

            # A step begins before its fetch, which may draw random numbers. After the last batch,
            # the boundary waits for the next epoch.
            if position.done != length and not self._is_accumulating:
                if length is None and not self._has_next(self._loader, batches):
                    break
                # The epoch has fewer batches left than the last step has taken.
                has_too_few_left = (
                    length is not None and length - position.done < position.done - stepped_at
                )
                if has_too_few_left and self._is_last_epoch:
                    self._loop.save()  # no other update can follow, so this is the run's last step
                stepped_at = position.done
                self._begin_iteration()

            fetched = self._loader.take(batches, self._loop.streams)
            if fetched is None:
                break
            batch, digest = fetched
            self._begin_iteration()  # if the loader has more batches than its length says
            if self._loop.skips_step:
                self._skip_step(batch, self._loader, batches)
                continue
            self._samples += num_samples(loaded(batch))
            if self._is_hashing:
                self._batch_digest = digest or PendingDigest(batch)
            position.done += 1
            self._compute()
            yield batch
            self._finish_iteration()
        self._is_exhausted = True
        current_batch.clear()
        is_at_boundary = self._loop.no_data()
        if is_at_boundary and length is None and self._is_last_epoch:
            self._loop.save_now()  # the end came unannounced, after the last step's boundary

    def _rest_of_epoch(self, loader: PlainLoader) -> Iterator[tuple[Any, str]]:
        """Return the epoch's remaining batches.

        If the loader cannot be moved to the saved position, return as many from the epoch's start.
        """
        loop, epoch, done = self._loop, self._position.epoch, self._position.done
        if not done:
            return loader.iterate(epoch, 0, loop.streams)
        moved: list[Iterator[tuple[Any, str]]] = []
        if run_part(TRAINING_DATA, lambda: moved.append(loader.iterate(epoch, done, loop.streams))):
            return moved[0]
        steps = done / (self._updates.interval or 1)
        loop.restore_errors.begin_epoch_again(TRAINING_DATA, loop.session, steps)
        num_left = None if loader.length is None else loader.length - done
        return islice(loader.iterate(epoch, 0, loop.streams), num_left)

    def steps(self, num: int) -> Iterator[int]:
        """Yield the unfinished iterations of `range(num)`, then close the run.

        For loops that fetch their own batches.
        """
        if self._loader is not None:
            raise TypeError(
                "run.steps() does not track a loader: use run.epochs(n) and run.batches(), and "
                "`break` to stop early"
            )
        if not self._enter():
            num = 0
        while (index := self._position.done) < num:
            self._begin_iteration()
            if self._loop.skips_step:
                self._position.done = min(num, index + (self._updates.interval or 1))
                self._drop([])
                continue
            self._position.done = index + 1
            self._compute()
            try:
                yield index
            except GeneratorExit:
                self._left(sys._getframe().f_back)
                raise
            self._finish_iteration()
        self._finish()

    @metered
    def step(
        self, loss: torch.Tensor | float | None = None, *, updated: bool | None = None
    ) -> bool:
        """Record an iteration.

        Call it after `optimizer.step()`; with gradient accumulation, after each batch or after each
        update.

        Args:
            loss: The loss to journal. A restart compares it when the step is recomputed. In a
                pipeline, pass None on ranks without the last stage.
            updated: Whether this iteration has updated the weights. By default, `optimizer.step()`
                tells, or else a sample of the weights, which costs a wait for the device. Pass it
                if a CUDA graph or your own code applies the update.

        Returns:
            True if the weights were updated. False while gradients accumulate, or if the GradScaler
            skipped the step.

        Raises:
            StepLost: Another rank has failed.
            GaveUp: The state is no longer finite.
        """
        if loss is not None:
            self._losses.append(loss.detach().float().mean() if torch.is_tensor(loss) else loss)
        if not self._is_accumulating:
            return False
        self._is_declared = updated is not None
        self._was_denied = updated is False
        if updated is None:
            updated = not self._updates.has_hooks or self._updates.has_updated()
        if not updated:
            if self._overflows.is_lasting(self._iterations, self._updates.interval):
                self._loop.checks.keeps_overflowing(self._losses)
            return False
        self._overflows.updated()
        mean_loss = sum(self._losses) / len(self._losses) if self._losses else None
        self._losses = []
        self._is_accumulating = False
        self._add_batch_digest()
        self._loop.unit(self._digest, self._samples, mean_loss)
        self._adapter.end_step()
        return True

    def close(self) -> None:
        """Wait until the last snapshot is durable, and release the run.

        The end of `epochs` or `steps` calls it. Idempotent.

        Without `lose_at_most`, a write that takes more than 10 s is awaited only when the process
        exits.
        """
        self._updates.close()
        self._loop.close()  # its last snapshot needs the loaders
        self._adapter.close()
        if self._loader is not None:
            self._loader.close()

    def _enter(self) -> bool:
        """Start the loop.

        Returns False if the script had left it for good, and the launcher restarted it because of a
        later failure.
        """
        self._script_loop = calling_code()
        self._evaluation.find(self._training_loader)
        if (trial := trial_in_force()) is not None and self._is_first_rank:
            self._carried = CarriedVariables(
                sys._getframe(1), self._saved_dicts, trial.carried_file
            )
        if self._adapter.loop_phase.has_started:  # the script has left an earlier loop
            self._loop.enter()
        # This undoes the random draws since `follow`. A restored state already includes them.
        self._adapter.enter_loop()
        if not attempt():  # a new launch continues the run
            self._position.has_left = False
        return not self._position.has_left

    def _begin_epoch(self) -> None:
        """End the previous epoch's last step, and prepare for the script's code at the start of
        this one.
        """
        self._loop.boundary()
        self._loop.save_if_requested()
        self._is_exhausted = False
        is_repeated = self._position.done > 0 or self._resumes_mid_epoch
        self._resumes_mid_epoch = False
        if is_repeated:
            # The snapshot includes that code. It must draw what it drew before, and its changes are
            # undone afterwards.
            self._adapter.resume_order.keep_generators()
            self._adapter.resume_order.remember()
            if self._epoch_streams:
                self._loop.streams.write(self._epoch_streams)
        self._epoch_streams = self._loop.streams.read()

    def _end_epoch(self) -> None:
        # After `break`, what the end of the epoch does to the weights is no update.
        self._updates.end_iteration()
        self._finish_iteration()
        self._adapter.rewind()
        if self._loader is not None:
            self._loader.end_epoch()
        self._position.next_epoch()

    @property
    def _is_last_epoch(self) -> bool:
        """Whether this is known to be the last epoch. Inside DDP's `Join` it is not, because other
        ranks may still have batches when this rank's have ended.
        """
        return self._position.epoch + 1 == self._num_epochs and not self._loop.joins.is_inside

    def _has_next(self, loader: PlainLoader, batches: Iterator[Any]) -> bool:
        """Look for the end of a stream, so that an epoch's last step is saved after the code at its
        end.
        """
        return self._loop.has_data(lambda: loader.look_ahead(batches, self._loop.streams))

    @metered
    def _begin_iteration(self) -> None:
        """End the previous step and begin the next, unless gradients are accumulating."""
        if self._is_accumulating:
            return
        if self._carried is not None:
            self._carried.write()
        self._adapter.restart_step()
        self._updates.begin_step()
        self._is_accumulating = True
        self._iterations = 0
        self._digest = UNKNOWN_UNIT
        self._is_hashing = not self._loop.is_quiet
        self._samples = 0

    def _skip_step(self, first: Any, loader: PlainLoader, batches: Iterator[Any]) -> None:
        """Use up as many batches as the last update took, without yielding them."""
        dropped = [first]
        while len(dropped) < (self._updates.interval or 1):
            fetched = loader.take(batches, self._loop.streams)
            if fetched is None:
                break
            dropped.append(fetched[0])
        self._position.done += len(dropped)
        self._drop(dropped)

    def _drop(self, batches: list[Any]) -> None:
        self._is_accumulating = False
        self._loop.drop(batches)
        self._adapter.end_step()

    @metered
    def _compute(self) -> None:
        self._iterations += 1
        self._was_denied = False
        if self._iterations % MAX_ITERATIONS == 0:
            self._loop.checks.report_unprotected(
                f"no update of the weights was seen in {self._iterations} iterations", NO_UPDATE
            )
        self._updates.begin_iteration(is_declared=self._is_declared)
        self._loop.computing(self._batch_digest)

    @metered
    def _finish_iteration(self) -> None:
        """Record an update if the script did not call `step`, or skipped it with `continue`."""
        if self._is_accumulating and not self._was_denied and self._updates.has_updated():
            self.step()
        self._updates.end_iteration()
        self._add_batch_digest()  # before the next fetch, which may reuse the batch's memory

    def _digest_now(self, batch: Any) -> str:
        """Hash a batch that has just been fetched, or return "" if that can wait until the
        accelerator is busy with it.
        """
        # A restart compares a stream's batch as it was fetched.
        is_compared = self._loader is not None and bool(self._loader.inexact)
        can_wait = self._loop.streams.device.type != "cpu" and not is_compared
        if can_wait or (self._loop.is_quiet and not is_compared):
            return ""
        return self._loop.safeguard.call(lambda: content_digest(batch)) or ""

    def _add_batch_digest(self) -> None:
        if self._batch_digest:
            self._digest = text_digest(self._digest, str(self._batch_digest))[:32]
            self._batch_digest = ""

    def _finish(self) -> None:
        if self._loop.joins.defer(self._finish):
            return
        self._loop.boundary(last=True)
        self._loop.save_if_requested(last=True)
        self._loop.no_data()
        self.close()

    def _left(self, frame: FrameType | None) -> None:
        """Save after `break`, before the rest of the script can change the state.

        After an exception nothing is saved.
        """
        if not is_break(frame):
            self._loop.interrupt()
            return
        self._adapter.rewind()
        self._finish_iteration()
        if self._is_exhausted:
            self._position.next_epoch()
        self._position.has_left = True
        self._loop.save_if_requested(last=True)
        self._loop.save_now()

    def _rank_state(self) -> dict[str, Any]:
        state = {
            "epoch_rng": self._epoch_streams,
            "loader": self._loader.state() if self._loader else {},
        }
        return state | self._updates.state()

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        if self._loader is None:
            return None
        position = self._position
        return self._loader.resplit(saved["loader"], position.epoch, position.done, change)
