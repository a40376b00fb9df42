"""Training on two nodes with real launchers, agents and faults.

Each run must end in the bits of one uninterrupted process.
"""

from __future__ import annotations

import json
import signal

import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launch import fault
from tests.rigs.nodes import Cluster, signal_all
from tests.rigs.paths import ROOT
from tests.rigs.torture_nodes import (
    STEPS,
    assert_exact,
    event_records,
    start_sources,
    torture_cluster,
    wait_for_halt,
    wait_for_lease,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT
from unbroken.cli.app import app
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def lose_worker_then_each_node_then_all(tmp_path, whole, **options):  # noqa: F811
    faults = [
        fault("kill", 3, 5, 0),
        fault("stop", 2, 11, 1),
        fault("stop", 0, 17, 2),
        fault("stop", 1, 20, 3),
    ]
    with torture_cluster(tmp_path, *faults, **options) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        for count, index in ((2, 1), (3, 0)):
            wait_for_halt(cluster, tmp_path, count)
            said = nodes[0].stderr
            nodes[index].kill()
            nodes[index] = cluster.start(index)
        wait_for_halt(cluster, tmp_path, 4)
        for node in nodes:
            node.kill()
        alone = cluster.start(1, nodes=1)
        assert alone.wait() == 0
    assert "rank 3 ended with SIGKILL" in said and "rank 2 ended with the loss of its node" in said
    found = start_sources(tmp_path)
    for after_lost_node in found[2:4]:
        assert after_lost_node in (("memory", 4), ("disk", 4)), (
            "it depends on whether the peer's copy was complete and uncommitted"
        )
    assert [*found[:2], *found[4:]] == [("fresh", 4), ("memory", 4), ("disk", 2)]
    incidents = read_ledger(Repository.open(DiskTier(str(tmp_path / "run")))).incidents
    assert [one.detail for one in incidents[:2]] == ["rank 3: SIGKILL", "rank 2: its node was lost"]
    assert_exact(tmp_path, whole)
    return alone.stderr


@pytest.mark.parametrize(("size", "lost"), [(2, 0), (2, 1), (3, 0)])
def test_I13_a_stop_after_the_loss_of_a_node_commits_the_last_step(tmp_path, whole, size, lost):  # noqa: F811
    workers = 4 // size
    halt = fault("stop", workers * lost, 8, 0)
    with torture_cluster(tmp_path, halt, workers=workers, loopback=True) as cluster:
        nodes = [cluster.start(index, nodes=size) for index in range(size)]
        wait_for_lease(cluster, tmp_path, 1)
        cluster.until(lambda: last_journalled(tmp_path) == 7, "the journal has the last step")
        nodes.pop(lost).kill()
        cluster.until(lambda: all("restarting" in one.stderr for one in nodes), "all have noticed")
        for node in nodes:  # as under Slurm, the agents get the signal too
            signal_all(node.agents(), signal.SIGTERM)
            node.process.send_signal(signal.SIGTERM)
        assert {node.wait() for node in nodes} == {128 + signal.SIGTERM}
        assert unbroken.open(tmp_path / "run").steps()[-1].step == 7
        status = CliRunner().invoke(app, ["status", str(tmp_path / "run"), "--json"])
        assert json.loads(status.stdout)["state"] == "stopped"
        assert cluster.start(0, nodes=1).wait() == 0
    assert_exact(tmp_path, whole)


def last_journalled(tmp_path):
    return max(record["step"] for record in journal(tmp_path / "run") if "loss" in record)


@pytest.mark.checkpoints_only
def test_I13_two_launchers_survive_a_worker_each_node_and_a_move_to_one_node(tmp_path, whole):  # noqa: F811
    lose_worker_then_each_node_then_all(tmp_path, whole, loopback=True)


@pytest.mark.checkpoints_only
def test_I13_the_same_on_separate_hosts_where_the_lease_must_expire(tmp_path, whole):  # noqa: F811
    said = lose_worker_then_each_node_then_all(tmp_path, whole, backend="static")
    assert "whose lease expired" in said


def test_a_failed_collective_a_hang_and_dead_agents_on_either_node(tmp_path, whole):  # noqa: F811
    faults = [
        fault("raise", 2, 2, 0, "exchange.scatter"),
        fault("stop", 3, 8, 0),
        fault("stop", 0, 11, 1),
        fault("stop", 0, 17, 1),
    ]
    with torture_cluster(
        tmp_path, *faults, backend="static", env={"UNBROKEN_HANG_TIMEOUT": "8s"}
    ) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        for count, index in ((3, 1), (4, 0)):
            worker = wait_for_halt(cluster, tmp_path, count)
            (agent,) = nodes[index].agents()
            agent.kill()
            worker.resume()
        assert [node.wait() for node in nodes] == [0, 0]
    assert event_records(tmp_path, "refused")[0]["facts"]["retry"], "the step was repeated in place"
    assert [event["facts"]["rank"] for event in event_records(tmp_path, "hang")] == [3]
    assert "hang: Rank 3 is frozen" in nodes[0].stderr
    assert start_sources(tmp_path)[1] == ("memory", 4)
    assert (
        len(event_records(tmp_path, "recovery")),
        len(event_records(tmp_path, "continued")),
    ) == (1, 2), "a dead agent restarts no worker"
    assert_exact(tmp_path, whole)


@pytest.mark.checkpoints_only
def test_plain_torchrun_restarts_from_memory_and_takes_a_new_node(tmp_path, whole):  # noqa: F811
    flags = ("--max-restarts", "5", "--rdzv-conf")
    # Without it, torchrun itself cannot admit a new node.
    env = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    with torture_cluster(
        tmp_path,
        fault("kill", 3, 8, 0),
        fault("stop", 2, 17, 1),
        torchrun=True,
        env=env,
        loopback=True,
    ) as cluster:
        nodes = [
            cluster.start(
                index, *flags, f"is_host={1 - index}", "--local-addr", f"127.0.0.{2 + index}"
            )
            for index in range(2)
        ]
        wait_for_halt(cluster, tmp_path, 2)
        nodes[1].kill()
        # Sorts first, so rank 0 moves to it.
        nodes[1] = cluster.start(1, *flags, "is_host=0", "--local-addr", "127.0.0.1")
        assert [node.wait() for node in nodes] == [0, 0]
    assert start_sources(tmp_path) == [("fresh", 4), ("memory", 4), ("disk", 4)]
    assert_exact(tmp_path, whole)


def test_a_signal_to_one_launcher_commits_and_ends_both(tmp_path):
    with Cluster(
        tmp_path,
        [ROOT / SCRIPT, tmp_path / "run", 10**6],
        workers=1,
        faults=[fault("preempt", 1, 4, 0)],
    ) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        assert [node.wait() for node in nodes] == [143, 143]
    (stopped,) = event_records(tmp_path, "stopped")
    assert unbroken.open(tmp_path / "run").steps()[-1].step == stopped["step"] >= 4


def test_I16_a_frozen_job_that_wakes_after_a_takeover_commits_nothing(tmp_path, whole):  # noqa: F811
    with torture_cluster(
        tmp_path, fault("stop", 0, 5, 0), workers=1, env={"TORTURE_SLEEP": "0.02"}
    ) as cluster:
        old = cluster.start(0, nodes=1)
        wait_for_halt(cluster, tmp_path, 1)
        frozen = old.freeze()
        assert cluster.start(1, nodes=1).wait() == 0
        log = sorted((tmp_path / "run/runs/main/log").glob("*.json"))
        signal_all(frozen, signal.SIGCONT)
        assert old.wait() == 4
    assert "has taken over this run" in old.stderr
    assert sorted((tmp_path / "run/runs/main/log").glob("*.json")) == log
    assert_exact(tmp_path, whole)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ((), "differ in script argument 1"),
        pytest.param(
            ("--rdzv-conf", "check_args=false"), "has the run folder", marks=pytest.mark.long
        ),
    ],
)
def test_nodes_with_different_run_folders_get_one_error_that_names_the_node(tmp_path, flags, words):
    with torture_cluster(tmp_path, backend="static", workers=1) as cluster:
        nodes = [
            cluster.start(0, *flags),
            cluster.start(1, *flags, script=[ROOT / SCRIPT, tmp_path / "other", STEPS]),
        ]
        assert [node.wait() for node in nodes] == [4, 4]
    for node in nodes:
        (line,) = (line for line in node.stderr.splitlines() if words in line)
        assert "node 1 (" in line
    assert not (tmp_path / "run").exists() and not (tmp_path / "other").exists()


