"""Continue a loop's run from release 0.1.0 under today's rules.

That release, loop version 1, gave every rank the first rank's buffers after each step, and seeded
the random numbers of each fetch. The state and the data position are the same under both rules, so
the first resume is only inexact.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from unbroken.core.journal.inexact import Finding

IS_UPGRADED = "is_upgraded"
"""The key with which a rank's state says that today's rules have led to it. The run's own options
are written once, and keep the old version.
"""


def is_old(options: Mapping[str, Any]) -> bool:
    """Return True if these stored options are those of a run that needs the upgrade."""
    return "loop_version" not in options


def upgrade_finding(saved: Mapping[str, Any]) -> Finding | None:
    """Return what an old run's resume from this rank state changes, if anything."""
    if IS_UPGRADED in saved:
        return None
    return Finding.changed(
        "the run is from release 0.1.0, and its buffers and the random numbers of its fetches now "
        "follow the script"
    )
