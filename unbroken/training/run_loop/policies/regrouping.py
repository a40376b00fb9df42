"""The recovery in which ranks leave or join while the job keeps training.

If rank 2 of 4 dies, it runs once for the three survivors, and again when the replacement joins.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from msgspec import structs

from unbroken.core.order.deal import NO_STATE, Report
from unbroken.training.run_loop.policies.heal import receive_state, send_state
from unbroken.training.run_loop.policies.membership import Member, Membership
from unbroken.training.session.causes import Identity, Met, Regroup
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation, Handover, Owed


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
