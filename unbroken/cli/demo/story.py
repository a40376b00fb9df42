"""Read the demo's measurements from its run folder: loss curves, the phases of each recovery and
the cost of each fault.

A `Struck` is the record of one injected fault. The `Ledger` charges the run's lost time to its
*incidents*, which are the interruptions that the journal shows.
"""

from __future__ import annotations

import contextlib
import statistics
import struct
from bisect import bisect
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

import msgspec
from msgspec import Struct

from unbroken.checkpoint.certificate.history import History
from unbroken.core.errors import Damaged
from unbroken.core.journal.events import RECOVERY, RESCUED, START
from unbroken.core.journal.records import BeginRecord, EventRecord, Record, StepRecord
from unbroken.core.launch.faults import Struck
from unbroken.reporting.ledger import Ledger
from unbroken.reporting.timeline import to_unix
from unbroken.store.logs.journal import read_journal
from unbroken.store.repository import Repository

PHASES = ("detect", "respawn", "rendezvous", "rollback", "align", "compensate", "first_step")
"""The phases of a recovery, in order. The first begins at the kill, and each lasts until:

    detect       the launcher has seen the death
    respawn      the new workers have run the script's set-up
    rendezvous   they are connected to each other and to their agents
    rollback     the state is loaded and verified
    align        the loop is ready for its first step
    compensate   the lost steps before the interrupted one have been computed again
    first_step   the interrupted step is applied
"""

NODE, POWER = "node", "power"
"""The values of `Struck.at` for the loss of one node, and of all."""


class Curve(Struct, frozen=True, kw_only=True):
    """The losses of one generation: `losses[i]` is that of step `first_step + i`; steps after
    `survives_to` were done again later.
    """

    first_step: int
    losses: list[float]
    survives_to: int


class Account(Struct, kw_only=True):
    """What one generation's journal says.

    The generation has resumed from `base_step` in `source`, such as "memory". `applied` has the
    monotonic time at which each step ended.
    """

    world_size: int
    base_step: int
    source: str = "unknown"
    events: list[EventRecord] = msgspec.field(default_factory=list)
    applied: dict[int, float] = msgspec.field(default_factory=dict)

    def take(self, record: Record) -> None:
        """Add one record of the journal."""
        if isinstance(record, BeginRecord):
            self.source = record.source
        elif isinstance(record, EventRecord):
            self.events.append(record)
        elif isinstance(record, StepRecord):
            self.applied[record.step] = record.time_s


class Spread(Struct, frozen=True, kw_only=True):
    """The median and maximum of `n` measurements, in seconds."""

    median: float
    max: float
    n: int


class Recovery(Struct, frozen=True, kw_only=True):
    """One recovery, from the fault until all ranks have applied the interrupted step.

    The seven phases sum to `total_s`.

    `at` and `step` locate the fault, and `kills` counts the killed processes. The run resumed from
    `base_step` in `source`, and `is_rescued` if the surviving ranks saved that step after the
    fault.
    """

    at: str
    step: int
    rank: int
    kills: int
    source: str
    base_step: int
    world_size: int
    detect_s: float
    respawn_s: float
    rendezvous_s: float
    rollback_s: float
    align_s: float
    compensate_s: float
    first_step_s: float
    total_s: float
    is_rescued: bool = False

    def phases(self) -> list[tuple[str, float]]:
        return [(name, float(getattr(self, f"{name}_s"))) for name in PHASES]


class Episode(Struct, kw_only=True):
    """One fault: the step that it interrupted, its Unix time, and the lines that were reported
    about it.
    """

    title: str
    step: int = 0
    time_s: float = 0.0
    lines: list[str] = []


class FaultCost(Struct, frozen=True, kw_only=True):
    """The steps that a fault made the run repeat, and the time that it cost, including
    those steps.
    """

    title: str
    step: int
    steps_redone: int
    lost_s: float


