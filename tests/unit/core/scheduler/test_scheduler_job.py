"""What a run records about its scheduler's job."""

import threading

import pytest

from unbroken.core.scheduler import scheduler_job, slurm_stop


@pytest.mark.parametrize(
    ("variables", "facts"),
    [
        ({}, {}),
        ({"SLURM_JOB_ID": "7"}, {"scheduler": "slurm", "job_id": "7"}),
        (
            {"KUBERNETES_SERVICE_HOST": "api", "JOB_COMPLETION_INDEX": "0"},
            {"scheduler": "kubernetes", "job_id": "train"},
        ),
        ({"KUBERNETES_SERVICE_HOST": "api"}, {"scheduler": "kubernetes", "job_id": "train-0"}),
    ],
)
def test_the_job_is_named(monkeypatch, variables, facts):
    monkeypatch.setattr(scheduler_job, "hostname", lambda: "train-0")
    for name in ("SLURM_JOB_ID", "KUBERNETES_SERVICE_HOST", "JOB_COMPLETION_INDEX"):
        monkeypatch.setenv(name, variables.get(name, ""))
    assert scheduler_job.job_facts() == facts


def test_a_stop_has_slurms_cause_unless_the_controller_hangs(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_stop, "stop_cause", lambda: "cancelled")
    assert scheduler_job.with_stop_cause({"signal": "SIGTERM"}) == {
        "signal": "SIGTERM",
        "cause": "cancelled",
    }
    answered = threading.Event()
    monkeypatch.setattr(slurm_stop, "stop_cause", answered.wait)
    monkeypatch.setattr(scheduler_job, "STOP_CAUSE_WAIT_S", 0.01)
    assert scheduler_job.with_stop_cause({"signal": "SIGTERM"}) == {"signal": "SIGTERM"}
    answered.set()
