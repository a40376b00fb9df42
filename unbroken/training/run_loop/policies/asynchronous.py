"""The async and shadow policies: survivors finish the failed step and keep training, and
replacements join between two steps.

Every change of membership is one `Session.regroup`. If rank 2 of 4 dies, it runs once for the three
survivors, and again when the replacement joins. This module repeats it until it succeeds, and then
*deals* the next step: it assigns the units to the remaining ranks (`core.order.deal`). Each rank's
`Report` says which step it has applied, and which units of the next it has finished.

Under `--compensate replay`, the survivors compute the lost rank's units too. Otherwise those are
*dropped*, and the step is journalled as approximated.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from msgspec import structs

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import StepLost
from unbroken.core.journal.events import APPROXIMATED, REGROUPED, Approximated, Regrouped
from unbroken.core.limits import MAX_ATTEMPTS
from unbroken.core.log import logger
from unbroken.core.order.deal import (
    NO_STATE,
    Deal,
    Report,
    approximate_deal,
    recovery_deal,
    shadow_deal,
)
from unbroken.core.ports import environment
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.run_loop.policies.base import FirstAttempt, Policy
from unbroken.training.run_loop.policies.heal import receive_state, send_state
from unbroken.training.run_loop.policies.membership import Member, Membership
from unbroken.training.run_loop.step.update import Finished
from unbroken.training.session.causes import Identity, Met, Regroup
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation, Handover, Owed
from unbroken.training.session.session import Session
from unbroken.worker.link import REPLACED_VARIABLE
from unbroken.worker.replacement_setup import end_setup


@dataclass(frozen=True)
class MembersChange(Regroup):
    """The cause that `Async` passes to `Session.regroup`. It forms the group and sends the state.

    `report` is what this rank has applied and computed. With `admit`, the replacements join too.
    """

    membership: Membership
    report: Report
    admit: bool = False

    @property
    def is_replacement(self) -> bool:
        return self.report.step == NO_STATE

    @property
    def met(self) -> Met:
        group = self.membership.group
        return Met(group.identity, group.owed, has_joiners=bool(group.joined))

    def connect(self) -> None:
        self.membership.connect(admit=self.admit)

    def meet(self, own: tuple[Owed, Identity] | None) -> None:
        self.membership.meet(Member(self.report, *(own or ())))

    def level_state(
        self, context: RunContext, generation: Generation, own: Callable[[], Handover]
    ) -> Generation:
        """Bring the ranks that lack the newest state up to date, each from its donor.

        `own` returns what this rank's checkpointer hands over, which travels with the state.
        """
        rank, donors = context.exchange.rank, self.membership.group.donors
        store, timeout_s = self.membership.store, context.collective_timeout_s
        if rank in donors:
            counters, handover = receive_state(context.live, store, rank, timeout_s=timeout_s)
        else:
            counters, handover = generation.counters, own()
            if receivers := [receiver for receiver, donor in donors.items() if donor == rank]:
                send_state(context.live, counters, handover, store, receivers, timeout_s=timeout_s)
        plan = structs.replace(generation.plan, last_step=0)  # no step is recomputed
        return replace(generation, plan=plan, counters=counters, handover=handover)


class Async(Policy):
    """Continues training on the replicas that have lost no rank.

    A replica is `replica_size` consecutive ranks that together hold one copy of the model.
    """

    def __init__(self, session: Session, replica_size: int) -> None:
        super().__init__(session)
        self._context = session.context
        self._membership = Membership(session.context, replica_size)
        self._failed_step = self._num_failures = 0
        self._failed_s: float | None = None

    @property
    def lacks_ranks(self) -> bool:
        return bool(self._membership.view.lost)

    def has_replacements(self) -> bool:
        return self._context.exchange.rank == 0 and self._membership.has_replacements()

    def open(self) -> FirstAttempt | None:
        self._context.connections.launcher.on_notice = self._membership.on_notice
        end_setup()
        if not environment(REPLACED_VARIABLE):
            self._session.open()
            return None
        firsts: list[FirstAttempt] = []
        self._session.open(
            join=lambda: firsts.append(self._regroup(Report(NO_STATE), None, admit=False))
        )
        return firsts[0]

    def step_failed(self, step: int, attempt: int, error: Exception) -> None:
        self._failed_s = self._context.settings.clock.monotonic()
        self._context.connections.launcher.report("stalled")
        self._count_failure(step, error)

    def regroup(self, report: Report, finished: Finished | None, *, admit: bool) -> FirstAttempt:
        with self._session.heartbeat.within(Phase.VERDICT):
            return self._regroup(report, finished, admit=admit)

    def applied(self, step: int, deal: Deal) -> None:
        if deal.dropped:
            facts: Approximated = {
                "compensation": self.options.compensate,
                "units": list(deal.dropped),
            }
            self._session.journal.add_event(APPROXIMATED.record(step, facts), with_step=True)

    def _regroup(self, report: Report, finished: Finished | None, *, admit: bool) -> FirstAttempt:
        """Form a new group, and start over whenever another rank is lost meanwhile."""
        session, began_s = self._session, self._failed_s or self._context.settings.clock.monotonic()
        while True:
            try:
                session.regroup(MembersChange(self._membership, report, admit))
                break
            except ExchangeFailed as error:
                self._context.exchange.abandon()
                self._count_failure(report.step + 1, error)
            # This rank may have received a newer state before the failure, which voids its report.
            if session.has_state and session.counters.step != report.step:
                report, finished = Report(session.counters.step), None
            admit = False
        if report.step == NO_STATE:  # a replacement's wait to be admitted is no outage
            began_s = self._membership.connected_s
        group = self._membership.group
        first = self._deal_first(group.reports, finished)
        num_kept = (
            sum(len(group.reports[rank].finished) for rank in first.deal.kept) if first.deal else 0
        )
        self._announce(group.joined, num_kept, began_s)
        self._failed_s = None
        self._context.connections.launcher.report("stays")
        return first

    def _deal_first(self, reports: list[Report], finished: Finished | None) -> FirstAttempt:
        replay = self.options.compensate == "replay"
        num_units = self._context.settings.num_units
        replica_size = self._membership.replica_size
        if replica_size > 1:
            return FirstAttempt(
                None if replay else approximate_deal(reports, num_units, replica_size)
            )
        deal = recovery_deal(reports, num_units, replay=replay)
        return FirstAttempt(deal, finished if self._context.exchange.rank in deal.kept else None)

    def _count_failure(self, step: int, error: Exception) -> None:
        self._num_failures = self._num_failures + 1 if self._failed_step == step else 1
        self._failed_step = step
        # The loss of each rank may make the step fail once more.
        if self._num_failures >= MAX_ATTEMPTS + self._membership.world_size:
            raise StepLost(f"step {step} has failed {self._num_failures} times: {error}") from error

    def _announce(self, joined: list[int], num_kept: int, began_s: float) -> None:
        ranks = self._membership.ranks
        world_size = self._membership.world_size
        step = self._session.counters.step + 1
        absent = sorted(set(range(world_size)) - set(ranks))
        at = {"begin": began_s, "end": self._context.settings.clock.monotonic()}
        facts: Regrouped = {"absent": absent, "joined": joined, "kept_units": num_kept}
        self._session.journal.add_event(REGROUPED.record(step, facts, at=at), with_step=True)
        if self._context.exchange.rank == 0 and (absent or joined):
            which = (
                f"rank{'s' * (len(joined or absent) > 1)} {', '.join(map(str, joined or absent))}"
            )
            logger.info(
                f"{which} {'joined' if joined else 'lost'}: step {step} continues on {len(ranks)} "
                f"of {world_size} ranks"
            )


class Shadow(Async):
    """As `Async`, but the last `shadows` replicas contribute no units, so the loss of that many
    does not slow training down.

    In each step a shadow *mirrors* another replica: it computes the same units. It also applies
    every update. If it has mirrored the lost rank in the failed step, its unsharded gradients
    replace the lost ones.
    """

    def deal(self, step: int, regular: Deal) -> Deal:
        replica_size = self._membership.replica_size
        primaries = self._membership.world_size - self.options.shadows * replica_size
        return shadow_deal(
            step, self._context.settings.num_units, len(regular.units), primaries, replica_size
        )
