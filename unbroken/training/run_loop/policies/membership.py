"""Form process groups among the ranks that the launcher has not declared lost.

The launcher is the only authority on membership, and names the lost ranks in a `Notice`. A group is
named after that notice, and lost ranks are not part of it, so nothing that they compute or send
later can reach the others. Their commits are fenced by the next generation.

A *view* is the launcher's attempt and the ranks that are lost in it. If rank 2 of 4 dies, the other
three hold a *roll call* under the new view's name: each adds to a counter in a `TCPStore`, and
waits until all have. They then connect as ranks 0 to 2. Once the replacement is ready, any of them
can *admit* it in another roll call, and all four connect.

Requests to a store run in a background thread, because they block for minutes if its node or a
member has just died.
"""

from __future__ import annotations

import datetime
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeVar

from msgspec import Struct
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

from unbroken.core.errors import StepLost
from unbroken.core.log import logger
from unbroken.core.order.deal import NO_STATE, Report, View, donors, survivors
from unbroken.core.ports import SystemNonces, environment, set_environment
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed, renew_world
from unbroken.training.session.causes import Identity
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Owed
from unbroken.worker.link import REPLACED_VARIABLE, Notice
from unbroken.worker.restarting import StoreThread
from unbroken.worker.start_reason import attempt

T = TypeVar("T")
Address = tuple[str, int]

POLLS_PER_S = 20_000
"""The limit on the store requests of all waiting ranks together."""

MIN_POLL_S, MAX_POLL_S = 0.0005, 0.01
REPLICA_EXIT_S = 5.0
"""How long survivors wait for the notice that the other ranks of a broken replica have exited."""

_ADMIT = 1 << 32
"""In a roll call each member adds 1 to a counter in the store, and also this to admit the
replacements. The low 32 bits then count the members, and the others the requests to admit.
"""


class Member(Struct, frozen=True, array_like=True):
    """What each rank tells a new group. A replacement has only its report."""

    report: Report
    owed: Owed = Owed()
    identity: Identity = Identity("", "", {})


class Group(NamedTuple):
    """What the members have told each other.

    `donors` maps each rank that lacks the newest state to the one that sends it.
    """

    reports: list[Report]
    donors: dict[int, int]
    joined: list[int]  # the launcher's ranks of the replacements
    owed: Owed
    identity: Identity


