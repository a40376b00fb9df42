"""The device-hours that a job with `--budget` has used, as its launchers have counted them.

`cluster/launcher/budget.py` stores the count in the folder of the job's first training. The ledger
sees only the ranks of one run. This count also has the spares, the other trainings of an attached
command, and the time between them.
"""

from __future__ import annotations

import contextlib
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from unbroken.core.errors import StoreError
from unbroken.core.journal.events import START
from unbroken.core.ports import Tier
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import Money
from unbroken.reporting.timeline import outlines_between, to_utc
from unbroken.store.logs.register import TierRegister
from unbroken.store.repository import Repository

FOLDER = ".spending"
REMEDY = "To continue, start the same command with a larger --budget"

Amount = Annotated[float, Meta(ge=0, le=1e19)]


class Spending(Struct, frozen=True, kw_only=True):
    """The device-hours of all launches until the Unix time `time_s`.

    Attributes:
        spare_hours: The part of `hours` on nodes without ranks.
        price, budget: The last launch's settings. The price applies to all hours.
        is_alerted: The alert about this budget has been sent.
        is_stopped: The last launch has stopped because the budget was spent.
    """

    time_s: Annotated[float, Meta(ge=0, le=1e11)] = 0.0
    hours: Amount = 0.0
    spare_hours: Amount = 0.0
    price: Money = Money(0.0)
    budget: Amount = 0.0
    is_alerted: bool = False
    is_stopped: bool = False

    @property
    def amount(self) -> float:
        """The money spent."""
        return self.hours * self.price.amount

    def money(self, amount: float) -> Money:
        """Return an amount in the currency of the price."""
        return Money(amount, self.price.currency)

    @property
    def note(self) -> str:
        """A sentence for views, which may be shown long after the launch."""
        time = f"{to_utc(self.time_s)[:19].replace('T', ' ')} UTC"
        if self.is_stopped:
            return f"The job was stopped unfinished at {time}, after it had spent {self}."
        return f"Until {time}, the job had spent {self}."

    def __str__(self) -> str:
        spares = self.money(self.spare_hours * self.price.amount)
        text = f"{self.money(self.amount)} of its budget of {self.money(self.budget)}"
        return f"{text} ({spares} on spares)" if spares.amount else text


def decode_spending(value: bytes) -> Spending | None:
    """Return None for a record that is missing or damaged."""
    with contextlib.suppress(ValueError, msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(value, type=Spending)
    return None


def read_spending(tier: Tier) -> Spending | None:
    """Return the count for a view, or None if there is none that can be read."""
    with contextlib.suppress(StoreError, OSError):
        return decode_spending(TierRegister(tier, FOLDER).read().value)
    return None


def journalled_hours(repository: Repository, from_s: float, until_s: float) -> float:
    """Return the device-hours that a run's journals show between two Unix times.

    Only the ends of each journal are read.
    """
    seconds = 0.0
    for attempt in reversed(outlines_between(repository, from_s, until_s)):
        if not (attempt.steps and attempt.offset_s):
            continue
        end_s = attempt.ends_s[-1] + attempt.offset_s
        if end_s <= from_s:
            break
        began_s = (
            attempt.moment(START, "launched_s")
            or attempt.moment(START, "process")
            or attempt.begin_s + attempt.offset_s
        )
        ranks = attempt.generation.world_size
        seconds += ranks * max(0.0, min(end_s, until_s) - max(began_s, from_s))
        until_s = min(until_s, began_s)  # the generations of one launch have the same beginning
    return seconds / HOUR_S
