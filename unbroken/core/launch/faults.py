"""Inject faults, such as a killed rank, at named places (failpoints) of the training loop.

`UNBROKEN_FAULTS` is a JSON list such as `[{"at": "step.backward", "step": 12, "rank": 1,
"generation": 0, "action": "kill"}]`. A fault fires once per process, when its rank first passes
`at` in that generation at `step` or later. It is first logged to the file `UNBROKEN_FAULT_LOG`,
from which detection and recovery times are measured.

The place "drain" is not a failpoint, and has nothing to do with draining a node. Its fault fires
while the agent writes a snapshot to storage and the rank is in its next forward pass. The action
"preempt" sends SIGTERM to the launcher, or to the rank if there is none, as a scheduler would.

The action "flip" changes one bit of `target` and lets the process continue. A flip of "gradients"
takes effect in the next backward pass, so plan it at "step.forward" or "step.backward". A flip does
not fire again in the steps that a rollback replays, unless it is `persistent`.
"""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable
from typing import Literal

import msgspec
from msgspec import Struct

from unbroken.core.journal.records import Count
from unbroken.core.ports import Clock, SystemClock, arm, environment, position

FAILPOINTS = (
    "step.forward",
    "step.backward",
    "step.reduce",
    "exchange.scatter",
    "exchange.all_reduce",
    "exchange.gather",
    "step.optimizer",
    "step.applied",
    "capture.begin",
    "capture.copied",
    "capture.ready",
    "rollback.begin",
    "rollback.opened",
    "rescue.begin",
    "rescue.copied",
)
"""The trainer's failpoints in execution order.

The last four are passed during a rollback or a rescue.
"""

DRAIN = "drain"
DRAIN_WAIT_S = 5.0
"""A "drain" fault waits this long for the agent to start persisting, then fires anyway."""


