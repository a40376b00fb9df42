"""The training session: start-up, restore, checkpointing and shutdown of one run in one process.

Two loops use it, each through a `Driver`. `Run` owns the step and reduces gradients itself.
`OwnLoop` follows a loop that belongs to the script or to a framework. To follow a recovery, read
`Session.recover`. To follow a snapshot, read `Session.boundary`.
"""

from __future__ import annotations

import atexit
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NoReturn
from weakref import WeakValueDictionary

import torch

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import (
    Fenced,
    LayoutMismatch,
    SaveWarning,
    StepLost,
    UnbrokenError,
)
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.journal.events import STOPPED
from unbroken.core.launch.faults import arm_from_environment
from unbroken.core.limits import EXIT_TIMEOUT_S, LEAVE_WAIT_S, PERSIST_TIMEOUT_S, SLOT_WAIT_S
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK, environment, position
from unbroken.core.protocol.messages import Plan
from unbroken.core.scheduler.scheduler_job import with_stop_cause
from unbroken.state.walks import unchanging
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_step_lost, together
from unbroken.training.integrity.flips import flip_bit
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.launches.attempts import tell_launcher_of_end
from unbroken.training.pace import PaceMeter
from unbroken.training.recovery.memory import mismatched
from unbroken.training.rescue.first_results import FirstResults
from unbroken.training.rescue.rescuer import Protected, Rescuer
from unbroken.training.rescue.script_groups import require_intact_groups
from unbroken.training.session.banner import announce
from unbroken.training.session.causes import Cause, LostAgent, Regroup, Rejoin, Rollback, Start
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.session.compile_caches import CompileCaches
from unbroken.training.session.context import RunContext
from unbroken.training.session.ending import Ending, exit_if_given_up, finish_last_write
from unbroken.training.session.generation import Generation, Handover
from unbroken.training.session.grace import SAVE_SHARE_OF_GRACE, grace_period_s
from unbroken.training.session.memory_reports import DeviceReports, report_set_up
from unbroken.training.session.stages import Stages
from unbroken.training.session.step_journal import StepJournal
from unbroken.training.snapshots.decision import SaveRequest
from unbroken.training.snapshots.trailing import BoundaryRecord
from unbroken.training.timing import total_steps
from unbroken.worker.attach.history import note_rollback
from unbroken.worker.link import LAUNCH_FILE
from unbroken.worker.preempt import Signalled, StopRequest

_open_sessions: WeakValueDictionary[str, Session] = WeakValueDictionary()


def has_open_session() -> bool:
    """Return True while this process takes part in a run."""
    return any(session.is_active for session in _open_sessions.values())


