"""Health monitoring of real launches, and of degraded links between hosts."""

import json
import os
import shutil
import signal
import subprocess
import sys

import psutil
import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launched import launched
from tests.rigs.monitors import Fabric
from tests.rigs.nodes import Cluster
from tests.rigs.paths import ROOT
from tests.rigs.tiny_run import train
from tests.rigs.waiting import wait_for_exit, wait_until
from tests.rigs.warm import run_python
from unbroken.cli.app import app
from unbroken.health.drains import read_drains
from unbroken.health.job.reports import JobHealth, read_health
from unbroken.health.network.routes import Routes

pytestmark = pytest.mark.long


FAST = {"UNBROKEN_HEALTH_INTERVAL_S": "0.3"}
SCRIPT = ROOT / "tests/scripts/monitored_run.py"
needs_fabric = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("tc", "nft"))), reason="needs root, tc and nft"
)


def health(run):
    return read_health(str(run), "main", 0) or JobHealth(0)


def saved(run):
    return [checkpoint.step for checkpoint in unbroken.open(run).steps()]


def status(run):
    return CliRunner().invoke(app, ["status", str(run)]).stdout


def blamed(run, rule):
    return [
        verdict.node
        for verdict in health(run).nodes
        if any(reason.rule.startswith(rule) for reason in verdict.reasons)
    ]


@pytest.mark.deadline
def test_a_straggler_is_named_and_causes_one_snapshot_and_a_crash_keeps_its_telemetry(
    tmp_path, directory
):
    run, inbox = tmp_path / "job", tmp_path / "inbox"
    env = FAST | {"UNBROKEN_HEALTH_NOTIFY": f"tee -a {inbox}"}
    with Cluster(tmp_path, [SCRIPT, run, 3], env=env) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        cluster.until(
            lambda: blamed(run, "straggler") and len(saved(run)) == 2,
            "a snapshot for the straggler",
        )
        (slow,) = blamed(run, "straggler")
        times = health(run).rank_times
        assert slow == "host1" and times[0].collective_s > times[3].collective_s
        assert "rank 3" in status(run) and f"without {slow}: too few nodes" in status(run)
        nodes[1].host.processes()[int((tmp_path / "rank3.pid").read_text())].kill()
        cluster.until(lambda: list(run.glob("health/nodes/*/failure-*.csv")), "preserved telemetry")
        cluster.until(lambda: "after 1 restart" in status(run), "the restart")
        nodes[0].process.send_signal(signal.SIGTERM)
        assert [node.wait() for node in nodes] == [143, 143]
    (alert,) = [record["facts"] for record in journal(run) if record.get("name") == "health"]
    assert (
        alert["nodes"] == [slow]
        and json.loads(inbox.read_text())["text"] == alert["text"] in nodes[0].stderr
    )
    (kept,) = run.glob("health/nodes/*/failure-*.csv")
    assert kept.parent.name == slow and ",rank3," in kept.read_text()
    train(directory, max(saved(run)), units=4)
    assert unbroken.open(run).certify(directory).grade == "exact"


@pytest.mark.real
def test_I17_a_job_ends_normally_although_its_monitor_dies_and_then_hangs(tmp_path):
    monitors = tmp_path / "monitors"
    monitors.touch()
    env = FAST | {
        "UNBROKEN_HEALTH_CHECK": f"sh -c 'echo $PPID >> {monitors}; echo fan stopped; exit 2'"
    }
    with launched(
        tmp_path, "wait_for(lambda: os.path.exists(FOLDER + '/end'), 120)", env=env
    ) as job:
        wait_until(lambda: "is failing" in job.stderr, "a warning, also for a script without a run")
        first = monitors.read_text().split()[0]
        os.kill(int(first), signal.SIGKILL)
        (second,) = map(
            int,
            wait_until(lambda: set(monitors.read_text().split()) - {first, "1"}, "a new monitor"),
        )
        psutil.Process(second).suspend()
        (tmp_path / "end").touch()
        assert (job.wait(), job.outcome()["restarts"]) == (0, 0)
        wait_for_exit(second)


