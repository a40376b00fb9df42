"""A bug in unbroken turns a part off with one warning, and the job's result stays the same (I21,
I23).
"""

import pkgutil
import signal

import msgspec
import pytest
import torch

import unbroken
from tests.rigs import threaded_agents
from tests.rigs.agent_end import HandClock
from tests.rigs.journals import events
from unbroken.core.errors import GaveUp, StepLost
from unbroken.core.launch.trial import TRIAL, Trial
from unbroken.core.options.intervals import Interval
from unbroken.core.ports import SystemClock
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.own_loops import safeguard
from unbroken.training.session import ending, session
from unbroken.training.snapshots.checkpoint_schedule import CheckpointSchedule
from unbroken.training.snapshots.snapshotter import Snapshotter
from unbroken.web.concerns import concerns_of
from unbroken.web.watcher import Options, Watcher

CAPTURE = "unbroken.training.snapshots.snapshotter:Snapshotter.take"
HOOK = "unbroken.training.own_loops.own_loop:OwnLoop._record"

UNPROTECTING = [
    CAPTURE,
    HOOK,
    "unbroken.integrations.follow:content_digest",
    "unbroken.training.session.journal_client:JournalClient.step",
    "unbroken.training.session.session:Session.boundary",
    "unbroken.agent.heartbeat:Heartbeat.done",
]
HARMLESS = [
    "unbroken.training.session.metrics:MetricSinks.committed",
    "unbroken.agent.watchdog:Watchdog.look",
]


@pytest.fixture
def bugs_are_raised():
    """Overrides the fixture of conftest.py."""


@pytest.fixture(autouse=True)
def no_run_stays_open():
    yield
    for one in list(session._open_sessions.values()):
        one._driver.hand_over()


def inject(monkeypatch, target, action):
    module, _, path = target.partition(":")
    owner, _, name = path.rpartition(".")
    monkeypatch.setattr(pkgutil.resolve_name(f"{module}:{owner}"), name, lambda *_, **__: action())


def bug():
    return {}["injected"]


