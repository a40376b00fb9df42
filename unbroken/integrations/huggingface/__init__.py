"""A callback that makes Hugging Face's Trainer and its subclasses fault tolerant.

    trainer = Trainer(..., callbacks=[UnbrokenCallback("runs/gpt", lose_at_most="30s")])
    trainer.train()

Callback events cannot position the data, so the callback also wraps a few methods of its own
Trainer during `train()`. No event comes before the Trainer reads `resume_from_checkpoint`, so
`Trainer.train` is wrapped too. That does nothing for other Trainers.
"""

from __future__ import annotations

import functools
import inspect
import sys
from typing import Any

from unbroken.compat.private_names import missing_names
from unbroken.compat.transformers import is_split, split_epochs
from unbroken.core.errors import Refused, Unsupported
from unbroken.integrations.existing_run import ExistingRun, must_resume
from unbroken.integrations.hooks import CallbackOptions
from unbroken.integrations.huggingface.kept_batch import TrainerBatch
from unbroken.integrations.huggingface.legacy import LegacyLoop
from unbroken.integrations.huggingface.loop import TrainerLoop
from unbroken.integrations.huggingface.state import NEEDED
from unbroken.integrations.library_changes import fits_libraries
from unbroken.integrations.named_checkpoints import of_trainer
from unbroken.integrations.versions import require, require_hooks
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.job_files.current import show_output

UNTESTED = TrainerLoop.untested
"""The first version that is not tested."""

require("transformers", UNTESTED, extra="hf")

# Import transformers only after its version has been checked.
from transformers import Trainer, TrainerCallback  # noqa: E402

__all__ = ["UnbrokenCallback"]

_EPOCH_ARGUMENTS = (
    "epoch",
    "train_dataloader",
    "steps_in_epoch",
    "num_update_steps_per_epoch",
    "resume_from_checkpoint",
    "epochs_trained",
    "steps_trained_in_current_epoch",
)
"""The arguments of `Trainer._run_epoch` that the callback reads or replaces."""


