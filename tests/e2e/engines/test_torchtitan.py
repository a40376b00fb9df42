"""The torchtitan integration: a loop of its parts, killed at random moments of steps and saves,
ends in the bits of a whole run.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rigs.forked_ranks import Jobs, engine, newest, oldest_engine
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=[engine, oldest_engine], ids=["newest", "oldest"])
def jobs(request) -> Iterator[Jobs]:
    found = Jobs("torchtitan_jobs", "torchtitan", PYTHONPATH=request.param("torchtitan"))
    yield found
    found.close()


def test_I13_killed_at_three_moments_a_run_ends_in_the_same_bits_however_it_saves(
    jobs: Jobs, tmp_path: Path
) -> None:
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    end = jobs.run(whole, 3)
    assert end and jobs.run_killed(broken, 3, seed=1, last=60, async_mode="async") == end
    assert (
        newest(broken / "checkpoint") == newest(whole / "checkpoint")
        and newest(whole / "checkpoint")[0] == 12
    )
    repository = Repository.open(DiskTier(str(broken / "checkpoint")))
    assert [commit.step for commit in repository.visible()] == [
        8,
        10,
        12,
    ] and repository.verify().ok


@pytest.mark.checkpoints_only
def test_I13_a_killed_job_resumes_from_memory_to_the_same_bits(jobs: Jobs, tmp_path: Path) -> None:
    jobs.check_memory_snapshots(tmp_path, "checkpoint")


@pytest.mark.parametrize("memory", [False, True])
def test_a_job_in_progress_switches_from_torchtitans_own_checkpoints(jobs, tmp_path, memory):
    whole, switched = tmp_path / "whole", tmp_path / "switched"
    end = jobs.run(whole, 2)
    assert jobs.run(switched, 2, (0, 30), native=True) is None  # in step 8
    assert end and jobs.run(switched, 2, memory=memory) == end
    saved = Repository.open(DiskTier(str(switched / "checkpoint/unbroken"))).log.state.commits
    assert (
        min(commit.step for commit in saved) > 6
        and (switched / "checkpoint/step-6/.metadata").exists()
    )
    assert jobs.run(switched, 2, (0, 1, "forward"), memory=memory) == end, (
        "it continues from step 12, so it runs no forward pass"
    )


@pytest.mark.parametrize("jobs", [engine], indirect=True)
def test_the_final_weights_are_exported_in_torchtitans_format(jobs, tmp_path):
    end = jobs.run(tmp_path, 2, last_save_model_only=True)
    assert (tmp_path / "checkpoint/exports/step-12/.metadata").exists()
    assert newest(tmp_path / "checkpoint")[0] == 10
    assert end and jobs.run(tmp_path, 2, last_save_model_only=True) == end
