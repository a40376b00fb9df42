"""`follow` for JAX: checkpoints, a journal and a certificate for a functional training loop.

It runs on a `Store` in the training process. There is no agent, so every snapshot is a checkpoint
in storage.
"""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from types import TracebackType
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np
from blake3 import blake3
from jax import numpy as jnp

from unbroken.checkpoint.store import Store
from unbroken.core.codec import metrics as metric_values
from unbroken.core.errors import Refused, SaveWarning
from unbroken.core.interpreter.frames import is_break
from unbroken.core.journal.events import CAPTURED, STOPPED
from unbroken.core.journal.once import check_key
from unbroken.core.launch.replay import replay_in_force
from unbroken.core.log import logger
from unbroken.core.options.intervals import parse_interval
from unbroken.core.options.settings import in_force
from unbroken.core.ports import SystemClock
from unbroken.core.scheduler.scheduler_job import with_stop_cause
from unbroken.integrations.jax.flatten import is_key
from unbroken.integrations.jax.restore import sharding_of
from unbroken.integrations.jax.run_store import RunStore
from unbroken.planner.tuning import AutoInterval
from unbroken.training.config import RUN
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.preempt import StopRequest

State = TypeVar("State")

_AGREE_S = 1.0
"""About this often, several processes compare their stop requests and process 0 checks whether a
checkpoint is due.
"""


def follow(
    directory: str | os.PathLike[str],
    state: State,
    *,
    init: Callable[[], State] | None = None,
    lose_at_most: str | timedelta | None = None,
    resume: str | None = None,
    **options: Any,
) -> tuple[FollowedRun, State]:
    """Open a run for a JAX training loop, and restore its newest state.

    Call on all processes, right before the loop.

        run, state = follow("runs/mlp", state)
        for step in run.steps(1000):
            state, loss = train_step(state, batch_at(step))
            run.step(state, loss)

    Args:
        directory: The run folder, which is created if necessary, or a URL such as
            "s3://bucket/run".
        state: A pytree with everything that the loop carries from step to step. A restored state
            gets its structure and shardings.
        init: Returns the initial state of a new run. `state` may then consist of
            `jax.ShapeDtypeStruct`s, so that a restart does not hold two states in device memory.
        lose_at_most: The interval between checkpoints, such as "30s" or "100 steps". The default is
            "60s".
        resume: "auto" (default), "must" or "never".
        **options: `if_unprotected`, and the options of `unbroken.Store`, such as `keep`,
            `full_every` and `copy_to`. Like the two above, those that are not given come from the
            environment or from unbroken.toml.

    Returns:
        The run, and the state to continue from.

    Raises:
        NoCheckpoint: A checkpoint is required, and none is usable.
        Refused: The folder is in use, or its checkpoint does not fit `state`.
    """
    given = {
        name: value
        for name, value in (("lose_at_most", lose_at_most), ("resume", resume))
        if value is not None
    }
    options = _with_settings(given | options)
    interval, resume = options.pop("lose_at_most"), options.pop("resume")
    if resume not in ("auto", "must", "never"):
        raise ValueError(f'resume={resume!r}: pass "auto", "must" or "never"')
    if options["if_unprotected"] not in ("continue", "stop"):
        raise ValueError(f'if_unprotected={options["if_unprotected"]!r}: pass "continue" or "stop"')
    use_exit_codes()
    if replay_in_force() is not None:
        raise Refused(
            "unbroken materialize recomputes steps of unbroken.Run only, not of a JAX loop"
        )
    run = FollowedRun(RunStore(directory, **options), interval)
    return run, run._open(state, init, resume)


def _with_settings(given: dict[str, Any]) -> dict[str, Any]:
    """Add the settings that apply to a JAX loop and are not given."""
    found = in_force(RUN)
    stored = {
        name: found[name].given
        for name in inspect.signature(Store).parameters
        if name in found and found[name].is_foreign
    }
    loss = found["lose_at_most"]
    # Only torch runs tune the interval automatically, so JAX uses the fixed default.
    interval = loss.setting.default if isinstance(loss.value, AutoInterval) else loss.given
    return (
        stored
        | {"lose_at_most": interval}
        | {name: found[name].value for name in ("resume", "if_unprotected")}
        | given
    )


class _Step(NamedTuple):
    """A step that is not in the journal yet, because the devices may still be computing
    its loss.
    """

    number: int
    loss: Any
    digest: str
    samples: int
    metrics: dict[str, metric_values.Value]


