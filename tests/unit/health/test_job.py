"""Diagnosis, alerts and verdicts, on synthetic reports and a virtual clock."""

import pytest

from unbroken.health.job.alerts import AlertHistory, decide
from unbroken.health.job.diagnosis import Problem, bad_links, poorly_connected, stragglers
from unbroken.health.job.preflight import DeviceResult, judge_preflight
from unbroken.health.job.reports import NodeReport, RankTimes
from unbroken.health.network.links import Link
from unbroken.health.network.prober import neighbours
from unbroken.health.records import Finding
from unbroken.health.verdicts import daily_risks, update_verdict


def problem(node, severity="suspect", rule="temp_c"):
    return Problem(f"n{node}", Finding("gpu0", severity, rule, "reason", "Remedy."))


@pytest.mark.parametrize(
    ("usual", "odd", "cpu_pct", "rule"),
    [
        ((1, 0.4, 0), (1.4, 0, 0), 30, "straggler:compute"),
        ((1, 0.4, 0), (1.4, 0, 0), 100, None),
        ((1, 5, 0), (6, 0, 0), 100, "straggler:compute"),
        ((2, 0, 0), (1, 0, 1), 30, "straggler:loader"),  # DDP waits inside backward
        ((1, 1, 0, 1), (2, 0, 0, 2), 30, None),  # one more unit
        ((0.001, 0, 0), (0.01, 0, 0), 30, None),
    ],
)
@pytest.mark.parametrize("nodes", [2, 128])
def test_stragglers(usual, odd, cpu_pct, rule, nodes):
    reports = [
        NodeReport(
            f"n{i}", i, cpu_busy_pct=cpu_pct, rank_times={i: RankTimes(*(odd if i == 1 else usual))}
        )
        for i in range(nodes)
    ]
    assert [(node, finding.rule) for node, finding in stragglers(reports)] == (
        [("n1", rule)] if rule else []
    )


@pytest.mark.parametrize(
    ("paths", "names"),
    [("10 12", ["n1"]), ("01 21", ["n1"]), ("01 10 12 21", ["n1"]), ("01 10", ["", ""])],
)
@pytest.mark.parametrize("nodes", [3, 8])
def test_a_node_is_blamed_only_by_two_peers(paths, names, nodes):
    def links(i):
        return [
            Link(peer, "", "eth0", "lossy" if f"{peer}{i}" in paths else "ok")
            for peer in neighbours(i, nodes)
        ]

    assert [
        one.node
        for one in bad_links([NodeReport(f"n{i}", i, links=links(i)) for i in range(nodes)])
    ] == names


@pytest.mark.parametrize(("interfaces", "avoided"), [(["eth0"], {"n1"}), (["eth1", "eth0"], set())])
def test_a_node_is_avoided_only_if_it_has_no_good_interface(interfaces, avoided):
    def links(i):
        return [
            Link(peer, "", name, "slow" if (peer, name) == (1, "eth0") else "ok")
            for name in interfaces
            for peer in neighbours(i, 4)
        ]

    assert poorly_connected([NodeReport(f"n{i}", i, links=links(i)) for i in range(4)]) == avoided


def alerts(problems_at):
    history, raised = AlertHistory(), []
    for now_s in range(0, 9000, 30):
        alert, history = decide(now_s, history, problems_at(now_s), 16)
        raised += [(now_s, len(alert.nodes), alert.snapshot)] if alert else []
    return raised


def test_a_lasting_or_flapping_problem_alerts_once_and_a_relapse_again():
    assert (
        alerts(lambda now: [problem(0)])
        == alerts(lambda now: [problem(0)] * (now % 600 == 0))
        == [(0, 1, True)]
    )
    assert alerts(lambda now: [problem(0)] * (now % 6000 == 0)) == [(0, 1, True), (6000, 1, True)]


@pytest.mark.parametrize(("severity", "second_s"), [("suspect", 300), ("failing", 60)])
def test_the_rate_limit_delays_an_alert_and_does_not_drop_it(severity, second_s):
    assert alerts(lambda now: [problem(0)] + [problem(1, severity)] * (now > 0)) == [
        (0, 1, True),
        (second_s, 1, True),
    ]


def test_many_nodes_give_one_notice_without_action_and_hide_no_other_fault():
    raised = alerts(
        lambda now: [*map(problem, range(10))] + [problem(12, "failing", "xid")] * (now >= 90)
    )
    assert raised == [(0, 10, False), (90, 1, True)]


def test_probation_lasts_a_day_after_a_failure_even_through_a_milder_relapse(tmp_path):
    for hour, severity, state in [
        (0, "failing", "failing"),
        (50, "", "probation"),
        (51, "suspect", "suspect"),
        (52, "", "probation"),
    ]:
        assert (
            update_verdict(
                tmp_path, "n0", hour * 3600, [problem(0, severity).finding] if severity else []
            ).state
            == state
        )
    assert [daily_risks(tmp_path, hour * 3600) for hour in (73, 74)] == [
        {"n0": 0.28},
        {"n0": 0.022},
    ]
    (tmp_path / "n0/verdict.json").write_text("{")
    assert update_verdict(tmp_path, "n0", 0, []).state == "healthy"


def test_preflight_names_slow_and_wrong_devices():
    devices = [
        DeviceResult(f"n{i}", i, "cuda:0", flops) for i, flops in enumerate([100, 50, 95, None])
    ]
    assert judge_preflight(devices, []).bad_nodes == ["n1", "n3"]
