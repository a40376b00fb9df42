"""Find out whether Ray actors are alive, whether they compute, and which line they are at.

`verl/watch.py` uses this to tell why the actor that runs verl's loop is waiting.

A probe on each of their nodes reads that from the kernel, because an actor may be stuck.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import ray
from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from unbroken.core.host.os import descendants, hostname, is_alive
from unbroken.core.host.usage import cpu_seconds
from unbroken.core.limits import DUMP_WAIT_S
from unbroken.core.ports import SystemClock
from unbroken.diagnosis.stacks import dumped_threads, script_line
from unbroken.integrations.ray.processes import root_error

ANSWER_S = 10.0
"""A node that is silent for longer is left out, until Ray reports that it is lost."""

_DUMP_SIGNAL = signal.SIGRTMAX - 1
_MAX_NAMED = 4


def own_node() -> str:
    return str(ray.get_runtime_context().get_node_id())


def on_node(node: str) -> dict[str, Any]:
    """Return the options of an actor of ours. A call to it fails only if its node is lost."""
    return {
        "num_cpus": 0,
        "scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False),
        "max_restarts": -1,
        "max_task_retries": 3,
    }


class _Process(NamedTuple):
    node: str
    host: str
    pid: int
    dump: str


class Actors:
    """Observes a set of actors. `handles` has them by the name that messages give them."""

    def __init__(self, handles: Mapping[str, Any]) -> None:
        self._handles = handles
        calls = [handle.__ray_call__.remote(_allow_dumps) for handle in handles.values()]
        self._processes: dict[str, _Process] = dict(zip(handles, ray.get(calls), strict=True))
        by_node: dict[str, dict[str, _Process]] = {}
        for name, process in self._processes.items():
            by_node.setdefault(process.node, {})[name] = process
        self._local = _Probe(by_node.pop(own_node(), {}))
        self._probes = {
            node: ray.remote(_Probe).options(**on_node(node)).remote(processes)
            for node, processes in by_node.items()
        }
        self._lost_nodes: set[str] = set()

    def death(self, when: str) -> Exception | None:
        """Describe the first actor that has died."""
        alive = self._ask("alive")
        for name, process in self._processes.items():
            if process.node in self._lost_nodes:
                return RuntimeError(f"{name} has died {when}: its node {process.host} is lost")
            if not alive.get(name, True):
                return self._killed_by_ray(name) or RuntimeError(
                    f"{name} on {process.host} has died {when}"
                )
        return None

    def cpu_seconds(self) -> dict[str, float]:
        return self._ask("cpu_seconds")

    def places(self, library: str) -> str:
        """Say which actors are in the user's code or, if none is, in that of the library."""
        in_script, in_library = {}, {}
        for name, dump in self._ask("dumps").items():
            for stack in dumped_threads(dump):
                if any(frame.is_script for frame in stack):
                    in_script[name] = script_line(stack)
                elif any(frame.module.startswith(library) for frame in stack):
                    in_library[name] = script_line(stack)
        named = list((in_script or in_library).items())[:_MAX_NAMED]
        return ", ".join(f"{name} is at {line}" for name, line in named)

    def _killed_by_ray(self, name: str) -> MemoryError | None:
        try:
            ray.get(self._handles[name].__ray_ready__.remote(), timeout=ANSWER_S)
        except RayError as error:
            if isinstance(cause := root_error(error), MemoryError):
                return cause
        return None

    def _ask(self, method: str) -> dict[str, Any]:
        """Return the answers of all probes, by actor."""
        nodes = {getattr(probe, method).remote(): node for node, probe in self._probes.items()}
        answers: dict[str, Any] = getattr(self._local, method)()
        ready = ray.wait(list(nodes), num_returns=len(nodes), timeout=ANSWER_S)[0] if nodes else ()
        for call in ready:
            try:
                answers |= ray.get(call)
            except (ActorUnschedulableError, ActorDiedError):
                self._lost_nodes.add(nodes[call])
            except RayError:  # Ray may yet reach it again
                continue
        return answers


class _Probe:
    """Reads the state of the actors' processes on one node. On a remote node, it is an actor."""

    def __init__(self, processes: Mapping[str, _Process]) -> None:
        self._processes = processes

    def alive(self) -> dict[str, bool]:
        return {name: is_alive(process.pid) for name, process in self._processes.items()}

    def cpu_seconds(self) -> dict[str, float]:
        """An inference engine computes in children of its actor."""
        return {
            name: sum(map(cpu_seconds, (process.pid, *descendants(process.pid))))
            for name, process in self._processes.items()
        }

    def dumps(self) -> dict[str, str]:
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, _DUMP_SIGNAL)
        SystemClock().sleep(DUMP_WAIT_S)
        found = {}
        for name, process in self._processes.items():
            with contextlib.suppress(OSError):
                found[name] = Path(process.dump).read_text(errors="replace")
        return found


def _allow_dumps(actor: object) -> _Process:
    """Run in an actor: make it dump its stacks at `_DUMP_SIGNAL`, and return its process."""
    dump = tempfile.TemporaryFile()  # noqa: SIM115  (faulthandler keeps it)
    faulthandler.register(_DUMP_SIGNAL, dump)
    return _Process(own_node(), hostname(), os.getpid(), f"/proc/{os.getpid()}/fd/{dump.fileno()}")
