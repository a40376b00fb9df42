"""Drive the workers' adapters from verl's loop.

    step begins    snapshot of the last step, with its save, validation and log done
    rollout        the batch is kept, once the engine has gone to sleep
    updates        the batch is kept again, and an early snapshot is taken
    save, transfer of the weights, validation, log

After a restore of an early snapshot, verl's loop runs that step's iteration again, and `step` only
returns the kept batch. So the rest of the iteration is always verl's own code.

To *keep* a batch is to store it in the run folder (`batches.py`). A restart that finds a kept
rollout does not generate it again. The rollout engine *sleeps* while the models are updated.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import ray

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import Attachment
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.integrations.existing_run import ExistingRun
from unbroken.integrations.ray.driver import DRIVER
from unbroken.integrations.verl import own_files, queue, worker
from unbroken.integrations.verl.batches import KeptBatches, Stage
from unbroken.integrations.verl.watch import PHASES, Watch
from unbroken.integrations.verl.worker import WorkerAdapter
from unbroken.integrations.versions import check_version, require_attributes
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import packing
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import Options, configure
from unbroken.training.launches.attempts import launch_id
from unbroken.worker.attach.trainings import next_directory

LOWEST, UNTESTED = (0, 9), (0, 11)

ONLY_RESTARTS = (
    "verl gets no snapshots and no hang detection with {reason}. A failure restarts the "
    "command, and verl resumes from its own last save, so set trainer.save_freq=1."
)

_OF_TRAINER = """
    fit step prepare_step _next_train_batch train_dataloader train_dataloader_it use_critic
    trainer_mode parameter_sync_step total_training_steps actor_rollout_wg.workers
    replay_buffer.sample replay_buffer._wait_for_next_poll replay_buffer.failure_keys
    replay_buffer.pending_keys replay_buffer.running_keys replay_buffer.partitions
    llm_server_manager.get_replicas reward_loop_manager.reward_loop_workers
