"""Follow torchtitan's own training loop, for `unbroken run --attach`.

Its checkpoint manager still writes the `step-N` folders.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from unbroken.integrations.adapter import Adapter, Origin, TrainingSetup
from unbroken.integrations.existing_run import ExistingRun
from unbroken.integrations.named_checkpoints import of_torchtitan
from unbroken.patching import table as declared
from unbroken.training.own_loops.safeguard import guarded


class _Step:
    """The trainer's step counter, as state."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, int]:
        return {"step": self._trainer.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._trainer.step = state["step"]


class TitanLoop(Adapter):
    """Connects one `Trainer.train()` call to a run.

    torchtitan's loaders save their own position.
    """

    declaration = declared.TORCHTITAN_LOOP
    package = "torchtitan"
    untested = (0, 4)

    _requested_step = -1

    def install(self) -> None:
        trainer = self.trainer
        self.wrap(trainer.checkpointer, load=self._load)
        self.wrap(trainer.metrics_processor.logger, log=self._log)
        self.wrap(
            trainer,
            should_continue_training=self._should_continue,
            train_step=self._train_step,
            forward_backward_step=self._forward_backward,
        )

    def describe(self) -> TrainingSetup:
        trainer = self.trainer
        config = trainer.config
        return TrainingSetup(
            model=_stages(trainer) or trainer.model_parts,
            optimizer=list(trainer.optimizers),
            scheduler=list(trainer.lr_schedulers),
            extras={"trainer": _Step(trainer)},
            settings=_settings(trainer),
            batches_per_step=trainer.gradient_accumulation_steps * trainer.parallel_dims.world_size,
            dataset=getattr(trainer.dataloader, "dataset", None),
            data_name=str(getattr(config.dataloader, "dataset", "") or ""),
            max_steps=config.training.steps,
            origin=_origin(trainer.checkpointer, self._requested_step),
            seed=config.debug.seed or 0,
            has_start_hooks=False,
        )

    def holds(self) -> Mapping[str, Any]:
        return {"trainer": self.trainer, "loss": self.trainer.loss_fn}

    def rank_state(self) -> dict[str, Any]:
        # The loader's state would change the random state that is being restored.
        if not self.is_open:
            return {}
        loader = self.trainer.dataloader
        return {
            "tokens": self.trainer.ntokens_seen,
            "loader": _stateful_class(loader).state_dict(loader),
        }

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        loader = self.trainer.dataloader
        self.trainer.ntokens_seen = saved["tokens"]
        _stateful_class(loader).load_state_dict(loader, saved["loader"])
        # Asking for the state creates the iterator, which draws a seed. The first process drew it
        # before its first snapshot.
        self.rank_state()

    # -- in place of torchtitan's own --------------------------------------------------------------

    def _load(self, step: int = -1) -> bool:
        """Restore the run. Only a new run starts from what torchtitan would load."""
        self._requested_step = step
        ExistingRun(self.directory, self.run_options).go_back_to(
            lambda: of_torchtitan(self.trainer.checkpointer, step)
        )
        self.open()
        is_loaded = self.is_resumed or bool(self.original["load"](step=step))
        if self.resume_step() is not None:
            _save_and_validate(self.trainer)
        self.start_epoch()
        return is_loaded

    def _should_continue(self) -> bool:
        """End the previous step, including torchtitan's checkpoint and validation."""
        continues = bool(self.original["should_continue_training"]())
        self.boundary(last=not continues)
        return continues

    def _train_step(self, data_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        self.before_fetch()
        result = None
        try:
            if self.skips_step:
                self.drop([next(data_iterator) for _ in range(_fetches_per_step(self.trainer))])
            else:
                result = self.original["train_step"](data_iterator, *args, **kwargs)
        except Exception as error:
            # torchtitan ends the training without an error.
            if type(error).__name__ == "DataloaderExhaustedError":
                self.abandon()
            raise
        self.end_step()
        self._keep_step()
        return result

    @guarded
    def _keep_step(self) -> None:
        trainer = self.trainer
        # A pipeline is set up by its first pass, which must train.
        if _validates(trainer) and trainer.parallel_dims.pp_enabled:
            return
        if _saves(trainer) or _validates(trainer):
            self.before_evaluation()

    def _forward_backward(self, *, input_dict: Any, labels: Any, **kwargs: Any) -> Any:
        dims = self.trainer.parallel_dims
        samples = sum(map(len, labels)) if dims.pp_enabled else len(labels)
        self.begin_batch([input_dict, labels], samples)
        loss = self.original["forward_backward_step"](
            input_dict=input_dict, labels=labels, **kwargs
        )
        if dims.pp_enabled and not self.trainer.pp_has_last_stage:
            self.end_batch()
        else:
            # torchtitan adds the ranks' losses, and the journal takes their mean.
            self.end_batch(loss.detach() * (dims.dp_replicate * dims.dp_shard * dims.cp))
        return loss

    def _log(self, metrics: Mapping[str, Any], step: int) -> None:
        self.original["log"](metrics, step)
        dims = self.trainer.parallel_dims
        # Such a rank logs a placeholder for the loss.
        if dims.pp_enabled and not self.trainer.pp_has_last_stage:
            metrics = {name: value for name, value in metrics.items() if "loss" not in name}
        self.log(metrics)


def _saves(trainer: Any) -> bool:
    # Another kind of manager may lack it.
    should_save = getattr(trainer.checkpointer, "_should_save", None)
    return should_save is not None and bool(
        should_save(trainer.step, trainer.step == trainer.config.training.steps)
    )


def _validates(trainer: Any) -> bool:
    return bool(trainer.config.validator.enable and trainer.validator.should_validate(trainer.step))


def _save_and_validate(trainer: Any) -> None:
    """Do what follows `train_step` in torchtitan's loop."""
    trainer.checkpointer.save(trainer.step, last_step=trainer.step == trainer.config.training.steps)
    if _validates(trainer):
        trainer.validator.validate(trainer.model_parts, trainer.step)


def _origin(manager: Any, step: int) -> Origin | None:
    """Return the `step-N` folder or the initial checkpoint that torchtitan would load."""
    if not manager.enable:
        return None
    if step == -1:
        with suppress(AttributeError, OSError):  # another kind of manager, or no folder yet
            step = manager._find_load_step()
    if step != -1:
        return Origin(f"step-{step}", "torchtitan", step, is_loaded=False)
    if path := getattr(manager, "initial_load_path", None):
        return Origin(str(path), "torchtitan", 0, is_loaded=False)
    return None


def _fetches_per_step(trainer: Any) -> int:
    return int(
        trainer.gradient_accumulation_steps
        * getattr(trainer, "num_pipeline_parallel_microbatches", 1)
    )


def _stages(trainer: Any) -> list[Any]:
    if not trainer.parallel_dims.pp_enabled:
        return []
    schedule = trainer.pp_schedule
    return list(schedule._stages) if hasattr(schedule, "_stages") else [schedule._stage]


def _stateful_class(loader: Any) -> Any:
    """Return torchdata's class if the loader is built on it.

    torchtitan's own methods would pickle its state.
    """
    return next(
        (kind for kind in type(loader).__mro__ if kind.__name__ == "StatefulDataLoader"),
        type(loader),
    )


def _settings(trainer: Any) -> dict[str, Any]:
    """Return the settings that determine the samples of each step.

    torchtitan's loaders cannot be split anew.
    """
    dims = trainer.parallel_dims
    training = trainer.config.training
    return {
        "loader": "torchtitan",
        "local_batch_size": training.local_batch_size,
        "seq_len": training.seq_len,
        "data_parallel": dims.dp_replicate * dims.dp_shard,
        "accumulation": trainer.gradient_accumulation_steps,
        "world_size": dims.world_size,
    }