def costs(episodes: Sequence[Episode], ledger: Ledger) -> list[FaultCost]:
    """Charge each of the ledger's incidents to the last fault before the end of its outage."""
    times_s = [episode.time_s - to_unix(ledger.started) for episode in episodes]
    found = []
    for index, episode in enumerate(episodes, 1):
        own = [one for one in ledger.incidents if bisect(times_s, one.at_s + one.outage_s) == index]
        # A power failure also loses the journal's last lines.
        last_step = max([episode.step - 1, *(one.step for one in own)])
        redone = last_step - min((one.resumed_step for one in own), default=last_step)
        lost_s = sum(sum(one.lost_s.values()) for one in own)
        found.append(
            FaultCost(title=episode.title, step=episode.step, steps_redone=redone, lost_s=lost_s)
        )
    return found


def curves(history: History) -> list[Curve]:
    """One curve per generation, in order of their numbers."""
    return [
        Curve(
            first_step=attempt.base + 1,
            losses=[struct.unpack("<d", struct.pack("<Q", bits))[0] for bits in attempt.losses],
            survives_to=attempt.end,
        )
        for attempt in history.attempts
    ]


def read_accounts(repository: Repository) -> dict[int, Account]:
    """Read each generation's journal.

    A corrupt one is read up to the damage, which `certify` reports.
    """
    found: dict[int, Account] = {}
    for generation in repository.log.state.generations:
        account = found.setdefault(
            generation.number,
            Account(world_size=generation.world_size, base_step=generation.base_step),
        )
        with contextlib.suppress(Damaged, FileNotFoundError):
            for line in read_journal(
                repository.tier, repository.lineage, generation.number, generation.nonce
            ):
                account.take(line.record)
    return found


def spread(accounts: Mapping[int, Account], name: str, fact: str) -> Spread:
    """Summarise the value `fact` over the events called `name`.

    All fields are zero if there are none.
    """
    events = [event for account in accounts.values() for event in account.events]
    values = [
        float(event.facts[fact]) for event in events if event.name == name and fact in event.facts
    ]
    return Spread(
        median=statistics.median(values) if values else 0.0,
        max=max(values, default=0.0),
        n=len(values),
    )


def recovery_from(
    struck: Struck, accounts: Mapping[int, Account], kills: int = 1, noticed_s: float | None = None
) -> Recovery | None:
    """Time the recovery from a kill, or return None if the journal does not have all of it.

    Args:
        struck: The kill.
        accounts: The run's generations.
        kills: The number of killed processes.
        noticed_s: When the kill was noticed, if no launcher survived to record that.
    """
    for account in (account for number, account in accounts.items() if number > struck.generation):
        # A node's death may let the step in progress complete.
        step = max(struck.step, account.base_step + 1)
        moments = _moments(account, step, noticed_s)
        if all(name in moments for name in PHASES):
            # A phase with nothing to do may have an end before its beginning. It gets 0 s.
            times = list(accumulate([struck.time_s, *(moments[name] for name in PHASES)], max))
            return Recovery(
                at=struck.at,
                step=step,
                rank=struck.rank,
                kills=kills,
                source=account.source,
                base_step=account.base_step,
                world_size=account.world_size,
                is_rescued=_was_rescued(accounts.get(struck.generation), account.base_step),
                total_s=times[-1] - times[0],
                **{
                    f"{name}_s": later - earlier
                    for name, (earlier, later) in zip(PHASES, pairwise(times), strict=True)
                },
            )
    return None


def _was_rescued(failed: Account | None, step: int) -> bool:
    return failed is not None and any(
        event.name == RESCUED.name and event.step == step for event in failed.events
    )


def _moments(account: Account, step: int, noticed_s: float | None) -> dict[str, float]:
    """Return when each recovery phase ended on the monotonic clock, from the launcher's and the
    trainer's events.
    """
    at = {} if noticed_s is None else {"detect": noticed_s}
    for event in account.events:
        if event.name in (RECOVERY.name, START.name):
            at |= event.at
    if "process" in at:
        at["respawn"] = at["process"]
    if step in account.applied:
        at |= {
            "compensate": account.applied.get(step - 1, 0.0),
            "first_step": account.applied[step],
        }
    return at
