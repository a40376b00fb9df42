"""Let a standby enter a collective only once all its peers have arrived there.

A peer may wait for days at an earlier line, as rank 0 does before it starts a tracker. The
collective would time out, and NCCL's kernel would spin on the job's device until then.

A barrier also orders the ranks' files, so the standbys exchange the paths that they have made.
Like a worker, each standby learns the paths of its own node and of the job's first ranks
(`MAX_RANKS_READ`), even if those ranks are not in the collective's group.
"""

from __future__ import annotations

import functools
import os
from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.compat.kernels import Interception, operators_of
from unbroken.core.limits import MAX_RANKS_READ
from unbroken.core.ports import environment
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.standby.parking import Parking

MIN_POLL_S = 0.001
MAX_POLL_S = 5.0
REPORT_AFTER_S = 20.0

_FIRST_RANKS_KEY = "unbroken/paths/first"
_POINT_TO_POINT = ("send", "recv_", "recv_any_source_")


class Record(Protocol):
    """What the gate needs of a `JobFiles`."""

    def before_collective(self) -> list[str]: ...

    def show(self, paths: set[str]) -> None: ...


class CollectiveGate:
    """Holds each collective of a standby until all its peers have reached it.

    It counts the arrivals in the standbys' store, until the promotion.
    """

    def __init__(self, parking: Parking, find_record: Callable[[], Record | None]) -> None:
        self._find_record = find_record
        self._parking = parking
        self._num_calls: Counter[str] = Counter()
        node_key = f"unbroken/paths/{environment('GROUP_RANK')}"
        is_among_first = int(environment("RANK") or 0) < MAX_RANKS_READ
        self._own_key = _FIRST_RANKS_KEY if is_among_first else node_key
        self._num_paths_read = {_FIRST_RANKS_KEY: 0, node_key: 0}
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

        parking.after_set_up.enter_context(
            Patch(declared.STANDBY_GROUPS, c10d, _new_process_group_helper=create_together)
        )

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
            self._announce(own)
            self._wait_for_peers(f"unbroken/standbys/{group}/{self._num_calls[group]}", size)
            if record is not None:
                record.show(self._announced())
        if record is not None and self._parking.is_promoted.is_set():
            record.before_collective()

    def _announce(self, paths: list[str]) -> None:
        if paths:
            self._store.append(self._own_key, os.fsencode("\0".join(paths) + "\0"))
            self._store.add(f"{self._own_key}/count", len(paths))

    def _announced(self) -> set[str]:
        """Return the paths under each key that has grown since the last call."""
        found: set[str] = set()
        for key, num_read in self._num_paths_read.items():
            count = self._store.add(f"{key}/count", 0)
            if count > num_read:
                found.update(os.fsdecode(self._store.get(key)).split("\0")[:-1])
                self._num_paths_read[key] = count
        return found

    def _wait_for_peers(self, key: str, size: int) -> None:
        """Wait for all ranks or for the promotion."""
        count = self._store.add(key, 1)
        waited_s = 0.0
        while count < size and not self._parking.is_promoted.is_set():
            pause_s = min(max(MIN_POLL_S, waited_s / 10), MAX_POLL_S)
            self._parking.is_promoted.wait(pause_s)
            waited_s += pause_s
            if waited_s > REPORT_AFTER_S:
                self._parking.settle("for the other standbys")
            count = self._store.add(key, 0)
        if waited_s > REPORT_AFTER_S:
            self._parking.go_on()
