"""Steering decisions on a virtual clock."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from unbroken.planner.formulas import best_interval_s, expected_ettr
from unbroken.planner.steering import Risk, Situation, decide
from unbroken.planner.tuning import Observed

SEEN = Observed(stall_s=2, write_s=10, step_s=1, restarts=0, trained_s=0, nodes=16)
FIXED_S = best_interval_s(1 / 36000, SEEN.stall_s)
START = Situation(
    now_s=1000, step=900, seen=SEEN, recovery_s=30, started_s=0, max_interval_s=FIXED_S, budget=0.02
)


def after(failures_s):
    return replace(
        START, now_s=failures_s[-1], step=int(0.9 * failures_s[-1]), failures_s=tuple(failures_s)
    )


@pytest.mark.matrix(quick=0)
def test_the_interval_follows_the_failure_rate_up_and_down():
    calm = [36000.0 * number for number in range(1, 6)]
    storm = calm + [calm[-1] + 3600 * number for number in range(1, 6)]
    first = decide(after(calm), None)
    second = decide(after(storm), first)
    third = decide(replace(after(storm), now_s=1e7), second)
    assert first.interval_s is None and third.interval_s is None
    assert second == decide(after(storm), first)
    assert "shorten" in second.reason and "measured" in second.reason
    steered, fixed = (
        1 - expected_ettr(1 / 3600, seconds, SEEN.stall_s, 30)
        for seconds in (second.interval_s, FIXED_S)
    )
    assert steered < 0.75 * fixed
    assert second.forecast_loss == pytest.approx(steered, rel=0.25)
    assert (second.previous_forecast, second.outcome_loss) == (
        first.forecast_loss,
        pytest.approx(0.1),
    )


def test_a_risk_takes_one_snapshot_and_raises_the_budget_while_it_lasts():
    risky = replace(START, risks=(Risk("n3", 0.4),))
    first = decide(risky, None)
    second = decide(risky, first)
    assert [
        (one.snapshot, one.budget_factor) for one in (first, second, decide(START, second))
    ] == [(True, 4), (False, 4), (False, 1)]
    assert "n3" in first.reason and not first.distrusted
    assert decide(replace(risky, budget=0), None).budget_factor == 1


@pytest.mark.matrix(quick=0)
def test_memory_errors_roll_back_once():
    corrupt = replace(START, risks=(Risk("n3", 1.0, corrupt_since_s=990),))
    first = decide(corrupt, None)
    assert (first.distrusted, first.snapshot) == (830, False)
    assert not decide(corrupt, first).distrusted
    assert not decide(replace(corrupt, started_s=995), None).distrusted
