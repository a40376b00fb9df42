"""What a launcher counts, forecasts and tells. A device costs 1 per second."""

import threading

import pytest
from typer.testing import CliRunner

from tests.rigs.timed_run import EPOCH_S, TimedRun
from unbroken.cli.app import app
from unbroken.cluster.end_alert import describe_end
from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status
from unbroken.cluster.flags.command import UsageError, parse
from unbroken.cluster.launcher import budget as module
from unbroken.cluster.launcher.budget import Budget, BudgetWatch, Usage
from unbroken.cluster.outcome import Outcome
from unbroken.core.errors import Refused
from unbroken.core.launch.attachment import Attachment
from unbroken.planner.quantities import Money
from unbroken.reporting.concerns import status_concerns
from unbroken.reporting.status import read_status
from unbroken.store.logs.journal import JournalTail

PRICE = Money(3600, "EUR")


class Launch:
    """A launcher that is attached to `run`, and shares its clock."""

    def __init__(self, run, amount, *, stops=False):
        self.run, self.said, self.alerts = run, [], []
        self.watch = BudgetWatch(
            Budget(price=PRICE, amount=amount, stops=stops),
            Attachment(directory=str(run.folder)),
            run,
            self.said.append,
            self.alerts.append,
        )
        self.watch.refuse_if_spent()

    def train(self, steps, *, devices=8, run=None):
        for _ in range(steps):
            self.run.train(1)
            self.run.renew_lease()
            self.watch.look(Usage(devices=devices, run=(str((run or self.run).folder), "main")))
            self.watch.wait()


@pytest.fixture
def run(tmp_path):
    return TimedRun(tmp_path / "run", total_steps=100)


def test_a_forecast_over_the_budget_is_told_early_and_once_for_each_budget(run):
    first = Launch(run, 500)
    run.start(uptime_s=0)
    first.train(20)
    ((alert,), (line,)) = first.alerts, first.said
    assert alert["budget"]["forecast"] == pytest.approx(8 * 105, abs=16)
    assert alert["budget"]["ends_at_step"] == pytest.approx(500 / 8 - 5, abs=2)
    assert alert["text"] in line and alert["severity"] == "suspect"
    first.train(45)
    first.watch.close()
    assert len(first.alerts) == 1 and not first.watch.must_stop
    for amount, num_alerts in ((500, 0), (750, 1), (2000, 0)):
        again = Launch(run, amount)
        again.train(8)
        again.watch.close()
        assert len(again.alerts) == num_alerts


def test_a_run_of_unknown_length_is_told_the_step_at_which_the_budget_ends(run):
    run.total_steps = None
    launch = Launch(run, 8 * 1005)
    run.start(uptime_s=0)
    launch.train(90)
    (line,) = launch.said
    assert "step 1,000" in line and not launch.alerts


def test_a_slow_first_step_raises_no_alarm_while_the_journal_lags(run):
    launch = Launch(run, 8 * 500)
    run.start(uptime_s=0)
    run.now_s += 300
    run.journal.sync()
    run.renew_lease(last_applied=20)
    for _ in range(2):
        launch.watch.look(Usage(devices=8, run=(str(run.folder), "main")))
        launch.watch.wait()
    assert not launch.alerts


def test_without_an_attachment_the_count_is_read_as_soon_as_the_run_is_open(run):
    run.start(uptime_s=0)
    run.train(20)
    watch = BudgetWatch(Budget(price=PRICE, amount=100, stops=True), None, run, print, print)
    for opened in (None, (str(run.folder), "main")):
        watch.look(Usage(devices=8, run=opened))
        watch.wait()
        assert watch.must_stop == bool(opened)


def test_a_relaunch_continues_the_count_and_needs_a_larger_budget(run):
    first = Launch(run, 200, stops=True)
    run.start(uptime_s=0)
    first.train(19)
    assert not first.watch.must_stop
    first.train(2)
    assert first.watch.must_stop
    first.watch.close(is_stopped=True)
    run.now_s += 3600  # in the queue
    with pytest.raises(Refused, match=r"208\.00 EUR .* larger --budget"):
        Launch(run, 200, stops=True)
    larger = Launch(run, 300, stops=True)
    run.start(run.step, uptime_s=0)
    larger.train(6)
    assert not larger.watch.must_stop
    larger.train(1)
    assert larger.watch.must_stop


