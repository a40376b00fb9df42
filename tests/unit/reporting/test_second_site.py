"""The time and the money of a run whose log was written anew by a copy. A rank costs 1 a second."""

import json
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from tests.rigs.timed_run import EPOCH_S, TimedRun
from unbroken.cli.app import app
from unbroken.core.journal.records import Writer
from unbroken.core.ports import unix_time
from unbroken.planner.formulas import HOUR_S
from unbroken.reporting.ledger import ledger_from, read_ledger
from unbroken.reporting.spending import journalled_hours
from unbroken.reporting.status import read_status
from unbroken.reporting.timeline import AttemptReader
from unbroken.store.copies.copying import CheckpointCopier
from unbroken.store.copies.failover import promote
from unbroken.store.logs.log import Log
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

IDLE_S = 3600
SECOND_UPTIME_S = 77


@pytest.fixture
def run(tmp_path):
    run = TimedRun(tmp_path / "first", epoch_s=EPOCH_S + 5)  # created when its first start is ready
    run.epoch_s = EPOCH_S
    return run


def writer_of(run):
    return Writer(host="copier", pid=2, boot_id=str(SECOND_UPTIME_S), since=run.utc())


def launch(run, base=0, *, uptime_s=5000):
    """Start a launch, and return the facts that its restarts share with it."""
    facts = {"uptime_s": uptime_s, "launched_s": uptime_s + run.now_s}
    run.start(base, **facts)
    return facts


def train(run, steps, *, unsaved=0):
    run.train(steps)
    run.commit()
    run.train(unsaved)


def copy(run, name, *, source=None, commit=None, writer=None):
    """Copy the newest checkpoint as `copy_to`, `replicate` and a download do."""
    source, tier = source or run.repository, DiskTier(str(run.folder.with_name(name)))
    copier = CheckpointCopier(source.log, Log.open(tier), writer or writer_of(run), run)
    copier.copy_run_facts()
    copier.copy_checkpoint(commit or source.visible()[-1])
    return Repository.open(tier)


def move(run, *, skew_s=0, idle_s=IDLE_S):
    """Lose the site. The next launch downloads the run at another one."""
    run.now_s += idle_s
    run.epoch_s += skew_s
    run.repository = copy(run, "second")
    run.folder = run.folder.with_name("second")


def go_on(run, steps=50):
    launch(run, run.repository.visible()[-1].step, uptime_s=SECOND_UPTIME_S)
    train(run, steps)


def counted_s(run):
    return journalled_hours(run.repository, 0, unix_time(run)) * HOUR_S / run.ranks


def billed_s(ledger):
    return sum(ledger.device_hours.values()) * HOUR_S / ledger.ranks


@pytest.mark.parametrize(
    ("idle_s", "skew_s"), [(IDLE_S, 0), (IDLE_S, 30), (IDLE_S, -30), (0, 0), (2, -30), (2, -400)]
)
def test_the_first_site_is_counted_and_the_time_without_a_job_is_not(run, idle_s, skew_s):
    launch(run)
    train(run, 100, unsaved=200)
    move(run, idle_s=idle_s, skew_s=skew_s)
    assert counted_s(run) == pytest.approx(305)
    go_on(run)
    assert counted_s(run) == pytest.approx(305 + 55)
    ledger = read_ledger(run.repository)
    assert ledger.productive_s == pytest.approx(150)
    assert billed_s(ledger) == pytest.approx(305 + 55, abs=1.01)  # a step was in progress
    assert ledger.lost_s["queueing"] == pytest.approx(max(0, idle_s + skew_s), abs=1.01)
    assert [incident.is_site_change for incident in ledger.incidents] == [True]


def test_the_report_gives_the_loss_of_the_site_in_steps_time_and_money(run):
    launch(run)
    train(run, 100, unsaved=20)
    move(run)
    go_on(run)
    command = ["report", str(run.folder), "--price", "3600"]
    report = json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)
    (loss,) = report["incidents"]
    assert (loss["kind"], loss["step"], loss["resumed_step"]) == ("failure", 120, 100)
    assert loss["lost_s"] == {"recomputed": 21, "queueing": IDLE_S - 1, "startup": 3, "restore": 2}
    assert report["cost"]["incidents"] == [pytest.approx(8 * (21 + 5))]
    printed = CliRunner().invoke(app, command, env={"COLUMNS": "250"}).stdout
    (row,) = [line for line in printed.splitlines() if "site was lost" in line]
    assert "208.00" in row


