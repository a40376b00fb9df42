"""Count what a launch costs, forecast its total, and say when its budget is spent.

With `--price 2.50 --budget 250k`, the leader counts the device-hours of all launchers, spares
included. That needs no I/O. A thread adds the count to the stored `Spending` and reads the run's
pace, so that neither training nor a restart waits for the storage (I17).
"""

from __future__ import annotations

import contextlib
import itertools
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.cluster.launcher.bulletin import STORAGE_ERRORS, STORAGE_TIMEOUT_S, quick_tier
from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.launch.attachment import Attachment
from unbroken.core.log import warn_once
from unbroken.core.options.settings import Found
from unbroken.core.ports import Clock, unix_time
from unbroken.health.job.alerts import Alert
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import Money
from unbroken.reporting.budget import common_currency
from unbroken.reporting.spending import FOLDER, REMEDY, Spending, decode_spending, journalled_hours
from unbroken.reporting.state import Status
from unbroken.reporting.status import read_status
from unbroken.reporting.timeline import outline_of
from unbroken.store.logs.lease import read_lease
from unbroken.store.logs.log import newest_generation
from unbroken.store.logs.register import TierRegister
from unbroken.store.repository import Repository

SAVE_INTERVAL_S = 5.0
FORECAST_INTERVAL_S = 60.0
MIN_STEPS = 10
"""The first steps of a start say little about the pace."""


class Budget(Struct, frozen=True, kw_only=True):
    """The price of a device-hour, the most to spend, and whether the job then stops."""

    price: Money
    amount: float
    stops: bool


def budget_options(settings: Mapping[str, Found]) -> Budget | None:
    """Return the launch's budget, if it has one. Raises ValueError if the options do not fit."""
    price, budget = settings["price"].value, settings["budget"].value
    stops = settings["on_budget"].value == "stop"
    if budget is None:
        if stops:
            raise ValueError(
                "--on-budget stop needs a budget: also pass one, such as --budget 250k"
            )
        return None
    if price is None:
        raise ValueError(
            "--budget needs the price of a GPU-hour: also pass --price, such as --price 2.50"
        )
    price = Money(price.amount, common_currency(price, budget))
    return Budget(price=price, amount=budget.amount, stops=stops)


class Usage(Struct, frozen=True, kw_only=True):
    """What a launcher pays for now.

    Attributes:
        devices: The number of devices of the whole job, of which `spares` have no rank.
        run: The folder and the lineage of the training in progress.
        is_command: The launcher has one command, which may start ranks that only its run shows.
        has_own_run: No launcher inside that command has opened the run.
    """

    devices: int
    spares: int = 0
    run: tuple[str, str] | None = None
    is_command: bool = False
    has_own_run: bool = False


class _Hours(NamedTuple):
    """Device-hours: all of them, and the part that spares have taken."""

    total: float = 0.0
    spare: float = 0.0


class _Pace(NamedTuple):
    """A run's status, and the money that had been spent by then."""

    run: tuple[str, str]
    status: Status
    spent: float


