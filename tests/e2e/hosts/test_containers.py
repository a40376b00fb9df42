"""The launcher as the first process of a container."""

import json
import signal

import psutil
import pytest

from tests.rigs.deployed import ENV, LOOP, steps_in
from tests.rigs.file_server import shared_folder
from tests.rigs.hosts import TIMEOUT_S
from tests.rigs.nodes import Cluster
from tests.rigs.refusals import only_refusal
from tests.rigs.waiting import wait_until
from unbroken.store.logs.lease import read_lease

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_process_1_reaps_orphans_and_frees_the_run_with_a_read_only_tmp(tmp_path):
    (tmp_path / "pace").write_text("0.2")
    (scratch := tmp_path / ("long" * 40)).mkdir()
    run = tmp_path / "run"
    command = f"unbroken run --attach {run} --loops --nproc-per-node 1 {LOOP} {tmp_path}/out 9999"
    env = {"TMPDIR": str(scratch), "XDG_RUNTIME_DIR": "/usr", "JOB_COMPLETION_INDEX": "0"}

    def until(condition, what):
        wait_until(lambda: condition() or pod.process.poll(), what, TIMEOUT_S, every_s=0.2)

    with shared_folder(tmp_path) as server:
        pod = server.add_host("pod", command=command.split(), env=env)
        pod.run("mount", "-o", "remount,ro", "/tmp")
        until(lambda: len(steps_in(pod.output)) > 3, "training")
        pod.processes()[steps_in(pod.output)[-1].pid].kill()
        until(lambda: "Resumed from" in pod.output, "the restart")
        orphan = int(pod.run("sh", "-c", "sleep 1 & echo $!"))
        until(lambda: str(orphan) not in pod.run("ls", "/proc").split(), "the orphan is reaped")

        def state_beside():
            sidecar = ["unshare", "--pid", "--fork", "--mount-proc"]
            return json.loads(pod.run(*sidecar, "unbroken", "status", run, "--json"))["state"]

        # A sidecar reads what the job publishes every few seconds.
        until(lambda: state_beside() != "recovering", "the recovery is published")
        assert state_beside() == "running"

        pod.init.terminate()
        assert pod.process.wait(TIMEOUT_S) == 143, "0 would complete the Job"
        assert read_lease(str(run)) is None


def test_process_1_obeys_a_signal_during_its_imports(tmp_path):
    (tmp_path / "typer.py").write_text(
        "import time; print('importing', flush=True); time.sleep(999)"
    )
    with shared_folder(tmp_path) as server:
        command = ["unbroken", "run", "train.py"]
        pod = server.add_host("pod", command=command, env={"PYTHONPATH": str(tmp_path)})
        wait_until(lambda: "importing" in pod.output, "the imports", TIMEOUT_S)
        pod.init.terminate()
        assert pod.process.wait(TIMEOUT_S) == 143


def test_a_command_that_is_stopped_after_its_training_is_no_success(tmp_path):
    script = "torchrun --no-python true && echo exporting >&2 && sleep 999 && true"
    with Cluster(tmp_path, [], env=ENV, loopback=True) as cluster:
        node = cluster.launch(0, ["--attach", tmp_path / "run", "--", "bash", "-c", script])
        cluster.until(lambda: "exporting" in node.stderr, "the export")
        psutil.Process(node.process.pid).send_signal(signal.SIGTERM)
        assert node.wait() == 143


def test_a_run_folder_that_the_user_may_not_write_to_stops_the_job_at_once(tmp_path):
    with Cluster(tmp_path, [], env=ENV) as cluster:
        (tmp_path / "run").mkdir(0o555)
        command = f"--attach {tmp_path}/run --loops --nproc-per-node 2 {LOOP} {tmp_path}/out 5"
        node = cluster.launch(0, command.split())
        assert node.wait() == 4
    assert "started again" not in node.stderr
    assert f"{tmp_path}/run" in only_refusal(node.stderr)
