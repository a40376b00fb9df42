"""Compare the logs of Hugging Face trainers."""

from typing import Any

RUNTIMES = ("runtime", "per_second", "step_time")


def without_timings(history: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """A Trainer's log without what the clock says."""
    return [
        {k: v for k, v in one.items() if not any(part in k for part in RUNTIMES)} for one in history
    ]