class BudgetWatch:
    """Counts the job's cost, and warns when the budget is at risk.

    The launcher calls `look` on each turn of its loop, and stops the job once `must_stop` is True.

    Args:
        attachment: Without one, the count is stored with the first run that the script opens.
        notify: Delivers an alert to `health_notify`.
    """

    def __init__(
        self,
        budget: Budget,
        attachment: Attachment | None,
        clock: Clock,
        say: Callable[[str], None],
        notify: Callable[[dict[str, Any]], None],
    ) -> None:
        self._budget = budget
        self._attachment = attachment
        self._clock = clock
        self._say = say
        self._notify = notify
        self._folder = attachment.directory if attachment else ""
        self._launched_s = unix_time(clock)
        self._looked_s = clock.monotonic()
        self._counted_s = 0.0
        self._counted = _Hours()
        self._usage: Usage | None = None
        self._is_alerted = self._is_stopped = False
        self._told_run: tuple[str, str] | None = None
        self._thread = threading.Thread()
        self._save_at_s = -math.inf

        # Only the thread assigns these.
        self._stored = Spending(price=budget.price, budget=budget.amount), _Hours()
        """The stored count, and how much of this launcher's it includes."""
        self._has_read = False
        self._command_devices = 0
        self._repository: tuple[tuple[str, str], Repository] | None = None
        self._pace: _Pace | None = None
        self._forecast_at_s = -math.inf

    @property
    def spending(self) -> Spending:
        """What all launches have spent until the last `look`."""
        return self._add(*self._stored, self._counted)

    @property
    def must_stop(self) -> bool:
        """True once the budget is spent, if the job is to stop then."""
        return self._budget.stops and self.spending.amount >= self._budget.amount

    def refuse_if_spent(self) -> None:
        """Read what earlier launches have spent, and raise Refused if nothing is left."""
        self._exchange(saves=False)
        if self.must_stop:
            raise Refused(f"the job has spent {self.spending}. {REMEDY}")

    def look(self, usage: Usage | None) -> None:
        """Count the time since the last call. `usage` is None while another launcher counts."""
        now_s = self._clock.monotonic()
        seconds, self._looked_s = now_s - self._looked_s, now_s
        if usage is None:
            self._save_at_s = -math.inf
            if self._usage is not None and not self._thread.is_alive():
                self._usage = None
                self._start_thread()
            return
        self._usage = usage
        self._folder = self._folder or (usage.run[0] if usage.run else "")
        self._counted_s += seconds
        total = self._counted.total + usage.devices * seconds / HOUR_S
        self._counted = _Hours(
            # A command holds the devices of its largest training from its first line on.
            max(total, self._command_devices * self._counted_s / HOUR_S),
            self._counted.spare + usage.spares * seconds / HOUR_S,
        )
        if self._has_read or not self._folder:
            self._tell()
        if self._folder and now_s >= self._save_at_s and not self._thread.is_alive():
            self._save_at_s = now_s + SAVE_INTERVAL_S
            self._start_thread()

    def wait(self) -> None:
        """Wait for the thread, unless the storage hangs."""
        if self._thread.is_alive():
            self._thread.join(STORAGE_TIMEOUT_S)

    def close(self, *, is_stopped: bool = False) -> None:
        """Store the last count, and whether the job has stopped because of it."""
        self.wait()
        if self._usage is not None and not self._thread.is_alive():
            self._is_stopped = is_stopped
            self._usage = None
            self._start_thread()
            self.wait()

    def _add(self, stored: Spending, included: _Hours, counted: _Hours) -> Spending:
        """Return the `stored` spending plus the `counted` hours that it has not `included` yet."""
        return replace(
            stored,
            hours=stored.hours + counted.total - included.total,
            spare_hours=stored.spare_hours + counted.spare - included.spare,
            is_alerted=stored.is_alerted or self._is_alerted,
        )

    # Telling the user

    def _tell(self) -> None:
        """Alert once for each budget. A run of unknown length is told how far it will get."""
        spending, pace, usage = self.spending, self._pace, self._usage
        if spending.is_alerted or usage is None:
            return
        if spending.amount >= spending.budget:
            self._alert(f"The job has spent {spending}.", forecast=None, ends_at_step=None)
        elif pace is not None and pace.run == usage.run and pace.status.steps_per_s:
            status, devices = pace.status, max(usage.devices, self._command_devices, 1)
            per_step = spending.price.amount * devices / HOUR_S / pace.status.steps_per_s
            last_step = status.step + int((spending.budget - pace.spent) / per_step)
            lasts = f"lasts until about step {last_step:,}"
            if status.total_steps and last_step < status.total_steps:
                forecast = pace.spent + per_step * (status.total_steps - status.step)
                text = (
                    f"The forecast of {spending.money(forecast)} is over the budget of "
                    f"{spending.money(spending.budget)}, which {lasts} of {status.total_steps:,}."
                )
                self._alert(text, forecast=forecast, ends_at_step=last_step)
            elif not status.total_steps and self._told_run != pace.run:
                self._told_run = pace.run
                self._say(f"The job has spent {spending}, which {lasts}.")

    def _alert(self, text: str, **facts: float | None) -> None:
        self._is_alerted = True
        text += " It commits and stops at the budget." if self._budget.stops else " It trains on."
        self._say(f"WARNING: {text}")
        facts |= {"amount": self._budget.amount, "spent": self.spending.amount}
        self._notify(
            msgspec.to_builtins(Alert(text, "suspect", [], snapshot=False))
            | {"budget": facts, "time": self._clock.utc(), "run": self._folder or None}
        )

    # In the thread

    def _start_thread(self) -> None:
        self._thread = threading.Thread(target=self._update, name="budget", daemon=True)
        self._thread.start()

    def _update(self) -> None:
        self._exchange(saves=True)
        if (usage := self._usage) is not None and usage.run is not None:
            with contextlib.suppress(*STORAGE_ERRORS):  # the run may not exist yet
                self._read_pace(usage, usage.run)

    def _exchange(self, *, saves: bool) -> None:
        """Read the stored count, and add to it. What is not stored now is added next time."""
        if not self._folder:
            return
        try:
            register = TierRegister(quick_tier(self._folder), FOLDER)
            version, value = register.read()
            stored, included = self._earlier(decode_spending(value) or Spending()), self._stored[1]
            self._stored, self._has_read = (stored, included), True
            counted = self._counted
            total = replace(self._add(stored, included, counted), time_s=unix_time(self._clock))
            if saves and register.swap(version, msgspec.json.encode(total)):
                self._stored = total, counted
        except STORAGE_ERRORS as error:
            warn_once(self, f"could not update the job's spending, and will try again: {error}")
            self._has_read = True

    def _earlier(self, stored: Spending) -> Spending:
        """Apply this launch's budget to the stored count, and add the hours that it lacks.

        Those are of earlier launches that had no budget or were killed. The journals have them.
        """
        hours = stored.hours
        # A recent count is that of a launcher which may still be running, and adds the rest itself.
        if self._launched_s - stored.time_s > 3 * SAVE_INTERVAL_S:
            for repository in self._runs():
                hours += journalled_hours(repository, stored.time_s, self._launched_s)
        return replace(
            stored,
            hours=hours,
            price=self._budget.price,
            budget=self._budget.amount,
            is_alerted=stored.is_alerted and stored.budget == self._budget.amount,
            is_stopped=self._is_stopped,
        )

    def _runs(self) -> Iterator[Repository]:
        attachment = self._attachment
        folders = map(attachment.directory_of, itertools.count(1)) if attachment else [self._folder]
        with contextlib.suppress(UnbrokenError):  # the first folder without a run
            for folder in folders:
                yield Repository.open(quick_tier(folder))

    def _read_pace(self, usage: Usage, run: tuple[str, str]) -> None:
        now_s = self._clock.monotonic()
        if self._repository is None or self._repository[0] != run:
            self._repository = run, Repository.open(quick_tier(run[0]), run[1])
        elif self._pace is not None and self._pace.run == run and now_s < self._forecast_at_s:
            return
        repository = self._repository[1]
        repository.refresh()
        if (generation := newest_generation(repository.log.state)) is None:
            return
        attempt = outline_of(repository, generation)
        status = read_status(repository, read_lease(*run), unix_time(self._clock), attempt=attempt)
        if usage.is_command:
            devices = status.ranks if usage.has_own_run else status.ranks // max(1, status.nodes)
            self._command_devices = max(self._command_devices, devices)
        if status.state == "running" and len(attempt.steps) >= MIN_STEPS:
            self._pace = _Pace(run, status, self.spending.amount)
            self._forecast_at_s = now_s + FORECAST_INTERVAL_S
