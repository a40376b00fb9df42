"""Attach to the trainers of Hugging Face, Lightning and torchtitan, and tell a loop without a trainer what it lacks."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable
from types import ModuleType
from typing import Any

from unbroken.core.attachment import attachment_in_force
from unbroken.core.log import logger
from unbroken.core.optional_part import OptionalPart
from unbroken.core.ports import environment
from unbroken.worker.attach.outputs import forget_later_steps, give_way_to
from unbroken.worker.attach.own_checkpoints import stepped_unprotected
from unbroken.worker.attach.trainings import has_trained, is_continued, training
from unbroken.worker.link import Ask, tell

NOT_ATTACHED = """\
WARNING: this loop has no trainer to attach to. It gets restarts, health checks and failure reports, but no snapshots: a restart begins \
at the script's first line, and is stopped if it does not load the checkpoints that the script has saved. Five lines protect it:
    import unbroken
    run = unbroken.follow({directory!r}, model=model, optimizer=optimizer, loader=loader)
    for epoch in run.epochs(num_epochs):  # was: range(num_epochs)
        for batch in run.batches():       # was: loader
            run.step(loss)                # after optimizer.step()"""

KERAS = """\
WARNING: unbroken cannot attach to Keras. The job gets restarts, health checks and failure reports, but no snapshots: a restart begins at \
the script's first line. Add keras.callbacks.BackupAndRestore, so that it resumes by itself."""

_TRAIN_PARAMETERS = ("resume_from_checkpoint", "trial", "ignore_keys_for_eval")
_LIGHTNING_SEARCHES = {"LearningRateFinder", "BatchSizeFinder"}

_has_skipped = False
_noticing = OptionalPart("the check for a loop without a trainer")
_cutting = OptionalPart("the removal of repeated steps from the logs")


def patch_transformers(module: ModuleType) -> None:
    """Wrap `Trainer.train`, which the subclasses of TRL, LLaMA-Factory, ms-swift and others call."""
    train = module.Trainer.train

    @functools.wraps(train)
    def attached_train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if attachment_in_force() is None:
            return train(trainer, *args, **kwargs)
        rank = trainer.args.process_index
        given = dict(zip(_TRAIN_PARAMETERS, args, strict=False)) | kwargs
        if given.get("trial") is not None:
            _skip("a trial of a hyperparameter search", rank)
            return train(trainer, **given)
        own = _own_directory(trainer.callback_handler.callbacks)
        with training(_name(trainer), rank, own_directory=own) as directory:
            return train(trainer, **given) if own else train_with_callback(trainer, directory, given)

    def train_with_callback(trainer: Any, directory: str, given: dict[str, Any]) -> Any:
        from unbroken.integrations.huggingface import UnbrokenCallback

        callback = UnbrokenCallback(directory)
        ours = [callback, LogCutter()] if is_continued(directory) else [callback]
        for one in ours:
            trainer.add_callback(one)
        try:
            checkpoint = callback.checkpoint_to_load(trainer, given.get("resume_from_checkpoint"))
            return train(trainer, **given | {"resume_from_checkpoint": checkpoint})
        finally:
            for one in ours:
                trainer.remove_callback(one)

    class LogCutter(module.TrainerCallback):  # type: ignore[misc,name-defined]
        """Before the first step of a restart, removes what the stack has logged about the steps that are repeated."""

        is_done = False

        def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            if args.should_save and not self.is_done:
                _cutting.call(lambda: forget_later_steps(args.output_dir, state.global_step))
            self.is_done = True

    module.Trainer.train = attached_train
    give_way_to(module.Trainer, "_save_checkpoint", "save_model")


