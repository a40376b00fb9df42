"""The result of one check of `unbroken doctor`. Hardware faults use `health.records.Finding`."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Status = Literal["ok", "warning", "problem"]


class Finding(Struct, frozen=True, kw_only=True):
    """An observation (`seen`) and its `remedy`, if any.

    A "problem" makes a run fail or unsafe; a "warning" slows it or affects some uses.
    """

    name: str
    status: Status
    seen: str
    remedy: str = ""


def judged(name: str, seen: str, *, problem: str = "", warning: str = "") -> Finding:
    """Return a finding. `problem` and `warning` are remedies, and "" where they do not apply.

    A problem takes precedence over a warning. With neither, the status is "ok".
    """
    return Finding(
        name=name,
        status="problem" if problem else "warning" if warning else "ok",
        seen=seen,
        remedy=problem or warning,
    )
