"""Connect one `train()` call of a Hugging Face Trainer to a run.

`UnbrokenCallback` creates a `TrainerLoop` in `on_train_begin`, and passes its events on. The loop
replaces some of the Trainer's methods. `_run_epoch` resumes at the saved epoch and batch,
`_get_batch_samples` is the boundary between two steps, and `_training_step` records each loss.

Three kinds of start need more than that:

- A resume inside an epoch moves the real loader to its position. The Trainer skips the finished
  batches in a dummy loader (`_stand_in_arguments`).
- A resume from an early snapshot first repeats that step's evaluation and save (`step_end.py`).
- A new run from `start_from` *adopts* the position in that checkpoint's `trainer_state.json`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from unbroken.checkpoint.importing.foreign import trainer_state
from unbroken.core.codec.metrics import with_valid_names
from unbroken.core.errors import Unsupported
from unbroken.core.interpreter.meter import metered
from unbroken.core.log import logger
from unbroken.data.batch_size import length_of
from unbroken.data.failed import loaded
from unbroken.data.split import SplitChange
from unbroken.integrations.adapter import Adapter, Origin, Roots, TrainingSetup
from unbroken.integrations.best_model import BestFiles, keep_best_option, restore_for_trainer
from unbroken.integrations.hooks import do_nothing, has_user_hooks
from unbroken.integrations.huggingface.kept_batch import TrainerBatch
from unbroken.integrations.huggingface.own_checkpoint import save_own_checkpoint
from unbroken.integrations.huggingface.state import (
    SAVED_BY_NAME,
    WRAPPED,
    Progress,
    RankPart,
    hook_changes,
)
from unbroken.integrations.huggingface.step_end import STEP_END, StepEnd, is_long
from unbroken.integrations.leaving import is_leaving, save_and_exit
from unbroken.integrations.plain_values import as_json
from unbroken.integrations.stop_flags import watch_stop_flag
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.training.own_loops.held.roots import named_by_class
from unbroken.training.own_loops.patience import Patience
from unbroken.training.own_loops.safeguard import guarded

_START_HOOKS = ("on_train_begin", "on_epoch_begin")

_OURS = "unbroken"
"""Stands where a Trainer expects the path of the checkpoint that it resumes from."""


class TrainerLoop(Adapter):
    """The adapter for one `train()` call.

    It runs the epochs itself, because the Trainer does not know where the run resumes.
    """

    declaration = declared.TRAINER_LOOP
    package = "transformers"
    untested = (6,)

    _wrapped: tuple[str, ...] = WRAPPED

    def __init__(
        self,
        trainer: Any,
        directory: str | os.PathLike[str],
        loader: Any,
        extras: dict[str, Any],
        options: dict[str, Any],
        *,
        batch: TrainerBatch,
    ) -> None:
        super().__init__(trainer, directory, **_best(trainer.args) | options)
        self._train_loader = loader
        self._batch = batch
        self.exit_stack.callback(batch.close)
        self._extras = extras
        self._progress = Progress(trainer)
        self._own = RankPart(trainer)
        self._changes = hook_changes(trainer)
        self._best_files = BestFiles(
            lambda: [trainer.state.best_model_checkpoint] if trainer.args.should_save else []
        )
        self._ignores_data_skip = trainer.args.ignore_data_skip
        self._skipping = ExitStack()
        self._is_skipping = False

        self._adopted: dict[str, Any] | None = None
        """The `trainer_state.json` of `start_from`."""
        self._is_mid_epoch = False
        """Whether this process starts inside an epoch."""
        self._done = 0
        """The batches of the current epoch that were fetched before this process entered it."""
        self._batches: Iterator[Any] | None = None
        """The rest of an epoch that is entered in its middle."""
        self._omitted = 0
        """How many batches the next update lacks.

        After a change of the batch split, an epoch may resume inside an update.
        """
        self._updates_per_epoch = 0
        self._has_just_stepped = False
        self._repeated: StepEnd | None = None
        """The evaluation and save that a restart has repeated. It is None after the next step."""

    def describe(self) -> TrainingSetup:
        trainer = self.trainer
        # Not 0 if the Trainer has resumed one of its own checkpoints.
        step = trainer.state.global_step
        return TrainingSetup(
            model=[trainer.model],
            wrapper=[trainer.model_wrapped],
            optimizer=[trainer.optimizer],
            scheduler=[trainer.lr_scheduler],
            scaler=getattr(trainer.accelerator, "scaler", None),
            extras={"trainer": self._progress} | self._extras,
            loader=self._train_loader,
            dataset=trainer.train_dataset,
            model_source=str(getattr(trainer.model, "name_or_path", "")),
            settings=_settings(trainer, self._train_loader)
            | (self._batch.dealt.settings() if self._batch.dealt else {}),
            kept_batch=self._batch.kept,
            early_stopping=_early_stopping(trainer),
            batches_per_step=trainer.args.gradient_accumulation_steps * trainer.args.world_size,
            max_steps=trainer.state.max_steps,
            origin=Origin(f"checkpoint-{step}", "huggingface", step) if step else None,
            seed=trainer.args.seed,
            has_start_hooks=self._has_start_hooks(),
            on_open=self._opened,
            on_rewind=self._after_hooks,
            resplit=self._resplit,
            continues_imports=True,
            discovery=lambda: Roots(ignored_names=SAVED_BY_NAME),
        )

    def holds(self) -> Mapping[str, Any]:
        trainer = self.trainer
        return {
            "trainer": trainer,
            **named_by_class(trainer.callback_handler.callbacks),
            "compute_loss_func": trainer.compute_loss_func,
            **named_by_class(trainer.accelerator._custom_objects),
        }

    def rank_state(self) -> dict[str, Any]:
        return self._own.state() | self._best_files.state() | self._changes.state()

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        self._own.restore(saved)
        self._best_files.restore(saved)
        self._changes.restore(saved)
        self._progress.finish_restore()

    def _after_hooks(self) -> None:
        self._progress.finish_restore()
        if self.is_resumed:
            self._own.finish_restore(self.own_loop.rank_state)

    def require_started(self) -> None:
        """Raise Refused if a step begins outside `_run_epoch`, before it can train a restored model
        on the wrong data.
        """
        if not self.loop_phase.has_started:
            self.abandon()
            raise Unsupported(
                f"{type(self.trainer).__name__}._inner_training_loop does not call "
                "self._run_epoch, so its data position cannot be restored: call _run_epoch for "
                "each epoch, or protect the loop with unbroken.follow"
            )

    @metered
    def stepped(self) -> None:
        """Record an optimizer step."""
        if self._is_skipping:
            self._is_skipping = False
            self._skipping.close()
        self._progress.updates += 1
        self._has_just_stepped = True
        self._repeated = None
        self.end_step(skipped=bool(self.trainer.accelerator.optimizer_step_was_skipped))

    @guarded
    def logged(self, logs: Mapping[str, Any]) -> None:
        """Record the Trainer's logs."""
        self.own_loop.log(with_valid_names(logs))

    def saved(self, *, milestone: bool) -> None:
        """Take a snapshot of the step that the Trainer has saved."""
        self.save(milestone=milestone)

    def _has_start_hooks(self) -> bool:
        return has_user_hooks(self.trainer.callback_handler.callbacks, _START_HOOKS)

    def _opened(self) -> None:
        if (spec := self.own_loop.state.start_from) is not None:
            self._adopted = trainer_state(spec.source, spec.step)
        if self._adopted:
            self.expect_rewind()
            if self._has_start_hooks():
                self.resume_order.remember()
        self._restored_control = dict(vars(self.trainer.control))
        self._take_over_methods()
        self.exit_stack.callback(self._skipping.close)  # must be undone before `wrap`'s patches
        self.exit_stack.enter_context(
            watch_stop_flag(
                self.declaration, type(self.trainer.control), "should_training_stop", self._paused
            )
        )

    def _paused(self, control: Any, by: str) -> None:
        state = self.trainer.state
        if control is self.trainer.control and state.global_step < state.max_steps:
            self.pause(by)

    def _take_over_methods(self) -> None:
        # Turn off the Trainer's call of `on_epoch_begin`. Our `_run_epoch` makes it instead,
        # because the Trainer does not know the restored epoch.
        self.wrap(
            self.trainer.callback_handler, on_epoch_begin=lambda args, state, control, **_: control
        )
        self.wrap(
            self.trainer, **{name: getattr(self, f"_{name.strip('_')}") for name in self._wrapped}
        )
        if hasattr(self.trainer, STEP_END):
            self.wrap(self.trainer, **{STEP_END: self._log_evaluate_and_save})

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        done = self._progress.updates * change.before["accumulation"]
        return self.resume_order.resplit(saved, change, self._progress.epoch, done)

    # -- the epochs --------------------------------------------------------------------------------

    def _run_epoch(self, *, epoch: int, **given: Any) -> None:
        """Run all remaining epochs, and then end the Trainer's own loop over them."""
        self._updates_per_epoch = given["num_update_steps_per_epoch"]
        if self.is_resumed:
            self._continue_run(epoch, given["num_update_steps_per_epoch"])
        else:
            self._begin_run(epoch, given)
        if self.own_loop.resumes_early:  # even after the last step
            self._train_epoch(self._progress.epoch, given)
        while not self._is_over():
            if self.loop_phase.has_started:  # the first epoch's hooks have run above
                self._call_epoch_hooks(self._progress.epoch)
            self._train_epoch(self._progress.epoch, given)
        self._save_if_leaving(is_finished=True)
        self.trainer.control.should_training_stop = True
        if self.is_resumed and restore_for_trainer(self.trainer, self.own_loop, self._best_files):
            self.wrap(self.trainer, _load_best_model=do_nothing)

    def _save_if_leaving(self, *, is_finished: bool) -> None:
        """Under `unbroken leave`, write a checkpoint in the Trainer's format, and exit."""
        if is_leaving(self):
            has_other_split = bool(self._own.step_offset or self._omitted or self._batch.dealt)
            save = partial(save_own_checkpoint, self.trainer, has_other_split=has_other_split)
            save_and_exit(self, save, is_finished=is_finished)

    def _is_over(self) -> bool:
        state = self.trainer.state
        if self._progress.stopped or state.global_step >= state.max_steps:
            return True
        # With `max_steps`, the Trainer derives the number of epochs from today's batch size, which
        # earlier steps may not have had.
        counts_epochs = self.trainer.args.max_steps <= 0 or not self._own.step_offset
        return counts_epochs and bool(self._progress.epoch >= state.num_train_epochs)

    def _call_epoch_hooks(self, epoch: int) -> None:
        trainer = self.trainer
        trainer.control = self.original["on_epoch_begin"](
            trainer.args, trainer.state, trainer.control
        )

    def _repeat_hooks(self, epochs: range, updates_per_epoch: int) -> None:
        """Call the hooks of epochs that began before the checkpoint, then undo their effects on
        everything that it holds.
        """
        state = self.trainer.state
        restored_epoch = state.epoch
        restored_step = state.global_step
        for epoch in epochs:
            state.epoch = float(epoch)
            state.global_step = min(epoch * updates_per_epoch, restored_step)
            self._call_epoch_hooks(epoch)
        state.epoch = restored_epoch
        state.global_step = restored_step
        if restored_step:  # a request to log, evaluate or save has been served
            vars(self.trainer.control).update(self._restored_control)
        self.rewind()

    def _continue_run(self, first_epoch: int, updates_per_epoch: int) -> None:
        """Continue from this run's checkpoint, up to and including the hooks of the
        current epoch.
        """
        progress = self._progress
        self._is_mid_epoch = progress.updates > 0
        # The snapshot of step 0 follows the first epoch's hooks. One between two epochs precedes
        # those of the next.
        has_begun = self._is_mid_epoch or not self.own_loop.is_trained
        self._repeat_hooks(
            range(min(first_epoch, progress.epoch), progress.epoch + has_begun), updates_per_epoch
        )
        if progress.stopped and self.continues_pause():
            progress.stopped = False
        if (change := self.own_loop.split_change) is not None:
            self._convert_position(change, updates_per_epoch)
        self._own.shift_schedule()
        if not has_begun and not self._is_over():
            self._call_epoch_hooks(progress.epoch)

    def _convert_position(self, change: SplitChange, updates_per_epoch: int) -> None:
        """Express the epoch's finished batches in updates of today's batch split."""
        progress = self._progress
        done = change.batches(progress.updates * change.before["accumulation"])
        if done == change.now["batches"]:
            progress.updates = updates_per_epoch
        else:
            progress.updates, self._omitted = divmod(done, change.now["accumulation"])
        self._own.step_offset = (
            self.trainer.state.global_step - progress.epoch * updates_per_epoch - progress.updates
        )

    def _begin_run(self, epoch: int, given: dict[str, Any]) -> None:
        """Find the position of a new run: the beginning, or that of one of the Trainer's own
        checkpoints.
        """
        progress = self._progress
        if self._adopted:
            self._adopt(self._adopted, given["num_update_steps_per_epoch"])
        else:
            progress.epoch = epoch
            self._call_epoch_hooks(epoch)
            if (checkpoint := given["resume_from_checkpoint"]) is not None:
                progress.updates = (
                    given["steps_trained_in_current_epoch"]
                    // self.trainer.args.gradient_accumulation_steps
                )
                self.original["_load_rng_state"](checkpoint)
        if progress.epoch or progress.updates:
            logger.warning(
                f"Starting from the Trainer's step {self.trainer.state.global_step} (epoch "
                f"{progress.epoch}, update {progress.updates}). Its checkpoint holds no sum of "
                "the losses since its last log and no random state from the start of the epoch, "
                "so the next logged loss and an unseeded sample order may differ."
            )
        self._is_mid_epoch = progress.updates > 0

    def _adopt(self, state: Mapping[str, Any], updates_per_epoch: int) -> None:
        """Take over the position of `start_from`."""
        progress = self._progress
        progress.take_over(state, updates_per_epoch)
        self._repeat_hooks(range(progress.epoch + bool(progress.updates)), updates_per_epoch)
        progress.take_over(state, updates_per_epoch)  # the rewind has reset it
        if not progress.updates:
            self._call_epoch_hooks(progress.epoch)

    def _train_epoch(self, epoch: int, given: dict[str, Any]) -> None:
        """Run the Trainer's own `_run_epoch` for the rest of an epoch. `given` is its arguments."""
        trainer = self.trainer
        self._done = self._batches_done()
        try:
            is_mid_epoch = self._is_mid_epoch and not self.loop_phase.has_started
            self._repeat_step_end(epoch, given)
            if self._repeated is not None and self._ends_epoch():
                changed = self._ending_arguments(epoch)
            else:
                self._save_if_leaving(is_finished=False)  # the loader moves the generators
                self._place_loader(epoch, is_mid_epoch=is_mid_epoch)
                self.enter_loop()
                changed = self._resuming_arguments(epoch, given)
            self.original["_run_epoch"](**given | changed, epoch=epoch)
        except Exception as error:  # raised again: the others must not wait for this rank
            self.leave(error)
            raise
        finally:
            self._batches = self._repeated = None
            trainer.args.ignore_data_skip = self._ignores_data_skip
        self.resume_order.loader.end_epoch()
        self.resume_order.loader.expect_edits()

        progress = self._progress
        stops = bool(trainer.control.should_training_stop)
        progress.stopped = stops and trainer.state.global_step < trainer.state.max_steps
        if not stops or progress.updates >= given["num_update_steps_per_epoch"]:
            progress.epoch = epoch + 1
            progress.updates = 0
        self.own_loop.boundary(last=stops)

    def _batches_done(self) -> int:
        """Return how many batches of the coming epoch have been fetched before."""
        return int(
            self._progress.updates * self.trainer.args.gradient_accumulation_steps + self._omitted
        )

    def _place_loader(self, epoch: int, *, is_mid_epoch: bool) -> None:
        self.resume_order.position_loader(epoch, self._done, is_mid_epoch=is_mid_epoch)

    def _resuming_arguments(self, epoch: int, given: dict[str, Any]) -> dict[str, Any]:
        """Prepare the Trainer's `_run_epoch` for a start after those batches, and return the
        arguments that change.
        """
        changed: dict[str, Any] = {
            "resume_from_checkpoint": None,
            "epochs_trained": epoch,
            "steps_trained_in_current_epoch": self._done,
        }
        if not self._done:
            return changed
        _set_epoch(self._train_loader, epoch)
        return changed | self._stand_in_arguments(given["steps_in_epoch"])

    def _ending_arguments(self, epoch: int) -> dict[str, Any]:
        """Like `_resuming_arguments`, for an epoch of which only the hooks at its end are left."""
        done = self._updates_per_epoch * self.trainer.args.gradient_accumulation_steps
        return {
            "epochs_trained": epoch,
            "steps_trained_in_current_epoch": done,
        } | self._stand_in_arguments(done)

    def _stand_in_arguments(self, num_batches: int) -> dict[str, Any]:
        """Return arguments that make the Trainer skip batches in a dummy loader.

        It would otherwise skip them in a copy of the real loader, with workers of its own.
        """
        stand_in = DataLoader[int](range(num_batches), generator=torch.Generator())  # type: ignore[arg-type]
        self.trainer.args.ignore_data_skip = False
        return {"resume_from_checkpoint": _OURS, "train_dataloader": stand_in}

    # -- the evaluation and the save after a step --------------------------------------------------

    def _log_evaluate_and_save(self, *args: Any, **named: Any) -> Any:
        """Wrap `_maybe_log_save_evaluate`, which runs after each step and at each epoch's end."""
        if self._repeated is not None:
            args, named = self._repeated.fill_in(args, named)
        elif self._has_just_stepped:
            self._has_just_stepped = False
            self._keep_step(args, named)
        return self.original[STEP_END](*args, **named)

    @guarded
    def _keep_step(self, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Ask for an early snapshot if an evaluation or a save follows, with what repeats them."""
        is_last = self._ends_epoch()
        if not is_long(self.trainer, ends_epoch=is_last):
            return
        step_end = StepEnd.of(self.trainer, args, named)
        if step_end is None:
            return
        if is_last:  # a restart will not start the loader for this epoch
            self.resume_order.loader.end_epoch()
        self.before_evaluation(**step_end._asdict())

    def _repeat_step_end(self, epoch: int, given: dict[str, Any]) -> None:
        """If the run resumes from an early snapshot, repeat that step's evaluation and save."""
        pending = self.resume_step()
        if pending is None:
            return
        self._repeated = StepEnd(**pending)
        if self._repeated.requests["should_training_stop"] and self.continues_pause():
            self._repeated.requests["should_training_stop"] = False
        self._repeated.repeat(self.trainer, epoch, given)

    def _is_exhausted(self) -> bool:
        return self._progress.updates >= self._updates_per_epoch

    def _ends_epoch(self) -> bool:
        control = self.trainer.control
        return self._is_exhausted() or bool(
            control.should_epoch_stop or control.should_training_stop
        )

    # -- the steps ---------------------------------------------------------------------------------

    def _get_batch_samples(
        self, epoch_iterator: Any, num_batches: int, *args: Any, **given: Any
    ) -> Any:
        """End the previous step, including its logging and evaluation, and fetch the batches of the
        next.
        """
        trainer = self.trainer
        self.require_started()
        self.restart_step()
        if self._done and self._batches is None:
            self._batches = self.resume_order.loader.iterate()
            trainer.args.ignore_data_skip = self._ignores_data_skip

        source = self._batches or epoch_iterator
        count = num_batches - self._omitted
        if self.skips_step:
            dropped = list(islice(source, count))
            batches = self._skip_step(dropped, len(dropped))
        else:
            if self.own_loop.may_skip:
                source = map(loaded, source)
            fetch = self.original["get_batch_samples"]
            batches = self._batch.fetch(
                lambda *part: fetch(*part, *args, **given), source, count, self._progress.updates
            )
        self.after_fetch()

        if self._omitted:  # the Trainer calls this hook only at the first batch of a whole update
            self._omitted = 0
            trainer.control = trainer.callback_handler.on_step_begin(
                trainer.args, trainer.state, trainer.control
            )
        return batches

    def _skip_step(self, batches: list[Any], num_batches: int) -> tuple[list[Any], None]:
        """Let the Trainer count, log, evaluate and save as in any step, while nothing is computed
        and nothing moves.
        """
        if not batches:
            return [], None
        self.drop(batches)
        self._is_skipping = True
        trainer = self.trainer
        zero = torch.zeros((), device=trainer.args.device)
        loss = zero + _recent_loss(trainer) / num_batches
        self._skipping.enter_context(
            Patch(declared.SKIPPED_STEP, trainer, training_step=lambda *_, **__: loss)
        )
        self._skipping.enter_context(
            Patch(declared.SKIPPED_STEP, trainer.accelerator, clip_grad_norm_=lambda *_, **__: zero)
        )
        self._skipping.enter_context(
            Patch(declared.SKIPPED_STEP, trainer.optimizer, step=do_nothing)
        )
        self._skipping.enter_context(
            Patch(declared.SKIPPED_STEP, trainer.lr_scheduler, may_add=True, step=do_nothing)
        )
        return [{} for _ in batches], None

    def _training_step(self, model: Any, inputs: Any, *args: Any, **given: Any) -> Any:
        self.begin_batch(inputs, 0 if self._batch.is_filler else None)
        loss = self._batch.train(self.original["training_step"], model, inputs, *args, **given)
        self.end_batch(loss)
        return loss

    def _load_rng_state(self, checkpoint: Any) -> None:
        if checkpoint != _OURS:
            self.original["_load_rng_state"](checkpoint)

    def _evaluate(self, *args: Any, **given: Any) -> Any:
        """Skip `eval_on_start` after a restart: it would count against early stopping a second
        time.
        """
        if self.is_resumed and not self.loop_phase.has_started:
            return {}
        return self.original["_evaluate"](*args, **given)

    def _get_eval_dataloader(self, *args: Any, **given: Any) -> Any:
        loader = self.original["get_eval_dataloader"](*args, **given)
        # The Trainer caches the loaders that have persistent workers, whose state must be resumed.
        for name, kept in getattr(self.trainer, "_eval_dataloaders", {}).items():
            self.resume_order.evaluation.track(f"eval {name}", kept)
        return loader


def _recent_loss(trainer: Any) -> float:
    """Return the mean loss of the steps since the last log, or else the last logged one.

    The Trainer counts it for a skipped step.
    """
    if steps := trainer.state.global_step - trainer._globalstep_last_logged:
        return float(trainer._tr_loss / steps)
    logged = (as_json(entry.get("loss")) for entry in reversed(trainer.state.log_history))
    return next((float(loss) for loss in logged if isinstance(loss, int | float)), 0.0)


def _set_epoch(loader: Any, epoch: int) -> None:
    """Tell the loader and its sampler the epoch, as the Trainer does."""
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
    for owner in (loader, sampler):
        if hasattr(owner, "set_epoch"):
            owner.set_epoch(epoch)


def _early_stopping(trainer: Any) -> dict[str, Patience]:
    return {
        name: Patience(
            callback.early_stopping_patience,
            partial(getattr, callback, "early_stopping_patience_counter"),
        )
        for name, callback in named_by_class(trainer.callback_handler.callbacks).items()
        if hasattr(callback, "early_stopping_patience_counter")
        and isinstance(getattr(callback, "early_stopping_patience", None), int)
    }


def _best(args: Any) -> dict[str, Any]:
    """Return the option that keeps the checkpoint which the Trainer would consider the best."""
    name = args.metric_for_best_model
    if name is None:
        return {}
    mode = "max" if args.greater_is_better else "min"
    return keep_best_option(f"eval_{name.removeprefix('eval_')}", mode)


def _settings(trainer: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the order of samples and how they are split into steps."""
    args = trainer.args
    num_samples = length_of(trainer.train_dataset)
    return {
        "loader": "transformers.Trainer",
        "batch": trainer._train_batch_size,
        "accumulation": args.gradient_accumulation_steps,
        "world_size": args.world_size,
        "sampler_seed": args.seed if args.data_seed is None else args.data_seed,
        "sampling": str(getattr(args, "train_sampling_strategy", "random")),
        "drop_last": args.dataloader_drop_last,
        "num_samples": num_samples,
        "batches": length_of(loader) if num_samples >= 0 else -1,
    }
