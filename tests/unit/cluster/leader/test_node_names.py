"""A node has the same name in the launcher's messages, in incidents and in verdicts."""

import os

import pytest

from tests.rigs.monitors import MonitoredJob
from tests.rigs.timed_run import TimedRun
from tests.rigs.virtual_job import VirtualJob
from unbroken.cluster.flags.command import parse
from unbroken.core.host.hosts import NODE_TIMEOUT_S
from unbroken.core.host.os import hostname
from unbroken.core.restarts.board import Board
from unbroken.health.job.reports import read_health
from unbroken.reporting.ledger import read_ledger
from unbroken.reporting.summaries import incident_rows
from unbroken.store.logs.board import write_board
from unbroken.store.tiers.disk import DiskTier


@pytest.mark.parametrize(
    ("variables", "flags", "name"),
    [
        ({"UNBROKEN_HEALTH_NODE": "rack3-7"}, "", "rack3-7"),
        (
            {"UNBROKEN_HEALTH_NODE": "rack3-7", "UNBROKEN_HEALTH": "false"},
            "--nnodes 2 --node-rank 1",
            "rack3-7",
        ),
        ({"SLURMD_NODENAME": "gpu-12"}, "--nnodes 2 --node-rank 1", "gpu-12-1"),
        ({}, "--nnodes 2 --node-rank 1", "{host}-1"),
        ({}, "--nnodes 2:3 --node-rank 1", "{host}-{pid}"),
    ],
)
def test_the_launcher_names_its_node_as_the_monitor_does(
    tmp_path, monkeypatch, variables, flags, name
):
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    command = parse(
        [*flags.split(), "--master-addr=127.0.0.1", "-m", "train"], str(tmp_path), is_one_job=True
    )
    assert command.node_name == name.format(host=hostname(), pid=os.getpid())
    assert (
        not command.has_rendezvous or str(command.endpoint.node) == f"node 1 ({command.node_name})"
    )


def test_a_failure_names_its_node():
    job = VirtualJob()
    job.fail("c", 1, "exit code 1: OutOfMemoryError")
    assert job.run(2).failure.node == "host-c"
    job.exited = {"b"}
    assert job.run(NODE_TIMEOUT_S + 2).failure.node == "host-b"


def test_an_incident_names_its_node(tmp_path):
    run = TimedRun(tmp_path)
    run.start()
    run.train(5)
    run.start(5)
    run.event("recovery", rank=2, node_lost=True, node="gpu-7")
    assert (
        incident_rows(read_ledger(run.repository))[1][-1]
        == "failure, rank 2 on gpu-7: its node was lost"
    )


def test_a_node_keeps_its_name_when_its_monitor_falls_silent(tmp_path):
    job = MonitoredJob(tmp_path)
    job.sample()
    job.monitors.pop(1).close()
    job.sample()
    job.close()
    health = read_health(str(job.run), "main", 0)
    assert [health.silent_name(index) for index in health.silent] == ["n1"]


def test_a_node_that_the_launchers_miss_does_not_show_as_healthy(tmp_path):
    job = MonitoredJob(tmp_path)
    job.sample()
    job.sample()
    job.close()
    assert "n0" in [verdict.node for verdict in read_health(str(job.run), "main", 0).nodes]
    write_board(DiskTier(str(job.run)), Board(missing={0: "n0"}))
    health = read_health(str(job.run), "main", 0)
    assert [health.silent_name(index) for index in health.silent] == ["n0"]
    assert "n0" not in [*health.links, *(verdict.node for verdict in health.nodes)]
