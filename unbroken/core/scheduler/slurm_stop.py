"""Ask Slurm why it has signalled this job.

The signal cannot tell: a time limit, a preemption and `scancel` all send SIGTERM.
"""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from typing import Literal

from unbroken.core.options.intervals import to_seconds
from unbroken.core.ports import environment

StopCause = Literal["time_limit", "preemption", "cancelled", "requeued", "unknown"]

TIMEOUT_S = 10.0

EARLY_S = 60
"""Slurm may send the signal of `--signal` this much earlier than asked."""

ASSUMED_WARNING_S = 3600
"""Stands in for a `--signal` on sbatch's command line, which Slurm does not show."""


def job_id() -> str:
    """Return this job's id for `scontrol`, or "" outside Slurm.

    The plain id of an array's last task would name the whole array.
    """
    array, task = environment("SLURM_ARRAY_JOB_ID"), environment("SLURM_ARRAY_TASK_ID")
    return f"{array}_{task}" if array and task else environment("SLURM_JOB_ID")


def scontrol(*args: str) -> str:
    """Return the output of `scontrol`.

    Raises OSError if it is missing, fails or does not answer.
    """
    try:
        done = subprocess.run(
            ["scontrol", *args],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError(f"scontrol did not answer within {TIMEOUT_S:g} s") from None
    if done.returncode:
        raise OSError(done.stderr.strip() or f"scontrol ended with exit code {done.returncode}")
    return done.stdout


def stop_cause() -> StopCause:
    """Return why this job has got a stop signal.

    It is "unknown" for a signal sent by hand. Raises OSError as `scontrol` does.
    """
    shown = scontrol("show", "job", job_id())
    # The first line has the job's name, which is any text. Of equal keys, the first counts.
    job = dict(reversed(re.findall(r"(\w+)=(\S*)", shown.partition("\n")[2])))
    state = job.get("JobState", "")
    if state in ("PENDING", "REQUEUED") or job.get("Restarts", "0") != environment(
        "SLURM_RESTART_COUNT", "0"
    ):
        return "requeued"
    if state == "TIMEOUT" or job.get("Reason") == "TimeLimit":
        return "time_limit"
    if state == "PREEMPTED":
        return "preemption"
    if state in ("CANCELLED", "COMPLETING"):
        return "cancelled"
    if job.get("PreemptTime", "")[:1].isdigit():
        return "preemption"
    with suppress(ValueError):  # the limit may be UNLIMITED
        left_s = to_seconds(job.get("TimeLimit")) - to_seconds(job.get("RunTime"))
        if left_s <= _warning_s() + EARLY_S:
            return "time_limit"
    return "unknown"


def _warning_s() -> int:
    """Return how long before the time limit the batch script asks for a signal."""
    try:
        script = scontrol("write", "batch_script", job_id(), "-")
    except OSError:  # the job has none
        return ASSUMED_WARNING_S
    asked = re.findall(r"^#SBATCH\s[^#\n]*--signal[= ][^\s@]+@(\d+)", script, re.MULTILINE)
    asked += re.findall(r"@(\d+)", environment("SBATCH_SIGNAL"))
    return max(map(int, asked), default=ASSUMED_WARNING_S)
