"""The monitors of a job in one process, with simulated hardware and a clock that skips
the pauses.
"""

import json
import shutil
import subprocess
import sys

import pytest
import torch
from typer.testing import CliRunner

from tests.rigs.monitors import MonitoredJob
from unbroken.cli.app import app
from unbroken.cluster.device_check import check_device
from unbroken.cluster.health.supervisor import HealthSupervisor
from unbroken.core.options.settings import gather
from unbroken.core.restarts.failures import NODE_LOST, Failure
from unbroken.health import drains
from unbroken.health.job.reports import read_health
from unbroken.health.learning.dataset import load_dataset
from unbroken.health.network.routes import Routes
from unbroken.health.options import HealthOptions
from unbroken.launch_options import LAUNCH


@pytest.fixture
def job(tmp_path):
    made = MonitoredJob(tmp_path)
    assert made.sample() == {}
    yield made
    made.close()


def test_the_summary_says_what_the_monitors_cannot_see(job):
    job.sample()
    assert read_health(str(job.run), "main", 0).unchecked["disks"] == 3


def test_a_verdict_survives_restarts_and_reaches_the_planner(job, capsys):
    job.set_memory_errors(1, 1)
    assert job.sample() == {"n1": "failing"}
    job.start(0)
    assert job.sample() == {"n1": "failing"}
    assert capsys.readouterr().err.count("n1 is failing") == 1
    job.set_memory_errors(1, 0)
    for index in range(3):
        job.start(index)
    assert job.sample() == {"n1": "probation"}
    (jobs := job.folder / "jobs.csv").write_text(
        "job,nodes,value,hours\nbig,2,100,1\nsmall,1,1,1\n"
    )
    plan = json.loads(
        CliRunner()
        .invoke(app, ["plan", "--jobs", str(jobs), "--node-risks", str(job.run), "--json"])
        .stdout
    )
    assert [one["nodes"] for one in plan["jobs"]] == [["n0", "n2"], ["n1"]]


@pytest.mark.long
@pytest.mark.parametrize(("successor", "state"), [("n2", "probation"), ("spare", "failing")])
def test_failures_become_labels_but_errors_of_the_script_do_not(job, successor, state):
    job.sample(Failure(at_s=0, codes=((1, 1),), rank=1, error="exit code 1: KeyError"))
    assert job.sample(Failure(at_s=1, codes=((2, -9),), rank=2, error=NODE_LOST), without=2) == {
        "n2": "failing"
    }
    assert job.sample(without=2) == {"n2": "failing"}
    job.start(2, successor)
    assert job.sample() == {"n2": state}
    for path in job.run.rglob("telemetry-*.csv"):  # as rotation would
        path.unlink()
    assert [path.parent.name for path in job.run.rglob("error-*.csv")] == ["n1"]
    assert load_dataset([job.run]).failures["node"].tolist() == ["n2"]


def test_a_lost_node_leaves_the_roster(job):
    for index in range(3):
        drains.write(job.run, drains.Launcher(f"n{index}", index, 2))
    job.sample(Failure(at_s=1, codes=((2, -9),), rank=2, error=NODE_LOST), without=2)
    assert [one.node for one in drains.read_roster(job.run, 0)] == ["n0", "n1"]


def test_copies_leave_a_failing_node_at_once_and_return_late(job):
    def avoided_after(seconds):
        job.clock.skipped_s += seconds - 300
        job.sample()
        return Routes.load(str(job.run), "main", 0).avoided

    job.set_memory_errors(1, 1)
    assert avoided_after(30) == {1}
    job.set_memory_errors(1, 0)
    assert [avoided_after(seconds) for seconds in (200, 200)] == [{1}, set()]


def test_a_deleted_run_folder_stays_deleted(job):
    shutil.rmtree(job.run)
    job.sample()
    assert not job.run.exists()


def test_alerts_do_not_need_storage(job, capsys):
    shutil.rmtree(job.run / "health")
    (job.run / "health").touch()
    job.set_memory_errors(0, 1)
    job.clock.skipped_s += 30
    with pytest.raises(NotADirectoryError):
        job.monitors[0].tick(job.places[0])
    assert "n0 is failing" in capsys.readouterr().err


def test_a_short_launch_starts_no_monitor(monkeypatch):
    started = []
    monkeypatch.setattr("subprocess.Popen", lambda *args, **kwargs: started.append(args))
    HealthSupervisor(HealthOptions(), lambda: None, list, print).close()
    assert not started


@pytest.mark.long
def test_the_monitor_imports_no_large_library():
    script = (
        "import sys, unbroken.cluster.health.__main__; print(*{'numpy', 'torch', 'zmq'} & "
        "sys.modules.keys())"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True).split() == []


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("interval_s", 0),
        ("interval_s", "soon"),
        ("dir", __file__),
        ("node", "../x"),
        ("check", "absent"),
        ("notify", "ftp://x"),
        ("model", 1),
        ("cordon", "pbs"),
        ("preemption_url", "aws"),
    ],
)
def test_bad_settings_are_refused_before_the_launch(name, value):
    with pytest.raises(ValueError, match=f"health_{name}="):
        gather(LAUNCH, {f"health_{name}": value}, None)


def test_preflight_finds_one_wrong_element(monkeypatch):
    def faulty(left, right):
        product = left @ right
        product[3, 5] += 1
        return product

    monkeypatch.setattr(torch, "matmul", faulty)
    assert "wrong result" in check_device("n0", 0, torch.device("cpu")).error
