"""Turn a run's time ledger into money at `--price`, and forecast the total against `--budget`."""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.scheduler.scheduler_job import BY_HAND
from unbroken.planner.quantities import Money
from unbroken.reporting.ledger import CAUSES, Ledger


class Cost(Struct, frozen=True, kw_only=True):
    """What a run has spent and lost, and the forecast of its total.

    Amounts are in `currency`. The forecast assumes that the remaining steps cost as much as the
    earlier ones, with their failures and preemptions, but without the first start-up and the stops
    by hand. `incidents` has the cost of each of the ledger's incidents.
    """

    currency: str
    spent: float
    lost: dict[str, float]
    forecast: float | None
    budget: float | None
    budget_ends_at_step: int | None
    warning: str | None
    incidents: list[float] = []


def common_currency(price: Money, budget: Money | None) -> str:
    """Return the currency that either names. Raises ValueError if they name different ones."""
    currency = price.currency or (budget.currency if budget else "")
    if budget and budget.currency not in ("", currency):
        raise ValueError(
            f"--price is in {currency} and --budget in {budget.currency}: write the same currency "
            "in both"
        )
    return currency


def cost_of(
    ledger: Ledger, price: Money, budget: Money | None = None, total_steps: int | None = None
) -> Cost:
    """Price a run at `price` per device-hour.

    `total_steps` overrides the length that the run recorded.

    Raises:
        ValueError: If the price and the budget name different currencies.
    """
    currency = common_currency(price, budget)
    spent = price.amount * sum(ledger.device_hours.values())
    recurring = max(0.0, spent - price.amount * _one_off_hours(ledger))
    per_step = recurring / ledger.steps if ledger.steps > 0 else 0.0
    total_steps = total_steps or ledger.total_steps
    forecast = (
        spent + per_step * max(0, total_steps - ledger.step)
        if total_steps and ledger.steps
        else None
    )
    last_step = (
        ledger.step + int((budget.amount - spent) // per_step) if budget and per_step else None
    )
    warning = None
    if budget and spent > budget.amount:
        warning = (
            f"The budget of {Money(budget.amount, currency)} is already exceeded by "
            f"{Money(spent - budget.amount, currency)}."
        )
    elif budget and forecast and forecast > budget.amount:
        warning = f"The forecast is {Money(forecast - budget.amount, currency)} over budget."
    return Cost(
        currency=currency,
        spent=spent,
        lost={cause: price.amount * ledger.device_hours[cause] for cause in CAUSES},
        forecast=forecast,
        budget=budget.amount if budget else None,
        budget_ends_at_step=last_step,
        warning=warning,
        incidents=[price.amount * incident.device_hours for incident in ledger.incidents],
    )


def _one_off_hours(ledger: Ledger) -> float:
    """Return the device-hours that the remaining steps will not repeat."""
    startup_s = ledger.lost_s["startup"]
    first_s = startup_s - sum(one.lost_s.get("startup", 0.0) for one in ledger.incidents)
    by_hand = (one for one in ledger.incidents if one.kind == "stop" and one.stop_cause in BY_HAND)
    first_hours = ledger.device_hours["startup"] * first_s / (startup_s or 1)
    return first_hours + sum(one.device_hours for one in by_hand)
