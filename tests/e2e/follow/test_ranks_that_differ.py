"""On three ranks, `follow` keeps each rank's own bits (I19), also through kills (I13): with batch
statistics, and inside `Join`.
"""

import contextlib

import pytest

import unbroken
from tests.rigs.forked_ranks import Jobs, starts
from tests.rigs.tiny_run import end_agent

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]


@pytest.fixture(scope="module")
def jobs(runtime):
    with contextlib.closing(Jobs("ddp_loops", "torch")) as jobs:
        yield jobs


@pytest.mark.parametrize(
    ("loop", "steps", "kills"),
    [
        ("statistics", 12, (4, 4, 5)),  # the forward pass of each start at which rank 1 is killed
        ("uneven", 18, (5, 7, 4)),
        ("uneven_streams", 18, (5, 7, 4)),
        ("uneven_until_the_first_ends", 9, (3, 6)),
        ("uneven_across_epochs", 15, (6, 4, 6)),
    ],
)
def test_I13_I19_every_rank_ends_in_the_plain_loops_bits(jobs, directory, loop, steps, kills):
    plain = jobs.run(directory, 3, loop=loop, followed=False)
    assert plain and jobs.run(directory / "whole", 3, loop=loop) == plain
    for forward in kills:
        assert jobs.run(directory / "hit", 3, (1, forward, "step.forward"), loop=loop) is None
    assert jobs.run(directory / "hit", 3, loop=loop) == plain
    assert starts(directory / "hit")[-1][0] >= steps // 3, "the restarts have made progress"
    certificate = unbroken.open(directory / "hit").certify(directory / "whole")
    assert (certificate.grade, certificate.final_step) == ("exact", steps), certificate.problems
    for name in ("whole", "hit"):
        end_agent(directory / name)
