"""A restart under ZeRO 3 that leaves out the broadcast of the initial weights ends in the plain
script's bits.
"""

import json

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.forked_ranks import ENGINES

pytestmark = [pytest.mark.long, pytest.mark.warm]

RANKS = 3


def results(job, rank):
    return {
        tuple(json.loads(line))
        for line in (job.folder / f"results-{rank}").read_text().splitlines()
    }


@pytest.mark.parametrize("cases", ["zero2 zero3 zero3+reader", "zero3+pretrained"])
def test_I13_a_restart_broadcasts_only_weights_that_the_script_may_read(tmp_path, cases):
    command = [
        "torchrun",
        "--standalone",
        f"--nproc-per-node={RANKS}",
        UNMODIFIED / "unequal_weights.py",
        *cases.split(),
    ]
    env = {"DS_ACCELERATOR": "cpu"}
    plain = Job(tmp_path / "plain", command, env=env, path=[ENGINES]).finish()
    killed = Job(
        tmp_path / "killed", command, attach=[], env=env | {"DIES": "1"}, path=[ENGINES]
    ).finish()
    assert len(list(killed.folder.glob("*.died"))) == len(cases.split())
    for rank in range(RANKS):
        expected = results(plain, rank)
        # zero.Init has partitioned that one.
        assert all(has_broadcast or "pretrained" in case for case, _, has_broadcast in expected)
        assert results(killed, rank) == {
            (case, digest, case in ("zero2", "zero3+reader")) for case, digest, _ in expected
        }
        if "pretrained" in cases:
            assert [(job.folder / f"transfers-{rank}").read_text() for job in (plain, killed)] == [
                "3",
                "10",
            ], "one for each start"