def test_the_trainings_from_before_the_budget_count_without_reading_their_steps(run, monkeypatch):
    run.start(uptime_s=0)
    run.train(300)
    run.start(300, after_s=1000, uptime_s=0)
    run.train(10)
    second = TimedRun(run.folder.with_name("run-2"), ranks=2, epoch_s=EPOCH_S + run.now_s)
    second.start()
    second.train(45)
    run.now_s += 100
    (run.folder / ".spending").mkdir()
    (run.folder / ".spending/000000000001").write_text("{damaged")
    monkeypatch.delattr(JournalTail, "read")
    assert Launch(run, 1).watch.spending.amount == pytest.approx(8 * (305 + 15) + 2 * 50)


def test_a_command_that_starts_its_own_ranks_pays_for_all_of_them(run):
    launch = Launch(run, 10_000)
    run.start(uptime_s=0)
    for _ in range(20):
        run.train(1)
        usage = Usage(devices=1, run=(str(run.folder), "main"), is_command=True, has_own_run=True)
        launch.watch.look(usage)
        launch.watch.wait()
    assert launch.watch.spending.amount == pytest.approx(8 * 25)


@pytest.mark.parametrize("hangs", [False, True])
def test_the_budget_acts_while_the_storage_fails_or_hangs(run, monkeypatch, hangs):
    launch, is_back = Launch(run, 100, stops=True), threading.Event()

    def fail(*_):
        assert not hangs or is_back.wait(60)
        raise OSError("gone")

    with monkeypatch.context() as patch:
        patch.setattr(module, "quick_tier", lambda *_, **__: fail())
        for _ in range(13):
            run.now_s += 1
            launch.watch.look(Usage(devices=8))
        assert launch.watch.must_stop
        is_back.set()
        launch.watch.wait()
    launch.watch.close()
    assert Launch(run, 100).watch.spending.amount == pytest.approx(104)


def test_the_stop_does_not_read_as_a_finished_job(run):
    launch = Launch(run, 100, stops=True)
    run.start(uptime_s=0)
    launch.train(10)
    run.event("stopped", signal="SIGTERM", cause="budget")
    run.event("closed")
    launch.watch.close(is_stopped=True)
    status = read_status(run.repository, None, EPOCH_S + run.now_s)
    (concern,) = status_concerns(status)
    assert (status.finished, status.stop_cause, concern.kind) == (False, "budget", "budget")
    assert "larger --budget" in concern.remedy
    report = CliRunner().invoke(app, ["report", str(run.folder)]).stdout
    assert "unfinished" in report and "120.00 EUR" in report

    ended = exit_status(EndFacts(leader=ExitStatus(0, "done"), over_budget="spent"))
    assert (ended.code, ended.end_signal) == (5, None), "only a signal requeues a job"
    outcome = Outcome(exit_code=5, reason="spent", is_over_budget=True)
    assert describe_end(outcome, 1)[0] == "stopped"


def test_the_options_come_from_flags_variables_and_the_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "unbroken.toml").write_text("[launch]\nprice = 2.5\n")
    assert parse(["-m", "train"], str(tmp_path)).budget is None
    monkeypatch.setenv("UNBROKEN_BUDGET", "1k EUR")
    budget = parse(["--on-budget", "stop", "-m", "train"], str(tmp_path)).budget
    assert budget == Budget(price=Money(2.5, "EUR"), amount=1000, stops=True)


@pytest.mark.parametrize(
    ("flags", "fix"),
    [
        ("--budget 5", "--price 2.50"),
        ("--on-budget stop --price 1", "--budget 250k"),
        ("--budget lots --price 1", "give a number"),
        ("--budget 5 --price 0", "above 0"),
        ("--budget 5EUR --price 1USD", "same currency"),
    ],
)
def test_bad_options_are_refused_with_the_fix(tmp_path, flags, fix):
    with pytest.raises(UsageError, match=fix):
        parse([*flags.split(), "-m", "train"], str(tmp_path))
