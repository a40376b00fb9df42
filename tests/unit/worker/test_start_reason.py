"""A start knows whether a person, the launcher or the scheduler has begun it."""

import pytest

from unbroken.core.scheduler.scheduler_job import launch_of_job
from unbroken.worker.link import ATTEMPT_VARIABLE, LAUNCH_FILE, Opened
from unbroken.worker.start_reason import StartReason, reason_after, start_reason

RESTARTED = {ATTEMPT_VARIABLE: "1"}
REQUEUED = {"SLURM_RESTART_COUNT": "1"}


@pytest.mark.parametrize(
    ("launch", "last_launch", "variables", "reason"),
    [
        ("b", None, {}, StartReason.FIRST_LAUNCH),
        ("b", "a", {}, StartReason.RELAUNCH),
        ("b", "a", RESTARTED, StartReason.RELAUNCH),  # its first start has failed in the set-up
        ("b", "b", RESTARTED, StartReason.RESTART),
        ("b", "b", {}, StartReason.RESTART),  # of a launcher inside the command
        ("b", "a", REQUEUED, StartReason.REQUEUE),
        ("b", "b", REQUEUED | RESTARTED, StartReason.RESTART),
        ("", "", {}, StartReason.RELAUNCH),
        ("", "", RESTARTED, StartReason.RESTART),  # under plain torchrun
    ],
)
def test_the_reason_follows_from_who_has_had_the_run(
    links, monkeypatch, launch, last_launch, variables, reason
):
    links.launch.id = launch
    for name, value in (variables | {LAUNCH_FILE: links.path if launch else ""}).items():
        monkeypatch.setenv(name, value)
    assert reason_after(last_launch) is reason


def test_a_replaced_pod_is_a_requeue_and_a_job_that_is_submitted_again_is_not(links, monkeypatch):
    monkeypatch.setenv(LAUNCH_FILE, links.path)
    monkeypatch.setenv("UNBROKEN_JOB_ID", "first-uid")
    links.launch.id = first = launch_of_job()
    assert reason_after(first) is StartReason.REQUEUE
    monkeypatch.setenv("UNBROKEN_JOB_ID", "second-uid")
    links.launch.id = launch_of_job()
    assert reason_after(first) is StartReason.RELAUNCH


def test_a_restart_is_none_for_a_run_that_it_opens_first(links, monkeypatch):
    monkeypatch.setenv(LAUNCH_FILE, links.path)
    monkeypatch.setenv(ATTEMPT_VARIABLE, "1")
    links.launch.id = "a"
    links.take(1, Opened("/runs/x/branch", "main", 0, 0))
    assert start_reason("/runs/x") is StartReason.RESTART
    assert start_reason("/runs/x-2") is StartReason.FIRST_LAUNCH
