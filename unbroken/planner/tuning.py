"""Choose the checkpoint interval of a running job from its measured costs and failures.

`training/session/interval_tuner.py` calls `retune` under `lose_at_most="auto"`, and
`paced_interval_s` if the option is not set. A *stall* is the training's wait for one snapshot.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.options.intervals import Interval
from unbroken.planner.formulas import DAY_S, best_interval_s, expected_ettr
from unbroken.planner.quantities import duration
from unbroken.planner.scenario import PRESETS

MAX_INTERVAL_S = 600.0
HYSTERESIS = 1.5
"""The interval changes only by at least this factor.

The optimum is flat: being off by 1.5 adds 8 % to the loss.
"""

DEFAULT_INTERVALS_S = (60.0, 120.0, 300.0, 600.0, 900.0, 1200.0, 1800.0)
"""The values that the default interval can take. They are few, so that noise seldom changes it."""

MAX_WRITING_SHARE, MIN_WRITING_SHARE = 0.25, 0.02
"""The share of the time that checkpoints may take at the default interval, if failures are frequent
and if they are rare.
"""


class AutoInterval(Interval):
    """The value of `lose_at_most="auto"`.

    Its length applies only until the first stalls have been measured.
    """

    def __str__(self) -> str:
        return "checkpoints at a self-tuned interval"


class Observed(Struct, frozen=True, kw_only=True):
    """What a run has measured.

    `write_s` is the background write of a checkpoint; `trained_s` covers all generations.
    """

    stall_s: float
    write_s: float
    step_s: float
    restarts: int
    trained_s: float
    nodes: int


class Retuned(Struct, frozen=True, kw_only=True):
    """A new interval.

    `forecast_loss` is the share of time expected to go to stalls and recomputed steps.
    """

    interval_s: float
    previous_s: float
    forecast_loss: float
    reason: str


def published_rate(nodes: int) -> float:
    """Return the failures per second to expect of a job that has seen none."""
    return nodes * PRESETS["meta-rsc1"] / 1000 / DAY_S


def _rate(seen: Observed) -> float:
    return max(published_rate(seen.nodes), seen.restarts / max(1.0, seen.trained_s))


def forecast_loss(interval_s: float, seen: Observed) -> float:
    """Return the share of the time that is expected to go to stalls and recomputed steps."""
    return 1 - expected_ettr(_rate(seen), interval_s, seen.stall_s, 0)


def default_interval_s(at_least_s: float) -> float:
    """Return the first of `DEFAULT_INTERVALS_S` that is long enough, or else the last."""
    return next((one for one in DEFAULT_INTERVALS_S if one >= at_least_s), DEFAULT_INTERVALS_S[-1])


def paced_interval_s(shortest_s: float, seen: Observed) -> float:
    """Return the interval for a run without `lose_at_most`, once a write has been measured.

    Checkpoints take `MIN_WRITING_SHARE` of the time. If failures are so frequent that a shorter
    interval loses less, they may take up to `MAX_WRITING_SHARE`. The result is at least
    `shortest_s`, and is rounded to one of `DEFAULT_INTERVALS_S`. A background write counts in full,
    because the job may leave no core free for it.
    """
    cost_s = seen.stall_s + seen.write_s
    relaxed_s = min(cost_s / MIN_WRITING_SHARE, best_interval_s(_rate(seen), cost_s))
    return default_interval_s(max(shortest_s, cost_s / MAX_WRITING_SHARE, relaxed_s))


def retune(current_s: float, seen: Observed) -> Retuned | None:
    """Return a better snapshot interval, or None to keep the current one."""
    published, rate = published_rate(seen.nodes), _rate(seen)
    interval_s = max(
        min(best_interval_s(rate, seen.stall_s), MAX_INTERVAL_S), seen.step_s, 2 * seen.write_s
    )
    if 1 / HYSTERESIS < interval_s / current_s < HYSTERESIS:
        return None
    source = "measured" if rate > published else "a published rate"
    return Retuned(
        interval_s=interval_s,
        previous_s=current_s,
        forecast_loss=forecast_loss(interval_s, seen),
        reason=(
            f"stall {duration(seen.stall_s)}, write {duration(seen.write_s)}, one failure per "
            f"{duration(1 / rate)} ({source})"
        ),
    )
