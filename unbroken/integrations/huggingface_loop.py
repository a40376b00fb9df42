"""Connect one `train()` call of a Hugging Face Trainer to an `OwnLoop`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from unbroken.checkpoint.importing.foreign import trainer_state
from unbroken.core.errors import Refused
from unbroken.core.log import logger
from unbroken.data.evaluation import EvaluationLoaders
from unbroken.data.failed import loaded
from unbroken.data.foreign import num_samples
from unbroken.data.framework import FrameworkLoader
from unbroken.data.split import SplitChange
from unbroken.integrations.hooks import do_nothing, has_user_hooks, replaced
from unbroken.integrations.huggingface_state import SAVED_BY_NAME, WRAPPED, Progress, RankPart
from unbroken.state.training_state import Parts
from unbroken.training.own_loops.batch_digest import content_digest, digest_later
from unbroken.training.own_loops.held.walk import Roots, named_by_class
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData
from unbroken.training.rewind import Rewind
from unbroken.training.session.safeguard import guarded

_START_HOOKS = ("on_train_begin", "on_epoch_begin")

_OURS = "unbroken"
"""Stands where a Trainer expects the path of the checkpoint that it resumes from."""


class TrainerLoop:
    """Connects one `train()` call to an `OwnLoop`. Wraps methods of the Trainer between `open` and `close`."""

    _wrapped: tuple[str, ...] = WRAPPED

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer = trainer
        self._loader = loader
        self._progress = Progress(trainer)
        self._theirs: dict[str, Callable[..., Any]] = {}
        self._adopted: dict[str, Any] | None = None
        self._evaluation = EvaluationLoaders()
        self._is_entered = False
        self._batches: Iterator[Any] | None = None
        """The rest of an epoch that is entered in its middle."""
        self._done = 0
        self._ignores_data_skip = trainer.args.ignore_data_skip
        self._streams_then: dict[str, Any] = {}
        self._rewind: Rewind | None = None
        self._is_mid_epoch = False
        """Whether the first batch of a partly finished epoch is still to come."""
        self._skipping = ExitStack()
        self._omitted = 0
        """How many batches the next update lacks. After a change of the batch split, an epoch may resume inside an update."""

    def open(self, directory: str | os.PathLike[str], extras: dict[str, Any], options: dict[str, Any]) -> None:
        """Restore the run, or create it from the Trainer's state or from `start_from`."""
        trainer, args = self._trainer, self._trainer.args
        options = {"seed": args.seed} | _best(args) | options
        self._placed = FrameworkLoader(self._loader, options["seed"], args.process_index, digest_of=content_digest)
        own = self._own = RankPart(trainer, self._placed)
        parts = Parts(
            models={"": trainer.model},
            optimizers={"": trainer.optimizer},
            schedulers={"": trainer.lr_scheduler},
            scaler=getattr(trainer.accelerator, "scaler", None),
            extras={"trainer": self._progress} | extras,
        )
        per_step = args.gradient_accumulation_steps * args.world_size
        facts = _facts(trainer, self._loader)
        data = OwnLoopData(facts, per_step, self._rank_state, self._placed.inexact, self._resplit, self._placed.mismatch)
        data.max_steps = trainer.state.max_steps
        # If the Trainer has resumed one of its own checkpoints, a new run records it as its origin.
        origin = {"source": f"checkpoint-{trainer.state.global_step}", "format": "huggingface", "step": trainer.state.global_step}
        by_itself = origin | {"root": "", "taken": ["by the Trainer itself"]} if trainer.state.global_step else {}
        job = Job(trainer.train_dataset, model_source=str(getattr(trainer.model, "name_or_path", "")))
        try:
            self.own_loop = OwnLoop(
                directory,
                parts=parts,
                data=data,
                wrapped=(trainer.model_wrapped,),
                origin=by_itself,
                goes_on=True,
                holds=self._holds,
                job=job,
                **options,
            )
        except BaseException:  # raised again: the loader must be as it was
            self._placed.remove()
            raise
        if self.own_loop.may_skip:
            self._placed.tolerate_errors()
        if self.own_loop.is_resumed:
            own.restore(self.own_loop.rank_state)
            self._evaluation.restore(self.own_loop.rank_state)
        elif (spec := self.own_loop.start_from) is not None:
            self._adopted = trainer_state(spec.source, spec.step)
        self._streams_then = self.own_loop.streams.read()
        if (self.own_loop.is_resumed or self._adopted) and has_user_hooks(trainer.callback_handler.callbacks, _START_HOOKS):
            self._rewind = self.own_loop.hold()
        self._control_then = dict(vars(trainer.control))
        self._on_epoch_begin = trainer.callback_handler.on_epoch_begin
        trainer.callback_handler.on_epoch_begin = lambda args, state, control, **_: control  # `_run_epoch` calls it instead
        self._evaluation.find(self._loader)
        self._take_over_methods()

    def _take_over_methods(self) -> None:
        trainer = self._trainer
        for name in self._wrapped:
            self._theirs[name] = getattr(trainer, name)
            setattr(trainer, name, getattr(self, f"_{name.strip('_')}"))

    def require_entered(self) -> None:
        """Raise Refused if a step begins outside `_run_epoch`, before it can train a restored model on the wrong data."""
        if not self._is_entered:
            self.abandon()
            raise Refused(
                f"{type(self._trainer).__name__}._inner_training_loop does not call self._run_epoch, so its data position cannot be "
                "restored: call _run_epoch for each epoch, or protect the loop with unbroken.follow"
            )

    def stepped(self) -> None:
        """Record an optimizer step."""
        self._skipping.close()
        self._progress.updates += 1
        self.own_loop.step(skipped=bool(self._trainer.accelerator.optimizer_step_was_skipped))

    @guarded
    def log(self, logs: Mapping[str, Any]) -> None:
        """Record the numbers among the Trainer's logs."""
        self.own_loop.log({name: value for name, value in logs.items() if isinstance(value, int | float)})

    @guarded
    def save(self, *, milestone: bool) -> None:
        """Request a snapshot at the end of this step."""
        self.own_loop.save(milestone=milestone)

    def close(self) -> None:
        """Unwrap the Trainer and close the run."""
        self._give_back()
        self.own_loop.close()

    def abandon(self) -> None:
        """Unwrap the Trainer and close the run without saving, after an error."""
        self._give_back()
        if hasattr(self, "own_loop"):
            self.own_loop.abandon()

    def _holds(self) -> Roots:
        trainer = self._trainer
        others = {"compute_loss_func": trainer.compute_loss_func} | named_by_class(trainer.accelerator._custom_objects)
        objects = {"trainer": trainer} | named_by_class(trainer.callback_handler.callbacks) | others
        return Roots(objects, SAVED_BY_NAME, self._placed.member_ids())

    def _rank_state(self) -> dict[str, Any]:
        return self._own.state() | self._evaluation.state()

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        return self._placed.resplit(saved["place"], self._progress.epoch, self._progress.updates * change.before["accumulation"])

    def _give_back(self) -> None:
        self._skipping.close()
        for name in self._theirs:
            self._trainer.__dict__.pop(name, None)
        vars(self._trainer.callback_handler).pop("on_epoch_begin", None)
        self._theirs.clear()
        self._evaluation.remove()
        if hasattr(self, "_placed"):
            self._placed.remove()

    # -- in place of the Trainer's own ------------------------------------------------------------------------------------------

    def _run_epoch(self, *, epoch: int, **given: Any) -> None:
        """Run all remaining epochs. The Trainer's own counter, `epoch`, does not know where the run resumes."""
        if self.own_loop.is_resumed:
            self._resume(epoch, given["num_update_steps_per_epoch"])
        else:
            self._start(epoch, given)
        while not self._is_over():
            if self._is_entered:
                self._call_epoch_hooks(self._progress.epoch)
            self._pass(self._progress.epoch, given)
        self._trainer.control.should_training_stop = True

    def _is_over(self) -> bool:
        state, progress = self._trainer.state, self._progress
        counts_epochs = self._trainer.args.max_steps <= 0 or not self._own.step_offset
        return progress.stopped or state.global_step >= state.max_steps or (counts_epochs and progress.epoch >= state.num_train_epochs)

    def _call_epoch_hooks(self, epoch: int) -> None:
        trainer = self._trainer
        trainer.control = self._on_epoch_begin(trainer.args, trainer.state, trainer.control)

    def _repeat_hooks(self, epochs: range, updates_per_epoch: int) -> None:
        """Call the hooks of epochs that began before the checkpoint, then undo their effects on everything that it holds."""
        state = self._trainer.state
        position = state.epoch, state.global_step
        for epoch in epochs:
            state.epoch, state.global_step = float(epoch), min(epoch * updates_per_epoch, position[1])
            self._call_epoch_hooks(epoch)
        state.epoch, state.global_step = position
        if state.global_step:  # a request to log, evaluate or save has been served
            vars(self._trainer.control).update(self._control_then)
        if self._rewind is not None:
            self._rewind.apply()
        self.own_loop.settle()
        self.own_loop.streams.write(self._streams_then)
        self._evaluation.restore(self.own_loop.rank_state)

    def _resume(self, first_epoch: int, updates_per_epoch: int) -> None:
        """Continue from this run's checkpoint, up to and including the hooks of the current epoch."""
        progress, change = self._progress, self.own_loop.split_change
        self._is_mid_epoch = bool(progress.updates)
        has_begun = self._is_mid_epoch or not self.own_loop.completed
        self._repeat_hooks(range(min(first_epoch, progress.epoch), progress.epoch + has_begun), updates_per_epoch)
        self._placed.restore(self.own_loop.rank_state["place"], is_resplit=change is not None)
        if change is not None:
            done = change.batches(progress.updates * change.before["accumulation"])
            is_finished = done == change.now["batches"]
            progress.updates, self._omitted = (updates_per_epoch, 0) if is_finished else divmod(done, change.now["accumulation"])
            self._own.step_offset = self._trainer.state.global_step - progress.epoch * updates_per_epoch - progress.updates
        self._own.shift_schedule()
        if not has_begun and not self._is_over():
            self._call_epoch_hooks(progress.epoch)

    def _start(self, epoch: int, given: dict[str, Any]) -> None:
        """Find the position of a new run: the beginning, or that of one of the Trainer's own checkpoints."""
        progress, checkpoint, updates_per_epoch = self._progress, given["resume_from_checkpoint"], given["num_update_steps_per_epoch"]
        if self._adopted:
            progress.take_over(self._adopted, updates_per_epoch)
            self._repeat_hooks(range(progress.epoch + bool(progress.updates)), updates_per_epoch)
            progress.take_over(self._adopted, updates_per_epoch)  # the rewind has reset it
            if not progress.updates:
                self._call_epoch_hooks(progress.epoch)
        else:
            progress.epoch = epoch
            self._call_epoch_hooks(progress.epoch)
            if checkpoint is not None:
                progress.updates = given["steps_trained_in_current_epoch"] // self._trainer.args.gradient_accumulation_steps
                self._theirs["_load_rng_state"](checkpoint)
        if progress.epoch or progress.updates:
            logger.warning(
                f"Starting from the Trainer's step {self._trainer.state.global_step} (epoch {progress.epoch}, update {progress.updates}). "
                "Its checkpoint holds no sum of the losses since its last log and no random state from the start of the epoch, "
                "so the next logged loss and an unseeded sample order may differ."
            )
        self._is_mid_epoch = bool(progress.updates)
        self._streams_then = self.own_loop.streams.read()

    def _enter(self, epoch: int) -> None:
        self._is_entered = True
        self._place_loader(epoch)
        self.own_loop.enter()

    def _place_loader(self, epoch: int) -> None:
        """Position the loader for this process's first epoch."""
        streams, saved = self.own_loop.streams, self._saved_place()
        if saved is not None and self._is_mid_epoch:
            self._placed.enter(epoch, streams, saved, self._done)
        else:
            self._placed.begin(epoch, streams, skip=self._done)

    def _saved_place(self) -> Mapping[str, Any] | None:
        return self.own_loop.rank_state["place"] if self.own_loop.is_resumed else None

    def _batches_done(self) -> int:
        """Return how many batches of the coming epoch have been fetched before."""
        return int(self._progress.updates * self._trainer.args.gradient_accumulation_steps + self._omitted)

    def _resuming_arguments(self, epoch: int, given: dict[str, Any]) -> dict[str, Any]:
        """Prepare the Trainer's `_run_epoch` for a start after those batches, and return the arguments that change."""
        done = self._done
        place: dict[str, Any] = {
            "resume_from_checkpoint": _OURS if done else None,
            "epochs_trained": epoch,
            "steps_trained_in_current_epoch": done,
        }
        if done:
            # The Trainer skips batches in a copy of the loader, with workers of its own. It gets a stand-in to copy instead.
            place["train_dataloader"] = DataLoader[int](range(given["steps_in_epoch"]), generator=torch.Generator())  # type: ignore[arg-type]
            self._trainer.args.ignore_data_skip = False
            _set_epoch(self._loader, epoch)
        return place

    def _pass(self, epoch: int, given: dict[str, Any]) -> None:
        progress, trainer = self._progress, self._trainer
        self._done = self._batches_done()
        try:
            if self._is_entered:
                self._placed.begin(epoch, self.own_loop.streams)
            else:
                self._enter(epoch)
            self._theirs["_run_epoch"](**given | self._resuming_arguments(epoch, given), epoch=epoch)
        except Exception as error:  # raised again: the others must not wait for this rank
            self.own_loop.leave(error)
            raise
        finally:
            self._placed.restore_rng()
            self._batches, trainer.args.ignore_data_skip = None, self._ignores_data_skip
        self._placed.end_epoch()
        ends = trainer.control.should_training_stop
        progress.stopped = bool(ends) and trainer.state.global_step < trainer.state.max_steps
        if not ends or progress.updates >= given["num_update_steps_per_epoch"]:
            progress.epoch, progress.updates = epoch + 1, 0
        self.own_loop.boundary(last=bool(ends))

    def _get_batch_samples(self, epoch_iterator: Any, num_batches: int, *args: Any, **given: Any) -> Any:
        """End the previous step, including its logging and evaluation, and fetch the batches of the next."""
        self._next_step()
        if self._done and self._batches is None:
            self._batches, self._trainer.args.ignore_data_skip = self._placed.iterate(), self._ignores_data_skip
        source, count = self._batches or epoch_iterator, num_batches - self._omitted
        if self.own_loop.skips_step:
            dropped = list(islice(source, count))
            batches = self._skip_step(dropped, len(dropped))
        else:
            batches = self._theirs["get_batch_samples"](map(loaded, source) if self.own_loop.may_skip else source, count, *args, **given)
        self._placed.restore_rng()
        if self._is_mid_epoch:
            self._is_mid_epoch = False
            self._placed.catch_up(self.own_loop.streams, self._streams_then, self._saved_place())
        if self._omitted:  # the Trainer calls this hook only at the first batch of a whole update
            trainer, self._omitted = self._trainer, 0
            trainer.control = trainer.callback_handler.on_step_begin(trainer.args, trainer.state, trainer.control)
        return batches

    def _next_step(self) -> None:
        self.own_loop.boundary()
        self.own_loop.begin()

    def _skip_step(self, batches: list[Any], num_batches: int) -> tuple[list[Any], None]:
        """Let the Trainer count, log, evaluate and save as in any step, while nothing is computed and nothing moves."""
        trainer, zero = self._trainer, torch.zeros((), device=self._trainer.args.device)
        if batches:
            self.own_loop.drop(batches)
            loss = zero + _recent_loss(trainer) / num_batches
            self._skipping.enter_context(replaced(trainer, training_step=lambda *_, **__: loss, _track_num_input_tokens=do_nothing))
            self._skipping.enter_context(replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: zero))
            self._skipping.enter_context(replaced(trainer.optimizer, step=do_nothing))
            self._skipping.enter_context(replaced(trainer.lr_scheduler, step=do_nothing))
        return [{} for _ in batches], None

    def _training_step(self, model: Any, inputs: Any, *args: Any, **given: Any) -> Any:
        safeguard = self.own_loop.safeguard
        digest, samples = safeguard.call(lambda: (digest_later(inputs), num_samples(inputs))) or ("", 0)
        safeguard.call(self.own_loop.computing)
        loss = self._theirs["training_step"](model, inputs, *args, **given)
        safeguard.call(lambda: self.own_loop.unit(digest, samples, loss))
        return loss

    def _load_rng_state(self, checkpoint: Any) -> None:
        if checkpoint != _OURS:
            self._theirs["_load_rng_state"](checkpoint)

    def _evaluate(self, *args: Any, **given: Any) -> Any:
        """Skip `eval_on_start` after a restart: it would count against early stopping a second time."""
        if self.own_loop.is_resumed and not self._is_entered:
            return {}
        return self._theirs["_evaluate"](*args, **given)

    def _get_eval_dataloader(self, *args: Any, **given: Any) -> Any:
        loader = self._theirs["get_eval_dataloader"](*args, **given)
        for name, kept in getattr(self._trainer, "_eval_dataloaders", {}).items():  # those with persistent workers
            self._evaluation.track(f"eval {name}", kept)
        return loader


