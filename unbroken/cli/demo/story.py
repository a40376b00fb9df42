"""Read the demo's measurements from its run folder: loss curves by generation, and the phases of each recovery."""

from __future__ import annotations

import contextlib
import statistics
import struct
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

import msgspec
from msgspec import Struct

from unbroken.checkpoint.certificate.history import History
from unbroken.core.errors import Damaged
from unbroken.core.faults import Struck
from unbroken.core.records import BeginRecord, EventRecord, Record, StepRecord
from unbroken.store.logs.journal import read_journal
from unbroken.store.repository import Repository

PHASES = ("detect", "respawn", "rendezvous", "rollback", "align", "compensate", "first_step")
"""What a recovery is made of, in order; each ends where the next begins."""

POWER = "power"
"""The value of `Struck.at` for the simulated power failure."""


class Curve(Struct, frozen=True, kw_only=True):
    """The losses of one generation: `losses[i]` is that of step `first_step + i`; steps after `survives_to` were done again later."""

    generation: int
    world_size: int
    source: str
    first_step: int
    losses: list[float]
    survives_to: int


class Account(Struct, kw_only=True):
    """One generation's starting point, events and step times (in monotonic seconds), from its journal."""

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


class PowerLoss(Struct, frozen=True, kw_only=True):
    """The number of processes that were killed together, and when that was noticed. No launcher survived to record it."""

    num_killed: int
    noticed_s: float


class Spread(Struct, frozen=True, kw_only=True):
    """The median and maximum of `n` measurements, in seconds."""

    median: float
    max: float
    n: int


class Recovery(Struct, frozen=True, kw_only=True):
    """One recovery, from the fault until all ranks have applied the interrupted step. The seven phases sum to `total_s`.

    `at` and `step` locate the fault, and `kills` counts the killed processes. The run resumed from `base_step` in `source`.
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

    def phases(self) -> list[tuple[str, float]]:
        return [(name, float(getattr(self, f"{name}_s"))) for name in PHASES]


def moment(at: str) -> str:
    """Return the display name of a failpoint."""
    return at.removeprefix("step.").removesuffix(".copied")


def curves(history: History) -> list[Curve]:
    """One curve per generation, in order of their numbers."""
    return [
        Curve(
            generation=attempt.generation.number,
            world_size=attempt.generation.world_size,
            source=attempt.begin.source if attempt.begin else "unknown",
            first_step=attempt.base + 1,
            losses=[struct.unpack("<d", struct.pack("<Q", bits))[0] for bits in attempt.losses],
            survives_to=attempt.end,
        )
        for attempt in history.attempts
    ]


def read_accounts(repository: Repository) -> dict[int, Account]:
    """Read each generation's journal. A corrupt one is read up to the damage, which `certify` reports."""
    found: dict[int, Account] = {}
    for generation in repository.log.state.generations:
        account = found.setdefault(generation.number, Account(world_size=generation.world_size, base_step=generation.base_step))
        with contextlib.suppress(Damaged, FileNotFoundError):
            for line in read_journal(repository.tier, repository.lineage, generation.number, generation.nonce):
                account.take(line.record)
    return found


def spread(accounts: Mapping[int, Account], name: str, fact: str) -> Spread:
    """Summarise the value `fact` over the events called `name`. All fields are zero if there are none."""
    events = [event for account in accounts.values() for event in account.events]
    values = [float(event.facts[fact]) for event in events if event.name == name and fact in event.facts]
    return Spread(median=statistics.median(values) if values else 0.0, max=max(values, default=0.0), n=len(values))


def recoveries(strikes: Sequence[Struck], accounts: Mapping[int, Account], power: PowerLoss | None = None) -> list[Recovery]:
    """Time each recovery from the fault log and the next generation's journal. One cut short by another fault is omitted."""
    found = []
    for struck in strikes:
        account = accounts.get(struck.generation + 1)
        if struck.action != "kill" or account is None:
            continue
        lost = power if power is not None and struck.at == POWER else None
        moments = _moments(account, struck.step, lost)
        if any(name not in moments for name in PHASES):
            continue
        times = [struck.time_s, *(moments[name] for name in PHASES)]
        seconds = {f"{name}_s": later - earlier for name, (earlier, later) in zip(PHASES, pairwise(times), strict=True)}
        found.append(
            Recovery(
                at=struck.at,
                step=struck.step,
                rank=struck.rank,
                kills=1 if lost is None else lost.num_killed,
                source=account.source,
                base_step=account.base_step,
                world_size=account.world_size,
                total_s=times[-1] - times[0],
                **seconds,
            )
        )
    return found


def _moments(account: Account, step: int, lost: PowerLoss | None) -> dict[str, float]:
    """Return when each recovery phase ended on the monotonic clock, from the launcher's and the trainer's events."""
    at = {} if lost is None else {"detect": lost.noticed_s}
    for event in account.events:
        if event.name in ("recovery", "start"):
            at |= event.at
    if "process" in at:
        at["respawn"] = at["process"]
    if step in account.applied:
        at |= {"compensate": account.applied.get(step - 1, 0.0), "first_step": account.applied[step]}
    ends = [(name, at[name]) for name in PHASES if name in at]
    # noted by different ranks: a phase without work may seem to end before it began
    latest = accumulate((moment for _, moment in ends), max)
    return {name: moment for (name, _), moment in zip(ends, latest, strict=True)}
