"""Connect one `fit()` call of a Lightning Trainer to a run.

`UnbrokenCallback` creates a `FittedLoop` in `setup`, and passes its events on.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

from unbroken.core.codec.metrics import with_valid_names
from unbroken.core.errors import Unsupported
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.data.split import SplitChange
from unbroken.integrations.adapter import Adapter, LoopPhase, Origin, TrainingSetup
from unbroken.integrations.best_model import BestFiles, restore_for_lightning
from unbroken.integrations.carried_gradients import CarriedGradients
from unbroken.integrations.existing_run import ExistingRun, must_resume
from unbroken.integrations.gradients import PendingGradients
from unbroken.integrations.hooks import do_nothing, has_user_hooks
from unbroken.integrations.leaving import is_leaving, save_and_exit
from unbroken.integrations.lightning import callbacks as builtin
from unbroken.integrations.lightning.adopted_epoch import AdoptedEpoch
from unbroken.integrations.lightning.datasets import ModuleDatasets
from unbroken.integrations.lightning.kept_batch import LightningBatch
from unbroken.integrations.lightning.own_checkpoint import save_own_checkpoint
from unbroken.integrations.lightning.package import PACKAGE, UNTESTED, set_sampler_epoch
from unbroken.integrations.lightning.refusals import classes_of, refuse
from unbroken.integrations.lightning.repeated_saves import replacing_lost_saves
from unbroken.integrations.lightning.settings import (
    best_option,
    best_paths,
    max_steps_of,
    settings_of,
)
from unbroken.integrations.lightning.skip import SkippedStep
from unbroken.integrations.lightning.state import (
    OwnModels,
    Progress,
    RankPart,
    hook_changes,
    metrics_of,
)
from unbroken.integrations.lightning.step_end import ends_epoch, repeat_step_end, saves_after_batch
from unbroken.integrations.lightning.updates import Updates
from unbroken.integrations.lightning.validation import ValidationLoaders
from unbroken.integrations.named_checkpoints import of_lightning
from unbroken.integrations.stop_flags import watch_stop_flag
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.rng import RngState
from unbroken.training.own_loops.held.roots import Roots, named_by_class
from unbroken.training.own_loops.safeguard import guarded
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.job_files.current import show_output

_START_HOOKS = ("on_train_start", "on_train_epoch_start")

_USED = {
    "_checkpoint_connector": ("dump_checkpoint", "_get_lightning_module_state_dict"),
    "fit_loop": (
        "_combined_loader",
        "_combined_loader_states_to_load",
        "_data_fetcher",
        "_last_train_dl_reload_epoch",
        "_should_reload_train_dl",
        "on_iteration_done",
    ),
    "strategy": ("_lightning_optimizers",),
    "fit_loop.epoch_loop": ("_results", "_should_check_val_fx"),
    "fit_loop.epoch_loop.val_loop": ("_combined_loader", "_last_val_dl_reload_epoch"),
}
"""Private attributes of a Trainer's parts that the callback uses without wrapping them."""