def test_preflight_passes_on_this_machine_and_runs_no_script():
    done = run_python("-m", "unbroken", "preflight", "--nproc-per-node", "2", "--json")
    assert done.returncode == 0, done.stderr
    assert [device["flops"] > 0 for device in json.loads(done.stdout)["devices"]] == [True, True]
    assert "Remove 'train.py'" in run_python("-m", "unbroken", "preflight", "train.py").stderr


@needs_fabric
@pytest.mark.parametrize("fault", [pytest.param("lossy", marks=pytest.mark.slow), "slow"])
@pytest.mark.deadline
def test_snapshot_copies_leave_a_degraded_interface_and_its_node_is_named(tmp_path, fault):
    def has_moved():
        before = fabric.transferred(2)
        cluster.until(lambda: sum(fabric.transferred(2)) > sum(before) + 20_000, "further copies")
        sent = [
            after - earlier for earlier, after in zip(before, fabric.transferred(2), strict=True)
        ]
        # Commits still ask for layouts on the job's own network.
        return sent[1 - rail] > 4 * sent[rail]

    run = tmp_path / "run"
    with Fabric() as fabric:
        cluster = fabric.start_job(tmp_path, {"UNBROKEN_HEALTH_INTERVAL_S": "2"})
        cluster.until(
            lambda: (
                sum(
                    bool(link.bytes_per_s) for links in health(run).links.values() for link in links
                )
                == 12
            ),
            "all links",
        )
        rail = int(Routes.load(str(run), "main", 1).addresses[2].split(".")[2])
        fabric.count_transfers(2, 1)
        fabric.degrade(2, rail, fault)
        wait_until(has_moved, "copies on the other rail")
        cluster.until(lambda: blamed(run, "network"), "a verdict")
        assert blamed(run, "network") == ["host2"]


@needs_fabric
@pytest.mark.deadline
def test_preflight_names_the_node_with_a_slow_link():
    with Fabric() as fabric:
        fabric.degrade(1, 1, "slow")
        command = [
            sys.executable,
            "-m",
            "unbroken",
            "preflight",
            "--json",
            "--nnodes=3",
            f"--master-addr={fabric.MASTER}",
        ]
        commands = [
            [
                *fabric.hosts[n].enter,
                "env",
                f"UNBROKEN_HEALTH_NODE=host{n}",
                *command,
                f"--node-rank={n}",
            ]
            for n in range(3)
        ]
        for process in [
            fabric.enter_context(subprocess.Popen(one, stdout=subprocess.PIPE)) for one in commands
        ]:
            assert json.loads(process.communicate()[0])["bad_nodes"] == ["host1"]
            assert process.returncode == 1


@pytest.mark.deadline
def test_a_healthy_job_under_full_cpu_load_raises_no_alert(tmp_path):
    run, reviews = tmp_path / "run", set()
    with Cluster(
        tmp_path, [SCRIPT, run], workers=1, env=FAST | {"UNBROKEN_HEALTH_MIGRATE": "true"}
    ) as cluster:
        nodes = [cluster.start(index, nodes=3) for index in range(3)]
        cluster.until(lambda: len(health(run).rank_times) == 3, "all ranks are timed")
        for _ in range(2 * os.cpu_count()):
            cluster.callback(
                cluster.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"])).kill
            )
        cluster.until(lambda: reviews.add(health(run).checked_s) or len(reviews) > 25, "25 reviews")
        assert [link.state for links in health(run).links.values() for link in links] == ["ok"] * 6
        assert not Routes.load(str(run), "main", 0).avoided and not read_drains(run)
        assert "health" not in nodes[0].stderr.replace(str(tmp_path), "") and saved(run) == [0]
