"""Look at the actors that a controller depends on: whether they live, compute, and where they are.

They are on this node, so none of that needs an answer from an actor that may be stuck.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ray

from unbroken.core.limits import DUMP_WAIT_S
from unbroken.core.os import descendants, is_alive
from unbroken.core.ports import Clock
from unbroken.core.usage import cpu_seconds
from unbroken.diagnosis.stacks import dumped_threads, script_line

_DUMP_SIGNAL = signal.SIGRTMAX - 1
_MAX_NAMED = 4


class Actors:
    """Actors by a name for the user. Their stack dumps go to `folder`."""

    def __init__(self, handles: Mapping[str, Any], folder: Path, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock
        calls = [handle.__ray_call__.remote(_allow_dumps, folder) for handle in handles.values()]
        self._pids: dict[str, int] = dict(zip(handles, ray.get(calls), strict=True))

    def dead(self) -> list[str]:
        return [name for name, pid in self._pids.items() if not is_alive(pid)]

    def cpu_seconds(self) -> dict[str, float]:
        """An inference engine computes in children of its actor."""
        return {
            name: sum(map(cpu_seconds, (pid, *descendants(pid))))
            for name, pid in self._pids.items()
        }

    def places(self, library: str) -> str:
        """Say which actors are in the user's code or, if none is, in that of the library."""
        for pid in self._pids.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, _DUMP_SIGNAL)
        self._clock.sleep(DUMP_WAIT_S)
        in_script, in_library = {}, {}
        for name, pid in self._pids.items():
            for stack in dumped_threads(_dump_file(self._folder, pid).read_text(errors="replace")):
                if any(frame.is_script for frame in stack):
                    in_script[name] = script_line(stack)
                elif any(frame.module.startswith(library) for frame in stack):
                    in_library[name] = script_line(stack)
        named = list((in_script or in_library).items())[:_MAX_NAMED]
        return ", ".join(f"{name} is at {line}" for name, line in named)


def _allow_dumps(actor: object, folder: Path) -> int:
    """Runs in the actor."""
    dump = os.open(_dump_file(folder, os.getpid()), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    faulthandler.register(_DUMP_SIGNAL, dump)
    return os.getpid()


def _dump_file(folder: Path, pid: int) -> Path:
    return folder / f"actor-{pid}.stacks"