"""


def require_names(trainer: Any) -> None:
    """Raise MissingNames unless the trainer has all that `Controller` and its `Watch` use."""
    require_attributes(trainer, [*_OF_TRAINER.split(), *PHASES], "verl", LOWEST, UNTESTED)


class Controller:
    """Wraps the methods of one `PPOTrainer`, and reports its steps to all workers' adapters.

    It lives in the actor that runs verl's loop. Call `open` in place of verl's load.
    """

    def __init__(self, trainer: Any, attachment: Attachment) -> None:
        self._trainer = trainer
        self._directory = next_directory(attachment)
        self._batches = KeptBatches(tier_at(self._directory))
        self._keeping = OptionalPart("the keeping of rollouts")
        self._is_resumed = False
        self._repeats_end = False
        """The run resumes from an early snapshot, and has yet to repeat the rest of that step."""

        # The step in progress.
        self._rollout: dict[str, Any] | None = None
        """The kept rollout that a restart has found, until its step takes it."""
        self._first_prompts = ""
        self._keep_rollout: Callable[[], object] | None = None
        self._state_before: dict[str, Any] | None = None
        """The state after the last step, until the workers have been told of the next."""

    def open(self, load_own: Callable[[], None]) -> None:
        """Restore the run. Only a new one starts from what verl would load."""
        trainer = self._trainer
        if reason := _unsupported(trainer):
            logger.warning(ONLY_RESTARTS.format(reason=reason))
            load_own()
            return
        check_version("verl", LOWEST, UNTESTED)
        ExistingRun(self._directory, {}).go_back_to(lambda: own_files.named(trainer.config.trainer))
        start: worker.Start | None = self._on_workers(worker.open_run, _job(trainer))
        if start is None or start.controller is None:
            load_own()
            self._batches.discard()
        else:
            self._resume(start.controller, is_early=start.is_early)
        if start is not None:
            Patch(declared.VERL_LOOP, trainer, fit=partial(self._fit, trainer.fit))

    def _resume(self, saved: dict[str, Any], *, is_early: bool) -> None:
        trainer = self._trainer
        self._is_resumed = True
        self._repeats_end = is_early
        trainer.global_steps = saved["step"] - 1 if is_early else saved["step"]
        self._position_loader(saved["loader"])
        if saved["kl"] is not None:
            trainer.kl_ctrl_in_reward.value = saved["kl"]
        rollout = self._batches.read(saved["step"] + 1, "generated")
        # The user may have changed the reward for a new launch.
        if rollout is not None and rollout["launch"] == launch_id():
            self._rollout = rollout

    def _state(self, step: int) -> dict[str, Any]:
        kl = getattr(self._trainer, "kl_ctrl_in_reward", None)
        loader = self._trainer.train_dataloader.state_dict() if step else None
        return {"step": step, "loader": loader, "kl": None if kl is None else kl.value}

    def _position_loader(self, saved: Any) -> None:
        if saved is not None:
            self._trainer.train_dataloader.load_state_dict(saved)
            self._trainer.train_dataloader_it = None

    # In place of verl's own

    def _fit(self, fit: Callable[[Any], None], manager: Any) -> None:
        trainer = self._trainer
        buffer = trainer.replay_buffer
        timeout = configure(None, None, Options()).hang_timeout
        with ExitStack() as stack:
            stack.enter_context(Watch(trainer, manager, timeout).watching())
            stack.enter_context(
                Patch(declared.VERL_LOOP, buffer, sample=partial(self._sample, buffer.sample))
            )
            stack.enter_context(
                Patch(
                    declared.VERL_LOOP,
                    trainer,
                    step=partial(self._step, trainer.step),
                    prepare_step=partial(self._prepare_step, trainer.prepare_step),
                    on_sample_end=partial(self._sample_ended, trainer.on_sample_end),
                    _next_train_batch=partial(self._next_prompts, trainer._next_train_batch),
                )
            )
            if self._is_resumed:  # the initial validation ran before the first snapshot
                trainer.config.trainer.val_before_train = False
                stack.enter_context(own_files.continued_log(trainer.global_steps))
            fit(manager)
        self._on_workers(worker.call, WorkerAdapter.training_ended)
        self._batches.discard()

    def _step(self, step: Callable[..., Any], metrics: dict[str, Any], times: Any) -> Any:
        """Wrap `PPOTrainer.step`, which makes the rollout and the updates."""
        trainer = self._trainer
        number = trainer.global_steps
        if self._repeats_end:
            return self._trained_batch(metrics, times)
        self._state_before = copy.deepcopy(self._state(number - 1))
        # If the prompts run out, verl saves and validates only in a process that has made a step.
        # So the early snapshot must stay the newest one, until this step has its rollout.
        if not _has_custom_loader(trainer):
            self._begin_step()
        # A kept rollout is used only once, because it may be what makes the update fail.
        self._batches.discard_unneeded(number - 1)
        self._first_prompts = ""

        batch = step(metrics, times)

        is_kept = self._keep("trained", batch, metrics=_plain(metrics), times=dict(times))
        size = trainer.config.data.train_batch_size
        ended = self._state(number), self._first_prompts, size, is_kept
        self._on_workers(worker.call, WorkerAdapter.step_ended, *ended)
        return batch

    def _begin_step(self) -> None:
        """Tell the workers that this step begins, unless they have been told already."""
        state, self._state_before = self._state_before, None
        if state is not None:
            self._on_workers(worker.call, WorkerAdapter.step_begins, state)

    def _trained_batch(self, metrics: dict[str, Any], times: dict[str, float]) -> Any:
        """Stand in for the step of a restored early snapshot, and return its kept batch."""
        trainer = self._trainer
        self._repeats_end = False
        kept = self._batches.resume(trainer.global_steps)
        if kept is None:
            raise RuntimeError(
                f"the batch of step {trainer.global_steps} is gone, so a restart repeats that step"
            )
        self._on_workers(worker.call, WorkerAdapter.resume_step)
        metrics.update(kept["metrics"])
        times.update(kept["times"])
        trainer.on_sample_end()  # the rollout engine sleeps at the end of a step
        return queue.put_back(kept)

    def _prepare_step(self, prepare: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        return prepare() if self._rollout is None else {}

    def _next_prompts(self, fetch: Callable[..., Any], *args: Any) -> Any:
        """Fetch prompts, and keep a digest of each step's first fetch for the journal.

        Later fetches refill the step and depend on the responses, so they do not identify its data.
        """
        prompts = fetch(*args)
        if not self._first_prompts:
            self._first_prompts = text_digest(packing.encode(list(prompts["raw_prompt"])) or b"")
        return prompts

    def _sample(self, sample: Callable[..., Any], *, partition_id: str, **kwargs: Any) -> Any:
        """Wrap the replay buffer's `sample`, which waits for the rollout. Prefer a kept one."""
        if partition_id != "train":
            return sample(partition_id=partition_id, **kwargs)
        if (kept := self._rollout) is not None:
            logger.info(f"Using the kept rollout of step {self._trainer.global_steps}.")
            self._rollout = None
            self._first_prompts = kept["prompts"]
            self._position_loader(kept["loader"])
            return queue.put_back(kept), kept["metrics"]
        batch, metrics = sample(partition_id=partition_id, **kwargs)
        self._keep_rollout = partial(
            self._keep,
            "generated",
            batch,
            metrics=_plain(metrics),
            prompts=self._first_prompts,
            loader=self._trainer.train_dataloader.state_dict(),
            launch=launch_id(),
        )
        return batch, metrics

    def _sample_ended(self, sleep: Callable[[], None]) -> None:
        """Put the rollout engine to sleep, and only then keep the rollout.

        If an engine has died, the batch is incomplete, and verl notices that only in `sleep`.
        """
        keep, self._keep_rollout = self._keep_rollout, None
        sleep()
        self._begin_step()
        if keep is not None:
            keep()

    def _keep(self, stage: Stage, batch: Any, **more: Any) -> bool:
        def store() -> bool:
            contents = queue.copy_out(batch) | more
            return self._batches.keep(self._trainer.global_steps, stage, contents)

        return bool(self._keeping.call(store))

    def _on_workers(self, function: Callable[..., Any], *args: Any) -> Any:
        """Return the result of rank 0."""
        workers = self._trainer.actor_rollout_wg.workers
        return ray.get([one.__ray_call__.remote(function, *args) for one in workers])[0]


