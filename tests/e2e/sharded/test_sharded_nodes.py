"""Sharded models on several nodes, with real launchers and agents.

Each run must end in the bits of one unsharded process.
"""

import contextlib
from pathlib import Path

import psutil
import pytest

import unbroken
from tests.rigs.commands import is_saved_everywhere
from tests.rigs.journals import journal
from tests.rigs.launch import fault
from tests.rigs.nodes import Cluster, Node, start_in_order
from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks
from unbroken.agent.holders import LEASE_KEY
from unbroken.store.logs.lease import read_lease

RIG = str(ROOT / "tests/scripts/sharded_run.py")
STEPS = 15
MEMORY = ["memory_bytes", "peer_bytes"]
pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded") / "whole"
    run_ranks([RIG, str(folder), str(STEPS), "plain"], 1, {})
    return folder


def origins(folder):
    return [sorted(one["facts"]) for one in journal(folder) if one.get("name") == "restored"]


def assert_exact(folder, whole, starts):
    assert [
        (one["source"], one["base_step"], one["world_size"])
        for one in journal(folder)
        if "loaded_root" in one
    ] == starts
    certificate = unbroken.open(folder).certify(whole)
    assert (certificate.grade, certificate.final_step, certificate.state_root_equal) == (
        "exact",
        STEPS,
        True,
    ), certificate.problems
    assert unbroken.open(folder).verify().ok


@pytest.mark.checkpoints_only
@pytest.mark.parametrize("kind", ["fsdp", "hsdp"])
def test_I13_two_nodes_of_two_ranks_are_killed_and_resume_on_three_ranks_and_on_one(
    tmp_path, whole, kind
):
    folder = tmp_path / "run"
    with Cluster(
        tmp_path,
        [RIG, folder, STEPS, kind],
        faults=[fault("kill", 3, 5, 0), fault("stop", 2, 8, 1)],
    ) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        cluster.wait_for_faults(2)
        cluster.until(lambda: is_saved_everywhere(folder, 6, 4), "step 6 is saved")
        for node in nodes:
            node.kill()
        for ranks, steps in ((3, 9), (1, STEPS)):
            alone = cluster.start(
                0, "--nproc-per-node", str(ranks), nodes=1, script=[RIG, folder, steps, kind]
            )
            assert alone.wait() == 0
    assert_exact(folder, whole, [("fresh", 0, 4), ("memory", 3, 4), ("disk", 6, 3), ("disk", 9, 1)])


@pytest.mark.checkpoints_only
def test_I15_a_spare_replaces_each_node_from_its_peer_and_a_lost_pair_from_storage(tmp_path, whole):
    folder, losses = tmp_path / "run", [(1,), (2,), (0,), (1, 2)]
    faults = [fault("stop", lost[0], 3 * number + 5, number) for number, lost in enumerate(losses)]
    with Cluster(tmp_path, [RIG, folder, STEPS, "fsdp"], faults=faults, workers=1) as cluster:
        *nodes, spare = start_in_order(cluster, 4, "3:3")
        for count, lost in enumerate(losses, 1):
            cluster.wait_for_faults(count)
            cluster.until(
                lambda step=3 * count, spare=spare: (
                    is_saved_everywhere(folder, step, 3) and "as a spare" in spare.stderr
                ),
                "all is ready",
            )
            dead = [nodes[index] for index in lost]
            for action in (Node.freeze, Node.kill):
                for node in dead:
                    action(node)
            if len(lost) == 1:  # or the node that comes back could take the ranks first
                cluster.until(lambda spare=spare: ": ranks " in spare.stderr, "the spare has ranks")
            nodes[lost[0]], spare = spare, cluster.start(dead[0].index, nodes="3:3")
        assert [node.wait() for node in (*nodes[:2], spare)] == [0, 0, 0]
    assert origins(folder) == [MEMORY] * 3 + [[*MEMORY, "storage_bytes"]]
    assert_exact(
        folder,
        whole,
        [("fresh", 0, 3), ("memory", 3, 3), ("memory", 6, 3), ("disk", 9, 3), ("disk", 12, 3)],
    )


def fetched_bytes(node):
    """Return the memory that a node's agents hold for a restore."""
    total = 0
    for agent in node.agents():
        with contextlib.suppress(OSError):
            files = Path(f"/proc/{agent.pid}/fd").iterdir()
            found = [one for one in files if "unbroken-fetched" in str(one.readlink())]
            total += 512 * found[0].stat().st_blocks if found else 0
    return total


@pytest.mark.checkpoints_only
@pytest.mark.parametrize("lost", [0, 1])
def test_a_spare_fetches_its_shards_during_the_set_up_and_frees_them_after_the_restore(
    tmp_path, whole, lost
):
    folder, hold = tmp_path / "run", tmp_path / "hold"
    script = [ROOT / "tests/scripts/held_set_up.py", hold, RIG, folder, STEPS, "fsdp"]
    faults = [fault("stop", lost, 5, 0), fault("stop", 2, 8, 1)]
    with Cluster(tmp_path, script, faults=faults, workers=1) as cluster:
        *nodes, spare = start_in_order(cluster, 4, "3:3")
        cluster.wait_for_faults(1)
        cluster.until(lambda: is_saved_everywhere(folder, 3, 3), "step 3 is saved")
        cluster.until(lambda: LEASE_KEY in read_lease(str(folder)).status, "the lease is renewed")
        hold.touch()
        nodes.pop(lost).kill()
        cluster.until(lambda: fetched_bytes(spare), "the spare fetches")
        hold.unlink()
        worker = psutil.Process(cluster.wait_for_faults(2)["pid"])
        assert not fetched_bytes(spare)
        worker.resume()
        assert [node.wait() for node in (*nodes, spare)] == [0, 0, 0]
    assert origins(folder) == [MEMORY]
    # A new coordinator names the checkpoint, which is then read from memory all the same.
    assert_exact(folder, whole, [("fresh", 0, 3), ("memory" if lost else "disk", 3, 3)])


@pytest.mark.checkpoints_only
def test_a_job_shrinks_and_grows_without_reading_storage(tmp_path, whole):
    folder, faults = (
        tmp_path / "run",
        [fault("stop", 1, 5, 0), fault("stop", 0, 8, 1), fault("stop", 0, 11, 2)],
    )
    with Cluster(tmp_path, [RIG, folder, STEPS, "fsdp"], faults=faults, workers=1) as cluster:
        first, middle, last = start_in_order(cluster, 3, "1:3")
        # The last node moves to the free ranks each time.
        for count, node in enumerate((middle, first), 1):
            cluster.wait_for_faults(count)
            cluster.until(
                lambda n=count: (
                    is_saved_everywhere(folder, 3 * n, 4 - n) and list(folder.glob(".leaders/*/0*"))
                ),
                "all is ready",
            )
            node.kill()
        worker = psutil.Process(cluster.wait_for_faults(3)["pid"])
        cluster.until(lambda: len(last.agents()) == 1, "the retired agents have exited")
        new = [cluster.start(index, nodes="1:3") for index in (0, 3)]
        cluster.until(lambda: "the job grows from 1 to 3" in last.stderr, "a planned stop")
        worker.resume()
        assert [node.wait() for node in (last, *new)] == [0, 0, 0]
    assert origins(folder) == [MEMORY, ["peer_bytes"], MEMORY]
    (stopped,) = [one["step"] for one in journal(folder) if one.get("name") == "stopped"]
    assert_exact(
        folder, whole, [("fresh", 0, 3), ("memory", 3, 2), ("disk", 6, 1), ("memory", stopped, 3)]
    )
