"""Continue a loop's run from an earlier release under today's rules, or refuse it.

Release 0.1.0, loop version 1, gave every rank the first rank's buffers after each step, and seeded
the random numbers of each fetch. The state and the data position are the same under both rules, so
the first resume is only inexact. Most of its builds did not save held state either.

Up to 0.5.0, loop version 2, `--loops` found fewer loops and objects. For example, a script may have
two loops, of which only the second was found. The first run folder then holds the second loop's
state, which today's search would give to the first. Such a run is refused. A snapshot that lacks a
loader's position needs no rule here: its replay differs, which stops any resume.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from unbroken.core.errors import Refused
from unbroken.core.journal.inexact import Finding
from unbroken.core.protocol.messages import Plan
from unbroken.training.own_loops.identity.job import JobCheck

IS_UPGRADED = "is_upgraded"
"""The key with which a rank's state says that today's rules have led to it. The run's own options
are written once, and keep the old version.
"""

_WAYS_OF_FINDING = ("search", "found", "held_engines", "endless_loaders", "engine")
"""The settings of `LoopRun.describe` that a release up to 0.5.0 has added to the search."""


def is_before_0_6(options: Mapping[str, Any]) -> bool:
    """Return True if these stored options are those of release 0.5.0 or earlier."""
    return bool(options.get("loop_version", 1) < 3)


def require_same_search(directory: str, options: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    """Raise Refused if the run's release did not find the loop that the settings `now` describe."""
    is_new = any(key in now and key not in options["data"] for key in _WAYS_OF_FINDING)
    if is_new and is_before_0_6(options):
        raise Refused(
            f"{directory} was created by unbroken 0.5.0 or earlier, which did not find this loop "
            f"or all that it trains. Use a new run folder with UNBROKEN_START_FROM={directory}, or "
            "finish this run with unbroken 0.6.0"
        )


def is_old(options: Mapping[str, Any]) -> bool:
    """Return True if these stored options are those of a run that needs the upgrade."""
    return "loop_version" not in options


def upgrade_findings(
    plan: Plan, saved: Mapping[str, Any], job: JobCheck | None
) -> Iterator[Finding]:
    """Yield what today's rules change in the resume from this rank's `saved` state."""
    if is_old(plan.options) and IS_UPGRADED not in saved:
        yield Finding.changed(
            "the run is from release 0.1.0, and its buffers and the random numbers of its fetches "
            "now follow the script"
        )
    # The build that began to save held state also began to store the job's identity, which only
    # the first rank has.
    lacks_identity = job is not None and job.stored and "job" not in saved
    if lacks_identity and plan.step and is_before_0_6(plan.options):
        yield Finding.changed(
            "the snapshot is from release 0.1.0, which did not save the state beside the model, so "
            "any such state begins with the script's values"
        )
