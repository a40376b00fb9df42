"""The Megatron integration: the example, killed at random moments of steps and saves, ends in the
bits of an uninterrupted run.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rigs.forked_ranks import Jobs, engine, newest, oldest_engine

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=[engine, oldest_engine], ids=["newest", "oldest"])
def jobs(request) -> Iterator[Jobs]:
    found = Jobs("megatron_jobs", "megatron", PYTHONPATH=request.param("megatron"))
    yield found
    found.close()


def test_I13_killed_at_three_moments_a_run_ends_in_the_same_bits_and_any_degree_loads_them(
    jobs: Jobs, tmp_path: Path
) -> None:
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    end = jobs.run(whole, 3)
    assert end and jobs.run_killed(broken, 3, seed=1, last=60) == end
    assert newest(broken) == newest(whole) and newest(whole)[0] == 12
    assert [jobs.run(broken, num_ranks) for num_ranks in (2, 4)] == [end, end]


@pytest.mark.checkpoints_only
def test_I13_a_killed_job_resumes_from_memory_to_the_same_bits(jobs: Jobs, tmp_path: Path) -> None:
    jobs.check_memory_snapshots(tmp_path)
