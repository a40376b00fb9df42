"""Runs of tests/scripts/torture.py on several nodes, and the uninterrupted run they must equal."""

import psutil
import pytest

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launch import fault
from tests.rigs.nodes import Cluster, start_in_order
from tests.rigs.paths import ROOT
from tests.rigs.torture_runs import SCRIPT, reference

STEPS = 24


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes") / "whole"
    reference(folder, STEPS)
    return folder


def torture_cluster(tmp_path, *faults, **options):
    return Cluster(tmp_path, [ROOT / SCRIPT, tmp_path / "run", STEPS], faults=faults, **options)


def start_sources(tmp_path):
    return [
        (record["source"], record["world_size"])
        for record in journal(tmp_path / "run")
        if "loaded_root" in record
    ]


def event_records(tmp_path, name):
    return [record for record in journal(tmp_path / "run") if record.get("name") == name]


def wait_for_halt(cluster, tmp_path, count):
    """Wait until a "stop" fault has halted a rank and a checkpoint exists, and return that rank's
    process.
    """
    worker = psutil.Process(cluster.wait_for_faults(count)["pid"])
    cluster.until(
        lambda: (
            worker.status() == psutil.STATUS_STOPPED and unbroken.open(tmp_path / "run").steps()
        ),
        "a checkpoint",
    )
    return worker


def assert_exact(tmp_path, whole):
    certificate = unbroken.open(tmp_path / "run").certify(whole)
    assert (certificate.grade, certificate.final_step, certificate.state_root_equal) == (
        "exact",
        STEPS,
        True,
    ), certificate.problems


def wait_for_lease(cluster, tmp_path, count):
    worker = wait_for_halt(cluster, tmp_path, count)
    cluster.until(lambda: list(tmp_path.glob("run/.leaders/*/0*")), "the leader's lease")
    return worker


def cut_off_the_leader(tmp_path, whole, outage, envs=None):
    """A spare must replace the leader during `outage(nodes)`.

    The old leader then becomes a spare, and the run ends exactly.
    """
    faults = fault("stop", 1, 5, 0), fault("stop", 0, 12, 1)
    with torture_cluster(
        tmp_path, *faults, workers=1, env={"UNBROKEN_NODE_TIMEOUT_S": "18"}
    ) as cluster:
        nodes = start_in_order(cluster, 3, "2:2", envs=envs)
        worker = wait_for_lease(cluster, tmp_path, 1)
        with outage(nodes):
            worker.resume()
            worker = wait_for_halt(cluster, tmp_path, 2)
        cluster.until(lambda: "waits as a spare" in nodes[0].stderr, "the old leader follows")
        worker.resume()
        assert [node.wait() for node in nodes] == [0, 0, 0]
    assert len(start_sources(tmp_path)) == 2
    assert_exact(tmp_path, whole)
