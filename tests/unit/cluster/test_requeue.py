"""`--requeue`, with a stand-in for `scontrol`."""

import pytest

from unbroken.cluster import requeue


@pytest.mark.parametrize(
    ("causes", "error", "num_requests", "said"),
    [
        (["time_limit"], "", 1, "job 7 is requeued"),
        (["preemption"], "", 1, "job 7 is requeued"),
        (["requeued"], "", 0, "job 7 is requeued"),
        (["cancelled"], "", 0, "not requeued"),
        (["unknown"], "", 0, "not requeued"),
        (["time_limit", "requeued"], "Job is pending execution", 1, "job 7 is requeued"),
        (
            ["time_limit", "time_limit"],
            "Requested operation is presently disabled",
            1,
            "#SBATCH --requeue",
        ),
    ],
)
def test_only_a_job_that_slurm_has_stopped_is_requeued(
    monkeypatch, causes, error, num_requests, said
):
    requests = []

    def scontrol(*args):
        requests.append(args)
        if error:
            raise OSError(error)

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(requeue, "scontrol", scontrol)
    monkeypatch.setattr(requeue, "stop_cause", iter(causes).__next__)
    assert said in requeue.requeue()
    assert requests == [("requeue", "7")] * num_requests
