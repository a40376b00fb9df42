"""Handle a stop signal from the scheduler or launcher: the worker finishes its step, commits and
exits. Its launcher then exits with 128 + n. Without our launcher, the worker does that itself.

After Ctrl-C, a script with `except KeyboardInterrupt` around its training gets that exception in
place of the exit, so that it can still export its model.

Before the first batch there is nothing to finish, so the signal has its default effect or goes to
the script's handler. An evaluation gets a grace period, after which the process exits without
finishing it.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from unbroken.core.host.os import die_with_parent
from unbroken.core.log import on_own_line
from unbroken.core.ports import Clock, environment, stop_signals
from unbroken.core.scheduler.scheduler_job import describe_stop
from unbroken.diagnosis.handlers import awaits_interrupt
from unbroken.diagnosis.ranks import name_ranks
from unbroken.worker.link import (
    ATTEMPT_VARIABLE,
    LAUNCH_FILE,
    Ask,
    HandlingInterrupt,
    Launch,
    Stopped,
    tell,
)
from unbroken.worker.restarting import Restarting

EVALUATION_S = 2.0
"""Grace period of an evaluation when exiting would lose only the current step."""

LONG_EVALUATION_S = 12.0
"""Grace period when earlier steps would be lost too: about half of the 30 s that Slurm and
Kubernetes allow.
"""


POLL_S = 0.05
"""Polling interval for an evaluation. Polling starts only after a stop request."""

FLUSH_S = 0.5
"""Timeout for flushing stdout, whose lock the main thread may hold forever."""


class Signalled(NamedTuple):
    """The signal that one rank has got, or "".

    Attributes:
        is_direct: It has not come from the rank's launcher.
        is_replaced: That launcher then restarts the workers.
    """

    name: str = ""
    is_direct: bool = False
    is_replaced: bool = False


class StopRequest:
    """A flag set by SIGTERM, SIGUSR1 and the launcher's other stop signals.

    The user's handlers are called too. No handler is installed outside the main thread.

    Attributes:
        is_saving: Returns True while the script writes a checkpoint in the background.
        save_wait_s: How long after the signal a stop waits for that.
    """

    _has_interrupted = False
    """A script that goes on to another training after Ctrl-C is ended there."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.requested = False
        self.name = ""
        self.is_saving: Callable[[], bool] = lambda: False
        self.save_wait_s = 0.0
        self._at_s = 0.0
        self._is_underway = False
        self._outlives_launcher = False
        self._listening = False
        self._is_passing_on = False
        # The script's handlers by signal: those from before `install`, and those set since.
        self._previous: dict[int, Any] = {}
        self._later: dict[int, Any] = {}
        self._evaluation: tuple[float, Callable[[], int]] | None = None
        self._wake = -1
        self._cause = Signalled()
        self._recipients = ""

    def install(self) -> None:
        """Install the signal handlers."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._listening = True
        for number in stop_signals():
            self._previous[number] = signal.signal(number, self._arrive)
        self._ask_launcher()

    def underway(self) -> None:
        """Note that training has begun, so that a signal must wait for the step.

        Chains any handlers set since `install`.
        """
        self._is_underway = True
        launch = self._ask_launcher()
        if threading.current_thread() is not threading.main_thread():
            return
        is_its_child = str(os.getppid()) == environment("UNBROKEN_LAUNCHER_PID")
        if launch is not None and launch.is_supervised and is_its_child and self._listening:
            # The launcher's death then costs no step. The supervisor kills a worker that does not
            # stop in time.
            self._outlives_launcher = True
            die_with_parent(signal.SIGTERM)
        for number in self._previous:
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(
                getattr(handler, "__self__", None), StopRequest
            ):
                self._later[number] = signal.signal(number, self._arrive)

    def chained_handlers(self, number: int) -> list[Any]:
        """Return the earlier and the later handler to which this one passes a signal on."""
        return [chain[number] for chain in (self._previous, self._later) if number in chain]

    def _ask_launcher(self) -> Launch | None:
        """Ask the launcher whether the job stops, in case the script's own handler consumed the
        forwarded signal.
        """
        launch = None if self.requested else tell(Ask())
        if launch is not None and launch.is_stopping:
            self._note(signal.SIGTERM)
        return launch

    def obeyed(self) -> None:
        """Ignore further signals. Call once the stop has been carried out.

        Everything is committed, and the exit code must stay, even during interpreter shutdown.
        """
        if threading.current_thread() is threading.main_thread():
            for number in self._previous:
                signal.signal(number, signal.SIG_IGN)
            self._previous.clear()

    def wait_for_saves(self) -> None:
        """Return once the script's saves have ended, or `save_wait_s` after the signal."""
        if not self.requested:  # only another rank has got the signal
            self._at_s = self._clock.monotonic()
        while self._must_wait_for_save():
            self._clock.sleep(POLL_S)

    def _must_wait_for_save(self) -> bool:
        return self._clock.monotonic() < self._at_s + self.save_wait_s and self.is_saving()

    def signalled(self) -> Signalled:
        """Describe this rank's signal for `agree`."""
        if not self.requested:
            return Signalled()
        launch = tell(Ask())
        if launch is None:
            return Signalled(self.name, is_direct=not self._is_orphan)
        if launch.is_stopping or launch.restart:
            return Signalled(launch.stop_signal or self.name)
        is_alone = environment("WORLD_SIZE", "1") == "1"  # a signal to it is meant for the job
        is_replaced = launch.replaces_only_worker if is_alone else launch.replaces_signalled
        return Signalled(self.name, is_direct=True, is_replaced=is_replaced)

    def agree(self, ranks: Sequence[Signalled]) -> None:
        """Learn why the job stops, from `signalled` of all ranks.

        A launcher's signal counts before one that only workers have got.
        """
        asked = {rank: one for rank, one in enumerate(ranks) if one.name}
        self._cause = min(asked.values(), key=lambda one: one.is_direct, default=Signalled())
        recipients = [rank for rank, one in asked.items() if one == self._cause]
        if 0 < len(recipients) < len(ranks) or self._cause.is_replaced:
            self._recipients = (
                name_ranks(recipients)
                if self._cause.is_direct
                else f"the launcher of {name_ranks(recipients)}"
            )

    @property
    def facts(self) -> dict[str, str]:
        """What the journal's `stopped` event records: the signal, and the reason if the launcher
        sent it to restart the workers.
        """
        if self._is_orphan:
            return {"signal": self.name, "restart": "the launcher has died", "failure": "launcher"}
        facts = {"signal": self._cause.name or self.name}
        if self._cause.is_replaced:
            facts["restart"] = f"{self._recipients} got {self._cause.name}"
        elif reason := restart_reason():
            facts["restart"] = reason
        elif (launch := tell(Ask())) is not None and launch.stop_cause:
            facts["cause"] = launch.stop_cause
        elif self._recipients:
            facts["to"] = self._recipients
        return facts

    @property
    def _is_orphan(self) -> bool:
        """Whether the stop signal has come from the kernel, because the launcher has died."""
        return self._outlives_launcher and str(os.getppid()) != environment("UNBROKEN_LAUNCHER_PID")

    def exit(self, report: Callable[[str], None] | None, step: int) -> NoReturn:
        """End the worker after a stop, by raising one of these:

        - KeyboardInterrupt after Ctrl-C, if the script has a handler for it
        - SystemExit with 128 + n without our launcher, or if this worker has got a signal for which
          the launcher replaces it
        - SystemExit with 0 otherwise, because our launcher reports the stop

        `report`, if given, gets what the user would not learn from a launcher.
        """
        is_restart = bool(restart_reason()) or self._is_orphan or self._cause.is_replaced
        name = self.name or self._cause.name or "SIGTERM"
        stopped = Stopped(name, int(environment(ATTEMPT_VARIABLE) or 0))
        has_launcher = is_restart or tell(stopped) is not None
        if report is not None:
            is_unannounced = self._cause.is_direct or bool(self._recipients)
            if is_unannounced and (self._cause.is_replaced or not is_restart):
                report(
                    f"{self._recipients or 'the job'} got {self._cause.name}, and training is "
                    "unfinished"
                )
            if is_restart:
                report(f"step {step} is committed, and the workers restart")
            elif not has_launcher:
                report(describe_stop(step))
        is_interrupt = self._cause.name == "SIGINT" and not is_restart
        if is_interrupt and not StopRequest._has_interrupted and awaits_interrupt(sys._getframe()):
            StopRequest._has_interrupted = True
            tell(HandlingInterrupt())
            raise KeyboardInterrupt
        # The launcher restarts the workers as after any failure.
        if (self._cause.is_replaced and self.requested) or not environment(LAUNCH_FILE):
            raise SystemExit(128 + signal.Signals[name])
        raise (Restarting if is_restart else SystemExit)(0)

    def remove(self) -> None:
        """Restore the previous handlers.

        If a later handler wraps ours, stay in the chain and forward to the earlier one.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        self._listening = False
        if self._outlives_launcher:
            die_with_parent()
        if self._wake >= 0:
            os.close(self._wake)
            self._wake = -1
        for number, previous in list(self._previous.items()):
            if signal.getsignal(number) == self._arrive and previous is not None:
                later = self._later.pop(number, None)
                signal.signal(number, previous if later is None else later)
                if later is None:
                    del self._previous[number]

    @contextlib.contextmanager
    def evaluating(self, unsaved: Callable[[], int]) -> Iterator[None]:
        """Bound how long an evaluation can delay a stop.

        `unsaved` returns the steps since the last snapshot. Costs 5 us.
        """
        if self._listening and self._wake < 0:
            reading, self._wake = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            threading.Thread(
                target=self._watch, args=(reading,), name="unbroken-stop", daemon=True
            ).start()
        outer = self._evaluation
        self._evaluation = (self._clock.monotonic(), unsaved)
        try:
            yield
        finally:
            self._evaluation = outer

    def _watch(self, reading: int) -> None:
        """Enforce the grace period from a separate thread, because the main thread may be blocked
        in a library.
        """
        while self._listening:
            select.select([reading], [], [], POLL_S if self.requested else None)
            with contextlib.suppress(BlockingIOError):
                if not os.read(reading, 64):
                    break
            evaluation = self._evaluation
            if self.requested and evaluation is not None and not self._must_wait_for_save():
                began_s, unsaved = evaluation
                if self._clock.monotonic() >= max(began_s, self._at_s) + evaluation_s(unsaved()):
                    self._end_inside(unsaved())
        os.close(reading)

    def _end_inside(self, num_unsaved: int) -> None:
        """Exit without saving, because the state is not at a step boundary.

        The agent keeps the previous snapshot.
        """
        waited_s = self._clock.monotonic() - self._at_s
        came = f"{self.name} came {waited_s:.1f} s ago and the evaluation is not over"
        text = (
            f"unbroken: {came}: exiting during the evaluation. Steps to be repeated: "
            f"{num_unsaved}\n"
        )
        flush = threading.Thread(target=_flush, daemon=True)
        flush.start()
        flush.join(FLUSH_S)
        with contextlib.suppress(OSError):
            os.write(2, on_own_line(text))
        os._exit(128 + signal.Signals[self.name])

    def _note(self, sig: signal.Signals) -> None:
        self._at_s = self._clock.monotonic()
        self.name = sig.name
        self.requested = True
        if self._wake >= 0:
            with contextlib.suppress(OSError):
                os.write(self._wake, b"!")

    def _arrive(self, number: int, frame: FrameType | None) -> None:
        if self._listening and not self.requested:
            self._note(signal.Signals(number))
        later, previous = self._later.get(number), self._previous.get(number)
        if later is not None and not self._is_passing_on:
            self._is_passing_on = True  # it may call us again, as the handler that it has found
            try:
                later(number, frame)
            finally:
                self._is_passing_on = False
        elif callable(previous):
            previous(number, frame)
        elif (
            previous is signal.SIG_DFL
            and signal.getsignal(number) == self._arrive
            and not (self._listening and self._is_underway)
        ):
            # Nothing to finish, or the wrapping handler is gone too: take the default action.
            signal.signal(number, previous)
            signal.raise_signal(number)


def restart_reason() -> str:
    """Return why the launcher restarts this worker, or "" if it does not, or if the job has been
    asked to stop since.
    """
    launch = tell(Ask())
    return launch.restart if launch is not None and not launch.is_stopping else ""


def _flush() -> None:
    # The script may have closed stdout, or set it to None.
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stdout.flush()


def evaluation_s(num_unsaved: int) -> float:
    """Return an evaluation's grace period.

    Exiting during it loses all steps since the last snapshot.
    """
    return EVALUATION_S if num_unsaved <= 1 else LONG_EVALUATION_S
