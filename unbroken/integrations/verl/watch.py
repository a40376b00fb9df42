"""Watch the controller, which runs verl's loop, and end it if an actor dies or a step hangs.

verl notices neither during a rollout. It polls for ever, or trains on the responses that it has.

An actor is one of Ray's processes here, except in `PHASES`, where it is verl's policy model. A step
hangs if a phase shows no progress, such as a new token, for too long (`Standstill`).
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NoReturn

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.log import logger
from unbroken.integrations.ray.actors import Actors
from unbroken.integrations.ray.standstill import Standstill
from unbroken.integrations.verl.engines import Engines
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.exits import write_error_file
from unbroken.worker.restarting import exit_without_unwinding

LOOK_S = 5.0
BUSY_SHARE = 0.1
"""An actor that uses this share of a core computes. An idle one's threads use less."""

MAX_PROMPT_CHARS = 80
_SERVER = "rollout server"

PHASES = {
    "_compute_reward_colocate": "the reward model's pass",
    "_compute_old_log_prob": "the actor's log probabilities",
    "_compute_ref_log_prob": "the reference's log probabilities",
    "_compute_values": "the critic's values",
    "_update_critic": "the critic's update",
    "_update_actor": "the actor's update",
    "_save_checkpoint": "verl's save",
    "on_sample_end": "the rollout engine's sleep",
    "on_step_end": "the transfer of the weights",
}
"""The timed phases, by the trainer's method. The user's code between them is not timed."""


class Watch:
    """Times the phases of one `fit` call. Inside `watching`, a thread checks every `LOOK_S`.

    Args:
        timeout: The option `hang_timeout`.
    """

    def __init__(self, trainer: Any, manager: Any, timeout: float | str | None) -> None:
        self._trainer = trainer
        self._manager = manager
        handles = _handles(trainer, manager)
        self._actors = Actors(handles)
        self._engines = Engines({name: one for name, one in handles.items() if _SERVER in name})
        self._detects_hangs = timeout is not None
        self._standstill = Standstill(timeout if isinstance(timeout, float) else None)
        self._phase = ""
        self._prompts: dict[str, Any] = {}
        self._unfinished: list[str] = []
        self._has_ended = threading.Event()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        trainer = self._trainer
        buffer = trainer.replay_buffer
        timed = {
            name: partial(self._within, phase, getattr(trainer, name))
            for name, phase in PHASES.items()
        }
        generate = partial(self._generate, self._manager.generate_sequences)
        poll = partial(self._poll, buffer._wait_for_next_poll)
        with (
            Patch(declared.VERL_LOOP, trainer, **timed),
            Patch(
                declared.VERL_LOOP,
                buffer,
                sample=partial(self._sample, buffer.sample),
                _wait_for_next_poll=poll,
            ),
            Patch(declared.VERL_LOOP, self._manager, generate_sequences=generate),
        ):
            look = partial(OptionalPart("hang detection").call, self._keep_looking)
            threading.Thread(target=look, name="unbroken-watch", daemon=True).start()
            try:
                yield
            except Exception:
                # Ray's error gives an actor's id, and a peer's error only a broken connection.
                self._require_actors()
                raise
            finally:
                self._has_ended.set()

    # The controller's thread

    def _within(self, phase: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._standstill.mark(phase)
        self._phase = phase
        try:
            return method(*args, **kwargs)
        finally:
            self._phase = ""
            self._standstill.mark("")

    def _generate(self, generate: Callable[[Any], None], prompts: Any) -> None:
        self._prompts.update(zip(prompts["uid"], prompts["raw_prompt"], strict=True))
        generate(prompts)

    def _sample(self, sample: Callable[..., Any], *, partition_id: str, **kwargs: Any) -> Any:
        phase = "the rollout" if partition_id == "train" else "the validation"
        try:
            batch, metrics = self._within(phase, sample, partition_id=partition_id, **kwargs)
        finally:
            self._require_actors()
        if failed := sorted(self._trainer.replay_buffer.failure_keys[partition_id]):
            logger.warning(
                f"in {phase} of step {self._trainer.global_steps}, responses to "
                f"{len(failed)} of the prompts have failed, and verl goes on with the other "
                f"{len(batch.keys)} responses. One such prompt is {self._quoted(failed[0])}"
            )
        self._prompts = {}
        self._unfinished = []
        return batch, metrics

    def _poll(self, wait: Callable[..., float], partition_id: str, *args: Any) -> float:
        buffer = self._trainer.replay_buffer
        unfinished = buffer.pending_keys[partition_id] | buffer.running_keys[partition_id]
        self._unfinished = list(unfinished)
        counts = len(self._prompts), len(unfinished), len(buffer.partitions[partition_id])
        self._standstill.mark(self._phase, counts)
        return wait(partition_id, *args)

    # The watching thread

    def _keep_looking(self) -> None:
        before_s, tokens = self._actors.cpu_seconds(), None
        while not self._has_ended.wait(LOOK_S):
            self._require_actors()
            now_s = self._actors.cpu_seconds()
            # An idle engine may use a whole core, so go by its tokens if it shows them.
            if (generated := self._engines.progress) is not None:
                now_s = {name: now_s[name] for name in now_s.keys() - self._engines.states.keys()}
            used_s = [abs(now_s[name] - before_s.get(name, 0.0)) for name in now_s]
            is_busy = max(used_s, default=0.0) > BUSY_SHARE * LOOK_S
            before_s |= now_s
            if generated != tokens:
                tokens = generated
                self._standstill.progressed()
            # Count the checks instead of reading a clock, so that a suspended job is no hang.
            is_overdue = self._standstill.is_overdue_after(LOOK_S, is_busy=is_busy)
            if is_overdue and self._phase and self._detects_hangs:
                _fail(RuntimeError(self._diagnosis()))

    def _require_actors(self) -> None:
        when = f"in step {self._trainer.global_steps}"
        if death := self._actors.death(when):
            _fail(death)
        self._engines.refresh()
        for name, state in self._engines.states.items():
            if state.has_died:
                _fail(RuntimeError(f"the engine of {name} has died {when}"))

    def _diagnosis(self) -> str:
        sentences = [
            f"hang in {self._phase} of step {self._trainer.global_steps}",
            self._actors.places("verl/"),
            *(f"the prompt {self._quoted(uid)} is unfinished" for uid in self._unfinished[:1]),
            f"no progress for {self._standstill.lasted_s:.0f} s",
        ]
        return "; ".join(filter(None, sentences))

    def _quoted(self, uid: str) -> str:
        *_, message = self._prompts.get(uid) or [""]
        text = message.get("content") if isinstance(message, dict) else message
        return repr(str(text)[:MAX_PROMPT_CHARS])


def _handles(trainer: Any, manager: Any) -> dict[str, Any]:
    replicas = trainer.llm_server_manager.get_replicas()
    groups = {
        "training worker": trainer.actor_rollout_wg.workers,
        _SERVER: [server for replica in replicas for server in replica.servers],
        "agent loop worker": getattr(manager, "agent_loop_workers", []),
        "reward worker": trainer.reward_loop_manager.reward_loop_workers,
    }
    return {
        f"{kind} {number}": handle
        for kind, handles in groups.items()
        for number, handle in enumerate(handles)
    }


def _fail(reason: Exception) -> NoReturn:
    """Report the reason and exit at once, because the controller's thread may be blocked.

    The controller's death ends the driver.
    """
    write_error_file(reason, None)
    exit_without_unwinding(1)
