"""Launch one of the self-test's scripts, kill a rank from outside, and measure it from
its output.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from pathlib import Path

import msgspec
import psutil

from unbroken.cli.demo.job import TAIL_BYTES, Job
from unbroken.cli.selftest.workload import MARK, Report
from unbroken.cluster.pool.leftovers import Leftovers
from unbroken.core.errors import GaveUp
from unbroken.core.host.os import signal_process
from unbroken.core.readable import progress
from unbroken.worker.link import Occupied

WARM_UP_SHARE = 0.1
KILL_SHARE = 0.6
"""Throughput is measured between these shares of the steps.

Host memory is read at the second, and then a rank is killed.
"""

_NODE = "node"
_REPORT_LINE = re.compile(re.escape(MARK) + rb"(\{[^{}\n]*\})\n")


@dataclass
class Measured:
    """One launch.

    `reports` are in the order of the output, and `host_bytes` is the proportional set size of all
    its processes. `exited_s` and `released_s` are when the killed attempt's workers were gone, and
    when NVML showed their devices as free.
    """

    reports: list[Report] = field(default_factory=list)
    step_s: float = 0.0
    host_bytes: int = 0
    killed_s: float = 0.0
    exited_s: float = 0.0
    released_s: float = 0.0

    @property
    def weights(self) -> dict[int, str]:
        """The digest of each rank's final weights."""
        return {report.rank: report.weights for report in self.reports if report.weights}

    @property
    def sample(self) -> list[float]:
        """Some of rank 0's final weights."""
        return next(one.sample for one in self.reports if one.weights and one.rank == 0)

    @property
    def device_bytes(self) -> int | None:
        """The most memory that was in use on any device after a step."""
        return max(
            (report.device_bytes for report in self.reports if report.device_bytes is not None),
            default=None,
        )

    def steps_of(self, rank: int) -> list[Report]:
        """Return a rank's steps, including repeated ones."""
        return [report for report in self.reports if report.rank == rank and report.step]

    def around_restart(self) -> tuple[Report, Report] | None:
        """Return rank 0's last step before the restart and its first after it, or None if it has
        made none in a new process.
        """
        steps = self.steps_of(0)
        before = [report for report in steps if report.pid == steps[0].pid]
        return (before[-1], steps[len(before)]) if len(before) < len(steps) else None

    def stages(self) -> dict[str, float]:
        """Return the seconds from the kill to the next step, by stage, if the script reports them.

        If rank 0 was started more than once, "start" includes the attempts that have failed.
        """
        if (restart := self.around_restart()) is None:
            return {}
        first = restart[1]
        ends = {"exit": self.exited_s, "release": self.released_s}
        for report in self.reports:
            if report.pid == first.pid and report.stage:
                ends.setdefault(report.stage, report.time_s)
        if "start" not in ends:
            return {}
        ends["first_step"] = first.time_s
        # Polling may see an end only after the next stage has begun.
        times = [*accumulate(reversed([self.killed_s, *ends.values()]), min)][::-1]
        return {name: end - begin for name, (begin, end) in zip(ends, pairwise(times), strict=True)}


class Launch(Job):
    """A command in a new folder, which is its working directory."""

    owner = "the self-test"

    def __init__(self, folder: Path, label: str, steps: int) -> None:
        folder.mkdir()
        super().__init__(folder, (), lambda told: None)
        self._label = label
        self._steps = steps
        self._measured = Measured()

    def measure(
        self, arguments: Sequence[str], variables: Mapping[str, str], *, kills: bool
    ) -> Measured:
        """Run Python with these arguments to its end. Raises GaveUp if it fails or stalls."""
        measured = self._measured
        first, last = (max(1, int(share * self._steps)) for share in (WARM_UP_SHARE, KILL_SHARE))
        progress.begin(f"{self._label}: starting")
        self.spawn(_NODE, arguments, variables, cwd=self.directory)
        self._wait_for_step(last)
        ended_s = {report.step: report.time_s for report in measured.steps_of(0)}
        measured.step_s = (ended_s[last] - ended_s[first]) / (last - first)
        measured.host_bytes = self._read_host_bytes()
        if kills:
            self._clock.sleep(secrets.randbelow(100) / 100 * measured.step_s)
            self._kill_a_rank()
            self._time_release()
        self._wait_for_step(self._steps)
        self.finish()
        return measured

    def output_of(self, arguments: Sequence[str], variables: Mapping[str, str]) -> str:
        """Run Python with these arguments, and return the end of its output, whatever its exit
        code.
        """
        progress.begin(self._label)
        self.spawn(_NODE, arguments, variables, cwd=self.directory)
        with contextlib.suppress(GaveUp):
            self.finish()
        return self.output.read_bytes()[-TAIL_BYTES:].decode(errors="replace").strip()

    def read_progress(self) -> None:
        for line in _REPORT_LINE.findall(self.new_output()):
            report = msgspec.json.decode(line, type=Report)
            self._measured.reports.append(report)
            if report.rank == 0 and report.step:
                self.step = report.step
                progress.begin(f"{self._label}: step {self.step} of {self._steps}")

    def _wait_for_step(self, last: int) -> None:
        """The time limit applies to each step, so a slow device does not fail."""
        while (reached := self.step) < last:
            self.until(f"step {reached + 1}", lambda: self.step != reached)

    def _read_host_bytes(self) -> int:
        total = 0
        for pid, fd in self.processes(_NODE):
            os.close(fd)
            with contextlib.suppress(psutil.Error):
                total += psutil.Process(pid).memory_full_info().pss
        return total

    def _time_release(self) -> None:
        measured, left = self._measured, Leftovers()
        newest = {one.pid: one for one in measured.reports if one.step}

        def is_over(is_held: object) -> bool:
            return not is_held or measured.around_restart() is not None

        self.callback(left.clear)
        left.add(newest)
        left.expect(
            Occupied(one.rank, None, one.device, one.reserved_bytes) for one in newest.values()
        )
        with contextlib.suppress(GaveUp):  # the next wait reports it, unless the job has finished
            self.until("the killed workers' exit", lambda: is_over(left.processes()))
            measured.exited_s = self._clock.monotonic()
            self.until("the release of the devices", lambda: is_over(left.describe()))
            measured.released_s = self._clock.monotonic()

    def _kill_a_rank(self) -> None:
        victim = secrets.choice(
            list({report.rank: report.pid for report in self._measured.reports}.values())
        )
        for pid, fd in self.processes(_NODE):
            if pid == victim:
                self._measured.killed_s = self._clock.monotonic()
                signal_process(pid, fd, signal.SIGKILL)
            os.close(fd)
        if not self._measured.killed_s:
            raise GaveUp("The job ended before a rank could be killed. Raise --steps.")
