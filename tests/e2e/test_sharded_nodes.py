"""Sharded models on several nodes, with real launchers and agents. Each run must end in the bits of one unsharded process."""

import json

import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.nodes import Cluster
from tests.rigs.ranks import run_ranks
from tests.rigs.torture_runs import ROOT, journal
from unbroken.cli.app import app

RIG = str(ROOT / "tests/rigs/sharded_run.py")
STEPS = 12
pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded") / "whole"
    run_ranks([RIG, str(folder), str(STEPS), "plain"], 1, {})
    return folder


def fault(action, rank, step, generation):
    return {"at": "step.forward", "step": step, "rank": rank, "generation": generation, "action": action}


def is_saved(folder, step, ranks):
    """Return True if the step is committed and all its ranks have a copy on a peer."""
    clocks = json.loads(CliRunner().invoke(app, ["show", str(folder), "--clock", "--json"]).stdout)
    found = [(one["first_rank"], one["last_rank"], one["step"]) for name in ("memory", "peer", "checkpoint") for one in clocks[name]]
    return found == [(0, ranks - 1, step)] * 3


def assert_exact(folder, whole, starts):
    assert [(one["source"], one["base_step"], one["world_size"]) for one in journal(folder) if "loaded_root" in one] == starts
    certificate = unbroken.open(folder).certify(whole)
    assert (certificate.grade, certificate.final_step, certificate.state_root_equal) == ("exact", STEPS, True), certificate.problems
    assert unbroken.open(folder).verify().ok


@pytest.mark.parametrize("kind", ["fsdp", pytest.param("hsdp", marks=pytest.mark.long)])
def test_I13_two_nodes_of_two_ranks_are_killed_and_resume_on_three_ranks_and_on_one(tmp_path, whole, kind):
    folder = tmp_path / "run"
    with Cluster(tmp_path, [RIG, folder, STEPS, kind], faults=[fault("kill", 3, 5, 0), fault("stop", 2, 8, 1)]) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        cluster.wait_for_faults(2)
        cluster.until(lambda: is_saved(folder, 6, 4), "step 6 is saved")
        for node in nodes:
            node.kill()
        for ranks, steps in ((3, 9), (1, STEPS)):
            assert cluster.start(0, "--nproc-per-node", str(ranks), nodes=1, script=[RIG, folder, steps, kind]).wait() == 0
    assert_exact(folder, whole, [("fresh", 0, 4), ("memory", 3, 4), ("disk", 6, 3), ("disk", 9, 1)])


@pytest.mark.long
def test_I15_a_lost_node_is_restored_from_its_peer_and_a_lost_pair_from_storage(tmp_path, whole):
    folder, faults = tmp_path / "run", [fault("stop", 1, 5, 0), fault("stop", 0, 8, 1), fault("stop", 2, 11, 2)]
    with Cluster(tmp_path, [RIG, folder, STEPS, "fsdp"], faults=faults, workers=1, backend="static") as cluster:
        nodes = [cluster.start(index, nodes=3) for index in range(3)]
        for count, lost in enumerate([(1,), (0,), (2, 1)], 1):
            cluster.wait_for_faults(count)
            cluster.until(lambda step=3 * count: is_saved(folder, step, 3), "the newest step is saved")
            for index in lost:
                nodes[index].kill()
            for index in lost:
                nodes[index] = cluster.start(index, nodes=3)
        assert [node.wait() for node in nodes] == [0, 0, 0]
    origins = [sorted(one["facts"]) for one in journal(folder) if one.get("name") == "restored"]
    assert origins == [["memory_bytes", "peer_bytes"]] * 2 + [["memory_bytes", "peer_bytes", "storage_bytes"]]
    assert_exact(folder, whole, [("fresh", 0, 3), ("memory", 3, 3), ("disk", 6, 3), ("disk", 9, 3)])