def patch_lightning(module: ModuleType) -> None:
    """Wrap the part of `Trainer.fit` that runs after Lightning has started the other ranks, which need the attachment too."""
    fit = module.Trainer._fit_impl

    @functools.wraps(fit)
    def _fit_impl(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if attachment_in_force() is None:
            return fit(trainer, *args, **kwargs)
        rank = int(environment("RANK") or environment("LOCAL_RANK") or trainer.global_rank)  # Lightning sets its own later
        if trainer.fast_dev_run or any(_classes(callback) & _LIGHTNING_SEARCHES for callback in trainer.callbacks):
            _skip("a fit with fast_dev_run or with a search for the learning rate or the batch size", rank)
            return fit(trainer, *args, **kwargs)
        own = _own_directory(trainer.callbacks)
        with training("Lightning's Trainer", rank, own_directory=own) as directory:
            if own:
                return fit(trainer, *args, **kwargs)
            from unbroken.integrations.lightning import UnbrokenCallback

            callback = UnbrokenCallback(directory)
            trainer.callbacks = trainer._callback_connector._reorder_callbacks([*trainer.callbacks, callback])
            try:
                return fit(trainer, *args, **kwargs)
            finally:
                trainer.callbacks = [other for other in trainer.callbacks if other is not callback]

    module.Trainer._fit_impl = _fit_impl
    give_way_to(module.Trainer, "save_checkpoint")


def patch_torchtitan(module: ModuleType) -> None:
    """Wrap `Trainer.train`. A job that uses our checkpoint manager keeps that."""
    train = module.Trainer.train

    @functools.wraps(train)
    def attached_train(trainer: Any) -> None:
        if attachment_in_force() is None:
            train(trainer)
            return
        manager = trainer.checkpointer
        is_ours = manager.enable and any(kind.__module__.startswith("unbroken.") for kind in type(manager).__mro__)
        with training(_name(trainer), int(environment("RANK", "0")), own_directory=manager.folder if is_ours else "") as directory:
            if is_ours:
                train(trainer)
                return
            from unbroken.integrations.torchtitan_loop import TitanLoop

            TitanLoop(trainer, directory).run(functools.partial(train, trainer))

    module.Trainer.train = attached_train


def patch_optimizer(module: ModuleType) -> None:
    """Look at the first optimizer step, through the empty method that torch calls after each. A global step hook could not be removed."""
    after_step = getattr(module.Optimizer, "_optimizer_step_code", None)

    def after_first_step(optimizer: Any) -> None:
        module.Optimizer._optimizer_step_code = after_step
        _noticing.call(_warn_if_unprotected)

    if after_step is not None:
        module.Optimizer._optimizer_step_code = after_first_step


def patch_keras(module: ModuleType) -> None:
    """Look at the first step of a Keras optimizer, which is none of torch's."""
    apply = module.BaseOptimizer.apply

    @functools.wraps(apply)
    def apply_first(*args: Any, **kwargs: Any) -> Any:
        module.BaseOptimizer.apply = apply
        _noticing.call(lambda: _warn_if_unprotected(KERAS))
        return apply(*args, **kwargs)

    module.BaseOptimizer.apply = apply_first


def _warn_if_unprotected(warning: str = NOT_ATTACHED) -> None:
    attachment = attachment_in_force()
    if attachment is None or has_trained() or _has_skipped:
        return
    is_first = environment("RANK", "0") == "0" and environment("LOCAL_RANK", "0") == "0"
    launch = tell(Ask())
    if launch is not None and launch.runs:  # opened by `follow`, `Run` or `dcp_memory`
        return
    if is_first:
        logger.warning(warning.format(directory=attachment.directory))
    stepped_unprotected()


def _skip(what: str, rank: int) -> None:
    global _has_skipped
    _has_skipped = True
    if rank == 0:
        logger.warning(f"WARNING: not attached to {what}. A restart repeats it.")


def _own_directory(callbacks: Iterable[Any]) -> str:
    """Return the run folder of the script's own callback, or ""."""
    return next((os.fspath(callback._directory) for callback in callbacks if "UnbrokenCallback" in _classes(callback)), "")


def _classes(value: Any) -> set[str]:
    return {kind.__name__ for kind in type(value).__mro__}


def _name(trainer: Any) -> str:
    package = type(trainer).__module__.partition(".")[0]
    return type(trainer).__name__ if package == "__main__" else f"{type(trainer).__name__} of {package}"
