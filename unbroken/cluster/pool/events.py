"""The events of `--event-log-handler`, with the names and fields that torchrun gives them."""

from __future__ import annotations

import json
import os
import socket
from functools import cached_property
from typing import TYPE_CHECKING, Any

from unbroken.cluster.pool.torchrun import Assignment
from unbroken.compat.torchrun import LaunchConfig, newer_option
from unbroken.core.ports import Clock

if TYPE_CHECKING:
    from torch.distributed.elastic.timer.file_based_local_timer import FileTimerRequest

_STATUS = "torchelastic.worker.status"


class Events:
    """Records the events of one launcher, which torchrun calls an agent.

    Attributes:
        restarts: The number of the newest round.
    """

    def __init__(self, config: LaunchConfig, python: str, clock: Clock) -> None:
        self.restarts = 0
        self._config = config
        self._handler = newer_option(config, "event_log_handler")
        self._entry_point = os.path.basename(python)
        self._clock = clock
        self._assignment: Assignment | None = None
        self._began_s = self._idle_since_s = clock.monotonic()

    def stopped(self) -> None:
        """Note that the wait for the next round begins."""
        self._idle_since_s = self._clock.monotonic()

    def assigned(self, assignment: Assignment) -> None:
        """Record that the wait has ended, and that this node has ranks."""
        self._assignment = assignment
        self.restarts = assignment.round
        self.launcher(
            "RENDEZVOUS", duration_ms=1000 * (self._clock.monotonic() - self._idle_since_s)
        )
        self.launcher("ASSIGN_WORKER_RANKS", duration_ms=0.0)

    def launcher(self, state: str, **fields: Any) -> None:
        """Record the state of this launcher."""
        self._record(f"{_STATUS}.{state}", "AGENT", self._about_group(), state=state, **fields)

    def worker(
        self, state: str, local: int, pid: int, code: int | None = None, error_file: str = ""
    ) -> None:
        """Record the state of a worker. Only one that has failed has a `code`."""
        if self._handler == "null":
            return
        assignment = self._assignment
        assert assignment is not None, "a worker has a rank"
        details = {
            "local_rank": local,
            "role_rank": assignment.role_rank + local,
            "role_world_size": assignment.role_size,
            "exit_code": code,
            "worker_pid": None if code is None else pid,
        }
        listed = {name: [value] for name, value in details.items()}  # torchrun wraps each in a list
        fields = {"state": state, "global_rank": assignment.ranks[local], "worker_id": str(pid)}
        raw_error = None if code is None else _raw_error(local, pid, code, error_file)
        self._record(
            f"{_STATUS}.{state}",
            "WORKER",
            self._about_group() | listed,
            raw_error=raw_error,
            **fields,
        )

    def timer(self, name: str, request: FileTimerRequest | None) -> None:
        """Record an event of TorchElastic's file timers."""
        details = {"watchdog_event": name}
        if request is not None:
            details |= {
                field: str(getattr(request, field))
                for field in ("worker_pid", "scope_id", "expiration_time", "signal")
            }
        self._record(name, "AGENT", details, state="RUNNING")

    @cached_property
    def _hostname(self) -> str:
        return socket.getfqdn(socket.gethostname())

    def _about_group(self) -> dict[str, Any]:
        return {
            "group_world_size": self._assignment and self._assignment.num_nodes,
            "entry_point": self._entry_point,
        }

    def _record(self, name: str, source: str, details: dict[str, Any], **fields: Any) -> None:
        if self._handler == "null":  # the import is slow, and so may be the host name's lookup
            return
        from torch.distributed.elastic.events import record
        from torch.distributed.elastic.events.api import Event, EventSource

        config = self._config
        common: dict[str, Any] = {
            "run_id": config.run_id,
            "group_rank": self._assignment and self._assignment.index,
            "role": config.role,
            "hostname": self._hostname,
            "total_run_time": int(self._clock.monotonic() - self._began_s),
            "rdzv_backend": config.rdzv_backend,
            "metadata": json.dumps(details),
            "agent_restarts": self.restarts,
        }
        absent = dict.fromkeys(("global_rank", "worker_id", "raw_error", "duration_ms"))
        record(Event(name, EventSource[source], metadata=common | absent | fields), self._handler)


def _raw_error(local: int, pid: int, code: int, error_file: str) -> str:
    """Read the file here, because `ProcessFailure` raises if it is torn."""
    from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

    try:
        with open(error_file, encoding="utf-8") as file:
            return json.dumps(json.load(file))
    except (OSError, ValueError):
        return json.dumps(ProcessFailure(local, pid, code, "").error_file_data)