class Session:
    """One process's part in a run: it restores the state, saves it at boundaries, and closes.

    A loop calls `open` once, `boundary` between its steps, and `close` at the end.

    All ranks call the same methods in the same order, except for `close`.

    Attributes:
        generation: The result of the newest recovery.
        counters: The progress of the loop. After a rollback they are replaced by `enter`.
        paused_by: What in the script has asked to end the loop although the training is unfinished,
            or "".
        first_results: The results of the step in progress, if the driver keeps them for a rescue.
    """

    def __init__(self, context: RunContext) -> None:
        self.context = context
        self.heartbeat = context.connections.watchdog.heartbeat
        self.stop = StopRequest(context.settings.clock)
        self.stop.is_saving = lambda: any(one.delays_stop() for one in context.observers)
        self.stop.save_wait_s = SAVE_SHARE_OF_GRACE * grace_period_s()
        self.is_closed = False
        self.is_superseded = False
        self.paused_by = ""
        self._is_cut_short = False
        """A stop request or an error ends the loop, so the training does not count as finished."""
        self._device_reports: DeviceReports | None = None
        self.generation = Generation(Plan(generation=-1, step=0, source="fresh"))
        self.counters = self.generation.counters
        self.rescuer = Rescuer(context.connections, context.live)
        self.first_results: FirstResults | None = None
        self._pace = PaceMeter(self.heartbeat, context.settings.clock)
        self._stages = Stages(context)
        self._compiled = CompileCaches(context.settings.directory, context.settings.clock)
        self._observers = context.observers
        self._checkpointer: Checkpointer | None = None
        self._driver = context.driver
        self._owner = os.getpid()

    @property
    def exchange(self) -> Exchange:
        """The connection to the other ranks. A recovery may replace it."""
        return self.context.exchange

    @property
    def has_state(self) -> bool:
        """False until the first recovery has succeeded."""
        return self._checkpointer is not None

    @property
    def checkpointer(self) -> Checkpointer:
        """Saves the state. A new one is made whenever the state is loaded or the ranks change."""
        assert self._checkpointer is not None
        return self._checkpointer

    @property
    def journal(self) -> StepJournal:
        """The journal of the current generation."""
        return self.checkpointer.journal

    @property
    def is_active(self) -> bool:
        """True while the session is open.

        False in a forked child, which only has a copy of this object.
        """
        return not self.is_closed and os.getpid() == self._owner

    def recover(self, cause: Cause) -> Generation:
        """Bring all ranks to one verified state, and open the generation in which they continue.

        Call on all ranks between two steps.

        If the state was loaded, call `enter` before the next step.

        Raises:
            NoCheckpoint: The cause requires a stored state, and none is usable.
            SaveFailed: The run folder was removed or replaced. It is not recreated.
            Fenced: Another job has continued the run.
            ExchangeFailed: A rank was lost meanwhile.
        """
        stages, generation = self._stages, self.generation
        self.rescuer.resign(has_failed=isinstance(cause, Rejoin))
        stages.form_group(cause, generation, self._checkpointer)

        # Survivors that have only lost ranks train on at once. They open a generation when they
        # next need the agent.
        is_detached = isinstance(cause, Regroup) and not cause.met.has_joiners
        if not is_detached:
            with stages.reporting_failure(cause, generation.counters.step):
                stages.attach_agent(cause)
                plan = stages.plan(cause)
                if cause.keeps_state:
                    generation = stages.keep(cause, plan, generation)
                else:
                    for observer in self._observers:
                        observer.restoring()
                    plan, restorer = stages.load(plan)
                    generation = stages.verify(plan, restorer, generation)
                stages.open(cause, generation)
                self.rescuer.enlist(self.context.settings, generation.plan)

        # The live state travels after the last collective, so that its sender can compute the next
        # step meanwhile.
        if isinstance(cause, Regroup):
            generation = cause.level_state(self.context, generation, self._handover)
        self.generation = generation
        return generation

    def enter(self) -> None:
        """Prepare to train from the state that `recover` has loaded. Call on all ranks."""
        context, generation = self.context, self.generation
        self._replace_checkpointer()
        if generation.plan.generation:
            context.bad_steps.expect_failure(max(generation.plan.last_step, generation.plan.step))
        context.bad_steps.enter(self.exchange, generation.plan.generation, generation.counters.step)
        gradient_bytes = self._driver.enter(generation)
        self._arm_faults()
        position[:] = [generation.counters.step + 1, generation.plan.generation]
        context.moments["align"] = context.settings.clock.monotonic()
        memory = self.checkpointer.reserve(gradient_bytes)
        with OptionalPart("the start-up message", is_own=is_own_fault).guard():
            announce(context, generation, memory)
        self.journal.start()
        if context.settings.device.type != "cpu":
            self._device_reports = DeviceReports(context.settings.device, self.exchange.rank)
        # The launcher's notice of a lost rank interrupts a waiting collective. The async and shadow
        # policies handle these notices themselves.
        if not context.settings.policy.continues:
            exchange = self.exchange
            context.connections.launcher.on_notice = lambda notice: exchange.interrupt()
        # Tell the launcher whether this process can keep running while another rank is replaced.
        context.connections.launcher.report("stays" if context.can_stay() else "leaves")

    @unchanging()
    def open(self, join: Callable[[], None] | None = None) -> None:
        """Recover for the first time, and take over from an earlier session of the same run in this
        process.

        A process that enters a running job passes `join`, which calls `regroup` instead.
        """
        key = self.context.run_key
        report_set_up()
        finish_last_write(key)
        earlier = _open_sessions.get(key)
        try:
            if earlier is not None and earlier.is_active:
                earlier._driver.hand_over()
                self.context.relaunch.takes_over = True
            if join is None:
                self.recover(Start())
            else:
                join()
            for observer in self._observers:
                observer.opened(
                    self.context.settings.directory, self.generation.plan, self.exchange.rank
                )
            self.stop.install()
            if join is None:
                self.enter()
        except UnbrokenError as error:
            self._release()
            if isinstance(error, LayoutMismatch):
                self.context.relaunch.explain(error, self.context.settings.directory)
            # The message is complete; our frames would only hide it.
            raise error.with_traceback(None) from None
        except BaseException:  # the agent and the other ranks must not wait for this one
            self._release()
            raise
        for observer in self._observers:
            observer.all_ranks_opened()
        self._compiled.open()
        atexit.register(self._at_exit)
        if earlier is not None and earlier.is_active:
            earlier._supersede()
        _open_sessions[key] = self

    def boundary(self, flags: Flags, *, last: bool, put_off: bool = False) -> bool:
        """Take a snapshot if one is due.

        Returns True if any rank requested a stop; call `stop_and_exit` then.

        Args:
            flags: The combined flags of all ranks, from the step just applied.
            last: No step follows, so wait until the snapshot is durable.
            put_off: Postpone a periodic snapshot to the next boundary.
        """
        context = self.context
        step = self.counters.step
        if any(one.wants_milestone(step, self.exchange) for one in self._observers):
            self.checkpointer.request(SaveRequest(milestone=True, wait=True))
        if flags.stop and environment(LAUNCH_FILE):  # the launcher has named a shorter limit
            context.connections.link.is_aloud = False
        with self._recording(flags, is_resumable=not put_off, early=False) as record:
            stop = self.checkpointer.boundary(flags, record, last=last, put_off=put_off)
            for observer in self._observers:
                observer.passed(step, context.settings.directory, self.exchange.rank)
        if self._device_reports is not None and step > self.generation.plan.step:
            self._device_reports.stepped()
        if step > self.generation.plan.step:
            self._compiled.store_if_due()
        num_steps = partial(
            total_steps, context.settings, context.live.source, context.driver.max_steps
        )
        self._pace.stepped(
            context.settings.device, step, num_steps, self.checkpointer.tuner.write_s
        )
        # Another job owns the run now, so nothing that this one computes can be saved.
        if self.context.connections.link.fenced:
            raise Fenced(self.context.connections.link.fenced)
        return stop or any(one.ends_training(step, is_last=last) for one in self._observers)

    def before_evaluation(self, flags: Flags) -> None:
        """Protect the step just applied during its evaluation or save.

        The driver must be able to resume there (`core.journal.step_point`).
        """
        with self._recording(flags, is_resumable=True, early=True) as record:
            self.checkpointer.before_evaluation(flags, record)
        self.heartbeat.has_paused = True

    @contextmanager
    def _recording(
        self, flags: Flags, *, is_resumable: bool, early: bool
    ) -> Iterator[BoundaryRecord]:
        """Leave the step record, from which a failure in the next step is rescued.

        Args:
            is_resumable: A restart could continue from this point.
            early: The point is before the step's evaluation or save, and not its boundary.
        """
        checkpointer = self.checkpointer
        settings = self.context.settings
        protected = Protected(
            self.counters,
            checkpointer.snapshots,
            checkpointer.integrity.is_suspect,
            self.journal.flush_metrics,
            self.first_results,
        )
        with self.heartbeat.within(Phase.SAVE):
            for observer in self._observers:
                observer.reached(self.counters.step, early=early)
            if self.context.holds_snapshots():
                is_resumable = False  # a restart from here would not repeat that save
            if not settings.policy.continues:  # such a policy outlives the script's groups
                require_intact_groups(settings.device)
            with self.rescuer.at_boundary(
                protected,
                is_milestone=checkpointer.is_milestone,
                is_resumable=is_resumable,
                is_short=flags.steps_short,
                early=early,
                for_snapshot=not early and checkpointer.needs_record(flags),
            ) as record:
                yield record

    def can_store(self) -> bool:
        """Return False if any rank's state holds a value that cannot be stored. Call on all ranks.

        The final checks read the state as a snapshot does. They are skipped then, so that the
        script still gets to save its own result.
        """
        with as_step_lost(f"the ranks could not synchronize after step {self.counters.step}"):
            own = together(self.exchange, self.checkpointer.can_store)
            return all(self.exchange.share(own, bool))

    @contextmanager
    def evaluating(self, boundary: int) -> Iterator[None]:
        """Run an evaluation that follows the boundary of step `boundary`. See `Run.eval`."""
        state = self.context.live.state
        obeying = self.stop.evaluating(lambda: self.checkpointer.num_unsaved)
        began_s = COST_CLOCK.monotonic()
        with (
            obeying,
            self.heartbeat.within(Phase.EVAL),
            state.streams.aside(),
            state.evaluating(),
            torch.no_grad(),
        ):
            yield
        self.heartbeat.has_paused = True
        self.checkpointer.tuner.evaluations.took(COST_CLOCK.monotonic() - began_s, boundary)

    def stop_if_requested(self) -> None:
        """Exit if any rank has a stop request.

        Call before the first step; later requests travel with the steps.
        """
        if any(self.exchange.share(self.stop.requested, bool)):
            self.stop_and_exit()

    def stop_and_exit(self) -> NoReturn:
        """Commit the current boundary and exit. `StopRequest.exit` chooses the exit code."""
        with suppress(ExchangeFailed):
            self.stop.agree(self.exchange.share(self.stop.signalled(), Signalled))
        facts = with_stop_cause(self.stop.facts) if self.exchange.rank == 0 else self.stop.facts
        self.checkpointer.stopped(STOPPED.record(self.counters.step, facts))
        self.stop.obeyed()
        with self.heartbeat.within(Phase.SAVE):
            self.stop.wait_for_saves()
        for observer in self._observers:
            observer.stopping()
        self._is_cut_short = True
        self.close()
        step, committed = self.counters.step, self.context.connections.link.committed
        reports = self.exchange.rank == 0 and committed is not None and committed.step == step
        self.stop.exit(
            (lambda text: logger.info(f"{self.context.settings.directory}: {text}"))
            if reports
            else None,
            step,
        )

    def hand_over(self) -> None:
        """Try to save this step, so that a later `Run` of this process resumes here."""
        self.rescuer.forget_boundary()
        # Other ranks may be waiting for this one to be started again.
        wait_s = LEAVE_WAIT_S if self.exchange.world_size == 1 else SLOT_WAIT_S
        try:
            if self.checkpointer.snapshot(milestone=False, wait_s=wait_s):
                self.context.connections.agent_phase()  # it has then read all messages
        except (UnbrokenError, OSError) as error:
            # Training continues, because an older snapshot exists.
            text = f"step {self.counters.step} was not kept: {error}"
            warnings.warn(text, SaveWarning, stacklevel=3)

    def leave(self, error: BaseException) -> None:
        """Have the last boundary rescued, then report that this rank is exiting with an error."""
        self._is_cut_short = True
        # First, because NCCL's watchdog may end this process during the rescue.
        self.context.bad_steps.handle_exception(error)
        self.rescuer.rescue(error)
        self.context.leave(error)

    def rejoin(self) -> None:
        """Meet the replacement of a lost rank, and roll back with it.

        Raises StepLost if no snapshot exists.
        """
        self.rescuer.rescue()
        self.checkpointer.leave()
        plan = self.recover(Rejoin()).plan
        if plan.source == "fresh":  # a process that has trained cannot recreate the initial state
            raise StepLost("no snapshot of the run is left to go back to")
        self.enter()
        if self.exchange.rank == 0:
            logger.info(
                f"{self.context.settings.directory}: this process keeps running, and rolls back "
                f"to step {plan.step}"
            )

    def regroup(self, cause: Regroup) -> None:
        """Continue with the newest live state in another process group."""
        handover = self.recover(cause).handover
        assert handover is not None
        met = cause.met
        self._replace_checkpointer()
        if met.has_joiners:
            self._arm_faults()
        self.checkpointer.take_over(handover, met.owed, is_attached=met.has_joiners)

    def leave_corruption(self) -> None:
        """After silent data corruption, give up the snapshots and return to a verified step."""
        self.rescuer.resign()
        self.checkpointer.give_up_snapshots()
        note_rollback(self.generation.plan.generation, self.exchange.rank)
        self.checkpointer.integrity.roll_back(lambda at_most: self.recover(Rollback(at_most)).plan)

    def changed_parameters(self) -> list[str]:
        """Return the names of the parameters that have changed since they were loaded.

        Reads all parameters.
        """
        items = [
            item
            for item in self.context.live.pieces(self.counters)
            if item.piece.kind in ("parameter", "frozen")
        ]
        return [
            pointer.removeprefix("/model/parameters/")
            for pointer in sorted(mismatched(items, self.generation.hashes))
        ]

    def close(self, timeout_s: float = PERSIST_TIMEOUT_S) -> None:
        """Commit the last boundary, wait until it is durable, and disconnect. Idempotent."""
        if not self.is_active:
            return
        self.is_closed = True
        atexit.unregister(self._at_exit)
        self.context.connections.launcher.report("leaves")
        try:
            is_whole = self._driver.finish()
            if not is_whole:
                self.rescuer.rescue()
            self.rescuer.resign(has_failed=not is_whole)
            if self.paused_by and not self._is_cut_short:
                self._journal_pause()
            context = self.context
            ending = Ending(
                context.settings, context.connections, self.checkpointer, context.run_key
            )
            ending.close(self.counters.step, timeout_s, whole=is_whole)
            if is_whole and not self._is_cut_short:
                tell_launcher_of_end()
                if not self.paused_by:
                    for observer in self._observers:
                        observer.finished(self.counters.step)
        finally:
            for observer in self._observers:
                observer.closed()
            self._release()

    def _journal_pause(self) -> None:
        self.checkpointer.journal.add_event(
            STOPPED.record(self.counters.step, {"paused_by": self.paused_by})
        )
        if self.exchange.rank == 0:
            logger.info(
                f"{self.paused_by} has paused the unfinished training at step "
                f"{self.counters.step}: start again to resume"
            )

    def _handover(self) -> Handover:
        return self.checkpointer.handover()

    def _replace_checkpointer(self) -> None:
        if self._checkpointer is not None:
            self._checkpointer.leave()
        self.counters = self.generation.counters
        self._checkpointer = Checkpointer(
            self.context, self.generation, partial(self.recover, LostAgent())
        )

    def _arm_faults(self) -> None:
        """Arm the fault injection that the environment asks for, if any."""
        context = self.context
        arm_from_environment(
            self.exchange.rank,
            self.generation.plan.generation,
            context.connections.agent_phase,
            partial(flip_bit, context.live.state),
        )

    def _supersede(self) -> None:
        """Close without writing: a newer session of this process owns the run."""
        self.is_closed = self.is_superseded = True
        atexit.unregister(self._at_exit)
        self.checkpointer.leave()
        self._release()

    def _release(self) -> None:
        self._compiled.close()
        self._pace.close()
        self.rescuer.resign()
        self.context.live.source.close()
        self.context.connections.close()
        self.stop.remove()
        self._driver.release()

    def _at_exit(self) -> None:
        """Close the session of a script that has ended without calling `close`.

        Other ranks may still be running, so the wait for them is short.
        """
        if not self.is_active:
            return
        if error := getattr(sys, "last_value", None):
            self.leave(error)
        else:
            self.exchange.abandon()
            timeout_s = PERSIST_TIMEOUT_S if self.exchange.world_size == 1 else EXIT_TIMEOUT_S
            exit_if_given_up(lambda: self.close(timeout_s))
