"""An attached Trainer job with FSDP2 on three nodes, whose peer copies take a dozen steps."""

import random
import time
from functools import partial

import pytest

from tests.rigs.forked_ranks import starts
from tests.rigs.moving_job import assert_plain_bits, moving_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

STEP_S = 1
WIDTH = "--width=180000"
"""Each rank has 13 MB of state."""

# On cores that all nodes share, the budget would not pay for a snapshot of each step.
SETTINGS = {"UNBROKEN_PEER_MB_PER_S": "1", "UNBROKEN_SNAPSHOT_EVERY": "1 steps"}


@pytest.mark.deadline
def test_I15_a_killed_worker_does_not_go_back_to_the_last_peer_copy(tmp_path):
    chance = random.Random(0)
    with moving_job(tmp_path, "trainer", f"--step={STEP_S}", WIDTH, env=SETTINGS) as job:
        repeated = []
        for rank in range(3):
            job.train(chance.randrange(5, 9))
            time.sleep(chance.uniform(0, STEP_S))
            repeated.append(job.measure(partial(job.kill_worker, job.name_of(rank))).repeated_steps)
        # A kill while the third slot is overwritten goes back to the snapshot that is in transit.
        assert sorted(repeated)[1] <= 1, repeated

        job.add()
        job.wait_for_spare()
        job.train(30)
        job.measure(job.nodes[job.name_of(1)].kill)
    *_, (before, _), (resumed, source) = starts(job.run)
    assert resumed > before and source != "disk", "the copies must still be finished"
    assert_plain_bits(job, tmp_path, "trainer", WIDTH)