class Membership:
    """This rank's view of who takes part in training.

    Attributes:
        view: The membership of the newest group.
        rank, world_size: As the launcher has assigned them. They never change.
        replica_size: The number of consecutive ranks that hold one copy of the model.
        store: The store in which the newest group has met, under a prefix of its own.
        group: The result of the newest `meet`.
        connected_s: When the newest group had connected.
    """

    group: Group

    def __init__(self, context: RunContext, replica_size: int) -> None:
        self.view = View(attempt())
        self.rank = int(environment("RANK"))
        self.world_size = int(environment("WORLD_SIZE"))
        self.replica_size = replica_size
        self.store: Any = None
        self.connected_s = 0.0
        self._context = context
        self._is_outside = bool(environment(REPLACED_VARIABLE))  # a replacement, not yet admitted
        self._notice: Notice | None = None
        self._changed = threading.Condition()
        self._address = _master({})
        self._round = 0
        self._lookup: tuple[View, Future[Any]] | None = None

    @property
    def ranks(self) -> list[int]:
        """The launcher's ranks of the members, in group order."""
        return survivors(self.world_size, self.view.lost, self.replica_size)

    @property
    def has_news(self) -> bool:
        """True if a member of the newest group has been lost."""
        return (
            self._notice is not None
            and self.view.after(self._notice.attempt, self._notice.lost) != self.view
        )

    def on_notice(self, notice: Notice) -> None:
        """Interrupt the current group if it contains a lost rank.

        Called in the launcher link's thread.
        """
        if self.rank not in survivors(self.world_size, notice.lost, self.replica_size):
            logger.info(f"rank {self.rank} exits, because its replica has lost a rank")
            os._exit(1)  # FSDP2's own collectives cannot be interrupted
        with self._changed:
            exchange = self._context.exchange
            view = self.view
            self._notice = notice
            self._changed.notify_all()
        self._context.connections.launcher.acknowledge(notice)
        if view.after(notice.attempt, notice.lost) != view:
            exchange.interrupt()

    def has_replacements(self) -> bool:
        """Return True if the replacements of all absent ranks are waiting. Does not block."""
        view, notice = self.view, self._notice
        if not view.lost or notice is None or not notice.is_started or self.has_news:
            return False
        if self._lookup is None or self._lookup[0] != view:
            address = _master(notice.env)
            key = f"{View(view.attempt)}/0"
            size = self.world_size - len(self.ranks)
            # Watch the roll call of the full group, without adding to it, until all replacements
            # have answered.
            self._lookup = view, self._start(lambda: self._count(address, key, 0, size, view))
        return self._lookup[1].done() and self._lookup[1].exception() is None

    def connect(self, *, admit: bool) -> None:
        """Connect the survivors and, if any of them passes `admit`, the replacements that have been
        started.

        The replacements wait in this method until they are admitted.

        Raises:
            ExchangeFailed: Another rank was lost meanwhile. Call again.
            StepLost: The others did not come.
        """
        if self._is_outside:
            self._is_outside = False
            self._connect_all()
            return
        # A notice that arrives while the group forms stops some ranks, and those that are further
        # along would wait for them.
        with self._changed:
            self._changed.wait_for(self._are_replicas_gone, REPLICA_EXIT_S)
            notice = self._notice
        if (
            notice is not None
            and (view := self.view.after(notice.attempt, notice.lost)) != self.view
        ):
            self.view = view
            self._address = notice.store
            self._round = 0
        # The replacements have been started, and no rank of a broken replica has yet to exit.
        are_coming = (
            notice is not None
            and notice.is_started
            and 0 < len(self.view.lost) == self.world_size - len(self.ranks)
        )
        if self._roll_call(1 + _ADMIT * (admit and are_coming)) < _ADMIT:
            self._connect()
            return
        self._wait(lambda: self._notice is not None and self._notice.is_started)
        if self._notice:
            for name, value in self._notice.env.items():
                set_environment(name, value)
        self.view = View(self.view.attempt)
        self._connect_all()

    def meet(self, own: Member) -> None:
        """Compare what the connected ranks have applied and computed.

        Raises StepLost if their states cannot be combined.
        """
        members: list[Member] = self._context.exchange.share(own, Member)
        reports = [member.report for member in members]
        try:
            sources = donors(reports, self.replica_size)
        except ValueError as error:
            raise StepLost(f"the survivors cannot continue: {error}") from error
        current = [member for rank, member in enumerate(members) if rank not in sources]
        joined = [
            rank
            for rank, report in zip(self.ranks, reports, strict=True)
            if report.step == NO_STATE
        ]
        owed = Owed(
            any(member.owed.periodic for member in current),
            any(member.owed.milestone for member in current),
        )
        self.group = Group(reports, sources, joined, owed, current[0].identity)
        if joined:
            renew_world(self._context.exchange, PrefixStore("world", self.store))

    def _connect_all(self) -> None:
        self._address = _master({})
        self._round = 0
        self._roll_call(1)
        self._connect()

    def _are_replicas_gone(self) -> bool:
        """Return True if the launcher has declared all ranks of the broken replicas lost."""
        lost = (
            self.view
            if self._notice is None
            else self.view.after(self._notice.attempt, self._notice.lost)
        ).lost
        return (
            len(lost) + len(survivors(self.world_size, lost, self.replica_size)) == self.world_size
        )

    def _roll_call(self, amount: int) -> int:
        """Add to a counter in the store, and return its value once all members have added to it."""
        address = self._address
        view = self.view
        size = len(self.ranks)
        key = f"{view}/{self._round}"
        self._round = self._round + 1
        self.store, total = self._result(
            self._start(lambda: self._count(address, key, amount, size, view))
        )
        return total

    def _count(
        self, address: Address, key: str, amount: int, size: int, view: View
    ) -> tuple[Any, int]:
        clock = self._context.settings.clock
        timeout = datetime.timedelta(seconds=self._context.collective_timeout_s)
        store = PrefixStore(f"unbroken/regroup/{key}", TCPStore(*address, timeout=timeout))
        total, began_s = store.add("count", amount), clock.monotonic()
        while total % _ADMIT < size:
            if self.view != view:
                raise ExchangeFailed("the ranks have changed")
            backoff_s = min(MIN_POLL_S + (clock.monotonic() - began_s) / 100, MAX_POLL_S)
            clock.sleep(max(self.world_size / POLLS_PER_S, backoff_s))
            total = store.add("count", 0)
        return store, total

    def _connect(self) -> None:
        context, ranks = self._context, self.ranks
        exchange = Exchange.among(
            context.settings.device,
            context.collective_timeout_s,
            self.store,
            ranks.index(self.rank),
            len(ranks),
        )
        self._result(self._start(lambda: exchange.connect("group")))
        nonce = SystemNonces().nonce()
        exchange.token = self._result(self._start(lambda: exchange.share(nonce, str)))[0]
        before = context.exchange
        context.use_group(exchange)
        before.abandon()
        self._wait(lambda: True)  # a notice may have interrupted the previous group instead
        self.connected_s = context.settings.clock.monotonic()

    def _start(self, work: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(work())
            except RuntimeError as error:
                future.set_exception(error)
            with self._changed:
                self._changed.notify_all()

        StoreThread(run, name="unbroken-regroup").start()
        return future

    def _result(self, future: Future[T]) -> T:
        """Wait for background work.

        If it has failed, a member or the store is gone, so wait for the launcher's notice.
        """
        try:
            self._wait(lambda: future.done() and future.exception() is None)
        except StepLost as error:
            raise error from future.exception() if future.done() else None
        return future.result()

    def _wait(self, is_done: Callable[[], bool]) -> None:
        timeout_s = self._context.collective_timeout_s
        with self._changed:
            if not self._changed.wait_for(lambda: self.has_news or is_done(), timeout_s):
                raise StepLost(f"the other ranks did not regroup within {timeout_s:g} s")
        if self.has_news:
            raise ExchangeFailed("another rank was lost")


def _master(changes: dict[str, str]) -> Address:
    host, port = (changes.get(name) or environment(name) for name in ("MASTER_ADDR", "MASTER_PORT"))
    return host, int(port)
