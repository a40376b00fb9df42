"""A callback that makes PyTorch Lightning's Trainer fault tolerant.

    trainer = Trainer(..., callbacks=[UnbrokenCallback("runs/gpt", lose_at_most="30s")])
    trainer.fit(model, loader)

Lightning has no hooks for creating the loader or fetching a batch, so the callback also wraps methods of the loops during `fit()`.
"""

from __future__ import annotations

import inspect
import math
import operator
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from unbroken.core.errors import Refused
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.data.evaluation import EvaluationLoaders
from unbroken.data.failed import loaded
from unbroken.data.foreign import num_samples
from unbroken.data.framework import FrameworkLoader
from unbroken.data.split import SplitChange
from unbroken.integrations.existing_run import ExistingRun, must_resume
from unbroken.integrations.hooks import CallbackOptions, has_user_hooks
from unbroken.integrations.lightning_skip import SkippedStep
from unbroken.integrations.opening import try_to_open
from unbroken.integrations.versions import require, require_hooks
from unbroken.state.deepspeed.engine import is_engine
from unbroken.state.rng import Streams
from unbroken.state.training_state import Parts, keyed_parts
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest, digest_later
from unbroken.training.own_loops.held.walk import Roots, named_by_class
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData
from unbroken.training.rewind import Rewind
from unbroken.training.session.safeguard import guarded

UNTESTED = (3,)
"""The first version that is not tested."""


def _uses_standalone_package() -> bool:
    """Return True for `pytorch_lightning`. The callback works with a Trainer of either package, but only one needs to be installed."""
    if "lightning" in sys.modules or find_spec("pytorch_lightning") is None:
        return False
    return "pytorch_lightning" in sys.modules or find_spec("lightning") is None


if not TYPE_CHECKING and _uses_standalone_package():
    require("pytorch-lightning", UNTESTED, extra="lightning")
    from lightning_fabric.utilities.data import _set_sampler_epoch
    from pytorch_lightning import Callback
else:
    require("lightning", UNTESTED, extra="lightning")
    from lightning.fabric.utilities.data import _set_sampler_epoch
    from lightning.pytorch import Callback

from unbroken.integrations import lightning_callbacks as builtin  # noqa: E402
from unbroken.integrations.lightning_state import OwnModels, Progress, RankPart, create_validation_loaders  # noqa: E402

__all__ = ["UnbrokenCallback"]

_START_HOOKS = ("on_train_start", "on_train_epoch_start")

_STRATEGIES = {"SingleDeviceStrategy", "DDPStrategy", "FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy"}

_USED = {
    "_checkpoint_connector": ("dump_checkpoint", "_get_lightning_module_state_dict"),
    "fit_loop": ("_combined_loader", "_data_fetcher", "_last_train_dl_reload_epoch", "on_iteration_done"),
    "fit_loop.epoch_loop": ("_results",),
    "fit_loop.epoch_loop.val_loop": ("_combined_loader", "_last_val_dl_reload_epoch"),
}
"""Private attributes of a Trainer's parts that the callback uses without wrapping them."""

_TRIES = {"LearningRateFinder", "BatchSizeFinder"}
"""Callbacks that train on the side."""


