"""A node's history of faults and repairs, and the risk that follows from it."""

import pytest

from bench.scale.risk import measure
from unbroken.cluster.health.reviewer import LOST
from unbroken.health.files import job_directory, write_json
from unbroken.health.job.advisor import read_risks
from unbroken.health.job.reports import SUMMARY_FILE, JobHealth
from unbroken.health.records import Finding
from unbroken.health.verdicts import MAX_HISTORY, NodeVerdict, Repair
from unbroken.planner.faults import Fault, Trace

DAY_S = 86400
HOT = Finding("gpu0", "suspect", "temperature", "hot", "")


def repaired(at_s, verdict=None):
    return (verdict or NodeVerdict("n0")).updated(at_s - 60, [LOST]).updated(at_s, [])


def test_a_fault_lasts_from_the_first_failing_check_to_the_first_other_one():
    verdict = NodeVerdict("n0")
    for now_s, findings in enumerate([[HOT], [], [LOST], [LOST], [HOT], [], [LOST], []]):
        verdict = verdict.updated(now_s, findings)
    assert verdict.history == (Repair(2, 4), Repair(6, 7))


def test_the_history_keeps_the_newest_repairs():
    verdict = None
    for day in range(100):
        verdict = repaired(day * DAY_S, verdict)
    assert len(verdict.history) == MAX_HISTORY and verdict.history[-1].repaired_s == 99 * DAY_S


def test_the_level_falls_three_times_after_a_repair_and_ends_at_zero():
    verdict = repaired(0)
    levels = [verdict.risk_level(hour * 3600) for hour in range(60 * 24)]
    falls = [hour for hour in range(1, len(levels)) if levels[hour] != levels[hour - 1]]
    assert falls == [24, 7 * 24, 30 * 24]
    assert levels == sorted(levels, reverse=True) and levels[-1] == 0


def test_a_present_finding_ranks_above_any_history():
    new = NodeVerdict("n0")
    verdicts = [new, *(repaired(-days * DAY_S) for days in (20, 3, 0))]
    verdicts += [new.updated(0, [HOT]), new.updated(0, [LOST])]
    for values in ([v.risk_level(0) for v in verdicts], [v.daily_risk(0) for v in verdicts]):
        assert values == sorted(set(values))


@pytest.mark.parametrize(("estimate", "daily"), [(0.001, 0.0469), (0.004, 0.175), (1.0, 1.0)])
def test_a_models_risk_for_30_minutes_becomes_a_daily_one(tmp_path, estimate, daily):
    verdicts = [NodeVerdict("n0").updated(0, [], estimate), NodeVerdict("n1").updated(0, [], 1e-6)]
    (folder := job_directory(str(tmp_path), "main")).mkdir(parents=True)
    write_json(folder / SUMMARY_FILE, JobHealth(0, verdicts, links={"n0": [], "n1": []}))
    (risk,) = read_risks(str(tmp_path), "main", 0)
    assert risk.daily == pytest.approx(daily, rel=0.01) and verdicts[0].model_risk == estimate


def test_a_models_noise_changes_neither_the_stored_verdict_nor_the_level():
    for first, second in [(1e-6, 9e-6), (0.010, 0.011)]:
        verdict = NodeVerdict("n0").updated(0, [], first)
        assert verdict.updated(30, [], second) == verdict and verdict.risk_level(0) == 0
    assert verdict.updated(30, [], 0.02).model_risk == 0.02
    assert verdict.updated(30, [], None).model_risk is None


def test_the_benchmark_fits_on_the_first_half_and_ranks_by_the_past_only():
    """A synthetic trace of 20 nodes and 200 days, of which one node is chosen."""
    days = [("a", 10, 11), ("a", 11.5, 12), ("b", 120, 121), ("b", 123, 124), ("b", 124.01, 125)]
    faults = [Fault(start * DAY_S, end * DAY_S, node=node) for node, start, end in days]
    result = measure(Trace(faults=faults, nodes=20, span_s=200 * DAY_S, days=200))
    fitted = [(row["faults"], row["node_days"]) for row in result["fitted"]]
    assert fitted == [(1, 2), (0, 6), (0, 23), (1, 19 * 100 + 10 + 58)]
    # By chance, by its repair, and not at all because the node was down 30 minutes before.
    assert result["ranked"]["30_minutes_before"]["share"] == round((1 / 20 + 1 + 0) / 3, 3)
