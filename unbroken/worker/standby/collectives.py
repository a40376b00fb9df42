"""Let a standby enter a collective only once all its peers have arrived there.

A peer may wait for days at an earlier line, as rank 0 does before it starts a tracker. The
collective would time out, and NCCL's kernel would spin on the job's device until then.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.compat.kernels import Interception, operators_of
from unbroken.core.patches import Patch
from unbroken.core.ports import environment
from unbroken.worker.standby.parking import Parking

MIN_POLL_S = 0.001
MAX_POLL_S = 5.0
REPORT_AFTER_S = 20.0

_POINT_TO_POINT = ("send", "recv_", "recv_any_source_")


class CollectiveGate:
    """Counts the arrivals in the standbys' store, until the promotion."""

    def __init__(self, parking: Parking) -> None:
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
        is_promoted = self._parking.is_promoted
        if size < 2 or is_promoted.is_set():
            return
        self._num_calls[group] += 1
        key = f"unbroken/standbys/{group}/{self._num_calls[group]}"
        num_arrived = self._store.add(key, 1)
        waited_s = 0.0
        while num_arrived < size:
            pause_s = min(max(MIN_POLL_S, waited_s / 10), MAX_POLL_S)
            if is_promoted.wait(pause_s):
                return
            waited_s += pause_s
            if waited_s > REPORT_AFTER_S:
                self._parking.settle("for the other standbys")
            num_arrived = self._store.add(key, 0)
