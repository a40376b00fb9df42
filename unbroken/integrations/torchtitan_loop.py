"""Follow torchtitan's own training loop, for `unbroken run --attach`. Its checkpoint manager still writes the `step-N` folders."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from unbroken.integrations.opening import try_to_open
from unbroken.state.stages import undo_shape_inference, unpack_stages
from unbroken.state.training_state import Parts, keyed_parts
from unbroken.training.own_loops.batch_digest import digest_later
from unbroken.training.own_loops.held.walk import Roots
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData


class _Step:
    """The trainer's step counter, as state."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, int]:
        return {"step": self._trainer.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._trainer.step = state["step"]


class TitanLoop:
    """Connects one `Trainer.train()` call to an `OwnLoop`, by wrapping methods of that trainer."""

    def __init__(self, trainer: Any, directory: str) -> None:
        self._trainer, self._directory = trainer, directory
        self._loop: OwnLoop | None = None
        self._wrapped = {
            "load": (trainer.checkpointer, self._load),
            "should_continue_training": (trainer, self._should_continue),
            "train_step": (trainer, self._train_step),
            "forward_backward_step": (trainer, self._forward_backward),
        }
        self._theirs = {name: getattr(owner, name) for name, (owner, _) in self._wrapped.items()}

    def run(self, train: Callable[[], None]) -> None:
        """Call `train`, which resumes the run if there is one."""
        for name, (owner, ours) in self._wrapped.items():
            setattr(owner, name, ours)
        try:
            train()
        except Exception as error:  # raised again: the others must not wait for this rank
            if self._loop is not None:
                self._loop.leave(error)
            raise
        finally:
            self._give_back()
        if self._loop is not None:
            self._loop.close()

    def _give_back(self) -> None:
        for name, (owner, _) in self._wrapped.items():
            vars(owner).pop(name, None)

    def _load(self, step: int = -1) -> bool:
        """Restore the run. Only a new run starts from what torchtitan would load."""
        if not try_to_open(self._directory, self._open):
            self._give_back()
            return bool(self._theirs["load"](step=step))
        loop = self._loop
        assert loop is not None
        is_loaded = loop.is_resumed or bool(self._theirs["load"](step=step))
        if loop.is_resumed:
            self._restore(loop)
        if loop.completed:
            for stage in _stages(self._trainer):
                undo_shape_inference(stage, loop.streams)
        loop.enter()
        return is_loaded

    def _open(self) -> None:
        trainer = self._trainer
        stages = _stages(trainer)
        models, pipeline = unpack_stages(keyed_parts(stages or trainer.model_parts, "model"))
        parts = Parts(
            models=models,
            optimizers=keyed_parts(list(trainer.optimizers), "optimizer"),
            schedulers=keyed_parts(list(trainer.lr_schedulers), "scheduler"),
            extras={"trainer": _Step(trainer)},
            stages=pipeline,
        )
        facts = _facts(trainer)
        data = OwnLoopData(facts, facts["accumulation"] * facts["world_size"], self._rank_state)
        data.max_steps = trainer.config.training.steps
        roots = Roots({"trainer": trainer, "loss": trainer.loss_fn})
        job = Job(getattr(trainer.dataloader, "dataset", None), data_name=str(getattr(trainer.config.dataloader, "dataset", "") or ""))
        seed = trainer.config.debug.seed or 0
        self._loop = OwnLoop(self._directory, parts=parts, data=data, holds=lambda: roots, job=job, seed=seed)

    def _rank_state(self) -> dict[str, Any]:
        if self._loop is None:  # the run is being opened, and the loader's state would change the random state
            return {}
        loader = self._trainer.dataloader
        return {"tokens": self._trainer.ntokens_seen, "loader": _stateful_class(loader).state_dict(loader)}

    def _restore(self, loop: OwnLoop) -> None:
        loader, streams = self._trainer.dataloader, loop.streams.read()
        self._trainer.ntokens_seen = loop.rank_state["tokens"]
        _stateful_class(loader).load_state_dict(loader, loop.rank_state["loader"])
        # Asking for the state creates the iterator, which draws a seed. The first process drew it before its first snapshot.
        self._rank_state()
        loop.streams.write(streams)

    def _should_continue(self) -> bool:
        """End the previous step, including torchtitan's checkpoint and validation."""
        assert self._loop is not None, "the trainer loads before it trains"
        continues = bool(self._theirs["should_continue_training"]())
        self._loop.boundary(last=not continues)
        return continues

    def _train_step(self, *args: Any, **kwargs: Any) -> Any:
        assert self._loop is not None
        self._loop.begin()
        try:
            result = (self._skip_step if self._loop.skips_step else self._theirs["train_step"])(*args, **kwargs)
        except Exception as error:
            if type(error).__name__ == "DataloaderExhaustedError":  # torchtitan ends the training without an error
                self._loop.abandon()
            raise
        self._loop.step()
        return result

    def _skip_step(self, data_iterator: Iterator[Any]) -> None:
        """Use up the batches of one step."""
        assert self._loop is not None
        count = self._trainer.gradient_accumulation_steps * getattr(self._trainer, "num_pipeline_parallel_microbatches", 1)
        self._loop.drop([next(data_iterator) for _ in range(count)])

    def _forward_backward(self, *, input_dict: Any, labels: Any, **kwargs: Any) -> Any:
        assert self._loop is not None
        trainer, dims = self._trainer, self._trainer.parallel_dims
        digest = self._loop.safeguard.call(lambda: digest_later([input_dict, labels])) or ""
        samples = sum(map(len, labels)) if dims.pp_enabled else len(labels)
        self._loop.computing()
        loss = self._theirs["forward_backward_step"](input_dict=input_dict, labels=labels, **kwargs)
        has_loss = not dims.pp_enabled or trainer.pp_has_last_stage
        # torchtitan adds the ranks' losses, and the journal takes their mean.
        self._loop.unit(digest, samples, loss.detach() * (dims.dp_replicate * dims.dp_shard * dims.cp) if has_loss else None)
        return loss


def _stages(trainer: Any) -> list[Any]:
    if not trainer.parallel_dims.pp_enabled:
        return []
    schedule = trainer.pp_schedule
    return list(schedule._stages) if hasattr(schedule, "_stages") else [schedule._stage]


def _stateful_class(loader: Any) -> Any:
    """Return torchdata's class if the loader is built on it. torchtitan's own methods would pickle its state."""
    return next((kind for kind in type(loader).__mro__ if kind.__name__ == "StatefulDataLoader"), type(loader))


def _facts(trainer: Any) -> dict[str, Any]:
    """Return the settings that determine the samples of each step. torchtitan's loaders cannot be split anew."""
    dims, training = trainer.parallel_dims, trainer.config.training
    return {
        "loader": "torchtitan",
        "local_batch_size": training.local_batch_size,
        "seq_len": training.seq_len,
        "data_parallel": dims.dp_replicate * dims.dp_shard,
        "accumulation": trainer.gradient_accumulation_steps,
        "world_size": dims.world_size,
    }
