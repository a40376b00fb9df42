"""The decision behind `lose_at_most="auto"`."""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.intervals import Interval
from unbroken.planner.formulas import DAY_S, best_interval_s, expected_ettr
from unbroken.planner.quantities import duration
from unbroken.planner.scenario import PRESETS

MAX_INTERVAL_S = 600.0
HYSTERESIS = 1.5
"""The interval changes only by at least this factor. The optimum is flat: being off by 1.5 adds 8 % to the loss."""


class AutoInterval(Interval):
    """The value of `lose_at_most="auto"`. Its length applies only until the first stalls have been measured."""

    def __str__(self) -> str:
        return "checkpoints at a self-tuned interval"


class Observed(Struct, frozen=True, kw_only=True):
    """What a run has measured. `write_s` is the background write of a checkpoint; `trained_s` covers all generations."""

    stall_s: float
    write_s: float
    step_s: float
    restarts: int
    trained_s: float
    nodes: int


class Retuned(Struct, frozen=True, kw_only=True):
    """A new interval. `forecast_loss` is the share of time expected to go to stalls and recomputed steps."""

    interval_s: float
    previous_s: float
    forecast_loss: float
    reason: str


def published_rate(nodes: int) -> float:
    """Return the failures per second to expect of a job that has seen none."""
    return nodes * PRESETS["meta-rsc1"] / 1000 / DAY_S


def retune(current_s: float, seen: Observed) -> Retuned | None:
    """Return a better snapshot interval, or None to keep the current one."""
    published = published_rate(seen.nodes)
    rate = max(published, seen.restarts / max(1.0, seen.trained_s))
    interval_s = max(min(best_interval_s(rate, seen.stall_s), MAX_INTERVAL_S), seen.step_s, 2 * seen.write_s)
    if 1 / HYSTERESIS < interval_s / current_s < HYSTERESIS:
        return None
    source = "measured" if rate > published else "a published rate"
    return Retuned(
        interval_s=interval_s,
        previous_s=current_s,
        forecast_loss=1 - expected_ettr(rate, interval_s, seen.stall_s, 0),
        reason=f"stall {duration(seen.stall_s)}, write {duration(seen.write_s)}, one failure per {duration(1 / rate)} ({source})",
    )