def train(folder, at_step_3=lambda: None, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(torch.randn(8, 2), batch_size=2, shuffle=True)
    run = folder and unbroken.follow(
        folder, model=model, optimizer=optimizer, loader=loader, lose_at_most="2 steps", **options
    )
    num_steps = 0
    for _ in run.epochs(2) if run else range(2):
        for batch in run.batches() if run else loader:
            if (num_steps := num_steps + 1) == 3:
                at_step_3()
            model(batch).sum().backward()
            optimizer.step()
            if run:
                run.step()
    return [parameter.tolist() for parameter in model.parameters()]


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("target", UNPROTECTING + HARMLESS)
def test_a_bug_leaves_the_result_unchanged_and_the_views_say_what_is_lost(
    tmp_path, monkeypatch, caplog, target
):
    for module in (safeguard, ending):  # as in an attached job
        monkeypatch.setattr(module, "may_train_plain", lambda _: True)
    assert train(tmp_path / "run", lambda: inject(monkeypatch, target, bug)) == train(None)
    assert (
        caplog.text.count("after an unexpected error") == 1
        and "KeyError: 'injected'" in caplog.text
    )
    threaded_agents.stop()
    view = Watcher(str(tmp_path / "run"), Options(), SystemClock()).update()
    is_shown = any(
        "unexpected error" in concern.text
        for concern in concerns_of(view, view.nodes(), view.read_s)
    )
    assert is_shown == (target in UNPROTECTING)


@pytest.mark.parametrize("failing_step", [3, 4], ids=["in memory", "checkpoint"])
@pytest.mark.parametrize("error", [KeyError("injected"), MemoryError()], ids=["bug", "no memory"])
@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_one_failed_snapshot_costs_only_itself(tmp_path, monkeypatch, failing_step, error):
    fill, failed = Snapshotter._fill, []

    def fill_or_fail(snapshotter, writer, *args, **kwargs):
        if writer.index.step == failing_step:
            failed.append(failing_step)
            raise error
        fill(snapshotter, writer, *args, **kwargs)

    monkeypatch.setattr(Snapshotter, "_fill", fill_or_fail)
    monkeypatch.setattr(Snapshotter, "has_spare_slot", lambda _: True)
    options = {"snapshot_every": "3 steps", "rescue": False}
    assert train(tmp_path / "run", **options) == train(None)
    threaded_agents.stop()
    assert failed == [failing_step]
    assert [event.step for event in events(tmp_path / "run", "captured")][-2:] == [6, 8]
    assert unbroken.open(tmp_path / "run").steps()[-1].step == 8


@pytest.mark.parametrize(("interval_s", "pause_s"), [(1800, 60), (10, 10)])
def test_a_checkpoint_that_keeps_failing_is_not_tried_at_each_step(interval_s, pause_s):
    clock = HandClock()
    schedule = CheckpointSchedule(Interval(seconds=interval_s), clock, 0)
    clock.sleep(interval_s)
    schedule.failed()
    clock.sleep(pause_s - 1)
    assert not schedule.due_after(5)
    clock.sleep(1)
    assert schedule.due_after(5)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("target", [CAPTURE, HOOK])
@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("CUDA error: uncorrectable ECC error encountered"),
        StepLost("a peer has gone"),
        ExchangeFailed("connection closed"),
    ],
    ids=["device", "lost step", "lost collective"],
)
@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_errors_of_the_device_and_of_peers_pass_through(tmp_path, monkeypatch, target, error):
    def fail():
        raise error

    with pytest.raises(type(error)) as raised:
        train(tmp_path / "run", lambda: inject(monkeypatch, target, fail))
    assert raised.value is error


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_the_error_of_the_scripts_signal_handler_passes_through(tmp_path, monkeypatch):
    def handler(*_):
        raise LookupError("the script's own")

    before = signal.signal(signal.SIGVTALRM, handler)
    try:
        with pytest.raises(LookupError, match="the script's own"):
            train(
                tmp_path / "run",
                lambda: inject(monkeypatch, HOOK, lambda: signal.raise_signal(signal.SIGVTALRM)),
            )
    finally:
        signal.signal(signal.SIGVTALRM, before)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("target", [CAPTURE, HOOK])
@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_a_run_that_must_stay_protected_stops(tmp_path, monkeypatch, target):
    with pytest.raises(GaveUp, match="after an unexpected error"):
        train(tmp_path / "run", lambda: inject(monkeypatch, target, bug), if_unprotected="stop")


def test_a_script_that_relies_on_our_saves_does_not_train_on_without_them(tmp_path, monkeypatch):
    with pytest.raises(GaveUp, match="after an unexpected error"):
        train(tmp_path / "run", lambda: inject(monkeypatch, HOOK, bug))


def test_a_bug_in_a_restore_stops_the_job(tmp_path, monkeypatch):
    train(tmp_path / "run")
    inject(monkeypatch, "unbroken.training.session.stages:Stages.load", bug)
    with pytest.raises(KeyError, match="injected"):
        train(tmp_path / "run")


@pytest.fixture
def trial(tmp_path, monkeypatch):
    made = Trial(directory=str(tmp_path / "trial"), kill_step=4, last_step=7)
    monkeypatch.setenv(TRIAL, msgspec.json.encode(made).decode())
    return made


def test_a_bug_ends_a_check_which_would_else_blame_the_script(tmp_path, monkeypatch, trial):
    target = "unbroken.training.session.trial_course:TrialCourse.passed"
    with pytest.raises(unbroken.GaveUp, match="KeyError: 'injected'"):
        train(tmp_path / "run", lambda: inject(monkeypatch, target, bug))


def test_a_check_removes_no_checkpoint_while_its_folder_may_be_copied(tmp_path, trial):
    with pytest.raises(SystemExit):
        train(tmp_path / "run", keep=1)
    threaded_agents.stop()
    assert [one.step for one in unbroken.open(trial.directory).steps()] == [0, 4, 5, 7]
