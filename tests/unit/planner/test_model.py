"""The closed forms, the simulator and the tuner."""

from __future__ import annotations

import numpy as np
import pytest

from unbroken.planner.faults import Fault, Trace, synthesize
from unbroken.planner.formulas import DAY_S, best_interval_s, binomial_spares, expected_ettr
from unbroken.planner.policies import POLICIES, policy_for
from unbroken.planner.quantities import Money
from unbroken.planner.scenario import build_scenario
from unbroken.planner.simulator import Simulation, simulate
from unbroken.planner.strategies import make_plan
from unbroken.planner.tuning import Observed, retune

RECOVERY_AND_STALL_S = ((1200, 60), (600, 5), (150, 0.5), (60, 0.05), (20, 0.02))
CHECK_VALUES = {
    (1024, 2.34): (0.976, 0.992, 0.998, 0.999, 1.0),
    (16384, 2.34): (0.861, 0.945, 0.984, 0.994, 0.997),
    (98304, 2.34): (0.545, 0.773, 0.934, 0.975, 0.990),
    (131072, 2.34): (0.462, 0.716, 0.916, 0.967, 0.987),
    (1024, 6.5): (0.955, 0.985, 0.995, 0.998, 0.999),
    (16384, 6.5): (0.723, 0.876, 0.965, 0.987, 0.994),
    (98304, 6.5): (0.232, 0.521, 0.844, 0.937, 0.976),
    (131072, 6.5): (0.151, 0.426, 0.802, 0.918, 0.969),
}
INDEPENDENT = {
    "burst_share": 0,
    "switch_share": 0,
    "relapse": 0,
    "repair_s": 0,
    "spares": 0,
    "operator_s": 0,
}


@pytest.mark.parametrize(("gpus", "failure_rate"), CHECK_VALUES)
def test_the_closed_form_gives_the_check_values(gpus: int, failure_rate: float) -> None:
    rate = gpus / 8 * failure_rate / 1000 / DAY_S
    found = [
        expected_ettr(rate, best_interval_s(rate, stall_s), stall_s, recovery_s)
        for recovery_s, stall_s in RECOVERY_AND_STALL_S
    ]
    assert found == pytest.approx(CHECK_VALUES[gpus, failure_rate], abs=0.001)


def test_the_binomial_rule() -> None:
    assert [binomial_spares(400, mean, 0.99) for mean in (0, 9.3, 400)] == [0, 17, 400]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("policy", "recall"), [*((policy, 0) for policy in POLICIES), ("barrier", 0.5)]
)
def test_the_simulator_agrees_with_the_closed_form_on_independent_failures(
    policy: str, recall: float
) -> None:
    scenario = build_scenario(INDEPENDENT | {"gpus": 65536, "recall": recall})
    (forecast,) = [one for one in make_plan(scenario, Money(1)).strategies if one.name == policy]
    result = simulate(scenario, policy, replications=8)
    assert 1 - result.ettr == pytest.approx(1 - forecast.ettr, rel=0.05)
    assert result.ci95[0] < result.ettr < result.ci95[1]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("policy", "spares"), [("barrier", 0), ("barrier", 2), ("async", 0)])
def test_the_simulator_agrees_with_the_plan_on_waiting_for_repairs(
    policy: str, spares: int
) -> None:
    scenario = build_scenario({"gpus": 512, "params": 8e9, "spares": spares})
    (forecast,) = [one for one in make_plan(scenario, Money(1)).strategies if one.name == policy]
    assert forecast.waiting > 0.03
    assert simulate(scenario, policy, replications=200).ettr == pytest.approx(
        forecast.ettr, abs=forecast.waiting / 4
    )


@pytest.mark.long
def test_spares_are_bought_only_where_waiting_costs_more() -> None:
    def plan(**inputs: float) -> tuple[int, float]:
        made = make_plan(build_scenario({"gpus": 256} | inputs), Money(1))
        return made.spares, next(
            one.cost for one in made.strategies if one.name == made.recommended
        )

    spares, cost = plan()
    assert spares > 0 and cost < min(plan(spares=spares - 1)[1], plan(spares=spares + 1)[1])
    assert plan(repair_s=600)[0] == plan(days=0.1)[0] == 0


def test_the_baseline_is_as_good_as_llama_3() -> None:
    full = make_plan(
        build_scenario({"gpus": 16384, "params": 405e9, "days": 54}, preset="llama3"), Money(1)
    ).strategies[0]
    assert (full.name, full.ettr > 0.9) == ("full", True)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("policy", POLICIES)
def test_every_simulated_second_is_booked_and_a_seed_repeats(policy: str) -> None:
    scenario = build_scenario(
        {"gpus": 512, "spares": 3, "recall": 0.3, "crashes_per_day": 2, "switch_share": 0.2}
    )
    result = simulate(scenario, policy, seed=1)
    assert result.productive_s + sum(result.lost_s.values()) == pytest.approx(result.wall_s)
    assert result == simulate(scenario, policy, seed=1) != simulate(scenario, policy, seed=2)


def replay(policy: str, *faults: Fault, **inputs: float) -> Simulation:
    times = {
        "requeue_s": 0,
        "detect_s": 10,
        "restart_s": 50,
        "restore_s": 5,
        "read_s": 300,
        "stall_s": 0,
        "write_s": 0,
        "interval_s": 100,
    }
    scenario = build_scenario(
        times
        | {"gpus": 32, "replicas": 4, "days": 1, "recovery_sigma": 0, "rescue_share": 0}
        | inputs
    )
    return simulate(
        scenario,
        policy,
        replications=1,
        trace=Trace(faults=list(faults), nodes=4, span_s=DAY_S, days=1),
    )


