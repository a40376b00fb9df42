"""The scheduler's job that this process belongs to."""

from __future__ import annotations

from unbroken.core.os import hostname
from unbroken.core.ports import environment


def job_facts() -> dict[str, str]:
    """Return the `scheduler` and the `job_id` for the journal's `start` event, or nothing outside a scheduler."""
    if job_id := environment("SLURM_JOB_ID"):
        array, task = environment("SLURM_ARRAY_JOB_ID"), environment("SLURM_ARRAY_TASK_ID")
        return {"scheduler": "slurm", "job_id": f"{array}_{task}" if array and task else job_id}
    if environment("KUBERNETES_SERVICE_HOST"):
        # The host name of an indexed Job's pod is JOB-INDEX. Any other pod stands for its job.
        pod, index = hostname().partition(".")[0], environment("JOB_COMPLETION_INDEX")
        return {"scheduler": "kubernetes", "job_id": pod.removesuffix(f"-{index}") if index else pod}
    return {}
