"""Which recoveries and ends are told, to whom, and how often."""

import os

import pytest

from tests.rigs.chat_services import MockService
from unbroken.cluster.end_alert import END_TELLER_VARIABLE, EndAlert
from unbroken.cluster.outcome import Outcome
from unbroken.core.ports import SystemClock
from unbroken.diagnosis.causes import Cause, GiveUpReport
from unbroken.health.alerts import job_events
from unbroken.health.alerts.delivery import Destination
from unbroken.health.alerts.job_events import RecoveryAlerts

FINISHED = Outcome(exit_code=0, reason="", directory="/runs/gpt", node_index=0)


class SetClock(SystemClock):
    now_s = 0.0

    def monotonic(self):
        return self.now_s


def test_a_failure_every_minute_gives_four_alerts_an_hour_that_count_them_all(monkeypatch):
    sent, clock = [], SetClock()
    monkeypatch.setattr(job_events, "notify", lambda _, alert: sent.append(alert["text"]))
    alerts = RecoveryAlerts(Destination("true"), clock)
    for minute in range(120):
        clock.now_s = 60.0 * minute
        if minute < 50:
            alerts.restarted(Cause(rank=1, node="n1", step=minute + 1, error="SIGKILL"))
        if alerts.is_due:
            alerts.resumed("/runs/gpt", minute)
    assert [int(text.split()[2]) for text in sent] == [1, 15, 15, 15, 4]
    assert sent[0] == (
        "Recovered after 1 restart, and resumed from step 0. The cause: Rank 1 on n1 failed in "
        "step 1: SIGKILL."
    )


def told(monkeypatch, outcome, name="json", **variables):
    """Return the messages about a launch that ends with `outcome`."""
    clock = SetClock()
    with MockService(name) as mock:
        for variable, value in (mock.env | {END_TELLER_VARIABLE: str(os.getpid())}).items():
            monkeypatch.setenv(variable, value)
        for variable, value in variables.items():
            monkeypatch.setenv(variable, value)
        monkeypatch.setattr("unbroken.cluster.end_alert.SystemClock", lambda: clock)
        end_alert = EndAlert()
        clock.now_s += 3725
        end_alert.send(outcome)
    return mock.messages


def test_only_a_chat_hears_of_the_end_by_default(monkeypatch):
    assert told(monkeypatch, FINISHED, "slack") == ["[unbroken] /runs/gpt\nFinished after 1:02:05."]
    assert told(monkeypatch, FINISHED) == []
    assert told(monkeypatch, FINISHED, "slack", UNBROKEN_HEALTH_NOTIFY_EVENTS="problems") == []


@pytest.mark.parametrize(
    ("facts", "events"),
    [
        ({"exit_code": 0}, ["finished"]),
        ({"exit_code": 0, "end_signal": "SIGTERM"}, ["stopped"]),
        ({"exit_code": 130, "end_signal": "SIGINT"}, ["stopped"]),
        ({"exit_code": 3}, ["failed"]),
        ({"exit_code": 5, "gave_up": GiveUpReport(reason="")}, []),  # giving up has its own alert
        ({"exit_code": 0, "node_index": 1}, []),
        ({"exit_code": 0, "node_index": None}, []),
    ],
)
def test_node_0_tells_how_the_launch_has_ended(monkeypatch, facts, events):
    outcome = Outcome(**{"reason": "why", "node_index": 0} | facts)
    messages = told(monkeypatch, outcome, UNBROKEN_HEALTH_NOTIFY_EVENTS="all")
    assert [message["event"] for message in messages] == events


def test_a_launcher_inside_a_command_leaves_the_end_to_the_outer_one(monkeypatch):
    assert told(monkeypatch, FINISHED, "slack", **{END_TELLER_VARIABLE: "1"}) == []


def test_the_jobs_of_unbroken_check_are_not_told(monkeypatch):
    monkeypatch.setattr("unbroken.cluster.end_alert.trial_in_force", object)
    assert told(monkeypatch, FINISHED, "slack") == []
