"""Let a standby enter a collective only once all its peers have arrived there.

A peer may wait for days at an earlier line, as rank 0 does before it starts a tracker. The
collective would time out, and NCCL's kernel would spin on the job's device until then.

A barrier also orders the ranks' files, so the standbys exchange the paths that they have made.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.compat.kernels import Interception, operators_of
from unbroken.core.patches import Patch
from unbroken.core.ports import environment
from unbroken.worker.standby.parking import Parking

MIN_POLL_S = 0.001
MAX_POLL_S = 5.0
REPORT_AFTER_S = 20.0

_HAS_PATHS = 1 << 32
"""Is added to the count of arrivals, so that a meeting without paths takes no further request."""

_POINT_TO_POINT = ("send", "recv_", "recv_any_source_")


class Record(Protocol):
    """What the gate needs of a `LaunchRecord`."""

    def before_collective(self) -> list[str]: ...

    def show(self, paths: set[str]) -> None: ...


class CollectiveGate:
    """Counts the arrivals in the standbys' store, until the promotion."""

    def __init__(self, parking: Parking, find_record: Callable[[], Record | None]) -> None:
        self._find_record = find_record
        self._parking = parking
        self._num_calls: Counter[str] = Counter()
        self._kernels = Interception("c10d", operators_of("c10d"))
        self._kernels.switch(self._collective)
        parking.after_set_up.callback(self._kernels.switch, None)
        create = c10d._new_process_group_helper

        @functools.wraps(create)
        def create_together(
            size: int, rank: int | None, ranks: list[int], *args: Any, **kwargs: Any
        ) -> Any:
            if rank is not None:
                self._meet(f"new-{hash(tuple(ranks))}", size)
            return create(size, rank, ranks, *args, **kwargs)

        parking.after_set_up.enter_context(Patch(c10d, _new_process_group_helper=create_together))

    @functools.cached_property
    def _store(self) -> Any:
        return dist.TCPStore(  # type: ignore[attr-defined]
            environment("MASTER_ADDR"), int(environment("MASTER_PORT")), wait_for_workers=False
        )

    def _collective(self, name: str, arguments: dict[str, Any], compute: Callable[[], Any]) -> Any:
        if name in _POINT_TO_POINT:
            self._parking.wait("before it sends to or receives from another rank")
        elif "process_group" in arguments:
            group = c10d.ProcessGroup.unbox(arguments["process_group"])
            self._meet(group.group_name, group.size())
        return compute()

    def _meet(self, group: str, size: int) -> None:
        if size < 2:
            return
        record = self._find_record()
        own = [] if record is None else record.before_collective()
        if not self._parking.is_promoted.is_set():
            self._num_calls[group] += 1
            paths = self._gather(f"unbroken/standbys/{group}/{self._num_calls[group]}", size, own)
            if record is not None:
                record.show(paths)
        if record is not None and self._parking.is_promoted.is_set():
            record.before_collective()

    def _gather(self, key: str, size: int, paths: list[str]) -> set[str]:
        """Wait for all ranks or for the promotion, and return the paths that have arrived."""
        if paths:
            self._store.append(f"{key}/paths", "".join(f"{path}\n" for path in paths))
        count = self._store.add(key, 1 + _HAS_PATHS if paths else 1)
        waited_s = 0.0
        while count % _HAS_PATHS < size and not self._parking.is_promoted.is_set():
            pause_s = min(max(MIN_POLL_S, waited_s / 10), MAX_POLL_S)
            self._parking.is_promoted.wait(pause_s)
            waited_s += pause_s
            if waited_s > REPORT_AFTER_S:
                self._parking.settle("for the other standbys")
            count = self._store.add(key, 0)
        if count < _HAS_PATHS:
            return set()
        return set(self._store.get(f"{key}/paths").decode().splitlines())