class UnbrokenCallback(CallbackOptions, TrainerCallback):  # type: ignore[misc]
    """Resume an interrupted training at the same step, batch and random state.

    `start_from="out/checkpoint-500"` continues one of the Trainer's own checkpoints, including its
    data position. With `metric_for_best_model`, the best checkpoint is kept. A restart with another
    batch split or process count is marked as inexact.

    Args:
        directory: The run directory, or a URL such as "s3://bucket/run".
        extras: Further objects to save and restore, by name.
        milestones: Keep a milestone for each checkpoint that the Trainer itself saves.
        lose_at_most: How much work a failure may cost, such as "30s" or "100 steps".
        resume: As for `unbroken.Run`.
        **options: The options of `unbroken.Run`, except `total_steps`, `units` and `reduce`.

    Raises:
        Refused: From `train()`, for XLA, hyperparameter searches and loops that a subclass has
            replaced.
    """

    _loop: TrainerLoop | None = None
    _batch: TrainerBatch | None = None
    _must_resume = False

    def _install(self) -> None:
        _wrap_train(Trainer)  # `add_callback` sends no event
        split_epochs(Trainer)

    def checkpoint_to_load(self, trainer: Any, resume_from_checkpoint: Any) -> Any:
        """Return the `resume_from_checkpoint` for `train()`: None if the run exists.

        Call on all ranks.

        With `auto_find_batch_size`, the search starts at the size that the run had reached.
        `train()` calls this method itself, unless the callback is created after that call has
        begun.
        """
        split_epochs(type(trainer))
        if missing_names([trainer]):  # `on_train_begin` reports it
            return resume_from_checkpoint
        run = ExistingRun(self._directory, self._options, trainer.args.device)
        # With a subclass, both its `train` and `Trainer.train` call this method. If the run takes
        # precedence, the second call has no checkpoint, and must not fall back on `start_from`.
        named = resume_from_checkpoint or (None if self._must_resume else run.start_from)
        show_output(resume_from_checkpoint)
        run.go_back_to(lambda: of_trainer(named, trainer.args.output_dir))
        if trainer.args.auto_find_batch_size and (found := run.batch_size()):
            trainer._train_batch_size = min(found, trainer._train_batch_size)
        if self._batch is not None:
            self._batch.close()
        self._batch = TrainerBatch(trainer)
        self._batch.install(run.planned_split)
        if not resume_from_checkpoint:
            return resume_from_checkpoint
        name = (
            "the Trainer's checkpoint" if resume_from_checkpoint is True else resume_from_checkpoint
        )
        self._must_resume = run.takes_precedence(name)
        return None if self._must_resume else resume_from_checkpoint

    def on_init_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        # A subclass may read the checkpoint before it calls `Trainer.train`.
        _wrap_train(type(_trainer_of(self)))

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self._loop is not None:  # an error has ended the previous `train()` call
            self._loop.abandon()
        trainer = _trainer_of(self)
        batch = self._batch or TrainerBatch(trainer)
        refuse = functools.partial(_refuse, trainer)
        if not fits_libraries(self._directory, [trainer], prepare=refuse, options=self._options):
            batch.close()
            self._loop = None
            return
        batch.begin()
        kind = LegacyLoop if _is_legacy(trainer) else TrainerLoop
        options = must_resume(self._options) if self._must_resume else self._options
        self._loop = kind(
            trainer, self._directory, given["train_dataloader"], self._extras, options, batch=batch
        )
        if not self._loop.open():
            self._loop = None

    def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self._loop is not None:
            self._loop.require_started()

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self._loop is None:
            return
        # Not `guarded`, because the epochs depend on it also once the safeguard is off.
        try:
            self._loop.stepped()
        except BaseException:
            with self._loop.own_loop.safeguard.guard():
                raise

    def on_log(
        self, args: Any, state: Any, control: Any, logs: dict[str, Any] | None = None, **given: Any
    ) -> None:
        if self._loop is not None:
            self._loop.logged(logs or {})

    def on_save(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self._loop is not None:
            self._loop.saved(milestone=self._milestones)

    def on_train_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self._loop is not None:
            self._loop.close()
            self._loop = None


def _wrap_train(kind: Any) -> None:
    """Make a Trainer class ask its UnbrokenCallback before it reads one of its own checkpoints.

    Idempotent.
    """
    theirs = kind.train
    if getattr(theirs, "asks_unbroken", False):
        return
    is_first_argument = (
        list(inspect.signature(theirs).parameters)[1:2] == ["resume_from_checkpoint"]
        or kind is Trainer
    )

    @functools.wraps(theirs)
    def train(self: Any, *args: Any, **given: Any) -> Any:
        for callback in getattr(getattr(self, "callback_handler", None), "callbacks", ()):
            if not isinstance(callback, UnbrokenCallback):
                continue
            if "resume_from_checkpoint" in given:
                given["resume_from_checkpoint"] = callback.checkpoint_to_load(
                    self, given["resume_from_checkpoint"]
                )
            elif args and is_first_argument:
                args = callback.checkpoint_to_load(self, args[0]), *args[1:]
            else:
                callback.checkpoint_to_load(self, None)
        return theirs(self, *args, **given)

    vars(train)["asks_unbroken"] = True
    Patch(declared.TRAINER_ENTRY, kind, train=train)


def _trainer_of(callback: TrainerCallback) -> Any:
    """Find the calling Trainer on the stack. Callback events do not receive it."""
    frame = sys._getframe(1)
    while frame is not None:
        found = frame.f_locals.get("self")
        if isinstance(found, Trainer) and any(
            one is callback for one in found.callback_handler.callbacks
        ):
            return found
        frame = frame.f_back  # type: ignore[assignment]
    raise RuntimeError(
        "UnbrokenCallback must be called by a Trainer: Trainer(..., "
        "callbacks=[UnbrokenCallback(folder)])"
    )


def _is_legacy(trainer: Any) -> bool:
    """Return True for a Trainer before transformers 5.3 whose loop has been split into epochs."""
    return any(is_split(vars(kind).get("_inner_training_loop")) for kind in type(trainer).__mro__)


def _refuse(trainer: Any) -> None:
    """Raise Refused for Trainers and arguments that cannot be resumed exactly."""
    is_legacy = _is_legacy(trainer)
    lacks = [
        name
        for name in NEEDED
        if not hasattr(trainer, name) and not (is_legacy and name == "_run_epoch")
    ]
    if not lacks and isinstance(trainer, Trainer) and not is_legacy:
        parameters = inspect.signature(Trainer._run_epoch).parameters
        is_wrapper = any(
            parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()
        )
        lacks = [
            f"_run_epoch({name}=)"
            for name in _EPOCH_ARGUMENTS
            if name not in parameters and not is_wrapper
        ]
    require_hooks("this Trainer", lacks, "transformers", UNTESTED)
    if getattr(trainer, "is_fsdp_xla_enabled", False):
        raise Unsupported("UnbrokenCallback does not support XLA: use DDP, FSDP or DeepSpeed")
    if trainer.state.is_hyper_param_search:
        raise Refused(
            "a hyperparameter search trains several runs: leave UnbrokenCallback out, or give "
            "each trial a folder of its own"
        )
