"""`unbroken run --standby N`: a process that has already built the model takes a lost worker's
place, and the bits are the same.
"""

import os
import signal

import pytest

import unbroken
from tests.rigs.launch import fault
from tests.rigs.nodes import start_in_order
from tests.rigs.standby_job import train_with_standbys
from tests.rigs.torture_nodes import (
    assert_exact,
    torture_cluster,
    wait_for_halt,
    whole,  # noqa: F401
)

pytestmark = [pytest.mark.timeout(600), pytest.mark.long]


def assert_same(folder, reference):
    certificate = unbroken.open(folder / "run").certify(reference / "run")
    assert (certificate.certified, certificate.state_root_equal) == (True, True), (
        certificate.problems
    )


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    train_with_standbys(folder := tmp_path_factory.mktemp("standby") / "whole", "any", 1)
    return folder


@pytest.mark.parametrize(
    ("mode", "rank", "cold"), [("dirty", "any rank", 0), ("bound", "LOCAL_RANK=2", 1)]
)
def test_I13_a_standby_replaces_a_worker_unless_the_script_has_read_another_rank(
    tmp_path, reference, mode, rank, cold
):
    """With "dirty", the survivors are at the snapshot's step but no longer hold its weights."""
    err, late = train_with_standbys(
        tmp_path / "job",
        mode,
        3,
        "--standby",
        "1",
        until=f"a hot standby for {rank} waits with the state",
    )
    assert "rank 0 started again" in err and "MB of host memory" in err and len(late) == cold
    assert_same(tmp_path / "job", reference)


def weights(folder):
    return [(folder / f"weights-{rank}").read_bytes() for rank in range(3)]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    train_with_standbys(folder := tmp_path_factory.mktemp("standby") / "plain", "plain", 3)
    return weights(folder)


HOLDS_STATE = "for RANK=0 waits with the state of step"


def test_I19_standbys_form_the_scripts_own_process_group_and_hold_the_state(tmp_path, plain):
    err, late = train_with_standbys(tmp_path / "job", "ddp", 3, "--standby", "4", until=HOLDS_STATE)
    assert "workers started again" in err and not late
    assert weights(tmp_path / "job") == plain


def test_I19_if_one_of_those_standbys_is_gone_all_workers_start_in_the_ordinary_way(
    tmp_path, plain
):
    def freeze_one(pids):
        assert len(pids) == 6
        os.kill(int(pids[-1]), signal.SIGSTOP)  # the launcher finds out only when it promotes them

    err, late = train_with_standbys(
        tmp_path / "job", "ddp", 3, "--standby", "3", until=HOLDS_STATE, before_kill=freeze_one
    )
    assert err.count("workers started again") == 1 and len(late) == 3
    assert weights(tmp_path / "job") == plain


def test_I13_standbys_of_a_sharded_model_load_no_whole_tensors(tmp_path):
    train_with_standbys(tmp_path / "whole", "fsdp2", 3)
    _, late = train_with_standbys(
        tmp_path / "job",
        "fsdp2",
        3,
        "--standby",
        "3",
        until="for RANK=0 waits with its model built",
    )
    assert not late
    assert_same(tmp_path / "job", tmp_path / "whole")


def test_I13_the_standby_and_the_agent_of_a_spare_replace_a_node(tmp_path, whole):  # noqa: F811
    with torture_cluster(
        tmp_path, fault("stop", 1, 7, 0), fault("stop", 0, 12, 1), workers=1, loopback=True
    ) as cluster:
        nodes = start_in_order(cluster, 3, "2:2", "--standby", "1")
        wait_for_halt(cluster, tmp_path, 1)
        cluster.until(lambda: "a hot standby for" in nodes[2].stderr, "the spare's standby")
        standby = next(
            one for one in nodes[2].processes() if "hot standby" in " ".join(one.cmdline())
        )
        (agent,) = nodes[2].agents()
        nodes[1].kill()
        cluster.until(lambda: "torture.py" in " ".join(standby.cmdline()), "the promotion")
        worker = wait_for_halt(cluster, tmp_path, 2)
        assert nodes[2].agents() == [agent], "the spare had started its agent ahead of time"
        worker.resume()
        assert [nodes[0].wait(), nodes[2].wait()] == [0, 0]
    assert "rank 1 started again" in nodes[0].stderr
    assert_exact(tmp_path, whole)