class FollowedRun:
    """The run that `follow` returns. All processes must make the same calls.

    Attributes:
        completed: The number of steps since the run was created.
    """

    def __init__(self, store: RunStore, lose_at_most: str | timedelta) -> None:
        self.completed = 0
        self._interval = parse_interval(lose_at_most)
        self._store = store
        self._clock = SystemClock()
        self._stop = StopRequest(self._clock)
        self._began_s = self._saved_s = self._agreed_s = self._clock.monotonic()
        self._saved_step = self._agreed_step = self._next_agreement = 0
        # The state of step `completed`, until the next iteration may donate it.
        self._unsaved: list[Any] = []
        self._unjournalled: _Step | None = None
        self._metric_filter = metric_values.MetricFilter()
        self._shardings: list[Any] = []
        self._is_wanted = self._is_milestone = self._must_wait = self._is_iterating = (
            self._is_closed
        ) = False

    def steps(self, num: int) -> Iterator[int]:
        """Yield the unfinished steps of `range(num)`, then save and close the run.

        A larger `num` extends a finished run.

        After SIGTERM or SIGUSR1, the current step is finished and saved, and the process exits with
        128 plus the signal's number.
        """
        self._require_open()
        self._stop.install()
        self._stop.underway()
        self._saved_s = self._agreed_s = self._clock.monotonic()
        for index in range(self.completed, num):
            self._is_iterating = True
            try:
                yield index
            except GeneratorExit:
                self._close(save=is_break(sys._getframe().f_back))
                raise
            if self._is_iterating:
                raise RuntimeError(
                    f"step {index} ended without run.step(state, loss): call it once in each "
                    "iteration"
                )
            if index + 1 < num:
                self._boundary()
        self.close()

    def step(self, state: Any, loss: Any = None, *, batch: Any = None) -> None:
        """Record a step.

        Call it once in each iteration. It waits for the previous step's loss only, so the devices
        stay busy.

        Args:
            state: The state that the next iteration starts from. If a checkpoint is due, it is
                copied when this iteration ends.
            loss: The loss to journal. The certificate compares it with that of any earlier attempt.
            batch: The step's data. Its size and a digest of process 0's part are journalled, which
                copies that part to the host.
        """
        self._require_open()
        if not self._is_iterating:
            raise RuntimeError(
                "call run.step() once in each iteration of `for step in run.steps(n)`"
            )
        if isinstance(loss, jax.Array):
            loss = jnp.mean(loss)  # also a new buffer, which the next step cannot donate
        digest, samples = _describe(batch) if self._store.pytrees.is_leader else ("", 0)
        self._journal_step()
        self.completed = self.completed + 1
        self._is_iterating = False
        self._unsaved = [state]
        self._unjournalled = _Step(self.completed, loss, digest, samples, {})
        if self._shardings:
            self._compare_shardings(state)

    def log(self, metrics: Mapping[str, Any] | None = None, /, **more: Any) -> None:
        """Journal metrics of the last step, for `unbroken logs` and `keep_best`.

        Call it after `step`. It waits for their values.
        """
        if self._is_iterating or self._unjournalled is None:
            raise RuntimeError("call run.log() after run.step(), in the same iteration")
        self._metric_filter.merge(self._unjournalled.metrics, {**(metrics or {}), **more})

    def save(self, *, milestone: bool = False, wait: bool = False) -> None:
        """Take a checkpoint when this iteration ends, even if none is due. Call on all processes.

        Args:
            milestone: Never prune this checkpoint.
            wait: Block there until the checkpoint is durable, or raise `SaveFailed`.
        """
        self._is_wanted = True
        self._is_milestone |= milestone
        self._must_wait |= wait

    @contextmanager
    def eval(self) -> Iterator[None]:
        """Mark an evaluation, so that it cannot delay a stop request for more than 12 s.

        See `Run.eval`.
        """
        with self._stop.evaluating(lambda: self.completed - self._saved_step):
            yield

    def once(self, key: str) -> bool:
        """Return True on process 0 for the run's first call with this key, across restarts.

        See `Run.once`.
        """
        self._require_open()
        check_key(key)
        next_saved = max(self.completed + self._is_iterating, self._saved_step + 1)
        return self._store.once(key, next_saved)

    def close(self) -> None:
        """Save the last step, wait until it is durable, and release the run.

        The end of `steps` and `break` call it. Idempotent.

        Raises:
            SaveFailed: The last checkpoint did not become durable.
        """
        self._close(save=True)

    def __enter__(self) -> FollowedRun:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._close(save=error is None)

    def _open(self, template: State, init: Callable[[], State] | None, resume: str) -> State:
        try:
            state: State
            state, self.completed = self._store.start(template, init, resume, self._began_s)
        except BaseException:
            self._close(save=False)
            raise
        self._saved_step = self._agreed_step = self.completed
        self._shardings = [sharding_of(leaf) for leaf in jax.tree_util.tree_leaves(state)]
        return state

    def _boundary(self) -> None:
        is_due, must_stop = (
            self._agree() if self.completed >= self._next_agreement else (False, False)
        )
        if must_stop:
            self._stop.obeyed()
            self._journal_step()
            facts = (
                with_stop_cause(self._stop.facts)
                if self._store.pytrees.is_leader
                else self._stop.facts
            )
            self._store.record(STOPPED.record(self.completed, facts))
            self.close()
            self._stop.exit(logger.info if self._store.pytrees.is_leader else None, self.completed)
        if (
            is_due
            or self._is_wanted
            or (self._interval.steps is not None and self.completed % self._interval.steps == 0)
        ):
            self._save()
        self._unsaved = []

    def _agree(self) -> tuple[bool, bool]:
        """Return whether a timed checkpoint is due and whether any process must stop, and plan when
        to ask again.
        """
        processes = self._store.pytrees.processes
        now_s = self._clock.monotonic()
        num_steps = self.completed - self._agreed_step
        step_s = max((now_s - self._agreed_s) / num_steps, 1e-6)

        def choose(requests: list[bool]) -> tuple[bool, bool, int]:
            period_s = (
                min(_AGREE_S, (self._interval.seconds or _AGREE_S) / 2)
                if processes.count > 1
                else 0.0
            )
            # Agree again after about `period_s`, but at most double the number of steps between.
            ahead = max(1, min(2 * num_steps, int(period_s / step_s)))
            is_due = self._interval.steps is None and self._interval.due(
                self.completed, now_s - self._saved_s, ahead * step_s
            )
            return is_due, any(requests), ahead

        is_due, must_stop, ahead = processes.decide(
            lambda: self._stop.requested, bool, choose, tuple[bool, bool, int]
        )
        self._agreed_step = self.completed
        self._next_agreement = self.completed + ahead
        self._agreed_s = now_s
        return is_due, must_stop

    def _save(self) -> None:
        """Start a checkpoint of the last step. The failure of an earlier one is a warning (I9)."""
        self._journal_step()
        began_s = self._clock.monotonic()
        self._store.save(self.completed, self._unsaved[0], milestone=self._is_milestone)
        must_wait = self._must_wait
        self._is_wanted = self._is_milestone = self._must_wait = False
        self._saved_step = self.completed
        if must_wait:
            self._store.wait_for(self.completed)
        self._saved_s = self._clock.monotonic()
        self._store.record(CAPTURED.record(self.completed, {"stall_s": self._saved_s - began_s}))

    def _journal_step(self) -> None:
        step = self._unjournalled
        self._unjournalled = None
        if step is not None and self._store.pytrees.is_leader:
            self._store.record_step(
                step.number,
                None if step.loss is None else float(step.loss),
                step.digest,
                step.samples,
                step.metrics,
            )

    def _compare_shardings(self, state: Any) -> None:
        """Warn if the step has resharded the state.

        A restart would compile another program for its first step.
        """
        expected = self._shardings
        self._shardings = []
        for before, (path, leaf) in zip(
            expected, jax.tree_util.tree_leaves_with_path(state), strict=False
        ):
            now = sharding_of(leaf)
            if now is not None and not (
                now.is_fully_replicated
                if before is None
                else before.is_equivalent_to(now, leaf.ndim)
            ):
                name = jax.tree_util.keystr(path)
                logger.warning(
                    f"the step changes the sharding of state{name}, so a resumed run may round "
                    "differently. Set out_shardings"
                )
                return

    def _close(self, *, save: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if save and self._unsaved:
                self._save()
            elif save and self.completed > self._saved_step:
                text = (
                    f"steps {self._saved_step + 1} to {self.completed} are not saved: leave the "
                    "loop after run.step(), not before it"
                )
                warnings.warn(text, SaveWarning, stacklevel=3)
            if save:
                self._journal_step()
                self._store.finish(self._saved_step)
        finally:
            self._unsaved = []
            self._stop.remove()
            self._store.close()

    def _require_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this run is closed; its loop has ended, or close() was called")


def _describe(batch: Any) -> tuple[str, int]:
    """Return a digest of this process's part of a batch, and the length of its first array."""
    leaves, digest = jax.tree_util.tree_leaves(batch), blake3()
    for leaf in leaves:
        array = jax.random.key_data(leaf) if isinstance(leaf, jax.Array) and is_key(leaf) else leaf
        parts = (
            [shard.data for shard in array.addressable_shards]
            if isinstance(array, jax.Array)
            else [array]
        )
        for part in parts:
            values = np.asarray(part)
            digest.update(
                repr(values.tolist()).encode() if values.dtype == object else values.tobytes()
            )
    return digest.hexdigest(length=16) if leaves else "", next(
        (len(leaf) for leaf in leaves if getattr(leaf, "ndim", 0)), 0
    )
