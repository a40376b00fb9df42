"""Measure this rank's own speed, so that the launcher can replace a slow device or node.

It runs only in a job with spares.

Step times cannot show who is slow, because all ranks wait for the slowest inside their forward and
backward passes. A thread therefore samples where the training thread is. On an accelerator the host
only queues work, so a fixed matrix product, the *probe*, is timed there as well.
"""

from __future__ import annotations

import contextlib
import random
import sys
import threading
from collections import deque
from collections.abc import Callable
from statistics import median_low
from types import FrameType

import torch

from unbroken.agent.heartbeat import Heartbeat, Phase
from unbroken.core.ports import Clock, environment
from unbroken.core.protocol.pace import Pace
from unbroken.training.collectives.transport import own_transport
from unbroken.worker import link

SAMPLE_S = 0.05
WINDOW_S = 10.0
MIN_STEPS = 2
PROBE_SIZE = 2048
"""The side of the probe's two float32 matrices, which take 32 MiB between two steps."""

_STEP_PHASES = (Phase.DATA, Phase.UNIT, Phase.COLLECTIVE, Phase.UPDATE)
_MODULE_FILE = "/torch/nn/modules/module.py"
_WAITING_FILES = (
    "/torch/distributed/",
    "/torch/nn/parallel/",
    "/torch/autograd/",
    "/deepspeed/",
    "/unbroken/training/",
    "/threading.py",
)


class PaceMeter:
    """Measures how long this rank computes in a step, apart from its waits for the others.

    Call `stepped` in the training thread after each step, and `close` at the end.
    """

    def __init__(self, heartbeat: Heartbeat, clock: Clock) -> None:
        self._heartbeat = heartbeat
        self._clock = clock
        self._is_started = False
        self._closing = threading.Event()
        self._num_samples = self._num_own = self._num_steps = 0
        self._step = 0
        self._since_s = 0.0
        self._probe: tuple[torch.Event, torch.Event] | None = None
        self._probes_s: deque[float] = deque(maxlen=3)

    def stepped(
        self, device: torch.device, step: int, total_steps: Callable[[], int | None], write_s: float
    ) -> None:
        """Count a step, and report to the launcher after each window of at least `WINDOW_S`.

        Windows end with a step, so that those of all ranks cover the same work.
        """
        if not self._is_started:
            self._start()
            self._step = step
        self._num_steps += max(1, step - self._step)  # short steps leave out boundaries
        self._step = step
        window_s = self._clock.monotonic() - self._since_s
        if self._num_samples and window_s >= WINDOW_S and self._num_steps >= MIN_STEPS:
            total = total_steps()
            self._report(window_s, device, None if total is None else max(0, total - step), write_s)

    def close(self) -> None:
        """End the thread."""
        self._closing.set()

    def _start(self) -> None:
        self._since_s = self._clock.monotonic()
        self._is_started = True
        self._num_steps = -1
        if launcher := environment(link.LAUNCH_FILE):
            threading.Thread(
                target=self._sample,
                args=(threading.get_ident(), launcher),
                name="unbroken-pace",
                daemon=True,
            ).start()

    def _sample(self, thread_id: int, launcher: str) -> None:
        launch = link.tell(link.Stepped(own_transport()), launcher)
        if launch is None or not launch.has_spares:
            return
        dice = random.Random()  # a fixed period could keep hitting the same part of a step
        while not self._closing.wait(dice.uniform(0, 2 * SAMPLE_S)):
            if self._heartbeat.phase in _STEP_PHASES:
                self._num_own += is_in_model(sys._current_frames().get(thread_id))
                self._num_samples += 1

    def _report(
        self, window_s: float, device: torch.device, steps_left: int | None, write_s: float
    ) -> None:
        if device.type != "cpu":
            # The device may lack memory, timers or autocast. A broken one fails in the next step.
            with contextlib.suppress(RuntimeError, AssertionError):
                self._time_device(device)
        pace = Pace(
            window_s=window_s,
            forward_share=min(1.0, self._num_own / self._num_samples),
            units=max(1, self._heartbeat.num_units),
            probe_s=median_low(self._probes_s or [0.0]),
            left_s=None if steps_left is None else steps_left * window_s / self._num_steps,
            step_s=window_s / self._num_steps,
            write_s=write_s,
        )
        self._since_s = self._clock.monotonic()
        self._num_samples = 0
        self._num_own = 0
        self._num_steps = 0
        # Training must not wait for the launcher's answer, because its host may be the slow one.
        threading.Thread(
            target=link.tell, args=(link.Paced(int(environment("RANK", "0")), pace),), daemon=True
        ).start()

    def _time_device(self, device: torch.device) -> None:
        """Read the last window's probe, and queue the next. The host never waits for either."""
        probe = self._probe
        self._probe = None
        if probe is not None and probe[1].query():
            self._probes_s.append(probe[0].elapsed_time(probe[1]) / 1000)
        began = torch.Event(device, enable_timing=True)
        ended = torch.Event(device, enable_timing=True)
        with torch.no_grad(), torch.autocast(device.type, enabled=False):
            factor = torch.ones(PROBE_SIZE, PROBE_SIZE, dtype=torch.float32, device=device)
            # Keeps the device busy while the host queues the timed one.
            product = torch.mm(factor, factor)
            began.record()
            torch.mm(factor, factor, out=product)
            ended.record()
        self._probe = began, ended


def is_in_model(frame: FrameType | None) -> bool:
    """Return True if a stack is inside a module's call, and not in the code of an engine that waits
    for other ranks there.
    """
    if frame is None or any(part in frame.f_code.co_filename for part in _WAITING_FILES):
        return False
    while frame is not None and not frame.f_code.co_filename.endswith(_MODULE_FILE):
        frame = frame.f_back
    return frame is not None
