"""The launcher's pool of hot standbys: workers that run the script's set-up ahead of time.

`worker/standby` has their own side.

A single standby replaces one worker while the survivors stay. The standbys of a *group* form the
script's process group in advance, so they are *promoted* to workers all together or not at all. A
standby is *parked* once it has got as far as it can, and waits for its promotion.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Literal, NamedTuple

import msgspec

from unbroken.cluster.pool.forked import END_TIMEOUT_S, ForkedProcess, ForkServer, ServerLost
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.cluster.pool.torchrun import arguments
from unbroken.cluster.without_torchrun import ERROR_FILE
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.core.host.os import descendants, kill_group, process_facts
from unbroken.core.launch.attachment import ATTACHMENT
from unbroken.core.restarts.failures import describe
from unbroken.worker.forkserver.server import Order, Park
from unbroken.worker.link import ATTEMPT_VARIABLE, REPLACED_VARIABLE
from unbroken.worker.standby.parking import Rules

PER_ATTEMPT = ("MASTER_ADDR", "MASTER_PORT", ATTEMPT_VARIABLE, REPLACED_VARIABLE, ROUND_VARIABLE)
PER_NODE = ("RANK", "ROLE_RANK", "GROUP_RANK")
"""No single standby can know the PER_ATTEMPT variables. On a spare, it lacks PER_NODE too."""

PER_START = ("TORCHELASTIC_TIMER_FILE", ROUND_VARIABLE)
"""The variables that not even the standbys of a group can know."""

SINGLE = 0
"""The group number of the single standbys."""

ANSWER_TIMEOUT_S = 2.0
"""A standby answers in a thread, so only native code that holds the GIL delays it."""

MAX_EXITS = 3
MAX_LOG_CHARS = 300


class _Standby(NamedTuple):
    """One hot standby: its process, the pipe for its orders, and what it was started for."""

    process: ForkedProcess
    orders: Connection
    group: int
    slot: int
    order: Order
    rules: Rules


class HotStandbys:
    """The processes of this node's hot standbys: `count` single ones, and those of the groups.

    An `Order` tells a process which worker to become. `server` offers each order to the single
    standbys before it forks a new worker.

    Args:
        command: The arguments of `python -m unbroken.worker`.
        fits_job: True under `--standby hot`. The standbys then take only the memory that the job
            leaves. They have its CPU priority, because a busy job would otherwise never have them.
    """

    def __init__(
        self,
        server: ForkServer,
        count: int,
        command: Sequence[str],
        links: WorkerLinks,
        say: Callable[[str], None],
        *,
        fits_job: bool = False,
    ) -> None:
        self.count = count
        self.fits_job = fits_job
        self._server = server
        self._command = tuple(command)
        self._links = links
        self._say = say
        self._waiting: list[_Standby] = []
        self._num_exits = 0
        self._has_waited = False
        self._has_lacked_room = False
        server.promote = self.promote

    @property
    def has_given_up(self) -> bool:
        """True after too many exits."""
        return self._num_exits >= MAX_EXITS

    @property
    def may_start(self) -> bool:
        """False after too many exits, and while the fork server lacks the imports, which each
        standby would repeat.
        """
        return not self.has_given_up and not self._server.is_learning

    @property
    def is_pending(self) -> bool:
        """True until the first group of `--standby hot` is ready, unless none can start."""
        is_possible = not (self.has_given_up or self._has_lacked_room)
        return self.fits_job and is_possible and not (self._has_waited or self._of_group(SINGLE))

    @property
    def must_fit(self) -> bool:
        """True if there are standbys that may take only the memory that the job leaves."""
        return any(one.rules.spares_device for one in self._waiting)

    @property
    def pids(self) -> list[int]:
        """The standbys and the processes that they have started."""
        return [
            pid for one in self._waiting for pid in (one.process.pid, *descendants(one.process.pid))
        ]

    def is_ready(self) -> bool:
        """Return True if every standby has got as far as it can without being a worker."""
        return all(one.process.pid in self._links.parked for one in self._waiting)

    def is_short(self) -> bool:
        """Return True if `fill` has work."""
        for one in self._of_group(SINGLE):
            if one.process.poll() is not None:
                self._count_exit(f"a hot standby ended with {_describe_end(one)}")
                self._end(one)
        return len(self._of_group(SINGLE)) < self.count and not self.has_given_up

    def fill(
        self, environments: Sequence[Mapping[str, str]], unknown: Collection[str] = PER_ATTEMPT
    ) -> None:
        """Start the missing single standbys, best effort.

        They take the environments of the local ranks from the last to the first.
        """
        with contextlib.suppress(ServerLost):
            for slot in sorted(
                set(range(self.count)) - {one.slot for one in self._of_group(SINGLE)}
            ):
                local = (-1 - slot) % len(environments)
                self._start(
                    SINGLE, slot, local, environments[local], unknown, fits_job=self.fits_job
                )

    def start_group(
        self, number: int, environments: Sequence[Mapping[str, str]], *, is_planned: bool
    ) -> None:
        """Start a standby for each local rank.

        The user has not asked for the standbys of a change that `is_planned`, so those always take
        only the memory that the job leaves.
        """
        self.end_group(SINGLE)
        try:
            for local, env in enumerate(environments):
                self._start(
                    number, local, local, env, PER_START, fits_job=self.fits_job or is_planned
                )
        except ServerLost:
            self.end_group(number)

    def stage_of(self, number: int) -> Literal["started", "waiting", "ended"]:
        """Return how far a group has got on this node.

        It ends with any of its standbys, because the others would wait for that one.
        """
        group = self._of_group(number)
        for one in group:
            if one.process.poll() is not None or process_facts(one.process.pid).state == "T":
                self.end_group(number)
                self._count_exit(f"a hot standby ended with {_describe_end(one)}")
                return "ended"
        if not group:
            return "ended"
        is_waiting = all(one.process.pid in self._links.parked for one in group)
        self._has_waited |= is_waiting
        return "waiting" if is_waiting else "started"

    def promote_member(self, number: int, local: int, order: Order) -> int | None:
        """Make a worker of a group's standby, and return its pid.

        No answer is awaited, because the standby may be busy with its set-up.
        """
        one = next((one for one in self._of_group(number) if one.slot == local), None)
        if one is None:
            return None
        with contextlib.suppress(OSError):  # the pool sees its exit
            one.orders.send_bytes(msgspec.json.encode(order))
        self._release(one)
        self._num_exits = 0
        return one.process.pid

    def promote(self, order: Order) -> int | None:
        """Return the pid of a single standby that has taken the order, or None."""
        # The arguments may contain the local rank.
        fitting = [one for one in self._of_group(SINGLE) if one.order.argv == order.argv]
        for one in sorted(
            fitting, key=lambda one: one.order.env.get("LOCAL_RANK") != order.env.get("LOCAL_RANK")
        ):
            with contextlib.suppress(OSError, EOFError):
                one.orders.send_bytes(msgspec.json.encode(order))
                if one.orders.poll(ANSWER_TIMEOUT_S):
                    if not one.orders.recv_bytes():
                        continue
                    self._release(one)
                    self._num_exits = 0
                    return one.process.pid
            self._end(one)
        return None

    def give_way(self) -> None:
        """End the newest standbys, because host memory is short."""
        self._count_exit("hot standbys are ended, because host memory is short")
        self.end_group(self._waiting[-1].group)

    def free_devices(self) -> None:
        """End the standbys for good, because the job has run out of device memory beside them."""
        if self.must_fit:
            self._num_exits = MAX_EXITS
            self._count_exit("hot standbys are ended, because the job has run out of device memory")
            self.clear()

    def report_no_room(self, need: str) -> None:
        """Say once that there are no standbys."""
        if not self._has_lacked_room:
            self._has_lacked_room = True
            self._say(f"hot standbys need {need}. Until then, a restart repeats the set-up")

    def end_group(self, number: int) -> None:
        """End a group's standbys."""
        self._end(*self._of_group(number))

    def clear(self) -> None:
        """End all standbys."""
        self._end(*self._waiting)

    def _of_group(self, number: int) -> list[_Standby]:
        return [one for one in self._waiting if one.group == number]

    def _start(
        self,
        group: int,
        slot: int,
        local: int,
        environment: Mapping[str, str],
        unknown: Collection[str],
        *,
        fits_job: bool,
    ) -> None:
        """Fork a standby for the local rank `local`. `slot` is its number within its group.

        If its script reads one of the `unknown` variables, it waits there for its promotion.
        """
        env = {
            name: value
            for name, value in environment.items()
            if name not in unknown and name != ERROR_FILE
        }
        # Until the server has forked a worker, as on a spare, a standby logs the imports for it.
        is_first = env.get("LOCAL_RANK") == "0" and not self._server.has_forked
        order = Order(
            argv=arguments(self._command, local),
            env=env,
            import_log=self._server.import_log if is_first else "",
        )
        logs = (f"{self._links.path}.standby-{number}" for number in itertools.count())
        rules = Rules(
            log=next(log for log in logs if all(log != one.rules.log for one in self._waiting)),
            unknown=tuple(unknown),
            is_in_group=group != SINGLE,
            is_guarded=fits_job or ATTACHMENT in env,
            spares_device=fits_job,
            is_quiet=self.fits_job and self._has_waited,
        )
        try:
            pid, orders = self._server.park(Park(order=order, rules=rules))
        except ServerLost:  # the next start of a worker reports it
            self._num_exits = MAX_EXITS
            raise
        self._waiting.append(_Standby(ForkedProcess(pid), orders, group, slot, order, rules))

    def _count_exit(self, text: str) -> None:
        self._num_exits += 1
        self._say(f"{text}; no more are started" if self.has_given_up else text)

    def _release(self, one: _Standby) -> None:
        self._waiting.remove(one)
        self._links.parked.pop(one.process.pid, None)
        one.orders.close()

    def _end(self, *standbys: _Standby) -> None:
        for one in standbys:
            self._release(one)
            kill_group(one.process.pid)
        for one in standbys:
            with contextlib.suppress(Exception):  # init reaps a process that is stuck in the kernel
                one.process.wait(END_TIMEOUT_S)


def _describe_end(one: _Standby) -> str:
    how = describe(one.process.returncode or 0)
    with (
        contextlib.suppress(OSError, IndexError),
        open(f"{one.rules.log}.2", encoding="utf-8", errors="replace") as file,
    ):
        return f"{how} ({file.read().splitlines()[-1][:MAX_LOG_CHARS]})"
    return how
