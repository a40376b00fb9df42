"""State that differs between ranks on purpose is saved per rank, and every rank resumes to the bits
of plain PyTorch.
"""

import shutil

import pytest
import torch

import unbroken
from tests.rigs.commands import is_saved_everywhere
from tests.rigs.forked_ranks import Jobs, newest, starts
from tests.rigs.launch import fault
from tests.rigs.nodes import Cluster, start_in_order

pytestmark = pytest.mark.long

KILL = (0, 5, "step.applied")


@pytest.fixture(scope="module")
def jobs():
    found = Jobs("own_state", "torch")
    yield found
    found.close()


def copied(folder):
    """Return a copy of a run, which has no snapshots in memory."""
    return shutil.copytree(folder, folder.with_name("copy"), ignore=shutil.ignore_patterns(".*"))


@pytest.mark.checkpoints_only
@pytest.mark.parametrize(
    ("script", "ranks", "driver"),
    [
        ("experts", 3, "follow"),
        ("upcycled", 3, "follow"),
        ("sharded_experts", 4, "follow"),
        ("stacked_experts", 4, "follow"),
        ("extras", 3, "follow"),
        ("extras", 3, "Run"),
        ("divided_optimizer", 3, "follow"),
        ("never_reduced", 3, "follow"),
    ],
)
def test_every_rank_resumes_its_own_state_from_memory_and_from_disk(
    jobs, tmp_path, script, ranks, driver
):
    expected = jobs.run(
        tmp_path / "whole", ranks, script=script, driver="plain" if driver == "follow" else driver
    )
    folder, options = tmp_path / "run", {"script": script, "driver": driver}
    assert jobs.run(folder, ranks, KILL, **options) is None
    assert jobs.run(folder, ranks, steps=6, seed=1, **options)
    folder = copied(folder)
    assert expected and jobs.run(folder, ranks, seed=2, **options) == expected
    assert starts(folder) == [(0, "fresh"), (4, "memory"), (6, "disk")]
    certificate = unbroken.open(folder).certify()
    assert certificate.certified and not certificate.corruptions


def test_own_weights_keep_their_number_of_ranks_and_export_as_the_first_ranks(jobs, tmp_path):
    folder = tmp_path / "run"
    assert jobs.run(folder, 2, script="experts", driver="follow", steps=2)
    assert jobs.run(folder, 1, script="experts", driver="follow") is None
    exported = unbroken.open(folder).export(tmp_path / "weights.pt", format="torch")
    assert "this is the first rank's" in exported.notes[0]
    assert {
        name.split(".")[0] for name in torch.load(exported.path, weights_only=True)["model"]["moe"]
    } == {"body", "expert0"}
    with pytest.raises(unbroken.Refused, match="is saved per rank, so a branch cannot change it"):
        unbroken.open(folder).branch(2, "slower", {"lr": 1e-3})


def test_a_difference_in_the_last_step_is_saved_and_new_ranks_can_join(jobs, tmp_path):
    folder = tmp_path / "run"
    assert jobs.run(folder, 2, script="extras", driver="follow", leaves_at=1)
    assert newest(folder)[0] == 1
    assert jobs.run(folder, 2, script="extras", driver="follow", steps=3)
    assert newest(folder)[0] == 3
    assert jobs.run(folder, 3, script="extras", driver="follow", steps=5)
    assert newest(folder)[0] == 5 and starts(folder)[-1][0] == 3


@pytest.mark.checkpoints_only
def test_a_spare_gets_the_first_nodes_experts_from_its_peer(jobs, tmp_path):
    folder, script = tmp_path / "run", "sharded_experts"
    with Cluster(
        tmp_path, ["-m", "tests.scripts.own_state", folder, script], faults=[fault("stop", 0, 5, 0)]
    ) as cluster:
        first, second, spare = start_in_order(cluster, 3, "2:2")
        cluster.wait_for_faults(1)
        cluster.until(
            lambda: is_saved_everywhere(folder, 4, 4) and "as a spare" in spare.stderr,
            "step 4 has its peer copies",
        )
        first.freeze()
        first.kill()
        assert [second.wait(), spare.wait()] == [0, 0]
        assert "from the memory of other nodes" in spare.stderr + second.stderr
    assert [step for step, _ in starts(folder)] == [0, 4]
    assert (tmp_path / "run.digests").read_text() == jobs.run(
        tmp_path, 4, script=script, driver="plain"
    )