def test_one_failure_worked_out_by_hand() -> None:
    fault = Fault(1030, 5030)
    lost_s = {
        cause: seconds
        for cause, seconds in replay("barrier", fault, spares=1).lost_s.items()
        if seconds
    }
    assert lost_s == {"detection": 10, "restart": 50, "restore": 5, "recomputed": 30}
    assert replay("barrier", fault, spares=0).lost_s["queueing"] == 4000
    assert replay("async", fault, spares=0).lost_s["idle_replicas"] == pytest.approx(1000, rel=0.01)
    unsharded = replay("async", Fault(1032, 1032, 0), gpus=4, gpus_per_node=1)
    # The survivors keep their gradients.
    assert (unsharded.lost_s["recomputed"], unsharded.lost_s["restart"]) == (2 / 4, 24 + 24)
    shadow = replay("shadow", fault, spares=1, takeover_s=1, join_s=2)
    # Half a step was in flight.
    assert shadow.ettr == pytest.approx((0.75 * (DAY_S - 13) - 2.5) / DAY_S)


def test_a_rescue_costs_the_step_in_progress_and_memory_snapshots_bound_the_rest() -> None:
    rescued = replay("barrier", Fault(1032, 5030), spares=1, rescue_share=1, rescue_s=3).lost_s
    assert (rescued["recomputed"], rescued["restart"]) == (2, 50 + 3)
    # Every 20 s: 1%.
    automatic = replay(
        "barrier", Fault(1032, 5030), spares=1, interval_s=0, stall_s=0.2, trailing_stall_s=0.2
    ).lost_s
    assert automatic["recomputed"] == pytest.approx(1032 % 20.2) and automatic[
        "snapshot"
    ] == pytest.approx(DAY_S / 101, rel=0.01)
    trailing = replay(
        "barrier", Fault(1032, 5030), spares=1, interval_s=0, stall_s=0.2, restore_s=1
    ).lost_s
    assert trailing["recomputed"] < 10.1, "at most one step"
    assert (
        replay("barrier", Fault(1032, 5030, 4), spares=4, rescue_share=1).lost_s["recomputed"] == 32
    ), "no replica is left"


def test_work_from_before_the_start_can_be_lost_and_is_no_gain() -> None:
    assert replay("barrier", unsaved_s=40).ettr == pytest.approx(1)
    early, late = (replay("barrier", Fault(at_s, at_s, 0), unsaved_s=40) for at_s in (50, 70))
    # The next snapshot is due after 60 s.
    assert (early.lost_s["recomputed"], late.lost_s["recomputed"]) == (40 + 50, 10)
    assert early.productive_s == pytest.approx(DAY_S - 65 - 90)


@pytest.mark.parametrize("policy", ["barrier", "async"])
def test_losing_every_node_restores_from_storage(policy: str) -> None:
    assert replay(policy, Fault(1030, 5030, 4), spares=4).lost_s["restore"] == 300


def test_the_launchers_rule_gives_up_after_three_failures_of_one_step() -> None:
    crashes = [Fault(at_s, at_s, 0) for at_s in (1031, 1127, 1223)]
    assert [replay("barrier", *crashes[:count]).lost_s["queueing"] for count in (2, 3)] == [0, 3600]


def test_relapses_do_not_raise_the_failure_rate() -> None:
    faults = synthesize(build_scenario({"gpus": 8000}), 3000 * DAY_S, np.random.default_rng(0))
    assert sum(fault.start_s >= 0 for fault in faults) / 3000 == pytest.approx(6.5, rel=0.03)


def test_slow_storage_limits_the_interval() -> None:
    slow = {"gpus": 131072, "state_bytes": 1e12, "storage_bytes_per_s": 1e9}
    assert policy_for("barrier", build_scenario(slow)).interval_s == 1000
    assert policy_for("barrier", build_scenario(slow | {"interval_s": 100})).stall_s == 900


def test_the_tuner_follows_failures_but_not_noise() -> None:
    def interval_s(current_s: float, **changes: float) -> float | None:
        seen = {
            "stall_s": 0.5,
            "write_s": 1,
            "step_s": 1,
            "restarts": 1,
            "trained_s": 10_000,
            "nodes": 1,
        } | changes
        change = retune(current_s, Observed(**seen))
        return change and change.interval_s

    assert interval_s(10) == pytest.approx(100, rel=0.01)
    assert interval_s(100, stall_s=0.9) is None
    assert interval_s(100, restarts=4) == pytest.approx(50, rel=0.01)
    assert interval_s(100, write_s=200) == 400
    assert interval_s(100, restarts=0) == 600


def test_frequent_crashes_are_simulated_in_part_and_scaled_to_the_whole(monkeypatch):
    job = {"gpus": 8, "params": 1e6, "failure_rate": 0, "crashes_per_day": 1000, "step_s": 1}
    job |= {"detect_s": 1, "restart_s": 10, "requeue_s": 10}
    whole = simulate(build_scenario(job | {"days": 2}), "barrier", replications=2)
    monkeypatch.setattr("unbroken.planner.simulator.MAX_CRASHES", 4000)
    scaled = simulate(build_scenario(job | {"days": 1000}), "barrier", replications=2)
    assert scaled.wall_s == 500 * whole.wall_s
    assert scaled.ettr == pytest.approx(whole.ettr)
    assert scaled.failures == pytest.approx(500 * whole.failures)
    assert scaled.productive_s + sum(scaled.lost_s.values()) == pytest.approx(scaled.wall_s)