@pytest.mark.parametrize(
    ("index", "words"),
    [(0, "node 1 of 2 did not join"), (1, "could not reach node 0 at 10.78.0.2")],
)
def test_I11_a_node_that_stays_alone_says_what_it_waited_for(tmp_path, index, words):
    with torture_cluster(tmp_path, backend="static") as cluster:
        node = cluster.start(index, "--preload", "", "--rdzv-conf", "join_timeout=1")
        assert node.wait() == 5
    assert words in node.stderr.splitlines()[-1] and "Traceback" not in node.stderr


@pytest.mark.parametrize(
    ("rig", "library"),
    [
        ("accelerate_run", "accelerate"),
        ("trainer_run", "transformers.trainer"),
        ("lightning_run", "lightning.pytorch"),
    ],
)
@pytest.mark.warm
def test_I13_each_integration_resumes_from_memory_on_two_nodes(tmp_path, rig, library):
    with Cluster(
        tmp_path,
        ["-m", f"tests.scripts.{rig}", tmp_path],
        workers=1,
        faults=[fault("kill", 1, 5, 0)],
    ) as cluster:
        nodes = [
            cluster.start(index, "--preload", f"torch,unbroken.training.run_loop.run,{library}")
            for index in range(2)
        ]
        assert [node.wait() for node in nodes] == [0, 0]
    certificate = unbroken.open(tmp_path / "hit").certify(tmp_path / "whole")
    assert (certificate.grade, certificate.world_sizes) == ("exact", [2, 2]), certificate.problems
    assert [
        record["source"] for record in journal(tmp_path / "hit") if "loaded_root" in record
    ] == ["fresh", "memory"]
