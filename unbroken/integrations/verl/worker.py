"""The adapter in each of verl's training workers, which hold the models but do not run the loop.

A worker is a Ray actor, which the parameter `actor` always means. The engine named "actor" is
another thing: verl's policy model. An *engine* holds one model with its optimizer and scheduler.

`Controller` runs the loop in another process. It calls `open_run` in each worker, and then sends
the events through `call`. One iteration of verl's loop goes like this:

    step_begins       the boundary of the step before, with its snapshot
                      verl generates responses to prompts (the rollout), and updates the models
    step_ended        the step is journalled, and may get an early snapshot
                      verl saves, sends the weights to the rollout engine, validates and logs

Both events bring the controller's own state, such as its data position, for the next snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from unbroken.compat.pytorch import current_accelerator
from unbroken.integrations.adapter import Adapter, Origin, TrainingSetup
from unbroken.worker.attach.trainings import training

OPTIONS = {
    "snapshot_every": "1 step",
    # Offloading replaces the tensors during a step, so no background thread may read them.
    "rescue": False,
    # A worker idles for a whole rollout. The controller knows why, so it watches for hangs.
    "hang_timeout": "off",
}


class Job(NamedTuple):
    """What the controller knows of the training. See `TrainingSetup`."""

    settings: dict[str, Any]
    data_name: str
    model_source: str
    max_steps: int
    origin: Origin | None


class Start(NamedTuple):
    """What `open_run` has restored. `controller` is the controller's state, or None in a new run.

    With `is_early`, that step's save, validation and log are still to come.
    """

    controller: dict[str, Any] | None
    is_early: bool


def open_run(actor: Any, job: Job) -> Start | None:
    """Restore the engines of a worker actor. Returns None if it trains without a run."""
    exits = ExitStack()
    directory = exits.enter_context(training("verl", dist.get_rank()))
    adapter = actor.unbroken = exits.enter_context(WorkerAdapter(actor, directory, job, exits))
    if not adapter.open():
        return None
    if not adapter.is_resumed:
        return Start(None, is_early=False)
    adapter.place_optimizers()
    return Start(adapter.controller, adapter.own_loop.resumes_early)


def call(actor: Any, method: Callable[..., None], *args: Any) -> None:
    """Call a method of the actor's adapter."""
    method(actor.unbroken, *args)


class WorkerAdapter(Adapter):
    """Saves the engines of the policy and the critic. The reference model never changes."""

    def __init__(self, actor: Any, directory: str, job: Job, exits: ExitStack) -> None:
        super().__init__(actor, directory, **OPTIONS)
        self.controller: dict[str, Any] = {}
        self._job = job
        self._exits = exits
        self._engines = {}
        for name, role in actor.worker_dict.items():
            if name == "critic":
                self._engines["critic"] = role.engine
            elif getattr(role, "actor", None) is not None:
                self._engines["actor"] = role.actor.engine

    def describe(self) -> TrainingSetup:
        _await_device()
        engines = self._engines.items()
        return TrainingSetup(
            model={name: engine.module for name, engine in engines},
            optimizer={name: engine.optimizer for name, engine in engines},
            scheduler={name: engine.lr_scheduler for name, engine in engines},
            extras={f"{name}_scaler": engine.scaler for name, engine in engines if engine.scaler},
            batches_per_step=dist.get_world_size(),
            has_start_hooks=False,
            **self._job._asdict(),
        )

    def holds(self) -> Mapping[str, Any]:
        return {}

    def rank_state(self) -> dict[str, Any]:
        # `max_actor_ckpt_to_keep` removes only the checkpoints that are listed here.
        saves = {
            name: list(engine.checkpoint_manager.previous_saved_paths)
            for name, engine in self._engines.items()
        }
        return {"controller": self.controller, "saves": saves}

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        self.controller = saved["controller"]
        for name, engine in self._engines.items():
            engine.checkpoint_manager.previous_saved_paths = list(saved["saves"][name])

    def place_optimizers(self) -> None:
        """Move the optimizers' state to where verl expects it between steps.

        A restore puts it beside the parameters, which verl offloads separately.
        """
        accelerator = current_accelerator(check_available=True)
        for engine in self._engines.values():
            if engine.is_optimizer_offload_enabled:
                engine.to("cpu", model=False, optimizer=True, grad=False)
            elif engine.is_param_offload_enabled and accelerator is not None:
                engine.to(accelerator.type, model=False, optimizer=True, grad=False)

    # The controller's events

    def step_begins(self, controller: dict[str, Any]) -> None:
        """End the last step, after its save, validation and log."""
        self.controller = controller
        _await_device()
        self.before_fetch()
        self._await_copy()

    def step_ended(
        self, controller: dict[str, Any], first_prompts: str, num_prompts: int, is_kept: bool
    ) -> None:
        """Journal the step, after its updates.

        Args:
            controller: The controller's state after the step.
            first_prompts: A digest of the step's first fetch of prompts, which identifies its data.
            num_prompts: The prompts of the whole step. Only rank 0 counts them.
            is_kept: The controller has stored the step's batch. Only then does an early snapshot
                help, because a restart needs that batch for the rest of the iteration.
        """
        self.controller = controller
        _await_device()
        self.begin_batch(first_prompts, 0 if dist.get_rank() else num_prompts)
        self.end_batch()
        self.end_step()
        if is_kept:
            self.before_evaluation()

    def training_ended(self) -> None:
        _await_device()
        self.rewind()
        self.boundary(last=True)
        self._exits.close()

    def _await_copy(self) -> None:
        """Wait for a snapshot's background copy, because offloading will replace the tensors."""
        loop = self.own_loop
        loop.safeguard.call(lambda: loop.session.checkpointer.persistence.settle(wait=True))


def _await_device() -> None:
    """Wait for the device, because verl offloads to host memory without waiting for the copies."""
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
