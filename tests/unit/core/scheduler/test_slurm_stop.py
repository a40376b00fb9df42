"""Why Slurm has signalled a job, from the output of `scontrol`."""

import pytest

from unbroken.core.scheduler import slurm_stop

SHOWN = """JobId=7 JobName=Reason=TimeLimit
   JobState={state} Reason={reason} Dependency=(null)
   Requeue=1 Restarts={restarts} BatchFlag=1 Reboot=0 ExitCode=0:0
   RunTime={used} TimeLimit={limit} TimeMin=N/A
   PreemptEligibleTime=2026-01-01T00:00:00 PreemptTime={preempted}
   Comment=JobState=TIMEOUT
"""
RUNNING = {
    "state": "RUNNING",
    "reason": "None",
    "restarts": 0,
    "used": "23:57:10",
    "limit": "1-00:00:00",
    "preempted": "None",
}


@pytest.mark.parametrize(
    ("changes", "script", "cause"),
    [
        ({}, "#SBATCH --signal=USR1@120", "time_limit"),
        ({"used": "23:50:00"}, "#SBATCH --signal=USR1@120", "unknown"),
        ({"used": "22:00:00"}, "#SBATCH -N2 --signal B:TERM@7200", "time_limit"),
        ({"used": "23:50:00"}, "##SBATCH --signal=USR1@120", "time_limit"),
        ({"used": "02:00:00"}, "", "unknown"),
        ({"limit": "UNLIMITED"}, "", "unknown"),
        ({"state": "COMPLETING", "reason": "TimeLimit"}, "", "time_limit"),
        ({"state": "COMPLETING"}, "#SBATCH --signal=USR1@120", "cancelled"),
        ({"state": "COMPLETING", "restarts": 1}, "", "requeued"),
        ({"preempted": "2026-01-01T01:00:00"}, "", "preemption"),
    ],
)
def test_the_jobs_record_tells_a_time_limit_from_a_cancellation(
    monkeypatch, changes, script, cause
):
    monkeypatch.setattr(
        slurm_stop,
        "scontrol",
        lambda verb, *_: SHOWN.format(**RUNNING | changes) if verb == "show" else script,
    )
    assert slurm_stop.stop_cause() == cause


def test_a_task_of_an_array_is_named_alone(monkeypatch):
    for name, value in {"JOB_ID": "7", "ARRAY_JOB_ID": "7", "ARRAY_TASK_ID": "3"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert slurm_stop.job_id() == "7_3"
