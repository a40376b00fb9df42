"""Memory snapshots and step records that stay behind are reported, with their cause, until they
have caught up.
"""

import json
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from tests.rigs.cost_clock import CLOCK
from tests.rigs.trailed_job import train
from tests.rigs.waiting import wait_until
from unbroken.cli.app import app
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.lag import LagTable
from unbroken.training.rescue.budget import Budget
from unbroken.training.snapshots import lag_reporter, memory_schedule
from unbroken.training.snapshots.lag_reporter import LagReporter
from unbroken.web.concerns import concerns_of
from unbroken.web.metrics import RunCollector
from unbroken.web.watcher import Options, Watcher


def shown(snapshots, *, step_s=2.0, unrecorded=(), new_agent_at=1000, obstacle="no_slot"):
    """Return the steps at which the coordinator's view changes, and the number of messages."""
    table, notes, changes = LagTable(), [], [(0, None)]
    link = SimpleNamespace(
        lost=None, send_note=lambda _, facts: notes.append(table.note(facts, generation))
    )
    reporter = LagReporter(
        SimpleNamespace(
            link=link,
            exchange=SimpleNamespace(rank=0),
            nodes=SimpleNamespace(first_rank=0),
        ),
        0,
    )
    for step in range(1, 100):
        CLOCK.advance(step_s)
        generation, newest = (
            int(step >= new_agent_at),
            max(one for one in (0, *snapshots) if one < step),
        )
        reporter.review(
            step,
            generation,
            snapshot_step=newest,
            obstacle=(obstacle, "slow"),
            refusal="paused" if step in unrecorded else "",
        )
        if (cause := table.facts(generation).get("lag", {}).get("cause")) != changes[-1][1]:
            changes.append((step, cause))
    return changes[1:], len(notes)


@pytest.mark.parametrize(("every", "step_s"), [(1, 2.0), (10, 2.0), (1, 120.0)])
def test_a_healthy_job_sends_nothing(every, step_s):
    assert shown(range(0, 100, every), step_s=step_s, unrecorded=[50]) == ([], 0)


def test_a_lag_lasts_through_checkpoints_and_a_new_agent_until_snapshots_are_frequent(capsys):
    assert shown([30, 60, *range(90, 100)], new_agent_at=40) == ([(15, "no_slot"), (92, None)], 3)
    assert capsys.readouterr().err.count("The last 15 steps (30 s) are in no snapshot") == 1


def test_snapshots_that_the_budget_makes_rare_get_no_warning(capsys):
    assert shown([30], obstacle="cost") == ([(15, "cost")], 1)
    assert not capsys.readouterr().err


def test_paused_step_records_are_reported_while_snapshots_go_on():
    assert shown(range(100), unrecorded=range(10, 50)) == ([(24, "step_records"), (50, None)], 2)


def test_the_gaps_that_the_user_has_asked_for_are_no_lag(directory, monkeypatch, capsys):
    monkeypatch.setattr(lag_reporter, "LAG_S", 0)
    monkeypatch.setattr(
        "unbroken.training.snapshots.memory_policy.MemoryPolicy._find_obstacle",
        lambda self: ("no_slot", "all are in use"),
    )
    train(directory, snapshot_every="100 steps")
    assert "are behind" not in capsys.readouterr().err


def causes_with_work_at_risk(directory):
    view = Watcher(str(directory), Options(), SystemClock()).update()
    (family,) = (
        one
        for one in RunCollector(view, view.read_s).collect()
        if one.name == "unbroken_lag_seconds"
    )
    return [sample.labels["cause"] for sample in family.samples if sample.value > 0]


@pytest.mark.long
@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize(
    ("cause", "every", "words"),
    [("cost", "auto", "one costs"), ("step_records", "off", "records are paused")],
)
def test_status_and_a_metric_give_the_cause_and_the_work_at_risk(
    directory, monkeypatch, cause, every, words
):
    monkeypatch.setattr(lag_reporter, "LAG_S", 0)
    monkeypatch.setattr(memory_schedule, "is_affordable", lambda *_: False)
    monkeypatch.setattr(Budget, "allows", lambda self: False)

    def status(*flags):
        return " ".join(CliRunner().invoke(app, ["status", str(directory), *flags]).stdout.split())

    def after(job, step):
        if step == 6:
            wait_until(
                lambda: words in (text := status()) and "Steps at risk: 6" in text,
                "the status shows the lag",
            )
            assert json.loads(status("--json"))["lag"]["cause"] == cause
            wait_until(
                lambda: causes_with_work_at_risk(directory) == [cause], "the metric shows the lag"
            )
            view = Watcher(str(directory), Options(), SystemClock()).update()
            concerns = concerns_of(view, [], view.read_s)
            assert any(one.kind == "lagging" and words in one.text for one in concerns)

    train(directory, after=after, snapshot_every=every)
