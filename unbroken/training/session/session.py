"""The training session: start-up, restore, checkpointing and shutdown of one run in one process.

Two loop drivers use it. `Run` owns the step and reduces gradients itself; `OwnLoop` follows a loop that belongs to the script or to a
framework. To follow a recovery, read `Session.open`. To follow a snapshot, read `Session.boundary`.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NoReturn
from weakref import WeakValueDictionary

import torch

from unbroken.agent.heartbeat import Phase
from unbroken.cluster.policy_options import policy_in_force
from unbroken.cluster.preempt import StopRequest
from unbroken.core.errors import Fenced, Refused, UnbrokenError
from unbroken.core.faults import arm_from_environment
from unbroken.core.limits import DRAIN_TIMEOUT_S, EXIT_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.messages import Plan
from unbroken.core.ports import position
from unbroken.store.tiers.choose import identity_of
from unbroken.training.context import RunContext
from unbroken.training.integrity.flips import flip_bit
from unbroken.training.session.banner import announce
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.session.restore import Counters
from unbroken.training.step.exchange import Exchange
from unbroken.training.step.facts import Flags

_open_sessions: WeakValueDictionary[str, Session] = WeakValueDictionary()


@dataclass(frozen=True, kw_only=True)
class DriverHooks:
    """The calls that a session makes to its loop driver.

    Attributes:
        enter: Prepare for a new generation, whose state is in the live objects. Returns the bytes held for gradients.
        finish: End the step in progress because the session closes. Returns True if the state is consistent and may be saved.
        hand_over: This process is about to open the same run again, as when a notebook cell is run twice.
        release: Free the driver's resources. Also called after a failed start.
    """

    enter: Callable[[Plan], int]
    finish: Callable[[], bool]
    hand_over: Callable[[], None]
    release: Callable[[], None]


class Session:
    """One process's part in a run. All ranks call the same methods in the same order, except for `close`."""

    counters: Counters
    checkpointer: Checkpointer
    checkpointer_type: type[Checkpointer] = Checkpointer

    def __init__(self, context: RunContext, driver: DriverHooks) -> None:
        self.context = context
        self.heartbeat = context.watchdog.heartbeat
        self.stop = StopRequest(context.clock)
        self.is_closed = False
        self.is_superseded = False
        self._driver = driver
        self._owner = os.getpid()

    @property
    def exchange(self) -> Exchange:
        """The connection to the other ranks. `rejoin` replaces it."""
        return self.context.exchange

    @property
    def is_active(self) -> bool:
        """True while the session is open. False in a forked child, which only has a copy of this object."""
        return not self.is_closed and os.getpid() == self._owner

    def open(self, join: Callable[[], None] | None = None) -> None:
        """Meet the other ranks and the agent, restore the newest verified state, and open a new generation.

        A process that enters a running job passes `join`, which does this instead and calls `regrouped`.
        """
        key = f"{identity_of(self.context.directory)}@{self.context.config.lineage}"
        earlier = _open_sessions.get(key)
        try:
            if earlier is not None and earlier.is_active:
                earlier._driver.hand_over()
            if self.checkpointer_type is Checkpointer and (policy := policy_in_force()).continues:
                raise Refused(f"--policy {policy.name} moves micro-batches between ranks, which needs unbroken.Run: use --policy barrier")
            if join is None:
                plan, counters = self.context.open()
                self.stop.install()
                self._enter(plan, counters)
            else:
                join()
                self.stop.install()
        except UnbrokenError as error:
            self._release()
            raise error.with_traceback(None) from None  # the message is complete; our frames would only hide it
        except BaseException:  # the agent and the other ranks must not wait for this one
            self._release()
            raise
        atexit.register(self._at_exit)
        if earlier is not None and earlier.is_active:
            earlier._supersede()
        _open_sessions[key] = self

    def boundary(self, flags: list[Flags], *, last: bool, put_off: bool = False) -> bool:
        """Take a snapshot if one is due. Returns True if any rank requested a stop; call `stop_and_exit` then.

        Args:
            flags: What each rank sent with the step just applied.
            last: No step follows, so wait until the snapshot is durable.
            put_off: Postpone a periodic snapshot to the next boundary.
        """
        trial, step = self.context.config.trial, self.counters.step
        if trial is not None and step in trial.saved_steps:
            self.checkpointer.want(milestone=True, wait=True)
        with self.heartbeat.within(Phase.SAVE):
            stop = self.checkpointer.boundary(flags, last=last, put_off=put_off)
            for copy in trial.copies if trial is not None and step == trial.kill_step and self.exchange.rank == 0 else ():
                shutil.copytree(self.context.directory, copy, ignore=shutil.ignore_patterns(".*"))
        if self.context.link.fenced:  # another job owns the run now, so nothing that this one computes can be saved
            raise Fenced(self.context.link.fenced)
        return stop or (trial is not None and (last or step >= trial.last_step))

    @contextmanager
    def evaluating(self, boundary: int) -> Iterator[None]:
        """Run an evaluation that follows the boundary of step `boundary`. See `Run.eval`."""
        stack, clock = self.context.stack, self.context.clock
        obeying, began_s = self.stop.evaluating(lambda: self.checkpointer.num_unsaved), clock.monotonic()
        with obeying, self.heartbeat.within(Phase.EVAL), stack.streams.aside(), stack.evaluating(), torch.no_grad():
            yield
        self.checkpointer.evaluations.took(clock.monotonic() - began_s, boundary)

    def stop_if_requested(self) -> None:
        """Exit if any rank has a stop request. Call before the first step; later requests travel with the steps."""
        if any(self.exchange.share(self.stop.requested, bool)):
            self.stop_and_exit()

    def stop_and_exit(self) -> NoReturn:
        """Commit the current boundary and exit with code 0."""
        self.checkpointer.note("stopped", step=self.counters.step, is_last=True, **self.stop.facts)
        self.stop.obeyed()
        self.close()
        step, committed = self.counters.step, self.context.link.committed
        reports = self.exchange.rank == 0 and committed is not None and committed.step == step
        self.stop.exit((lambda text: logger.info(f"{self.context.directory}: {text}")) if reports else None, step)

    def rolled_back(self, plan: Plan, counters: Counters) -> None:
        """Continue in the generation that `RunContext.go_back` has opened."""
        self.checkpointer.leave()
        self._enter(plan, counters)

    def rejoin(self) -> None:
        """Meet the replacement of a lost rank in a new process group, and roll back with it to the newest snapshot."""
        self.checkpointer.leave()
        plan, counters = self.context.open_again()
        self._enter(plan, counters)
        if self.exchange.rank == 0:
            logger.info(f"{self.context.directory}: this process stayed; back to step {plan.step}")

    def regrouped(self, plan: Plan, counters: Counters, *, is_new: bool) -> None:
        """Continue with the live state in another process group. `is_new`: the group has just opened the generation of `plan`."""
        if hasattr(self, "checkpointer"):
            self.checkpointer.leave()
        self.counters = self.context.start.counters = counters
        self.checkpointer = self.checkpointer_type(self.context, plan, counters, self.context.clock)
        if is_new:
            self._arm_faults(plan)

    def close(self, timeout_s: float = DRAIN_TIMEOUT_S) -> None:
        """Commit the last boundary, wait until it is durable, and disconnect. Idempotent."""
        if not self.is_active:
            return
        self.is_closed = True
        atexit.unregister(self._at_exit)
        self.context.launcher.report("leaves")
        try:
            self.checkpointer.close(timeout_s, whole=self._driver.finish())
        finally:
            self._release()

    def _enter(self, plan: Plan, counters: Counters) -> None:
        """Begin a generation. The live objects already hold the state of `plan.step`."""
        context, self.counters = self.context, counters
        self.checkpointer = self.checkpointer_type(context, plan, counters, context.clock)
        gradient_bytes = self._driver.enter(plan)
        self._arm_faults(plan)
        position[:] = [counters.step + 1, plan.generation]
        context.moments["align"] = context.clock.monotonic()
        node_ranks = next(ranks for ranks in context.start.nodes.groups if self.exchange.rank in ranks)
        announce(context, plan, self.checkpointer.reserve(gradient_bytes, node_ranks))
        self.checkpointer.start()
        context.report_ready()

    def _arm_faults(self, plan: Plan) -> None:
        context = self.context
        arm_from_environment(self.exchange.rank, plan.generation, context.phase, partial(flip_bit, context.stack))

    def _supersede(self) -> None:
        """Close without writing: a newer session of this process owns the run."""
        self.is_closed = self.is_superseded = True
        atexit.unregister(self._at_exit)
        self.checkpointer.leave()
        self._release()

    def _release(self) -> None:
        self.context.source.close()
        self.context.close()
        self.stop.remove()
        self._driver.release()

    def _at_exit(self) -> None:
        """Close for a script that ended without `close`. Other ranks may still be running, so the wait for them is short."""
        if not self.is_active:
            return
        if error := getattr(sys, "last_value", None):
            self.context.leave(error)
        else:
            self.exchange.abandon()
            self.close(DRAIN_TIMEOUT_S if self.exchange.world_size == 1 else EXIT_TIMEOUT_S)
