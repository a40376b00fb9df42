"""The async policy: survivors finish the failed step and keep training, and replacements join between two steps.

Every change of membership takes the same path. The ranks connect (`membership`), tell each other what they have applied and computed,
send the newest state to those that lack it (`heal`), and deal the next step (`core.order.deal`).
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct, structs
from torch.distributed import distributed_c10d as c10d

from unbroken.agent.heartbeat import Phase
from unbroken.cluster.control import REPLACED_VARIABLE
from unbroken.cluster.replacement_setup import end_setup
from unbroken.core.errors import StepLost
from unbroken.core.limits import MAX_ATTEMPTS
from unbroken.core.log import logger
from unbroken.core.messages import Plan
from unbroken.core.order.deal import NO_STATE, Deal, Report, approximate_deal, donors, recovery_deal
from unbroken.core.ports import environment
from unbroken.core.records import EventRecord
from unbroken.training.policies.base import FirstAttempt, Policy
from unbroken.training.policies.regrouping import GroupCheckpointer, GroupStartup, Identity, Owed
from unbroken.training.session.heal import receive_state, send_state
from unbroken.training.session.membership import Membership
from unbroken.training.session.session import Session
from unbroken.training.step.exchange import Exchange, ExchangeFailed, renew_world
from unbroken.training.step.update import Finished


class _Member(Struct, frozen=True, array_like=True):
    """What each rank tells a new group. A replacement has only its report."""

    report: Report
    owed: Owed = Owed()
    identity: Identity | None = None


class Async(Policy):
    """Continues with the replicas that are complete. `replica_size` ranks hold one copy of the model."""

    def __init__(self, session: Session, context: GroupStartup, replica_size: int) -> None:
        super().__init__(session, context.policy)
        session.checkpointer_type = GroupCheckpointer
        self._context = context
        self._membership = Membership(context, replica_size)
        self._failures = (0, 0)  # a step, and how often it has failed
        self._failed_s: float | None = None

    @property
    def lacks_ranks(self) -> bool:
        return bool(self._membership.view.lost)

    def has_replacements(self) -> bool:
        return self._context.exchange.rank == 0 and self._membership.has_replacements()

    def open(self) -> FirstAttempt | None:
        self._context.launcher.on_notice = self._membership.on_notice
        end_setup()
        if not environment(REPLACED_VARIABLE):
            self._session.open()
            return None
        firsts: list[FirstAttempt] = []
        self._session.open(join=lambda: firsts.append(self._form_group(self._membership.join, Report(NO_STATE), None)))
        return firsts[0]

    def step_failed(self, step: int, attempt: int, error: Exception) -> None:
        self._failed_s = self._context.clock.monotonic()
        self._context.launcher.report("stalled")
        self._count_failure(step, error)

    def regroup(self, report: Report, finished: Finished | None, *, admit: bool) -> FirstAttempt:
        with self._session.heartbeat.within(Phase.VERDICT):
            return self._form_group(lambda: self._membership.connect(admit=admit), report, finished)

    def applied(self, step: int, deal: Deal) -> None:
        if deal.dropped:
            facts = {"compensation": self.options.compensate, "units": list(deal.dropped)}
            self._checkpointer.record(EventRecord(name="approximated", step=step, facts=facts))

    @property
    def _checkpointer(self) -> GroupCheckpointer:
        assert isinstance(self._session.checkpointer, GroupCheckpointer)
        return self._session.checkpointer

    def _form_group(self, connect: Callable[[], Exchange], report: Report, finished: Finished | None) -> FirstAttempt:
        """Try until a group has survived its own formation."""
        session, began_s = self._session, self._failed_s or self._context.clock.monotonic()
        while True:
            try:
                exchange = connect()
                first = self._enter(exchange, report, finished, began_s if report.step != NO_STATE else self._context.clock.monotonic())
            except ExchangeFailed as error:
                self._context.exchange.abandon()
                self._count_failure(report.step + 1, error)
            else:
                self._failed_s = None
                self._context.report_ready()
                return first
            if hasattr(session, "counters") and session.counters.step != report.step:  # it has received a newer state
                report, finished = Report(session.counters.step), None
            connect = lambda: self._membership.connect(admit=False)  # noqa: E731

    def _enter(self, exchange: Exchange, report: Report, finished: Finished | None, began_s: float) -> FirstAttempt:
        """Bring all members of a new group to the newest step that any has applied, and deal the next one."""
        context, membership, is_new = self._context, self._membership, report.step == NO_STATE
        own = _Member(report) if is_new else _Member(report, self._checkpointer.owed(), context.identity)
        members: list[_Member] = exchange.share(own, _Member)
        reports = [member.report for member in members]
        try:
            sources = donors(reports, membership.replica_size)
        except ValueError as error:
            raise StepLost(f"the survivors cannot continue: {error}") from error
        current = [member for rank, member in enumerate(members) if rank not in sources]
        joined = [rank for rank, one in zip(membership.ranks, reports, strict=True) if one.step == NO_STATE]
        plan = None
        if joined:
            renew_world(exchange, c10d.PrefixStore("world", membership.store))
            assert current[0].identity is not None
            plan = context.join(current[0].identity) if is_new else context.reattach()
        owed = Owed(any(member.owed.periodic for member in current), any(member.owed.milestone for member in current))
        self._continue(plan, sources, owed)
        replay = self.options.compensate == "replay"
        if membership.replica_size == 1:
            deal = recovery_deal(reports, context.num_units, replay=replay)
            first = FirstAttempt(deal, finished if exchange.rank in deal.kept else None)
        else:
            first = FirstAttempt(None if replay else approximate_deal(reports, context.num_units, membership.replica_size))
        num_kept = sum(len(reports[rank].finished) for rank in first.deal.kept) if first.deal else 0
        self._announce(joined, num_kept, began_s)
        return first

    def _continue(self, plan: Plan | None, sources: dict[int, int], owed: Owed) -> None:
        """Send or receive the state, and give the session a checkpointer for the group. `plan` is the generation just opened, if any."""
        session, context, store, rank = self._session, self._context, self._membership.store, self._context.exchange.rank
        if rank in sources:
            counters, handover = receive_state(context, store)
        else:
            counters, handover = session.counters, self._checkpointer.handover()
            if receivers := [receiver for receiver, donor in sources.items() if donor == rank]:
                send_state(context, counters, handover, store, receivers)
        session.regrouped(structs.replace(plan or self._checkpointer.plan, last_step=0), counters, is_new=plan is not None)
        self._checkpointer.take_over(handover, owed, is_attached=plan is not None)

    def _count_failure(self, step: int, error: Exception) -> None:
        self._failures = step, self._failures[1] + 1 if self._failures[0] == step else 1
        if self._failures[1] >= MAX_ATTEMPTS + self._membership.world_size:  # each lost rank may fail it once
            raise StepLost(f"step {step} has failed {self._failures[1]} times: {error}") from error

    def _announce(self, joined: list[int], num_kept: int, began_s: float) -> None:
        ranks, world_size, step = self._membership.ranks, self._membership.world_size, self._session.counters.step + 1
        absent = sorted(set(range(world_size)) - set(ranks))
        at, facts = {"begin": began_s, "end": self._context.clock.monotonic()}, {"absent": absent, "joined": joined, "kept_units": num_kept}
        self._checkpointer.record(EventRecord(name="regrouped", step=step, at=at, facts=facts))
        if self._context.exchange.rank == 0 and (absent or joined):
            which = f"rank{'s' * (len(joined or absent) > 1)} {', '.join(map(str, joined or absent))}"
            logger.info(f"{which} {'joined' if joined else 'lost'}: step {step} continues on {len(ranks)} of {world_size} ranks")