def _unsupported(trainer: Any) -> str:
    config = trainer.config
    strategies = [config.actor_rollout_ref.actor.strategy]
    if trainer.use_critic:
        strategies.append(config.critic.strategy)
    if trainer.trainer_mode != "sync" or trainer.parameter_sync_step != 1:
        return "an asynchronous trainer"
    if others := set(strategies) - {"fsdp", "fsdp2"}:
        return f"the strategy {others.pop()}"
    if len(ray.nodes()) > 1 and not environment(DRIVER):
        return "several nodes, unless `unbroken run` comes after `ray job submit --`"
    if not hasattr(trainer.train_dataloader, "state_dict"):
        return "a data loader that has no state_dict"
    return ""


def _has_custom_loader(trainer: Any) -> bool:
    """From verl 0.10, a user's class may supply the prompts. The training ends when it runs out."""
    return trainer.config.data.get("custom_dataloader") is not None


def _job(trainer: Any) -> worker.Job:
    config = trainer.config
    data = {name: config.data.get(name) for name in ("train_batch_size", "shuffle", "seed")}
    if not _has_custom_loader(trainer):
        data = {"prompts": len(trainer.train_dataset), **data}
    return worker.Job(
        settings={"loader": "verl", **data},
        data_name=str(config.data.train_files),
        model_source=config.actor_rollout_ref.model.path,
        max_steps=trainer.total_training_steps,
        origin=own_files.origin(config.trainer),
    )


def _plain(metrics: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metrics.items() if packing.encode(value) is not None}
