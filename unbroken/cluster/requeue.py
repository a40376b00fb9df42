"""`--requeue`: put a Slurm job back into the queue when it has stopped for its time limit or a
preemption.
"""

from __future__ import annotations

from unbroken.core.scheduler.slurm_stop import job_id, scontrol, stop_cause

_WHY_NOT = {
    "cancelled": "it was cancelled",
    "unknown": "the signal is not that of its time limit",
}


def requeue() -> str:
    """Requeue this job, which has stopped after a signal, unless a person has stopped it.

    Returns a line for the user.

    Every node with ranks calls this before it exits, because srun may kill the step at the first
    exit. Only the first call acts.
    """
    job = job_id()
    try:
        cause = stop_cause()
        if cause in _WHY_NOT:
            return f"Slurm job {job} is not requeued: {_WHY_NOT[cause]}"
        if cause != "requeued":
            _request(job)
    except OSError as error:
        return (
            f"could not requeue Slurm job {job} ({error}). It needs `scontrol` and `#SBATCH "
            "--requeue`. Submit it again to resume"
        )
    return f"Slurm job {job} is requeued"


def _request(job: str) -> None:
    try:
        scontrol("requeue", job)
    except OSError:
        if stop_cause() != "requeued":  # another node may have been faster
            raise