class UnbrokenCallback(CallbackOptions, Callback):  # type: ignore[misc]
    """Resume an interrupted training at the same step, batch and random state.

    If a ModelCheckpoint monitors a metric, the best checkpoint is kept. A restart with another batch split or process count is marked as
    inexact.

    Args:
        directory: The run directory, or a URL such as "s3://bucket/run".
        extras: Further objects to save and restore, by name.
        milestones: Keep a milestone for each checkpoint that the Trainer itself saves.
        lose_at_most: How much work a failure may cost, such as "30s" or "100 steps".
        resume: As for `unbroken.Run`.
        **options: The options of `unbroken.Run`, except `total_steps`, `units` and `reduce`.

    Raises:
        Refused: From `fit()`, for XLA, spawned processes, several training loaders and unsupported callbacks.
    """

    _loop: FittedLoop | None = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        # This runs before ModelCheckpoint chooses a folder, and before configure_optimizers(), which may create the loader.
        if stage == "fit" and not trainer.fast_dev_run and not any(_classes(one) & _TRIES for one in trainer.callbacks):
            without_dirpath = [one for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", "") is None]
            self._loop = FittedLoop(trainer, self._directory, self._extras, self._options, without_dirpath)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if self._loop is None and not trainer.fast_dev_run:  # a Tuner's search ends before this hook, and is not refused
            _refuse(trainer, [])

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if self._loop is not None and self._loop.has_no_run:
            self._loop = None

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if self._loop is not None:
            self._loop.computing(batch)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self._loop is not None:
            self._loop.computed(outputs)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        if self._loop is not None:
            self._loop.save(milestone=self._milestones)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        if self._loop is not None:
            self._loop.finish()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        if self._loop is not None:
            self._loop.leave(exception)
            self._loop = None

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if self._loop is not None:
            self._loop.close()
            self._loop = None


class FittedLoop:
    """Connects one `fit()` call to an `OwnLoop`. Wraps methods of the Trainer's loops until `close` or `leave`."""

    own_loop: OwnLoop
    """There as soon as the loader is, like `_placed`."""
    _placed: FrameworkLoader

    def __init__(
        self, trainer: Any, directory: str | os.PathLike[str], extras: dict[str, Any], options: dict[str, Any], without_dirpath: list[Any]
    ) -> None:
        self._trainer, self._fit = trainer, trainer.fit_loop
        self._validation = self._fit.epoch_loop.val_loop
        self._wrapped = {
            "resume_start": (trainer._checkpoint_connector, self._read_own_checkpoint),
            "setup_data": (self._validation, self._create_validation_loaders),
            "run": (self._fit, self._run),
            "_load_combined_loader_states": (self._fit, self._loader_created),
            "on_run_start": (self._fit.epoch_loop, self._pass_begins),
            "on_advance_start": (self._fit, self._before_epoch_hooks),
            "on_advance_end": (self._fit, self._pass_ends),
            "on_run_end": (self._fit, self._training_ends),
            "_on_before_fetch": (self._fit.epoch_loop, self._before_fetch),
            "_on_after_fetch": (self._fit.epoch_loop, self._after_fetch),
            "log_metrics": (trainer._logger_connector, self._log),
        }
        needed = [(owner, name) for name, (owner, _) in self._wrapped.items()]
        needed += [(operator.attrgetter(path)(trainer), name) for path, names in _USED.items() for name in names]
        _refuse(trainer, [name for owner, name in needed if not hasattr(owner, name)])
        self._directory, self._extras, self._without_dirpath = directory, extras, without_dirpath
        self._options: dict[str, Any] = {"seed": int(environment("PL_GLOBAL_SEED", "0"))} | _best(trainer) | options
        self._progress, self._own = Progress(trainer), RankPart(trainer)
        self._evaluation = EvaluationLoaders()
        self._saved: Mapping[str, Any] | None = None
        """This rank's part of a run that is resumed, until its first data have come."""
        self._rewind: Rewind | None = None
        self.has_no_run = False
        self._is_running = self._is_entered = self._is_inside = False
        self._digest: str | PendingDigest = ""
        self._samples = 0
        self._calls, self._scale = 0, 1.0
        self._skipped_step = SkippedStep(trainer, self._skipped)
        self._theirs: dict[str, Callable[..., Any]] = {}
        for name, (owner, ours) in self._wrapped.items():
            self._theirs[name] = getattr(owner, name)
            setattr(owner, name, ours)

    def computing(self, batch: Any) -> None:
        """Record the start of a batch."""
        batch = loaded(batch)  # raises the loader's error
        with self.own_loop.safeguard.guard():
            self._digest, self._samples = digest_later(batch), num_samples(batch)
            self.own_loop.computing()

    @guarded
    def computed(self, outputs: Any) -> None:
        """Record the end of a batch, and of the step if an optimizer was called."""
        self.own_loop.unit(self._digest, self._samples, outputs.get("loss") if isinstance(outputs, Mapping) else outputs)
        if _updates(self._trainer) != self._calls:
            before, self._calls, self._scale = self._scale, _updates(self._trainer), _scale(self._trainer)
            has_overflowed = is_engine(self._trainer.model) and not self._trainer.model.was_step_applied()
            self.own_loop.step(skipped=self._scale < before or has_overflowed)
            self._is_inside = False

    @guarded
    def save(self, *, milestone: bool) -> None:
        """Request a snapshot at the end of this step."""
        if hasattr(self, "own_loop"):
            self.own_loop.save(milestone=milestone)

    @guarded
    def finish(self) -> None:
        """Commit the final state."""
        self._end_pass(last=True)

    def close(self) -> None:
        """Unwrap the loops and close the run."""
        self._give_back()
        if hasattr(self, "own_loop"):  # it may have found nothing to train
            self.own_loop.close()

    def leave(self, error: BaseException) -> None:
        """Unwrap the loops and report an error to the other ranks."""
        self._give_back()
        if hasattr(self, "own_loop"):
            self.own_loop.leave(error)

    def _give_back(self) -> None:
        for name in self._theirs:
            vars(self._wrapped[name][0]).pop(name, None)
        self._theirs.clear()
        self._evaluation.remove()
        if hasattr(self, "_placed"):
            self._placed.remove()

    def _try_to_open(self, loader: Any) -> bool:
        if try_to_open(self._directory, lambda: self._open(loader)):
            return True
        self.has_no_run = True
        self._give_back()
        self._trainer._signal_connector.teardown()
        self._trainer._signal_connector.register_signal_handlers()
        return False

    def _open(self, loader: Any) -> None:
        """Restore the run, or create it from the Trainer's state."""
        trainer = self._trainer
        self._models = OwnModels(trainer)
        parts = Parts(
            models={"": trainer.model if "FSDPStrategy" in _classes(trainer.strategy) else trainer.lightning_module},
            optimizers=keyed_parts(trainer.optimizers, "optimizer"),
            schedulers=keyed_parts([config.scheduler for config in trainer.lr_scheduler_configs], "scheduler"),
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            extras={"trainer": self._progress, "callbacks": self._models} | self._extras,
        )
        per_step = trainer.accumulate_grad_batches * trainer.world_size
        data = OwnLoopData(_facts(trainer, loader), per_step, self._rank_state, self._placed.inexact, self._resplit, self._mismatch)
        data.max_steps = _max_steps(trainer, loader)
        # If the Trainer has resumed one of its own checkpoints, a new run records it as its origin.
        origin = {"source": os.path.basename(str(trainer.ckpt_path)), "format": "lightning", "step": trainer.global_step}
        by_itself = origin | {"root": "", "taken": ["by the Trainer itself"]} if trainer.ckpt_path else {}
        trainer._signal_connector.teardown()  # Lightning's own handler of SIGTERM ends training before the step is committed
        job = Job(None if trainer.reload_dataloaders_every_n_epochs else getattr(loader, "dataset", None))  # it may depend on the epoch
        self.own_loop = OwnLoop(
            self._directory, parts=parts, data=data, wrapped=(trainer.model,), origin=by_itself, holds=self._holds, job=job, **self._options
        )
        self._evaluation.find(loader)
        self._tolerate_errors()
        if self.own_loop.is_resumed:
            self._saved = self.own_loop.rank_state
            self._own.restore(self._saved["own"], self._without_dirpath)
            change = self.own_loop.split_change
            if self.own_loop.completed or change is not None:
                self._placed.restore(self._saved["place"], is_resplit=change is not None)
            if change is not None:
                self._progress.resplit(change)
            has_hooks = has_user_hooks([trainer.lightning_module, *trainer.callbacks], _START_HOOKS)
            if self._progress.is_mid and (has_hooks or builtin.changes_state_at_start(trainer)):
                self._rewind = self.own_loop.hold()
            self._progress.step_back()
        elif by_itself:
            logger.warning(
                f"Starting from the Trainer's step {trainer.global_step}. {by_itself['source']} holds no random state "
                "and no metric sums, so an unseeded sample order and this epoch's metrics may differ."
            )
        self._streams_then = self.own_loop.streams.read()
        self._calls, self._scale = _updates(trainer), _scale(trainer)

    def _holds(self) -> Roots:
        objects = {"trainer": self._trainer} | named_by_class(self._trainer.callbacks)
        return Roots(objects, ignored_ids=self._placed.member_ids())

    def _tolerate_errors(self) -> None:
        if hasattr(self, "own_loop") and self.own_loop.may_skip:
            self._placed.tolerate_errors()

    def _skipped(self, batches: list[Any]) -> None:
        self.own_loop.drop(batches)
        self.own_loop.step()
        self._is_inside = False

    def _rank_state(self) -> dict[str, Any]:
        reloads = self._trainer.reload_dataloaders_every_n_epochs
        validation = {"validation_of": float(self._validation._last_val_dl_reload_epoch)} if reloads else {}
        return {"own": self._own.state(), "place": self._placed.state()} | validation | self._evaluation.state()

    def _restore_validation(self, saved: Mapping[str, Any]) -> None:
        """Give the validation loaders the age and the workers that they had, so that they are reloaded and seeded at the same steps."""
        trainer, epoch = self._trainer, saved.get("validation_of", -math.inf)
        if epoch >= 0 and trainer.enable_validation:
            with self.own_loop.streams.aside():
                create_validation_loaders(trainer, int(epoch))
        self._evaluation.restore(saved)

    def _mismatch(self) -> str:
        return self._placed.mismatch()

    def _resplit(self, saved: dict[str, Any], _: SplitChange) -> int | None:
        trainer, limit = self._trainer, self._trainer.limit_train_batches
        if self._progress.batches and (trainer.reload_dataloaders_every_n_epochs or isinstance(limit, int) or limit < 1):
            return None  # the epoch is not one whole pass over the present loader
        return self._placed.resplit(saved["place"], self._progress.epoch, self._progress.batches)

    @guarded
    def _end_pass(self, *, last: bool = False) -> None:
        """End the last step of an epoch, which includes the end-of-epoch hooks."""
        if self._is_inside:  # there were no more data
            self._is_inside = not self.own_loop.no_data()
        self.own_loop.boundary(last=last)

    def _begin_order(self) -> None:
        """Prepare the loader to draw this epoch's order, or to replay the saved one."""
        placed, progress, streams = self._placed, self._progress, self.own_loop.streams
        if self._saved is None:
            placed.begin(progress.epoch, streams, skip=progress.adopted)
        elif progress.is_mid:
            streams.write(self._streams_then)
            placed.enter(progress.epoch, streams, self._saved["place"], progress.batches)
        else:
            placed.begin(progress.epoch, streams)

    @property
    def _is_order_drawn(self) -> bool:
        """Whether the order is drawn before the epoch's hooks. Lightning creates the first iterator early, and workers read ahead."""
        is_first = not self._progress.epoch or self._fit.epoch_loop.restarting or getattr(self._fit, "is_resuming", False)
        return bool(self._placed.starts_early and is_first)

    @property
    def _resumes_adoption(self) -> bool:
        """Whether this start continues the first snapshot of a run that began, after epoch 0, from Lightning's own checkpoint."""
        return self._saved is not None and not self.own_loop.completed and self._progress.epoch > 0

    # -- in place of Lightning's own --------------------------------------------------------------------------------------------

    def _read_own_checkpoint(self, checkpoint_path: Any = None, *args: Any, **given: Any) -> None:
        run = ExistingRun(self._directory, self._options, self._trainer.strategy.root_device)
        if checkpoint_path and run.takes_precedence(checkpoint_path):
            checkpoint_path, self._options = None, must_resume(self._options)
        self._theirs["resume_start"](checkpoint_path, *args, **given)

    def _create_validation_loaders(self) -> None:
        self._theirs["setup_data"]()
        combined = self._validation._combined_loader
        for number, loader in enumerate([] if combined is None else combined.flattened):
            self._evaluation.track(f"validation {number}", loader)

    def _run(self) -> None:
        run = self._theirs["run"]
        with builtin.keeping_momenta(self._trainer):
            self._open_and_position()
            run()
        if self._saved is not None and not self._is_entered:
            self.own_loop.settle()
            builtin.finalize_finished(self._trainer)

    def _open_and_position(self) -> None:
        fit = self._fit
        self._is_running = True
        if hasattr(self, "_placed"):  # `estimated_stepping_batches` has created the loader before there were optimizers
            (loader,) = fit._combined_loader.flattened
            if not self._try_to_open(loader):
                return
            if self._is_order_drawn and (self._saved is not None or self._trainer.ckpt_path):
                fit._data_fetcher.teardown()
                self._draw_order(loader)
                iter(fit._data_fetcher)
        else:
            fit.setup_data()
        if self._saved is not None and self._trainer.reload_dataloaders_every_n_epochs and self._progress.epoch:
            self._progress.reload_loader()
            self._placed.restore(self._saved["place"], is_resplit=self.own_loop.split_change is not None)

    def _loader_created(self) -> None:
        """Track a loader that has just been created or reloaded."""
        self._theirs["_load_combined_loader_states"]()
        loaders = self._fit._combined_loader.flattened
        if len(loaders) != 1:
            raise Refused(f"{len(loaders)} training loaders at once are not supported: combine the datasets in one loader")
        previous = getattr(self, "_placed", None)
        if previous is not None:
            previous.remove()
        self._placed = FrameworkLoader(loaders[0], self._options["seed"], self._trainer.global_rank, previous, digest_of=content_digest)
        self._tolerate_errors()
        streams = Streams(0, self._trainer.strategy.root_device)
        if not self._is_running:
            if self._placed.starts_early:
                self._placed.begin(0, streams)
            return
        if not hasattr(self, "own_loop"):
            initial = streams.read()
            if not self._try_to_open(loaders[0]):
                return
            if self._saved is not None:  # Lightning calls iter() next, which at step 0 must draw what it drew the first time
                streams.write(initial)
        if self._is_order_drawn:
            self._draw_order(loaders[0])

    def _draw_order(self, loader: Any) -> None:
        _set_sampler_epoch(loader, self._progress.epoch)  # Lightning does this only after the workers have started
        self._begin_order()

    def _before_epoch_hooks(self) -> None:
        if self._saved is not None and not self._progress.is_mid:  # a finished run is extended: undo what setting up the loader has drawn
            self.own_loop.streams.write(self._streams_then)
            self._placed.restore(self._saved["place"], is_resplit=self.own_loop.split_change is not None)
            self._restore_validation(self._saved)
            self.own_loop.settle()
        with builtin.repeating_epoch_start(self._trainer) if self._rewind is not None else nullcontext():
            self._theirs["on_advance_start"]()

    def _pass_begins(self, fetcher: Any) -> None:
        """Start an epoch after its hooks. If they ran for the second time, undo their effects."""
        saved, progress = self._saved, self._progress
        if saved is not None and progress.is_mid:
            if self._rewind is not None:
                self._rewind.apply()
                self._rewind = None
                self._own.restore(saved["own"], self._without_dirpath)
            self._restore_validation(saved)
            progress.enter()
            self._own.enter(saved["own"], self.own_loop.split_change)
        self._own.begin_pass()
        if not self._is_order_drawn:
            self._begin_order()
        if self._is_entered:
            self._end_pass()
        else:
            self._is_entered = True
            self._models.begin(is_mid=progress.is_mid)
            self.own_loop.enter()
        self._theirs["on_run_start"](fetcher)
        if self._resumes_adoption and not self._placed.starts_early:
            self._begin_order()  # that epoch had its iterator before the snapshot, so undo what `iter()` has just drawn
        if self._placed.unskipped:
            _read_up_to(fetcher, self._placed.unskipped)

    def _pass_ends(self) -> None:
        """End an epoch. If `max_steps` has cut it short, keep its metric sums."""
        if self._progress.is_cut:
            self._own.cut_pass()
        self._placed.end_epoch()
        self._theirs["on_advance_end"]()

    def _training_ends(self) -> None:
        if builtin.finalizers(self._trainer):
            self.finish()
        self._theirs["on_run_end"]()

    def _before_fetch(self) -> None:
        """End the previous step, including its logging and validation."""
        self._theirs["_on_before_fetch"]()
        if not self._is_inside:
            self.own_loop.boundary()
            self.own_loop.begin()
            self._is_inside = True

    def _after_fetch(self) -> None:
        self._theirs["_on_after_fetch"]()
        self._placed.restore_rng()
        if self.own_loop.skips_step:
            self._skipped_step.drop_next_batch()
        if self._saved is not None:
            had_drawn = (self._progress.batches or self._is_order_drawn) if self.own_loop.completed else self._placed.starts_early
            if had_drawn:  # the epoch's order, before the snapshot
                self._placed.catch_up(self.own_loop.streams, self._streams_then, self._saved["place"])
            self._saved = None

    def _log(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        self._theirs["log_metrics"](metrics, step=step)
        if self._is_entered:
            self.own_loop.log(metrics)


def _read_up_to(fetcher: Any, num: int) -> None:
    """Skip batches by reading them."""
    profilers = fetcher._start_profiler, fetcher._stop_profiler
    fetcher._start_profiler = fetcher._stop_profiler = lambda: None
    fetcher.fetched -= num
    for _ in range(num):
        next(fetcher)
    fetcher._start_profiler, fetcher._stop_profiler = profilers


def _updates(trainer: Any) -> int:
    """Count the updates. DeepSpeed carries the gradients of an epoch's last batches over to the next, although Lightning counts a step."""
    return int(trainer.model.global_steps if is_engine(trainer.model) else trainer.global_step)


def _scale(trainer: Any) -> float:
    """Return the loss scale. It shrinks when an update is skipped."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return 1.0 if scaler is None else float(scaler.get_scale())


def _refuse(trainer: Any, lacks: list[str]) -> None:
    """Raise Refused for Trainers and callbacks that cannot be resumed exactly."""
    require_hooks("this Trainer", lacks, "lightning", UNTESTED)
    strategy, launcher = _classes(trainer.strategy), _classes(trainer.strategy.launcher)
    if not strategy & _STRATEGIES or "SingleDeviceXLAStrategy" in strategy:
        kind = type(trainer.strategy).__name__
        raise Refused(f"UnbrokenCallback does not support {kind}: use one of {', '.join(sorted(_STRATEGIES))}")
    if "_MultiProcessingLauncher" in launcher:
        raise Refused('spawned workers cannot be restarted. Use strategy="ddp" with unbroken run or torchrun')
    launched = environment("WORLD_SIZE") or str(trainer.world_size)
    if str(trainer.world_size) != launched:
        raise Refused(
            f"{launched} processes were launched, but the Trainer expects {trainer.world_size}, so each would train on the same data: "
            'pass strategy="ddp" to the Trainer, and set devices= to the number of processes'
        )
    for callback in trainer.callbacks:
        if found := _classes(callback) & _TRIES:
            raise Refused(f"{found.pop()} would search again at each restart: run Tuner(trainer) once and use its result")
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        raise Refused("training_step(dataloader_iter) hides the data position: use training_step(batch, batch_idx)")


def _classes(value: Any) -> set[str]:
    return {one.__name__ for one in type(value).__mro__}


def _best(trainer: Any) -> dict[str, Any]:
    monitoring = [one for one in trainer.checkpoint_callbacks if getattr(one, "monitor", None)]
    return {"keep_best": f"{monitoring[0].monitor} {monitoring[0].mode}"} if monitoring else {}


def _max_steps(trainer: Any, loader: Any) -> int | None:
    """Return the most updates that `fit` makes. `estimated_stepping_batches` would set up the data a second time."""
    limits = []
    if trainer.max_steps > 0 and trainer.lightning_module.automatic_optimization:  # otherwise it counts the calls of each optimizer
        limits.append(trainer.max_steps)
    if (trainer.max_epochs or 0) > 0 and not trainer.reload_dataloaders_every_n_epochs:
        with suppress(TypeError, NotImplementedError):  # a stream has no length
            limit = trainer.limit_train_batches
            batches = min(len(loader), limit) if isinstance(limit, int) else int(len(loader) * limit)
            limits.append(math.ceil(batches / trainer.accumulate_grad_batches) * trainer.max_epochs)
    return min(limits, default=None)


def _facts(trainer: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the order of samples and how they are split into steps."""
    dataset: Any = getattr(loader, "dataset", None)
    (limit,) = trainer.fit_loop._combined_loader.limits
    return {
        "loader": "lightning.Trainer",
        "batch": getattr(loader, "batch_size", None) or 0,
        "accumulation": trainer.accumulate_grad_batches,
        "world_size": trainer.world_size,
        "sampler_seed": getattr(getattr(loader, "sampler", None), "seed", 0),
        "num_samples": len(dataset) if hasattr(dataset, "__len__") else -1,
        "batches": int(limit) if math.isfinite(limit) else -1,
    }
