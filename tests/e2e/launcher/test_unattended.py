"""Real workers through incidents that are no fault of the hardware.

`tests/sim/test_unattended.py` has the decisions.
"""

import json
import os
import signal
import subprocess
import sys

import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.faulty_cluster import LOOP, FaultyCluster, plain_weights
from tests.rigs.host_limits import SharedDisk
from tests.rigs.launch import start_job
from tests.rigs.launched import WARM
from tests.rigs.waiting import wait_until
from tests.rigs.warm import search_path
from unbroken.cli.app import app

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

STEPS = 40


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain_weights(folder, [LOOP, folder, STEPS], 3)


def job(folder, bug="", **env):
    return FaultyCluster(
        folder,
        [LOOP, folder, STEPS, bug],
        workers=3,
        devices="0,1,2,3",
        env={"PAUSE_S": "0.2"} | env,
    )


def status(run):
    return json.loads(CliRunner().invoke(app, ["status", str(run), "--json"]).stdout)


def test_a_signalled_worker_and_a_device_that_computes_nan_are_replaced(tmp_path, expected):
    with job(tmp_path) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        os.kill(cluster.seats[2].pid, signal.SIGTERM)
        cluster.until(lambda: cluster.step >= 15, "more steps")
        cluster.add_fault(device="1", where="loss", how="nan")
        assert cluster.finish() == 0
    assert cluster.weights() == expected
    assert "rank 2 got SIGTERM" in cluster.output
    assert [seat.device for seat in cluster.seats] == ["0", "3", "2"]


def test_a_nan_that_follows_the_data_stops_the_job_and_names_its_rank_and_step(tmp_path):
    with job(tmp_path, "nan") as cluster:
        cluster.start_all("a")
        assert cluster.finish() == 5
    cause = status(cluster.run)["gave_up"]["cause"]
    assert (cause["rank"], cause["step"], cluster.step) == (1, 6, 5)
    assert "UNBROKEN_SKIP_BAD_STEPS" in cluster.output


def test_on_request_a_signal_to_one_worker_stops_the_job_and_is_named(tmp_path):
    with job(tmp_path, UNBROKEN_ON_SIGNAL="stop") as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        os.kill(cluster.seats[1].pid, signal.SIGTERM)
        assert cluster.finish() == 0
    assert "rank 1 got SIGTERM, and training is unfinished" in cluster.output
    assert status(cluster.run)["detail"] == "stopped by SIGTERM to rank 1"


@pytest.mark.skipif(not os.access("/dev/loop-control", os.W_OK), reason="mounts a file system")
@pytest.mark.usefixtures("runtime")
def test_a_job_under_nohup_without_room_for_its_output_waits_for_its_working_directory(
    tmp_path, expected
):
    with (
        SharedDisk(tmp_path / "shared", 16) as disk,
        job(tmp_path) as seen,
        open("/dev/full", "w") as full,
    ):
        run = disk.point / "run"
        command = [
            "nohup",
            sys.executable,
            "-m",
            "unbroken",
            "run",
            "--nproc-per-node",
            "3",
            LOOP,
            tmp_path,
            str(STEPS),
        ]
        env = os.environ | {
            "RUN": "run",
            "PAUSE_S": "0.2",
            "PYTHONPATH": search_path(),
            "GLOO_SOCKET_IFNAME": "lo",
        }
        launcher = seen.enter_context(
            subprocess.Popen(
                command, cwd=disk.point, env=env, stdin=subprocess.DEVNULL, stdout=full, stderr=full
            )
        )
        seen.callback(launcher.kill)
        wait_until(lambda: seen.step >= 5, "five steps", 300)
        launcher.send_signal(signal.SIGHUP)
        with disk.unmounted():
            os.kill(seen.seats[1].pid, signal.SIGKILL)
            wait_until(
                lambda: "is no longer mounted" in status(run).get("detail", ""),
                "the wait",
                100,
                every_s=1,
            )
        assert launcher.wait(300) == 0
    assert seen.weights() == expected
    assert not disk.strays


RUN = """
import os, sys, torch, unbroken
torch.manual_seed(0)
model, device = torch.nn.Linear(4, 1), os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])]
data = unbroken.Batches(torch.utils.data.TensorDataset(torch.randn(96, 4)), global_batch=6, seed=1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = unbroken.Run(sys.argv[1], model=model, optimizer=optimizer, data=data, units=3, total_steps=14)
for batch in run:
    for micro in batch:
        is_bad = batch.step > 3 and sys.argv[2] in (f"device {device}", f"unit {micro.unit}")
        micro.backward(model(micro.x).square().mean() * (torch.nan if is_bad else 1))
    run.step()
"""  # noqa: E501


def test_a_run_tries_another_device_before_it_gives_up_on_nan(tmp_path):
    (tmp_path / "train.py").write_text(RUN)

    def train(bad):
        (folder := tmp_path / bad).mkdir()
        env = {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}
        process = start_job(
            "--nproc-per-node",
            "3",
            *WARM,
            tmp_path / "train.py",
            folder / "run",
            bad,
            folder=folder,
            env=env,
        )
        return process.communicate(240)[1], process.returncode

    for bad in ("nothing", "device 1"):
        errors, code = train(bad)
        assert code == 0, errors
    certificate = unbroken.open(tmp_path / "device 1/run").certify(tmp_path / "nothing/run")
    assert certificate.certified and certificate.state_root_equal
    errors, code = train("unit 1")
    assert code == 5 and "ERROR: 6 steps in a row" in errors, errors
