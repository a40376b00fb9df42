"""The ledger, the budget and the status of runs whose every second is known."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from tests.rigs.timed_run import EPOCH_S, TimedRun
from unbroken.core.errors import Damaged
from unbroken.core.restarts.board import Board
from unbroken.planner.quantities import Money
from unbroken.reporting.budget import cost_of
from unbroken.reporting.calibration import calibrate
from unbroken.reporting.launches import Launch, Round, ledger_of, read_launches
from unbroken.reporting.ledger import read_ledger
from unbroken.reporting.state import TierStatus
from unbroken.reporting.status import read_status
from unbroken.reporting.summaries import incident_rows, pause_lines
from unbroken.store.logs.board import write_board
from unbroken.store.logs.lease import LeaseRecord


@pytest.fixture
def run(tmp_path: Path) -> TimedRun:
    """100 steps with a kill after step 24, and a requeue to another host after step 60."""
    run = TimedRun(tmp_path)
    run.start()
    run.train(20)
    run.snapshot(0.5)
    run.train(4)
    run.start(20, after_s=8, killed=True)
    run.train(19)
    run.train(1, step_s=7)
    run.train(1, step_s=31)
    run.event("evaluation", seconds=30)
    run.train(19)
    run.event("stopped", signal="<b>SIGTERM")
    run.start(60, after_s=600, uptime_s=17)
    run.train(40)
    return run


def test_every_second_has_its_cause(run: TimedRun) -> None:
    ledger = read_ledger(run.repository)
    assert (ledger.wall_s, ledger.productive_s) == (run.now_s, 100)
    expected = {
        "queueing": 600,
        "startup": 8,
        "detection": 7,
        "outage": 0,
        "restart": 3,
        "restore": 4,
        "recomputed": 5,
        "snapshot": 0.5,
    }
    assert ledger.lost_s == expected | {"stragglers": 6, "evaluation": 30}
    assert [(one.kind, one.step, one.resumed_step, one.outage_s) for one in ledger.incidents] == [
        ("failure", 24, 20, 12),
        ("stop", 60, 60, 605),
    ]
    assert {cause: sum(ledger.timeline[cause]) for cause in ledger.lost_s} == pytest.approx(
        ledger.lost_s
    )


@pytest.mark.parametrize(
    ("facts", "base", "is_pause"),
    [
        ({}, 100, True),
        ({"cause": "request"}, 100, True),
        ({}, 90, False),
        ({"cause": "time_limit"}, 100, False),
    ],
    ids=["by-hand", "unbroken-stop", "lost-steps", "scheduler"],
)
def test_a_pause_is_no_incident(run: TimedRun, facts, base, is_pause) -> None:
    run.event("stopped", signal="SIGINT", **facts)
    run.start(base, after_s=3600)
    run.train(10)
    ledger = read_ledger(run.repository)
    assert [one.kind for one in ledger.incidents] == ["failure", "stop", "stop"]
    assert [row[1] for row in incident_rows(ledger)[1:]] == (["24"] if is_pause else ["24", "100"])
    (line,) = pause_lines(ledger)
    assert line.startswith("2 pauses, the last at step 100" if is_pause else "1 pause, ")


@pytest.mark.parametrize("was_standby", [False, True])
@pytest.mark.parametrize("has_busy_cores", [False, True])
def test_a_restart_is_divided_into_stages_with_what_standbys_would_have_saved(
    tmp_path, was_standby, has_busy_cores
):
    run = TimedRun(tmp_path)
    run.start()
    run.train(10)
    run.start(10, after_s=41, was_standby=was_standby, has_busy_cores=has_busy_cores)
    run.event("recovery", {"detect": run.monotonic() - 46, "respawn": run.monotonic() - 45})
    run.train(1, step_s=5)
    run.train(9)
    ledger = read_ledger(run.repository)
    stages_s = {"respawn": 1, "set_up": 40, "rendezvous": 3, "restore": 2, "warm_up": 4}
    assert ledger.incidents[0].stages_s == stages_s
    assert ("would have saved up to 40.0 s" in " ".join(ledger.notes)) != (
        was_standby or has_busy_cores
    )


def test_a_spare_that_was_launched_later_reports_the_whole_launch(tmp_path: Path) -> None:
    run = TimedRun(tmp_path)
    run.start()
    run.train(10)
    launched_s = run.monotonic()
    for base, killed in ((10, False), (20, True)):
        run.start(base, killed=killed, launched_s=launched_s)
        run.train(10)
    ledger = read_ledger(run.repository, since_s=EPOCH_S + run.now_s - 20)
    assert (ledger.productive_s, ledger.wall_s, len(ledger.failures)) == (20, 30, 1)


def test_a_rollback_discards_steps_of_several_generations(run: TimedRun) -> None:
    run.event("rollback", reason="NaN")
    run.start(10, uptime_s=17)
    ledger = read_ledger(run.repository)
    assert (
        ledger.productive_s,
        ledger.incidents[-1].kind,
        ledger.incidents[-1].lost_s["recomputed"],
    ) == (10, "rollback", 90)
    assert ledger.incidents[0].lost_s["recomputed"] == 5


def test_replacing_the_agent_is_no_incident(run: TimedRun) -> None:
    run.open(90)
    run.event("continued", steps=10)
    run.now_s -= 10
    run.train(15)
    ledger = read_ledger(run.repository)
    assert (ledger.productive_s, len(ledger.incidents)) == (105, 2)


def test_a_damaged_journal_is_reported(run: TimedRun, tmp_path: Path) -> None:
    path = tmp_path / "runs/main/journal/00000002.jsonl"
    path.write_text(path.read_text().replace('"step":91', '"step":19'))
    ledger = read_ledger(run.repository)
    assert ledger.step == 90 and path.name in ledger.notes[0]


def test_the_budget_warns_early_and_queueing_is_free(run: TimedRun) -> None:
    ledger, one_per_second = read_ledger(run.repository), Money(450, "EUR")
    cost = cost_of(ledger, one_per_second, Money(1000))
    assert (cost.spent, cost.forecast, cost.budget_ends_at_step) == pytest.approx(
        (163.5, 163.5 + 9 * 153.5, 644)  # 5 s of start-up and 5 s of a stop do not recur
    )
    assert cost.warning == "The forecast is 545.00 EUR over budget."
    assert cost_of(ledger, one_per_second, Money(2000)).warning is None


def test_calibration_keeps_restart_times_only_at_the_runs_own_size(run: TimedRun) -> None:
    assert (
        calibrate(run.repository).items()
        >= {"gpus": 8, "stall_s": 0.5, "detect_s": 7, "restart_s": 3, "restore_s": 2}.items()
    )
    assert calibrate(run.repository, 1024) == {"step_s": 1}


def test_status_from_another_host(run: TimedRun) -> None:
    def lease(workers: int) -> LeaseRecord:
        progress = {
            "generation": 2,
            "last_applied": 110,
            "last_ready": 104,
            "workers": workers,
            "nodes": 2,
        }
        return LeaseRecord(
            host="elsewhere",
            pid=1,
            boot_id="other",
            since="",
            renewals=5,
            renewed=run.utc(),
            status=progress,
        )

    now_s = EPOCH_S + run.now_s
    live = read_status(run.repository, lease(8), now_s + 2)
    assert (live.state, live.step, live.eta_s, live.nodes) == ("running", 110, 890, 2)
    assert live.tiers == {"memory": TierStatus(step=104, at_risk_steps=6, at_risk_s=6)}
    assert read_status(run.repository, lease(7), now_s).state == "recovering"
    expired = read_status(run.repository, lease(8), now_s + 60)
    assert (expired.state, expired.eta_s, expired.tiers) == ("dead", None, {})
    assert read_status(run.repository, None, now_s).state == "dead"
    run.event("closed")
    assert read_status(run.repository, None, now_s).state == "stopped"
    run.event("stopped", signal="SIGTERM", restart="node 1 is drained")
    assert [read_status(run.repository, one, now_s).detail for one in (lease(8), None)] == [
        "node 1 is drained",
        "stopped by SIGTERM",
    ]


def test_launches_without_a_journal_are_accounted_across_requeues(tmp_path: Path) -> None:
    killed = {"rank": 2, "signals": {"2": "SIGKILL"}}
    launches = {
        "b": Launch(
            1000, [Round(1005, 1100, 4, 2), Round(1107, 1200, 4, 2, killed)], 143, "SIGTERM"
        ),
        "a": Launch(1500, [Round(1505, 1600, 4, 2)]),
        "c": Launch(1700, [Round(1705, 1800, 4, 2)], 0),
        "never started": Launch(1900, [], 4),
    }
    (tmp_path / "launches").mkdir()
    for name, launch in launches.items():
        (tmp_path / f"launches/{name}.json").write_bytes(msgspec.json.encode(launch))
    ledger = ledger_of(read_launches(str(tmp_path)))
    assert (ledger.wall_s, ledger.productive_s) == (800, 378)
    assert {cause: seconds for cause, seconds in ledger.lost_s.items() if seconds} == {
        "queueing": 400,
        "startup": 15,
        "restart": 7,
    }
    assert [(one.kind, one.outage_s) for one in ledger.incidents] == [
        ("failure", 7),
        ("stop", 305),
        ("failure", 105),
    ]

    (tmp_path / "launches/a.json").write_text("{")
    with pytest.raises(Damaged, match=r"a\.json.*move it away"):
        read_launches(str(tmp_path))


@pytest.mark.parametrize("order", [1, -1])
def test_a_link_that_was_down_is_an_outage_and_no_incident(tmp_path: Path, order: int) -> None:
    run = TimedRun(tmp_path)
    run.start()
    run.train(10)
    seen = [("the link between a and b", 45.0), ("the link between rank 0 and 10.0.0.2", 27.0)]
    for link, seconds in seen[::order]:
        run.event("link_down", link=link, seconds=seconds, after=10)
    run.train(1, step_s=52)
    run.train(10)
    ledger = read_ledger(run.repository)
    assert (ledger.lost_s["outage"], ledger.lost_s["stragglers"], ledger.incidents) == (51, 0, [])
    assert [note for note in ledger.notes if "link" in note] == [
        "After step 10, the link between a and b was down for 45 s. No worker was restarted."
    ]


def test_a_stop_that_finds_no_worker_counts_until_the_run_trains_again(run: TimedRun) -> None:
    def status_a_day_later():
        status = read_status(run.repository, None, EPOCH_S + run.now_s + 86400)
        return status.state, status.detail

    stop = Board(time_s=EPOCH_S + run.now_s + 5, stopped_by="SIGTERM")
    write_board(run.repository.tier, stop)
    assert status_a_day_later() == ("stopped", "stopped by SIGTERM")

    run.start(100, after_s=600)  # under torchrun, which leaves the board as it is
    run.train(3)
    assert status_a_day_later() == ("dead", "its processes ended without closing the run")


def test_a_hang_has_the_time_of_a_step_that_ends_after_its_alarm(tmp_path):
    run = TimedRun(tmp_path)
    run.start()
    run.train(10)
    alarm_s = run.monotonic() + 30
    run.train(1, step_s=31)
    run.event("hang", {"alarm": alarm_s}, rank=0)
    run.start(11, after_s=2)
    run.train(9)
    ledger = read_ledger(run.repository)
    (hang,) = ledger.incidents
    assert (hang.kind, hang.lost_s["detection"], ledger.lost_s["stragglers"]) == ("hang", 28, 0)
    assert ledger.wall_s == run.now_s