class FittedLoop(Adapter):
    """The adapter for one `fit()` call.

    The run opens when the training loader and the optimizers exist. A resume inside an epoch then
    goes like this:

        _loader_created     opens the run, and marks the epoch as not started (`_continue_run`)
        _call_epoch_hooks   Lightning starts that epoch, so its hooks run a second time
        _epoch_begins       undoes their effects, and has the loader draw the saved order again
        _after_fetch        puts the generators back to the restored step

    The *order* is an epoch's shuffle. A loader that `starts_early` draws it in `iter()` already, as
    one with workers does, and others at their first fetch.
    """

    declaration = declared.LIGHTNING_LOOP
    package = PACKAGE
    untested = UNTESTED

    def __init__(
        self,
        trainer: Any,
        directory: str | os.PathLike[str],
        extras: dict[str, Any],
        options: dict[str, Any],
    ) -> None:
        defaults = {"seed": int(environment("PL_GLOBAL_SEED", "0"))} | best_option(trainer)
        super().__init__(trainer, directory, **defaults | options)
        self._fit = trainer.fit_loop
        self._validation = ValidationLoaders(trainer, self.resume_order.evaluation)
        self._extras = extras
        self._without_dirpath = [
            one for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", "") is None
        ]
        self._progress = Progress(trainer)
        self._adopted = AdoptedEpoch(trainer)
        self._best_files = BestFiles(lambda: best_paths(trainer))
        self._datasets = ModuleDatasets(trainer)
        self._skipped_step = SkippedStep(trainer, self._skipped)
        self.batch = LightningBatch(trainer, self.exit_stack)
        self.has_no_run = False
        self._is_later_fit = trainer.current_epoch > 0
        self._is_running = False
        self._is_resuming = False
        """Whether the run is resumed, and its first batch has not come yet."""
        self._is_finished = False
        """Whether the restored run has nothing left to train."""
        self._was_paused = False
        self._is_saving = False
        self._gradients: PendingGradients | None = None
        self._carried = CarriedGradients()
        self.exit_stack.callback(self._carried.close)

    def install(self) -> None:
        trainer = self.trainer
        fit = self._fit
        hooks: list[tuple[Any, dict[str, Any]]] = [
            (trainer._checkpoint_connector, {"resume_start": self._read_own_checkpoint}),
            (trainer._logger_connector, {"log_metrics": self._log}),
            (trainer, {"save_checkpoint": self._save_checkpoint}),
            (fit.epoch_loop.val_loop, {"setup_data": self._create_validation_loaders}),
            (
                fit,
                {
                    "run": self._run,
                    "_load_combined_loader_states": self._loader_created,
                    "on_run_end": self._training_ends,
                },
            ),
            (fit, {"on_advance_start": self._call_epoch_hooks, "on_advance_end": self._epoch_ends}),
            (fit.epoch_loop, {"on_run_start": self._epoch_begins, "advance": self._advance}),
            (
                fit.epoch_loop,
                {"_on_before_fetch": self._before_fetch, "_on_after_fetch": self._after_fetch},
            ),
        ]
        # Check all first, so that a refused Trainer stays as it was.
        used = [(operator.attrgetter(path)(trainer), names) for path, names in _USED.items()]
        refuse(
            trainer,
            [
                name
                for owner, names in [*hooks, *used]
                for name in names
                if not hasattr(owner, name)
            ],
        )
        for owner, replacements in hooks:
            self.wrap(owner, **replacements)
        self.exit_stack.enter_context(
            watch_stop_flag(self.declaration, type(trainer), "should_stop", self._paused)
        )

    def _paused(self, trainer: Any, by: str) -> None:
        if trainer is self.trainer:
            self.pause(by)

    def describe(self) -> TrainingSetup:
        trainer = self.trainer
        self._own = RankPart(trainer)
        self._early_stoppers = builtin.EarlyStoppers(trainer)
        self._models = OwnModels(trainer, self._own.objects.stored_modules)
        self._changes = hook_changes(trainer)
        (loader,) = self._fit._combined_loader.flattened
        is_fsdp = "FSDPStrategy" in classes_of(trainer.strategy)
        setup = TrainingSetup(
            model=[trainer.model if is_fsdp else trainer.lightning_module],
            wrapper=[trainer.model],
            optimizer=trainer.optimizers,
            scheduler=[config.scheduler for config in trainer.lr_scheduler_configs],
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            extras={"trainer": self._progress, "callbacks": self._models} | self._extras,
            loader=loader,
            settings=settings_of(trainer, loader)
            | (self.batch.dealt.settings() if self.batch.dealt else {}),
            kept_batch=self.batch.kept,
            early_stopping=self._early_stoppers.rules,
            batches_per_step=trainer.accumulate_grad_batches * trainer.world_size,
            max_steps=max_steps_of(trainer, loader),
            has_start_hooks=False,  # `_continue_run` decides, from the restored position
            on_open=self._opened,
            on_rewind=self._after_hooks,
            resplit=self._resplit,
            discovery=lambda: Roots(
                ignored_ids={id(metric) for _, metric in metrics_of(trainer.lightning_module)},
                datasets=self._datasets.savable,
            ),
        )
        # A sample of the data set identifies the job, unless the data may depend on the epoch.
        if not trainer.reload_dataloaders_every_n_epochs:
            setup.dataset = getattr(loader, "dataset", None)
        if trainer.ckpt_path:
            setup.origin = Origin(
                os.path.basename(str(trainer.ckpt_path)), "lightning", trainer.global_step
            )
        return setup

    def holds(self) -> Mapping[str, Any]:
        return {"trainer": self.trainer} | named_by_class(self.trainer.callbacks)

    def rank_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {"own": self._own.state(), **self._best_files.state()}
        state |= self._changes.state() | self._adopted.state() | self._validation.state()
        if self._gradients is not None:
            gradients = self._carried.state(self.trainer.optimizers, self._gradients.stepped)
            if gradients["pending"] or gradients.keys() & {"carried", "unsure"}:
                state["pending_gradients"] = gradients
        return state

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        self._own.restore(saved["own"], self._without_dirpath)
        self._best_files.restore(saved)
        self._changes.restore(saved)
        # Another split converts the position into Lightning's count of batches.
        change = self.own_loop.split_change
        self._adopted.restore(saved if change is None or change.keeps_steps else {})
        # Another split cannot continue an accumulation.
        if "pending_gradients" in saved and self.own_loop.split_change is None:
            self._carried.restore(
                self.trainer.optimizers, saved["pending_gradients"], self.own_loop.state.findings
            )
        self._validation.restore(saved)

    @guarded
    def computed(self, outputs: Any, callback: Any) -> None:
        """Record the end of a batch, and of the step if an optimizer was called."""
        trainer = self.trainer
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None and self.batch.dealt is not None:
            loss = loss * self.batch.weight
        self.end_batch(loss)
        if not self._updates.has_stepped():
            return
        if self._gradients is not None:
            self._gradients.end_step()
            self._carried.end_step(trainer.optimizers)
        self.end_step(skipped=self._updates.was_skipped())
        if not self.own_loop.was_quiet and saves_after_batch(trainer, callback):
            self._keep_step()

    @guarded
    def _before_validation(self, fetcher: Any) -> None:
        """Keep the step if a validation or the end of the epoch follows."""
        validates = bool(self._fit.epoch_loop._should_check_val_fx(fetcher))
        if validates or ends_epoch(self.trainer):
            self._keep_step(validates=validates)

    def _keep_step(self, **pending: bool) -> None:
        """Ask for an early snapshot, so that a failure in a validation or save loses no step."""
        if self.loop_phase is not LoopPhase.STEP_ENDED or builtin.uses_leftover_gradients(
            self.trainer
        ):
            return
        if ends_epoch(self.trainer):  # a restart will not start the loader for this epoch
            self.resume_order.loader.end_epoch()
        self.before_evaluation(**pending)

    def dumped(self, *, milestone: bool) -> None:
        """Take a snapshot of the step whose checkpoint Lightning has just put together.

        After a quiet step, a snapshot needs a collective. It is then taken only inside
        `save_checkpoint`, because other callers of the hook may run on one rank alone.
        """
        if self.is_open and (self._is_saving or not self.own_loop.was_quiet):
            self.save(milestone=milestone)

    def _skipped(self, batches: list[Any]) -> None:
        self.drop(batches)
        self.end_step()

    # -- opening and resuming ----------------------------------------------------------------------

    def open(self) -> bool:
        # Lightning's own handler of SIGTERM would end training before the step is committed.
        signals = self.trainer._signal_connector
        signals.teardown()
        if super().open():
            return True
        self.has_no_run = True
        signals.register_signal_handlers()
        return False

    def _opened(self) -> None:
        trainer = self.trainer
        if self.is_resumed:
            self._continue_run()
        self._updates = Updates(trainer)
        if not trainer.lightning_module.automatic_optimization:
            self._gradients = PendingGradients(trainer.optimizers)
            self.exit_stack.callback(self._gradients.close)
        if trainer.ckpt_path and not self.is_resumed:
            logger.warning(
                f"Starting from the Trainer's step {trainer.global_step}. "
                f"{os.path.basename(str(trainer.ckpt_path))} holds no random state and no metric "
                "sums, so an unseeded sample order and this epoch's metrics may differ."
            )

    def _continue_run(self) -> None:
        self._is_resuming = True
        self.exit_stack.enter_context(replacing_lost_saves(self.trainer))
        self._was_paused = self.trainer.should_stop and self.continues_pause()
        if self._was_paused:
            self._progress.clear_stop()
        change = self.own_loop.split_change
        # At step 0, Lightning's first `iter()` must draw what it drew before.
        if self.own_loop.is_trained or change is not None:
            self.resume_order.restore_loader()
        if change is not None:
            self._progress.resplit(change, is_kept=self.batch.has_plan)
        if self._has_start_hooks():
            self.resume_order.remember()
        if self._progress.is_mid:
            # The start hooks run again, and would log at the restored step, as LearningRateMonitor
            # does. `_after_hooks` ends this.
            REPEATING.set()
            self.exit_stack.callback(REPEATING.clear)
        self._progress.step_back()
        if self.own_loop.resumes_early:
            self._progress.allow_epoch()

    def _has_start_hooks(self) -> bool:
        owners = [self.trainer.lightning_module, *self.trainer.callbacks]
        return has_user_hooks(owners, _START_HOOKS) or builtin.changes_state_at_start(self.trainer)

    def _after_hooks(self) -> None:
        REPEATING.clear()
        saved = self.own_loop.rank_state
        self._own.finish_restore(saved["own"])
        if self._was_paused:
            builtin.restart_timers(self.trainer)
            self._early_stoppers.wait_on()
        self._validation.create_again(saved, self.own_loop.streams)
        if self._progress.is_mid:
            self._progress.enter()
            self._models.begin(is_mid=True)
        if self._progress.is_mid and not self._is_finished:
            self._own.enter(saved["own"], self.own_loop.split_change)
        else:
            self._own.restore_metrics(saved["own"], self.own_loop.split_change)

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        limit = self.trainer.limit_train_batches
        is_whole_pass = not (
            self.trainer.reload_dataloaders_every_n_epochs or isinstance(limit, int) or limit < 1
        )
        if self._progress.batches and not is_whole_pass and not change.keeps_steps:
            return None
        done = self._progress.batches
        if not change.keeps_steps and done:
            self._adopted.restore(saved)
            done -= self._adopted.uncounted
        done = self._progress.as_planned(done, change)
        return self.resume_order.resplit(saved, change, self._progress.epoch, done)

    @property
    def _position(self) -> int:
        """How many batches of the restored epoch have come from the loader."""
        return max(0, self._progress.batches - self._adopted.uncounted)

    def _begin_order(self) -> None:
        """Prepare the loader to draw this epoch's order, or to replay the saved one."""
        progress = self._progress
        if self._is_resuming:
            self.resume_order.position_loader(
                progress.epoch, self._position, is_mid_epoch=progress.is_mid
            )
        else:
            self.resume_order.position_loader(progress.epoch, 0, is_mid_epoch=False)

    def _draw_order(self, loader: Any) -> None:
        # Lightning sets the sampler's epoch only after the workers have started. From its own
        # checkpoint they therefore get the order of epoch 0, and a new run leaves it at that.
        if self._is_resuming:
            set_sampler_epoch(loader, self._progress.epoch)
        self._begin_order()

    @property
    def _is_order_drawn(self) -> bool:
        """Whether the order is drawn before the epoch's hooks.

        Lightning creates the first iterator early, and workers read ahead.
        """
        # The replay must wait for the repeated validation.
        if self._is_resuming and self.own_loop.resumes_early:
            return False
        is_first = (
            not self._progress.epoch
            or self._fit.epoch_loop.restarting
            or getattr(self._fit, "is_resuming", False)
        )
        return bool(self.resume_order.loader.starts_early and is_first)

    @property
    def _snapshot_has_order(self) -> bool:
        """Whether the epoch's order had been drawn at the restored snapshot."""
        if not self.own_loop.is_trained:
            return self.resume_order.loader.starts_early
        return self._position > 0 or self._is_order_drawn

    @property
    def _keeps_first_iterator(self) -> bool:
        """Whether the restored epoch reads the iterator that Lightning makes with the loader.

        So it is in epoch 0, and from the first snapshot of a run that began at `ckpt_path`, unless
        that snapshot has the order already.
        """
        is_adopted = not self.own_loop.is_trained and not self._is_later_fit
        return not self._progress.epoch or (is_adopted and not self._snapshot_has_order)

    # -- in place of Lightning's own ---------------------------------------------------------------

    def _read_own_checkpoint(self, checkpoint_path: Any = None, *args: Any, **given: Any) -> None:
        run = ExistingRun(self.directory, self.run_options, self.trainer.strategy.root_device)
        show_output(checkpoint_path)
        run.go_back_to(lambda: of_lightning(checkpoint_path, self.trainer))
        if checkpoint_path and run.takes_precedence(checkpoint_path):
            checkpoint_path = None
            self.run_options = must_resume(self.run_options)
        self.original["resume_start"](checkpoint_path, *args, **given)

    def _save_checkpoint(self, *args: Any, **given: Any) -> Any:
        self._is_saving = True
        try:
            return self.original["save_checkpoint"](*args, **given)
        finally:
            self._is_saving = False

    def _create_validation_loaders(self) -> None:
        """Wrap the validation loop's `setup_data`, which runs at the start of each validation."""
        if self.is_open and self.own_loop.was_quiet:  # `_advance` skips quiet steps
            self.own_loop.before_evaluation()
        self.original["setup_data"]()
        self._validation.track()

    def _run(self) -> None:
        with builtin.keeping_momenta(self.trainer):
            self._open_and_position()
            self.original["run"]()
            if self._is_resuming and not self.loop_phase.has_started:
                self._end_finished()

    def _end_finished(self) -> None:
        """Call the hooks around a training that was finished already. Lightning skips them.

        `on_train_end` may make the final model, and needs what `on_train_start` creates.
        """
        self._is_finished = True
        REPEATING.set()
        self.exit_stack.callback(REPEATING.clear)
        self._fit.on_run_start()
        self.rewind()
        self._models.begin(is_mid=self._progress.is_mid)
        self._save_if_leaving(is_finished=True)
        self._progress.count_cut_epoch()
        restore_for_lightning(self.trainer, self.own_loop, self._models, self._best_files)
        self.resume_order.restore_generators()  # the code after `fit` may draw from them
        builtin.prepare_end(self.trainer)
        self.original["on_run_end"]()

    def _open_and_position(self) -> None:
        """Open the run before Lightning's loop starts, and create the loader of the saved epoch."""
        fit = self._fit
        self._is_running = True
        if not self.resume_order.has_loader:
            fit.setup_data()  # it calls `_loader_created`, which opens the run
        elif self.open() and self._is_resuming and self._is_order_drawn:
            # `estimated_stepping_batches` has created the loader before there were optimizers.
            fit._data_fetcher.teardown()
            self._draw_order(fit._combined_loader.flattened[0])
            iter(fit._data_fetcher)
        if (
            self._is_resuming
            and self.trainer.reload_dataloaders_every_n_epochs
            and self._progress.epoch
        ):
            self._progress.reload_loader()
            self.resume_order.restore_loader()

    def _loader_created(self) -> None:
        """Track a loader that has just been created or reloaded."""
        self._adopted.note_loader_states()
        self.original["_load_combined_loader_states"]()
        loaders = self._fit._combined_loader.flattened
        if len(loaders) != 1:
            raise Unsupported(
                f"{len(loaders)} training loaders at once are not supported: combine the datasets "
                "in one loader"
            )
        if not self.resume_order.has_loader:
            run = ExistingRun(self.directory, self.run_options, self.trainer.strategy.root_device)
            self.batch.adapt(loaders[0], run.planned_split)
            self._progress.accumulation = self.trainer.accumulate_grad_batches
        self._datasets.note_new_loader()
        self.resume_order.track_loader(loaders[0])
        self.resume_order.loader.show_sampler_state()  # Lightning's own checkpoints hold it
        streams = RngState(0, self.trainer.strategy.root_device)
        if not self._is_running:
            if self.resume_order.loader.starts_early:
                self.resume_order.loader.begin(0, streams)
            return
        if not self.is_open:
            initial = streams.read()
            if not self.open():
                return
            # Lightning calls iter() next, which at step 0 must draw what it drew the first time.
            if self._is_resuming:
                streams.write(initial)
        if self._is_resuming and self._progress.is_mid and self._keeps_first_iterator:
            self._adopted.load_loader_states()
        if self._is_order_drawn:
            self._draw_order(loaders[0])

    def _call_epoch_hooks(self) -> None:
        # The snapshot does not include these hooks, as when a finished run is extended.
        if not self._progress.is_mid:
            self._load_restored_datasets()
            self.rewind()
            if self.is_open and not self.loop_phase.has_started:
                self.own_loop.settle()  # a restart in a later epoch skips the first one's hooks
        is_repeated = self.resume_order.has_remembered
        with builtin.repeating_epoch_start(self.trainer) if is_repeated else nullcontext():
            self.original["on_advance_start"]()
        self._load_restored_datasets()

    def _load_restored_datasets(self) -> None:
        """Create the loader again if the restore replaces a data set of the module.

        Call `rewind` afterwards, because `train_dataloader()` may count its calls or draw numbers.
        """
        is_restoring = self._is_resuming and self.loop_phase is LoopPhase.RESTORED
        if not is_restoring or not self._datasets.keeps_reloaded_loader():
            return
        self.rewind()
        self.resume_order.remember()
        # The ranks create their loaders together.
        if self.trainer.strategy.reduce_boolean_decision(self._datasets.have_changed(), all=False):
            self._progress.reload_loader()
            set_sampler_epoch(self._fit._combined_loader.flattened[0], self._progress.epoch)

    def _epoch_begins(self, fetcher: Any) -> None:
        """Start an epoch after its hooks. The last step of the previous epoch ends here."""
        self.rewind()
        self._own.begin_pass()
        if self.own_loop.resumes_early and not self.loop_phase.has_started:
            self._continue_step(fetcher)
            return
        if not (self._is_resuming and self._progress.is_mid):
            self._progress.begin_epoch()
            self._adopted.begin_epoch()
        elif not self._keeps_first_iterator:
            self._adopted.load_loader_states()
        if not self._is_order_drawn:
            self._begin_order()
        if self.loop_phase.has_started:
            self.boundary()
        else:
            self._models.begin(is_mid=self._progress.is_mid)
            self.enter_loop()
        # Lightning calls no `iter()` while it is restarting.
        flags = {"_restarting": True} if self._is_resuming and self._keeps_first_iterator else {}
        with Patch(self.declaration, self._fit.epoch_loop, **flags):
            self.original["on_run_start"](fetcher)
        self._reach_position(fetcher)

    def _reach_position(self, fetcher: Any) -> None:
        if self.resume_order.loader.unskipped:
            _read_up_to(fetcher, self.resume_order.loader.unskipped)
        self._save_if_leaving(is_finished=False)

    def _continue_step(self, fetcher: Any) -> None:
        """Repeat the validation or save of the restored step, and then start the rest of its epoch,
        if there is one.
        """
        repeat_step_end(self.trainer, fetcher, **self.resume_step() or {})
        if self._fit.epoch_loop.done:
            self._is_resuming = False
            return
        self._begin_order()
        starts_early = self.resume_order.loader.starts_early
        if starts_early or self._progress.epoch:
            self._adopted.load_loader_states()
        if starts_early and not self._progress.epoch:
            iter(fetcher)  # Lightning would keep the iterator that it made at its start
        self.original["on_run_start"](fetcher)
        self._reach_position(fetcher)

    def _advance(self, fetcher: Any) -> None:
        self.original["advance"](fetcher)
        if self.is_open and not self.own_loop.was_quiet:
            self._before_validation(fetcher)

    def _epoch_ends(self) -> None:
        """End an epoch. If `max_steps` has cut it short, keep its metric sums."""
        if self._progress.is_cut:
            self._own.cut_pass()
        self.resume_order.loader.end_epoch()
        self.original["on_advance_end"]()

    def _save_if_leaving(self, *, is_finished: bool) -> None:
        """Under `unbroken leave`, write a checkpoint in Lightning's format, and exit."""
        if not is_leaving(self):
            return
        if self._is_resuming:  # undo the replay's draws, and `step_back`
            self.resume_order.restore_generators()
            if not self.loop_phase.has_started:
                self._progress.enter()
        save_and_exit(self, lambda: save_own_checkpoint(self.trainer), is_finished=is_finished)

    @guarded
    def _end_last_step(self) -> None:
        """Under manual optimization, batches may follow the last update. They have changed
        statistics and generators, and so are the last step.
        """
        self.cancel_step()
        if self.loop_phase is LoopPhase.IN_STEP:
            self.end_step()

    def _training_ends(self) -> None:
        self._end_last_step()
        self._save_if_leaving(is_finished=True)
        # Save before hooks such as weight averaging change the weights. A restart runs them again.
        self.boundary(last=True)
        if self.is_resumed:
            restore_for_lightning(self.trainer, self.own_loop, self._models, self._best_files)
        self.original["on_run_end"]()

    def _before_fetch(self) -> None:
        self.original["_on_before_fetch"]()
        self.before_fetch()

    def _after_fetch(self) -> None:
        self.original["_on_after_fetch"]()
        if self._is_resuming:
            self._is_resuming = False
            # Otherwise this fetch has made the draws that follow the snapshot.
            self.resume_order.is_replaying = self._snapshot_has_order
        self.after_fetch()
        if self.skips_step:
            self._skipped_step.drop_next_batch()

    def _log(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        self.original["log_metrics"](metrics, step=step)
        if self.loop_phase.has_started:
            self.own_loop.log(with_valid_names(metrics))


def _read_up_to(fetcher: Any, num: int) -> None:
    """Skip batches by reading them."""
    fetcher.fetched -= num
    # These two call `_on_before_fetch` and `_on_after_fetch`, which would begin a step.
    with Patch(
        declared.LIGHTNING_LOOP, fetcher, _start_profiler=do_nothing, _stop_profiler=do_nothing
    ):
        for _ in range(num):
            next(fetcher)
