"""A restart finds a run whose folder is named after the time, and never takes a sweep's other job
for it (I10).
"""

import pytest

from unbroken.training.launches.moved_folder import earlier_folder


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("/outputs/2026-12-31/23-59-58/run", "/outputs/2027-01-01/00-00-03/run"),
        ("/multirun/2026-03-01/14-05-09/3/run", "/multirun/2026-03-01/14-06-00/3/run"),
        ("/runs/Mar01_14-05-09_node7", "/runs/Mar01_14-07-41_node7"),
        ("/runs/lr0.1_20260301_1405", "/runs/lr0.1_20260301_1406"),
        ("/runs/20260301140509", "/runs/20260301140610"),
        ("/runs/2026-03-01T14:05:09.123456", "/runs/2026-03-01T14:05:19.000001"),
        ("/runs/14-05-09-123456/run", "/runs/14-05-12-004000/run"),
        ("/runs/1798299109.123", "/runs/1798299114.9"),
        ("/out/v0-20260301-140509/run", "/out/v1-20260301-140611/run"),
        ("/lightning_logs/version_9/run", "/lightning_logs/version_10/run"),
        ("s3://bucket/260301-140509", "s3://bucket/260301-140611"),
    ],
)
def test_folders_that_differ_only_in_the_time_hold_one_run(before, now):
    assert earlier_folder(now, 1, [(0, before)]) == before
    assert earlier_folder(now, 2, [(0, before), (1, before)]) == before


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("/runs/seed1", "/runs/seed2"),
        ("/runs/lr0.000001", "/runs/lr0.000003"),
        ("/runs/steps100000", "/runs/steps200000"),
        ("/runs/layers-12-24-12", "/runs/layers-12-24-48"),
        ("/runs/1024_1024", "/runs/1024_2048"),
        ("/runs/2026-03-01_14-05-09_0.1", "/runs/2026-03-01_14-06-00_0.2"),
        ("/multirun/2026-03-01/14-05-09/0/run", "/multirun/2026-03-01/14-06-00/1/run"),
    ],
)
def test_I10_another_job_of_a_sweep_is_not_continued(before, now):
    assert earlier_folder(now, 1, [(0, before)]) == ""


def test_I10_jobs_that_differ_only_in_their_times_are_not_confused():
    first, second, third = (f"/runs/2026-03-01_14-0{minute}-00" for minute in range(3))
    assert earlier_folder(third, 1, [(0, first), (0, second)]) == ""
    assert earlier_folder(third, 1, [(0, first), (1, first)]) == "", (
        "the first job has been resumed, so this is the next one"
    )
