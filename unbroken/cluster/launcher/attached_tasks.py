"""Find out, before any worker starts, whether all tasks of a Slurm step attach the same command to
the same folder.

`task_vote` would find that out too late: a script that expects all its ranks, as Lightning's does,
fails before it opens a run. The tasks meet at a `TCPStore` on the first one, which holds no secret
and no command.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from unbroken.cluster.launcher.task_vote import proof_of_sharing
from unbroken.cluster.leader.mailbox import ERRORS
from unbroken.cluster.leader.roles import serve
from unbroken.cluster.slurm import Step
from unbroken.compat.torchrun import distributed
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import Clock

POLL_S = 0.1

PATIENCE = 4
"""In units of `node_timeout_s`. The tasks start together, but import torch at different speeds."""

_TOGETHER = "together"
_APART = "apart"
_LATE = "late"


class AttachedTasks:
    """One task's part in the decision."""

    def __init__(
        self, step: Step, argv: Sequence[str], directory: str, timeouts: Timeouts, clock: Clock
    ) -> None:
        self._step = step
        self._directory = directory
        self._timeouts = timeouts
        self._clock = clock
        self._command = text_digest(*map(ascii, (directory, *argv)))
        self._patience_s = PATIENCE * timeouts.node_s
        self._deadline_s = clock.monotonic() + self._patience_s

    def are_one_job(self, say: Callable[[str], None]) -> bool:
        """Wait for the other tasks, and return the decision.

        Tasks that cannot reach each other are separate jobs.
        """
        result, problem = _LATE, f"not all tasks answered within {self._patience_s:g} s"
        try:
            result = self._host() if self._step.is_first else self._join()
        except ERRORS as error:
            problem = str(error).partition("\n")[0]
        if result == _LATE:
            fix = (
                f"Pass --nnodes {len(self._step.tasks)} for one job, or --standalone for separate "
                "ones"
            )
            say(f"the Slurm tasks could not compare their run folders ({problem}). {fix}")
        return result == _TOGETHER

    def _host(self) -> str:
        store = distributed().PrefixStore(
            self._step.name, serve(self._step.first_address(), self._step.port(2), self._timeouts)
        )
        with proof_of_sharing(self._directory) as proof:
            store.set("proof", proof)
            store.set("command", self._command)
            result = self._result(store)
        # The store ends with this call.
        self._wait_until(lambda: store.add("informed", 0) == sum(self._step.tasks) - 1)
        return result

    def _join(self) -> str:
        host, port = self._step.first_address(), self._step.port(2)
        # TCPStore would log each attempt.
        if not self._wait_until(lambda: self._is_listening(host, port)):
            return _LATE
        timeout = timedelta(seconds=self._timeouts.node_s)
        store: Any = distributed().PrefixStore(
            self._step.name,
            distributed().TCPStore(host, port, wait_for_workers=False, timeout=timeout),
        )
        is_same = store.get("command").decode() == self._command
        is_shared = os.path.exists(store.get("proof") or b"/")
        if not (is_same and is_shared):
            store.compare_set("result", "", _APART)
        elif store.add("agreed", 1) == sum(self._step.tasks) - 1:
            store.compare_set("result", "", _TOGETHER)
        result = self._result(store)
        with contextlib.suppress(*ERRORS):  # the store may end before it has answered
            store.add("informed", 1)
        return result

    def _result(self, store: Any) -> str:
        self._wait_until(lambda: store.check(["result"]))
        return str(store.compare_set("result", "", _LATE).decode())

    def _is_listening(self, host: str, port: int) -> bool:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((host, port), self._timeouts.suspect_s),
        ):
            return True
        return False

    def _wait_until(self, condition: Callable[[], bool]) -> bool:
        while not condition():
            if self._clock.monotonic() > self._deadline_s:
                return False
            self._clock.sleep(POLL_S)
        return True
