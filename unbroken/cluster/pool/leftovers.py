"""End what killed workers have left behind, and track what they still hold, so that
`launcher/release.py` can delay the restart.

A process with a GPU may take minutes to exit, while the driver unpins its host memory. Its forked
children share its device files, and the driver may keep the memory even after all are gone.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any

from unbroken.core.host.os import descendants, pidfd, processes_with, signal_process, wait_any
from unbroken.core.ports import Clock
from unbroken.core.readable.amounts import size
from unbroken.worker.link import Occupied

ANSWER_S = 5.0
"""A driver that does not report its memory within this time is not asked again."""

GONE_WITHIN_S = 5.0
"""A killed process that survives this long is left to the caller."""


class Leftovers:
    """The killed processes that have not exited, and the devices that lack room for their rank."""

    def __init__(self) -> None:
        self._processes: dict[int, int] = {}
        """A pidfd for each, by pid."""
        self._needs: Counter[str] = Counter()

    @property
    def fds(self) -> list[int]:
        """Each becomes readable when a process exits."""
        return list(self._processes.values())

    def add(self, pids: Iterable[int]) -> None:
        """Watch these killed processes."""
        for pid in set(pids) - self._processes.keys():
            with contextlib.suppress(ProcessLookupError):
                self._processes[pid] = pidfd(pid)

    def expect(self, devices: Iterable[Occupied]) -> None:
        """Watch the devices until they have room for what these ranks had.

        Other programs and standbys may keep the rest.
        """
        for one in devices:
            if one.device:
                self._needs[one.device] += one.reserved_bytes

    def processes(self) -> list[int]:
        """Return the processes that have not exited."""
        exited = wait_any(self.fds, 0)
        for pid in [pid for pid, fd in self._processes.items() if fd in exited]:
            os.close(self._processes.pop(pid))
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        return sorted(self._processes)

    def describe(self) -> str:
        """Name one thing that is still held, or return "" if there is none."""
        if pids := self.processes():
            return f"process {pids[0]} was killed, and has not exited yet"
        free = free_device_bytes(list(self._needs)) if self._needs else {}
        self._needs = Counter(
            {name: need for name, need in self._needs.items() if free.get(name, need) < need}
        )
        for name, need in self._needs.items():
            return f"GPU-{name} has {size(free[name])} free, and its rank had {size(need)}"
        return ""

    def clear(self) -> None:
        """Stop watching."""
        while self._processes:
            os.close(self._processes.popitem()[1])
        self._needs.clear()


def free_device_bytes(uuids: list[str]) -> dict[str, int]:
    """Return the free memory of those devices that NVML knows."""
    return {uuid: memory.free for uuid, memory in device_memory(uuids).items()}


def device_memory(uuids: list[str]) -> dict[str, Any]:
    """Return the `free` and `total` bytes of those devices that NVML knows."""
    found: dict[str, Any] = {}

    def ask() -> None:
        import pynvml

        with contextlib.suppress(pynvml.NVMLError), contextlib.ExitStack() as stack:
            pynvml.nvmlInit()
            stack.callback(pynvml.nvmlShutdown)
            for uuid in uuids:
                with contextlib.suppress(pynvml.NVMLError):  # as for a MIG instance, or a lost GPU
                    handle = pynvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid}")
                    found[uuid] = pynvml.nvmlDeviceGetMemoryInfo(handle)

    # The calls may hang on a broken GPU.
    thread = threading.Thread(target=ask, name="unbroken-nvml", daemon=True)
    thread.start()
    thread.join(ANSWER_S)
    return dict(found)


def end_strays(mark: str, spared: Collection[int], clock: Clock, below: int = 0) -> list[int]:
    """Kill every process with `mark` ("NAME=value") in its environment and wait for them.

    With `below`, only the descendants of that process. Returns the pids that did not exit.

    Processes in a worker's group are killed with it. The others have lost their parent, so they are
    found by this entry, which names the launch. The node agent lacks it, because it must survive.
    """
    deadline_s = clock.monotonic() + GONE_WITHIN_S
    while True:
        living = {}
        family = descendants(below) if below else None
        for pid, fd in processes_with(mark):
            if pid in spared or (family is not None and pid not in family):
                os.close(fd)
                continue
            living[pid] = fd
            signal_process(pid, fd, signal.SIGKILL)
        alive = wait_for_exits(living.values(), deadline_s - clock.monotonic(), clock)
        for fd in living.values():
            os.close(fd)
        if alive or not living:
            return [pid for pid, fd in living.items() if fd in alive]


def wait_for_exits(pidfds: Iterable[int], timeout_s: float, clock: Clock) -> set[int]:
    """Wait until these processes have exited.

    Returns the descriptors of those that are alive after the timeout.
    """
    alive, deadline_s = set(pidfds), clock.monotonic() + timeout_s
    while alive and (left_s := deadline_s - clock.monotonic()) > 0:
        alive.difference_update(wait_any(sorted(alive), left_s))
    return alive
