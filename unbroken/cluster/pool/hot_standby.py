"""The launcher's pool of hot standbys: workers that have run the script up to its `Run`. Their own side is in `parking`.

On one node they may start as the next round, and form the script's process group in advance. A
store with a dead member's address cannot be reused, so all of them are then promoted or none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import NamedTuple

import msgspec

from unbroken.cluster.pool.forked import END_TIMEOUT_S, ForkedProcess, ForkServer, ServerLost
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.torchrun import ERROR_FILE, Assignment, arguments
from unbroken.core.failures import describe
from unbroken.core.hosts import ROUND_VARIABLE
from unbroken.core.os import descendants, kill_group
from unbroken.worker.forkserver.server import Order, Park
from unbroken.worker.link import ATTEMPT_VARIABLE, REPLACED_VARIABLE

PER_ATTEMPT = ("MASTER_ADDR", "MASTER_PORT", ATTEMPT_VARIABLE, REPLACED_VARIABLE, ROUND_VARIABLE)
PER_NODE = ("RANK", "ROLE_RANK", "GROUP_RANK")
"""Variables that a standby cannot know: on any node, and on a spare."""

ANSWER_TIMEOUT_S = 2.0
"""A standby answers in a thread, so only native code that holds the GIL delays it."""

MAX_EXITS = 3
MAX_LOG_CHARS = 300


class _Standby(NamedTuple):
    process: ForkedProcess
    orders: Connection
    slot: int
    order: Order


class Team(NamedTuple):
    """Standbys that have been started as the next round. They meet at a store of their own, so a script's process group forms early."""

    assignment: Assignment
    store: object


class HotStandbys:
    """Keeps `count` hot standbys, and offers them each order that `server` gets.

    Args:
        command: The arguments of `python -m unbroken.worker`.

    Attributes:
        team: Set if the standbys can only become workers all together.
    """

    def __init__(self, server: ForkServer, count: int, command: Sequence[str], links: WorkerLinks, say: Callable[[str], None]) -> None:
        self._server, self.count, self._command, self._links, self._say = server, count, tuple(command), links, say
        self._log = f"{links.path}.standby"  # takes their output until they are promoted
        self._permanent = count
        self.team: Team | None = None
        self._waiting: list[_Standby] = []
        self._num_exits = 0
        server.promote = self.promote

    @property
    def pids(self) -> list[int]:
        """The standbys and the processes that they have started."""
        return [pid for one in self._waiting for pid in (one.process.pid, *descendants(one.process.pid))]

    def reserve(self, count: int) -> None:
        """Keep at least `count` standbys from now on, and end those that only an earlier call wanted."""
        if (count := max(count, self._permanent)) > self.count:
            self._num_exits = 0
        self.count = count
        for one in [one for one in self._waiting if one.slot >= count]:
            self._end(one)

    def is_ready(self) -> bool:
        """Return True if every standby has got as far as it can without being a worker."""
        return all(one.process.pid in self._links.parked for one in self._waiting)

    def is_short(self) -> bool:
        """Return True if `fill` has work. Reports the standbys that have exited, and gives up if that keeps happening."""
        while one := next((one for one in self._waiting if one.process.poll() is not None), None):
            self._end(one)
            self._num_exits += 1
            then = "no more are started" if self._num_exits >= MAX_EXITS else "another is started"
            self._say(f"a hot standby ended with {describe(one.process.returncode or 0)}{self._last_words(one)}; {then}")
            if self.team is not None:  # the others would wait for it
                self.clear()
        return self.team is None and len(self._waiting) < self.count and self._num_exits < MAX_EXITS

    def start_team(self, environments: Sequence[Mapping[str, str]], team: Team) -> None:
        """Replace all standbys by one for each environment."""
        self.clear()
        self.team = team
        self.fill(environments, ())

    def fill(self, environments: Sequence[Mapping[str, str]], unknown: Collection[str] = PER_ATTEMPT) -> None:
        """Start the missing standbys, best effort. They take the environments of the local ranks from the last to the first."""
        count = self.count if self.team is None else len(environments)
        for slot in sorted(set(range(count)) - {one.slot for one in self._waiting}):
            local = (-1 - slot) % len(environments)
            env = {name: value for name, value in environments[local].items() if name not in unknown and name != ERROR_FILE}
            is_first = env.get("LOCAL_RANK") == "0" and not self._server.has_forked  # no worker has shown this server its imports
            order = Order(argv=arguments(self._command, local), env=env, import_log=self._server.import_log if is_first else "")
            request = Park(order=order, unknown=tuple(unknown), log=f"{self._log}-{slot}")
            try:
                pid, orders = self._server.park(request)
            except ServerLost:  # the next start of a worker reports it
                self._num_exits = MAX_EXITS
                return
            self._waiting.append(_Standby(ForkedProcess(pid), orders, slot, order))

    def promote(self, order: Order) -> int | None:
        """Return the pid of a standby that has taken the order, or None."""
        fitting = [one for one in self._waiting if one.order.argv == order.argv]  # the arguments may contain the local rank
        for one in sorted(fitting, key=lambda one: one.order.env.get("LOCAL_RANK") != order.env.get("LOCAL_RANK")):
            with contextlib.suppress(OSError, EOFError):
                one.orders.send_bytes(msgspec.json.encode(order))
                if one.orders.poll(ANSWER_TIMEOUT_S):
                    if not one.orders.recv_bytes():
                        continue
                    self._waiting.remove(one)
                    one.orders.close()
                    self._num_exits = 0
                    return one.process.pid
            self._end(one)
        return None

    def clear(self) -> None:
        """End all standbys."""
        self.team = None
        for one in list(self._waiting):
            self._end(one)

    def _end(self, one: _Standby) -> None:
        self._waiting.remove(one)
        self._links.parked.discard(one.process.pid)
        one.orders.close()
        kill_group(one.process.pid)
        with contextlib.suppress(Exception):  # init reaps a process that is stuck in the kernel
            one.process.wait(END_TIMEOUT_S)

    def _last_words(self, one: _Standby) -> str:
        with contextlib.suppress(OSError, IndexError), open(f"{self._log}-{one.slot}.2", encoding="utf-8", errors="replace") as file:
            return f" ({file.read().splitlines()[-1][:MAX_LOG_CHARS]})"
        return ""
