"""Identify this process's Slurm or Kubernetes job, and say why it was stopped."""

from __future__ import annotations

import contextlib
import threading

from unbroken.core.codec.digest import text_digest
from unbroken.core.host.os import hostname
from unbroken.core.ports import environment
from unbroken.core.scheduler import slurm_stop

JOB_VARIABLE = "UNBROKEN_JOB_ID"
"""The variable that gives all pods of one submission the same id. A Kubernetes Job's name would not
do, because it stays the same when a person submits the Job again.
"""

STOP_CAUSE_WAIT_S = 1.0
"""How long Slurm may take to name the cause. The last commit must not wait for a busy Slurm."""
OVER_BUDGET, ON_REQUEST = "budget", "request"
"""The causes of a stop that come from the launcher, and not from Slurm."""
BY_HAND = ("", ON_REQUEST)
"""The causes of a person's stop. Ctrl-C and `kill` record none."""
_STOP_CAUSES = {
    OVER_BUDGET: "the budget was spent",
    ON_REQUEST: "a person has stopped the job",
    "time_limit": "the job reached its time limit",
    "preemption": "the job was preempted",
    "cancelled": "the job was cancelled",
    "requeued": "the job was requeued",
}


def launch_of_job() -> str:
    """Return the id of the one launch that all pods of this job share, or "" if it has no name.

    A pod that replaces another is thereby a restart, and not a launch by hand.
    """
    name = environment(JOB_VARIABLE)
    return text_digest(ascii(name))[:32] if name else ""


def is_requeued() -> bool:
    """Return True if Slurm has started this job before."""
    return environment("SLURM_RESTART_COUNT", "0") != "0"


def job_facts() -> dict[str, str]:
    """Return the `scheduler` and the `job_id` for the journal's `start` event, or nothing outside a
    scheduler.
    """
    if job_id := slurm_stop.job_id():
        return {"scheduler": "slurm", "job_id": job_id}
    if environment("KUBERNETES_SERVICE_HOST"):
        # The host name of an indexed Job's pod is JOB-INDEX. Any other pod stands for its job.
        pod, index = hostname().partition(".")[0], environment("JOB_COMPLETION_INDEX")
        return {
            "scheduler": "kubernetes",
            "job_id": pod.removesuffix(f"-{index}") if index else pod,
        }
    return {}


def with_stop_cause(facts: dict[str, str]) -> dict[str, str]:
    """Add to the facts of a `stopped` event why Slurm has signalled the job, if it answers in time.

    Call on one rank.
    """
    if "restart" in facts or "cause" in facts or not slurm_stop.job_id():
        return facts
    answer: dict[str, str] = {}

    def ask() -> None:
        with contextlib.suppress(OSError):
            answer["cause"] = slurm_stop.stop_cause()

    thread = threading.Thread(target=ask, name="unbroken-scontrol", daemon=True)
    thread.start()
    thread.join(STOP_CAUSE_WAIT_S)
    return facts | answer


def stop_in_words(cause: object) -> str:
    """Describe the `cause` of a `stopped` event. Returns "" if it is not known."""
    return _STOP_CAUSES.get(str(cause), "")


def describe_stop(step: int) -> str:
    """Return a stopped job's last line, which its launcher prints, or else its first rank."""
    return f"Stopped at step {step:,}. The same command continues."
