"""The launcher's end of the placeholders (`worker/attach/placeholder.py`).

If an attached shell script runs `python train.py`, the process that the shell waits for is a
*placeholder*, and its child runs the program. When the child ends, the placeholder waits for an
*order*: to run the program again, or to end as the child has.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from queue import SimpleQueue

from unbroken.cluster.attached.events import Ending, ProgramStarted, RankStarted, Said
from unbroken.cluster.attached.service import AttachedCommand
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.core.ports import environment
from unbroken.worker.attached_link import (
    Answer,
    Exited,
    MayTrain,
    Request,
    Starting,
    Training,
    TrainingEnded,
)
from unbroken.worker.head_start import is_launcher
from unbroken.worker.job_files.classify import Kind, is_of_kind

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
_SIZE_VARIABLES = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")


@dataclass(eq=False)
class _Placeholder:
    """One program's placeholder. `exited` is its request that waits for an answer.

    `orders` carries that answer: the one for a restart, or an `Ending`.
    """

    variables: Mapping[str, str]
    exited: Exited | None = None
    orders: SimpleQueue[Answer | Ending] = field(default_factory=SimpleQueue)


class Placeholders:
    """Turns the placeholders' requests into events, and keeps each waiting for its order."""

    def __init__(self, links: WorkerLinks, service: AttachedCommand) -> None:
        self._links = links
        self._service = service
        self._by_pid: dict[int, _Placeholder] = {}

    def answer(self, pid: int, request: Request) -> Answer:
        """Serve a request, in the thread of its connection."""
        match request:
            case Starting() if _is_one_of_several_ranks(request.variables):
                self._links.apply(RankStarted(request.placeholder))
                return Answer()
            case Starting(argv=[script, *_]):
                self._by_pid[pid] = _Placeholder(request.variables)
                # A script may kill its server on purpose, as with `fuser -k`.
                is_repeatable = not request.is_in_background and _can_repeat_streams(
                    pid, self._links.state.command.pid
                )
                started = ProgramStarted(
                    pid, script, request.placeholder, is_launcher(script), is_repeatable
                )
                self._links.apply(started)
                self._service.answer(pid, request)
                return Answer(variables={})
            case Exited():
                return self._await_order(request)
            case MayTrain():
                self._links.apply(Said(pid, request))
                return Answer()
            case Training() | TrainingEnded():
                self._links.apply(Said(pid, request))
        return self._service.answer(pid, request)

    def _await_order(self, exited: Exited) -> Answer:
        placeholder = self._by_pid.get(exited.placeholder)
        if placeholder is None:
            return Answer()
        placeholder.exited = exited
        self._links.wake()
        order = placeholder.orders.get()
        if isinstance(order, Ending):
            self._service.program_ended(exited.placeholder, order)
            return Answer()
        return order

    def waiting(self) -> dict[int, Exited]:
        """Return the requests that wait for an order, by the placeholder's pid."""
        return {pid: one.exited for pid, one in self._by_pid.copy().items() if one.exited}

    def restart(
        self, pid: int, ours: Mapping[str, str], first: Mapping[str, str], *, is_preparation: bool
    ) -> None:
        """Start a program again with `ours` in place of the command's `first` variables.

        What the script has set for this program, such as its device, stays.
        """
        placeholder = self._by_pid[pid]
        untouched = [name for name in ours if placeholder.variables.get(name) == first.get(name)]
        placeholder.exited = None
        variables = {name: ours[name] for name in untouched}
        placeholder.orders.put(Answer(variables=variables, is_preparation=is_preparation))

    def release(self, pid: int, ending: Ending) -> None:
        """Let the parent of a program that has ended go on."""
        if (placeholder := self._by_pid.pop(pid, None)) is not None:
            placeholder.orders.put(ending)


def _can_repeat_streams(pid: int, command: int) -> bool:
    """Return False if a program's standard streams may carry data, as in `> data.txt` or a pipe."""
    with contextlib.suppress(OSError):
        source, target = (os.readlink(f"/proc/{pid}/fd/{fd}") for fd in (0, 1))
        usual = [os.devnull, *(os.readlink(f"/proc/{command}/fd/{fd}") for fd in (0, 1, 2))]
        is_log = target in usual or is_of_kind(target, Kind.LOG)
        return pid != command and is_log and (source in usual or os.path.isfile(source))
    return False


def _is_one_of_several_ranks(variables: Mapping[str, str]) -> bool:
    """Ranks that the command has started by itself can only restart together, with their parent."""
    has_peers = any(variables.get(name, "1") != "1" for name in _SIZE_VARIABLES)
    return has_peers and any(
        variables.get(name, "") != environment(name) for name in _RANK_VARIABLES
    )