@pytest.mark.parametrize("saved_in", range(5))
@pytest.mark.parametrize("restart_host_s", [0, -4000, 90_000])
def test_generations_whose_checkpoints_were_not_copied_keep_their_time(
    run, saved_in, restart_host_s
):
    for number in range(5):
        if number in (0, 1, 4):
            run.now_s += 1000 * bool(number)
            facts = launch(run, run.step, uptime_s=5000 * (7 - number))
        else:
            moved = {name: seconds + restart_host_s for name, seconds in facts.items()}
            run.start(run.step, killed=True, **moved)
        run.train(40)
        if number == saved_in:
            run.commit()
    before_s, before = counted_s(run), read_ledger(run.repository)
    move(run)
    assert counted_s(run) == pytest.approx(before_s)
    after = read_ledger(run.repository)
    assert after.started == before.started
    assert billed_s(after) == pytest.approx(billed_s(before), abs=2.01)
    assert not any(incident.is_site_change for incident in after.incidents)


def test_a_copy_has_the_report_and_the_status_of_its_run(run):
    facts, writer = launch(run), writer_of(run)
    for base in (None, 200):
        if base:
            run.start(base, killed=True, **facts)
        for _ in range(2):
            train(run, 100, unsaved=0)
            run.now_s += 0.25
            there = copy(run, "copy", writer=writer)
    assert read_ledger(there) == read_ledger(run.repository)
    assert read_status(there, None, unix_time(run) + 60).step_age_s == pytest.approx(60.25)


def test_a_copy_that_follows_a_new_launch_shows_no_loss_of_a_site(run):
    launch(run)
    train(run, 100)
    run.now_s += 10
    there = copy(run, "copy")
    run.now_s += IDLE_S
    launch(run, 100)
    CheckpointCopier(run.repository.log, there.log, writer_of(run), run).copy_generations()
    train(run, 10)
    (incident,) = read_ledger(copy(run, "copy")).incidents
    assert not incident.is_site_change


def test_a_failover_is_a_loss_of_the_site_in_every_later_copy(run):
    launch(run)
    train(run, 100, unsaved=20)
    run.repository = copy(run, "copy")
    run.now_s += 600
    nonces = SimpleNamespace(nonce=lambda: "f" * 32)
    promote(run.repository.log, writer=writer_of(run), clock=run, nonces=nonces)
    move(run)
    go_on(run)
    run.now_s += IDLE_S
    for repository in (run.repository, copy(run, "third")):
        (loss,) = read_ledger(repository).incidents
        assert loss.is_site_change and loss.outage_s == pytest.approx(600 + IDLE_S + 5 - 1)


def test_a_later_launch_is_dated_by_its_commit_also_in_an_outline(run):
    launch(run)
    train(run, 10)
    run.now_s += IDLE_S
    launch(run, 10)
    train(run, 100, unsaved=300)
    before = read_ledger(run.repository)
    move(run)
    assert read_ledger(run.repository) == before
    assert read_status(run.repository, None, unix_time(run)).step_age_s == pytest.approx(IDLE_S)


def test_a_folder_without_steps_dates_a_checkpoint_by_its_commit(run):
    run.now_s = 5
    run.open(0)
    run.journal.sync()
    run.now_s, run.step = 105, 100
    run.commit()
    move(run)
    assert read_ledger(run.repository).wall_s == pytest.approx(100)


def test_a_planned_move_stays_a_pause(run):
    launch(run)
    train(run, 100)
    run.event("stopped", signal="SIGTERM")
    move(run)
    go_on(run)
    (pause,) = read_ledger(run.repository).incidents
    assert pause.is_pause and pause.outage_s == pytest.approx(IDLE_S + 5)


def test_a_fetched_milestone_changes_no_time(run):
    launch(run)
    train(run, 50)
    first, milestone = run.repository, run.repository.visible()[-1]
    train(run, 50)
    move(run)
    go_on(run)
    before = read_ledger(run.repository)
    run.now_s += IDLE_S
    copier = CheckpointCopier(first.log, run.repository.log, writer_of(run), run, is_restore=True)
    copier.copy_checkpoint(milestone)
    assert read_ledger(run.repository) == before


def test_since_leaves_out_a_first_site_that_was_downloaded_later(run):
    launch(run)
    train(run, 100)
    move(run)
    go_on(run)
    assert read_ledger(run.repository, EPOCH_S + 1000).wall_s == pytest.approx(55)


def test_a_reader_that_follows_the_second_site_agrees_with_a_new_one(run):
    launch(run)
    train(run, 100, unsaved=20)
    move(run, idle_s=2, skew_s=-30)
    reader = AttemptReader(run.repository)
    reader.read()
    go_on(run)
    reader.read()
    assert ledger_from(run.repository, reader) == read_ledger(run.repository)
