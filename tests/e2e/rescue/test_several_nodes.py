"""A node stands in for the ranks of the other one that have no replica there."""

import pytest

import unbroken
from tests.rigs.journals import journal
from tests.rigs.nodes import Cluster
from tests.rigs.rescues import (
    PRELOAD,
    RESCUE_ALONE,
    SCRIPT,
    launch,
    plan,
    recorded_steps,
    restarts,
    results,
)
from tests.scripts.rescued_job import Failure
from unbroken.reporting.clocks import memory_clock
from unbroken.store.logs.lease import read_lease

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]


def has_all_records(node, step):
    return recorded_steps(node) == dict.fromkeys(range(4), step)


def has_peer_copies(run):
    """Return True if a peer holds a snapshot of each rank, from after step 0."""
    lease = read_lease(str(run))
    copies = memory_clock(lease, "peer") if lease else []
    return sum(one.last_rank + 1 - one.first_rank for one in copies if one.step > 0) == 4


def is_journalled(run, step):
    return any(record["type"] == "step" and record["step"] == step for record in journal(run))


def test_I18_a_lost_node_costs_no_finished_step(tmp_path):
    folder = tmp_path / "struck"
    plan(folder, [Failure(3, 4, action="wait"), Failure(0, 7), Failure(2, 10, action="raise")])
    with Cluster(
        tmp_path, [SCRIPT, folder, "ddp", 3], backend="static", env=RESCUE_ALONE
    ) as cluster:
        first, second = cluster.start(0, *PRELOAD), cluster.start(1, *PRELOAD)
        cluster.until((folder / "waiting").exists, "rank 3 is inside step 4")
        cluster.until(lambda: has_all_records(first, 3), "node 0 has the records of step 3")
        second.kill()
        replacement = cluster.start(1, *PRELOAD)
        assert (first.wait(), replacement.wait()) == (0, 0)
    assert results(folder) == launch(tmp_path / "plain", "ddp", ranks=4, epochs=3, plain=True)
    found = [(one.finished, one.resumed, one.stood_in_for) for one in restarts(folder / "run")]
    assert found == [(3, 3, [2, 3]), (6, 6, [0]), (9, 9, [])]
    certificate = unbroken.open(folder / "run").certify()
    assert (certificate.grade, certificate.steps_lost_total) == ("sequence", 0), (
        certificate.problems
    )


def test_I18_under_hsdp_a_shard_comes_from_its_replica_on_the_other_node(tmp_path):
    folder = tmp_path / "struck"
    plan(folder, [Failure(3, 4), Failure(1, 7), Failure(0, 10)])
    with Cluster(
        tmp_path, [SCRIPT, folder, "hsdp", 3], backend="static", env=RESCUE_ALONE
    ) as cluster:
        nodes = [cluster.start(index, *PRELOAD) for index in range(2)]
        assert [node.wait() for node in nodes] == [0, 0]
    assert results(folder) == launch(tmp_path / "plain", "hsdp", ranks=4, epochs=3, plain=True)
    found = [(one.finished, one.resumed, one.stood_in_for) for one in restarts(folder / "run")]
    assert found == [(3, 3, [3]), (6, 6, [1]), (9, 9, [0])]
    certificate = unbroken.open(folder / "run").certify()
    assert (certificate.grade, certificate.steps_lost_total) == ("sequence", 0), (
        certificate.problems
    )


def test_I18_the_only_rank_of_the_coordinators_node_is_rescued_by_the_other_node(tmp_path):
    folder = tmp_path / "struck"
    plan(folder, [Failure(0, 4)])
    with Cluster(
        tmp_path, [SCRIPT, folder, "ddp", 2], backend="static", workers=1, env=RESCUE_ALONE
    ) as cluster:
        nodes = [cluster.start(index, *PRELOAD) for index in range(2)]
        assert [node.wait() for node in nodes] == [0, 0]
    assert results(folder) == launch(tmp_path / "plain", "ddp", ranks=2, epochs=2, plain=True)
    assert [(one.resumed, one.stood_in_for) for one in restarts(folder / "run")] == [(3, [0])]
    certificate = unbroken.open(folder / "run").certify()
    assert certificate.grade == "sequence", certificate.problems


@pytest.mark.parametrize(
    ("layout", "env"), [("ddp", RESCUE_ALONE), ("fsdp", {"UNBROKEN_SNAPSHOT_EVERY": "1 steps"})]
)
def test_I15_the_loss_of_node_0_costs_what_any_other_nodes_does(tmp_path, layout, env):
    """Replicas are rescued, and shards come from the peer's copy. Only step 0 has a checkpoint."""
    folder = tmp_path / "struck"
    plan(folder, [Failure(0, 4, action="wait")])
    with Cluster(tmp_path, [SCRIPT, folder, layout, 2], backend="static", env=env) as cluster:
        first, second = cluster.start(0, *PRELOAD), cluster.start(1, *PRELOAD)
        cluster.until((folder / "waiting").exists, "rank 0 is inside step 4")
        cluster.until(lambda: is_journalled(folder / "run", 3), "step 3 is in the journal")
        if layout == "ddp":
            cluster.until(lambda: has_all_records(second, 3), "node 1 has the records of step 3")
        else:
            cluster.until(lambda: has_peer_copies(folder / "run"), "the peer has its copy")
        first.kill()
        replacement = cluster.start(0, *PRELOAD)
        assert (second.wait(), replacement.wait()) == (0, 0)
    assert results(folder) == launch(tmp_path / "plain", layout, ranks=4, epochs=2, plain=True)
    (restart,) = restarts(folder / "run")
    assert restart.finished == 3 and restart.resumed >= (3 if layout == "ddp" else 1), (
        "these steps are too short for a snapshot each"
    )
    archive = unbroken.open(folder / "run")
    assert archive.certify().grade == "sequence" and archive.verify().ok