class Fault(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One planned fault.

    `generation` None means every generation: a fault that comes back after each restart.

    Attributes:
        skip: How many passes of `at` to let through first, such as earlier units of the step.
        target, seed: Which bit a flip changes.
        persistent: Flip another bit at every pass from `step` on.
        trigger: A file that must exist first, for a fault whose step is not known in advance.
        device: Strike only while the rank has this entry of CUDA_VISIBLE_DEVICES.
        error: The text that "raise" raises.
    """

    at: str
    step: Count
    rank: Count
    generation: Count | None = None
    action: Literal["kill", "raise", "stop", "preempt", "flip"] = "kill"
    skip: Count = 0
    target: Literal["weights", "optimizer", "gradients"] = "weights"
    seed: Count = 0
    persistent: bool = False
    trigger: str = ""
    device: str = ""
    error: str = ""

    def __post_init__(self) -> None:
        if self.at not in FAILPOINTS and self.at != DRAIN:
            raise ValueError(
                f"unknown place {self.at!r}; choose from {', '.join((*FAILPOINTS, DRAIN))}"
            )


Flip = Callable[[str, int], bool]
"""Flips a seeded bit of a target. Returns False if the target does not exist yet."""

_flipped: set[Fault] = set()


class Struck(Struct, frozen=True, kw_only=True):
    """A line of the fault log: the fault, the trainer's position, the monotonic time and the
    process.
    """

    at: str
    step: Count
    rank: Count
    generation: Count
    action: str
    time_s: float
    pid: Count


class InjectedFault(RuntimeError):
    """The error of the "raise" action.

    It is a RuntimeError, like the error of a failed collective.
    """


def parse_faults(text: str) -> tuple[Fault, ...]:
    """Parse a fault plan; "" means none. Raise ValueError if it is invalid."""
    if not text.strip():
        return ()
    try:
        return tuple(msgspec.json.decode(text, type=list[Fault]))
    except msgspec.MsgspecError as error:
        raise ValueError(f"UNBROKEN_FAULTS is not a JSON list of faults: {error}") from error


def record_strike(path: str, struck: Struck) -> None:
    """Append a line to the fault log, if `path` is set.

    A single write keeps the lines of different processes apart.
    """
    if not path:
        return
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    try:
        os.write(fd, msgspec.json.encode(struck) + b"\n")
    finally:
        os.close(fd)


def read_strikes(path: str) -> list[Struck]:
    """Return the injected faults in logged order."""
    if not os.path.exists(path):
        return []
    with open(path, "rb") as f:
        return [msgspec.json.decode(line, type=Struck) for line in f.read().splitlines()]


class Injector:
    """Injects the faults of one rank and generation.

    `phase` returns the agent's state: "idle", or "draining" while it writes a snapshot. The rank's
    step and generation are `position[0]` and `position[1]`.
    """

    def __init__(
        self,
        faults: tuple[Fault, ...],
        *,
        log: str = "",
        clock: Clock | None = None,
        phase: Callable[[], str] | None = None,
        flip: Flip | None = None,
    ) -> None:
        self._pending = list(faults)
        self._passes: Counter[Fault] = Counter()
        self._flip = flip
        self._frozen: set[Fault] = set()  # the "drain" faults whose snapshot has been taken
        self._log = log
        self._clock = clock or SystemClock()
        self._phase = phase

    def arm(self) -> None:
        """Arm the failpoint of each planned fault. Costs nothing without faults."""
        for fault in self._pending:
            places = ("capture.ready", "step.forward") if fault.at == DRAIN else (fault.at,)
            for place in places:
                arm(place, lambda place=place: self._pass(place))  # type: ignore[misc]

    def _pass(self, place: str) -> None:
        for fault in tuple(self._pending):
            if position[0] < fault.step or (fault.trigger and not os.path.exists(fault.trigger)):
                continue
            if fault.at == DRAIN:
                self._pass_drain(fault, place)
            elif fault.at == place:
                self._passes[fault] += 1
                if self._passes[fault] > fault.skip:
                    self._strike(fault)

    def _pass_drain(self, fault: Fault, place: str) -> None:
        if place == "capture.ready":
            self._frozen.add(fault)
        elif fault in self._frozen:
            self._await_draining()
            self._strike(fault)

    def _await_draining(self) -> None:
        if self._phase is None:
            return
        deadline = self._clock.monotonic() + DRAIN_WAIT_S
        while self._phase() != "draining" and self._clock.monotonic() < deadline:
            self._clock.sleep(0.0005)

    def _strike(self, fault: Fault) -> None:
        if fault.action == "flip" and not self._try_flip(fault):
            return
        if not fault.persistent:
            self._pending.remove(fault)
        struck = Struck(
            at=fault.at,
            step=position[0],
            rank=fault.rank,
            generation=position[1],
            action=fault.action,
            time_s=self._clock.monotonic(),
            pid=os.getpid(),
        )
        record_strike(self._log, struck)
        if fault.action == "raise":
            raise InjectedFault(
                fault.error or f"injected at {fault.at} of step {position[0]} on rank {fault.rank}"
            )
        if fault.action == "preempt":
            os.kill(int(environment("UNBROKEN_LAUNCHER_PID", str(os.getpid()))), signal.SIGTERM)
        elif fault.action != "flip":
            os.kill(os.getpid(), signal.SIGKILL if fault.action == "kill" else signal.SIGSTOP)

    def _try_flip(self, fault: Fault) -> bool:
        if (
            self._flip is None
            or fault.generation not in (None, position[1])
            or (fault in _flipped and not fault.persistent)
        ):
            return False
        # A persistent fault mixes the pass and the generation into its seed, to flip another bit.
        if not self._flip(
            fault.target,
            fault.seed + (self._passes[fault] + (position[1] << 20) << 32) * fault.persistent,
        ):
            return False
        _flipped.add(fault)
        return True


def arm_from_environment(
    rank: int, generation: int, phase: Callable[[], str] | None = None, flip: Flip | None = None
) -> None:
    """Install the faults that `UNBROKEN_FAULTS` lists for this rank and generation."""
    visible = dict(enumerate(environment("CUDA_VISIBLE_DEVICES").split(",")))
    planned = [
        fault for fault in parse_faults(environment("UNBROKEN_FAULTS")) if fault.rank == rank
    ]
    planned = [
        fault
        for fault in planned
        if not fault.device or fault.device == visible.get(int(environment("LOCAL_RANK", "0")))
    ]
    faults = tuple(fault for fault in planned if fault.generation in (None, generation))
    Injector(faults, log=environment("UNBROKEN_FAULT_LOG"), phase=phase, flip=flip).arm()
