"""Notice a deadlock between a collective of unbroken and one of the script.

    rank 0    ... step 30, the script's all-reduce, step 31, unbroken's collective
    rank 1    ... step 30, step 31, unbroken's collective, the script's all-reduce

Each rank waits for the other, in a job that would run without unbroken. torch counts the
collectives of each process group, so this shows in the counts, whichever library has made the
call: rank 1 has begun more of unbroken's collectives than rank 0, and fewer of the script's.

A thread on each rank reads the counts. It uses the store only while they stand still.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import msgspec
from torch.distributed import distributed_c10d as c10d

from unbroken.training.collectives.exchange import Exchange
from unbroken.worker.restarting import StoreThread

LOOK_S = 1.0
NUM_LOOKS = 3
"""So many looks in a row must find the order crossed. The script's collective may be asynchronous,
or in another thread, and then blocks nothing.
"""


class OrderWatch:
    """Calls `on_deadlock` from a thread, on a rank that waits in the script's collective."""

    def __init__(self, exchange: Exchange, on_deadlock: Callable[[], None]) -> None:
        self._exchange = exchange
        self._on_deadlock = on_deadlock
        self._stopped = threading.Event()
        self._thread = StoreThread(self._watch, name="unbroken-order")
        self._thread.start()

    def stop(self) -> None:
        """End the thread. It may be left behind in a call to a store that is lost."""
        self._stopped.set()
        self._thread.join(LOOK_S)

    def _watch(self) -> None:
        before = None
        num_crossed = 0
        with contextlib.suppress(RuntimeError):  # the store is lost, which ends the job
            while num_crossed < NUM_LOOKS:
                if self._stopped.wait(LOOK_S):
                    return
                now = self._exchange.num_begun, _script_counts()
                num_crossed = num_crossed + 1 if now == before and self._is_crossed(*now) else 0
                before = now
            self._on_deadlock()

    def _is_crossed(self, num_begun: int, counts: dict[str, int]) -> bool:
        """Post this rank's counts, and compare them with those of a rank that waits for it."""
        store, token = self._exchange.store, self._exchange.token
        store.set(f"order/{token}/{num_begun}", msgspec.json.encode(counts))
        if not store.check([key := f"order/{token}/{num_begun + 1}"]):
            return False
        theirs = msgspec.json.decode(store.get(key), type=dict[str, int])
        return any(count < counts.get(group, 0) for group, count in theirs.items())


def _script_counts() -> dict[str, int]:
    """Return how many collectives this rank has begun in each of its groups, by their names."""
    groups: list[tuple[Any, str]] = list(c10d._world.pg_names.items())
    counts = {}
    for group, name in groups:
        with contextlib.suppress(RuntimeError):  # the backend does not count
            counts[name] = group._get_sequence_number_for_group()
    return counts