def _recent_loss(trainer: Any) -> float:
    """Return the mean loss of the steps since the last log, or else the last logged one. The Trainer counts it for a skipped step."""
    if steps := trainer.state.global_step - trainer._globalstep_last_logged:
        return float(trainer._tr_loss / steps)
    return next((float(entry["loss"]) for entry in reversed(trainer.state.log_history) if "loss" in entry), 0.0)


def _set_epoch(loader: Any, epoch: int) -> None:
    """Tell the loader and its sampler the epoch, as the Trainer does."""
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
    for owner in (loader, sampler):
        if hasattr(owner, "set_epoch"):
            owner.set_epoch(epoch)


def _best(args: Any) -> dict[str, Any]:
    if args.metric_for_best_model is None:
        return {}
    name = args.metric_for_best_model
    return {"keep_best": f"{name if name.startswith('eval_') else f'eval_{name}'} {'max' if args.greater_is_better else 'min'}"}


def _facts(trainer: Any, loader: Any) -> dict[str, Any]:
    """Return the settings that determine the order of samples and how they are split into steps."""
    args, dataset = trainer.args, trainer.train_dataset
    return {
        "loader": "transformers.Trainer",
        "batch": trainer._train_batch_size,
        "accumulation": args.gradient_accumulation_steps,
        "world_size": args.world_size,
        "sampler_seed": args.seed if args.data_seed is None else args.data_seed,
        "sampling": str(getattr(args, "train_sampling_strategy", "random")),
        "drop_last": args.dataloader_drop_last,
        "num_samples": len(dataset) if hasattr(dataset, "__len__") else -1,
        "batches": len(loader) if hasattr(loader, "__len__") and hasattr(dataset, "__len__") else -1,
    }
