"""The child process that makes one decision for `--steer`, such as a shorter snapshot interval.

Rank 0 starts it from `training/steering.py`. It reads a `Request` as JSON, adds the nodes' health
risks, and prints the `Decision` of `planner/steering.py`. Training never waits for it (I17).
"""

from __future__ import annotations

import contextlib
import sys

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import yield_to_others
from unbroken.health.job.reports import read_health
from unbroken.health.verdicts import BASE_RISK
from unbroken.planner.steering import Decision, Risk, Situation, decide
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at


class Request(Struct, frozen=True, kw_only=True):
    """The process's input. `directory` is the run, and `local_directory` has its health reports."""

    directory: str
    local_directory: str
    lineage: str
    situation: Situation
    previous: Decision | None


def advise(request: Request) -> Decision:
    """Add the health risks to the situation, and decide.

    A rollback reaches no further than the oldest checkpoint.
    """
    risks = read_risks(request.local_directory, request.lineage, request.situation.now_s)
    decision = decide(replace(request.situation, risks=risks), request.previous)
    if decision.distrusted:
        with contextlib.suppress(UnbrokenError, OSError, IndexError):
            oldest = Repository.open(tier_at(request.directory), request.lineage).visible()[0]
            return replace(decision, distrusted=max(decision.distrusted, oldest.step + 1))
    return decision


def read_risks(directory: str, lineage: str, now_s: float) -> tuple[Risk, ...]:
    """Return the risks of the nodes that are in the job now."""
    health = read_health(directory, lineage, now_s)
    if health is None:
        return ()
    risks = []
    for verdict in health.nodes:
        if verdict.node not in health.links:  # only the nodes that report have an entry there
            continue
        daily = verdict.daily_risk(now_s)
        if daily > BASE_RISK:
            risks.append(Risk(verdict.node, daily, verdict.corrupt_since_s))
    return tuple(risks)


if __name__ == "__main__":
    yield_to_others()
    sys.stdout.buffer.write(
        msgspec.json.encode(advise(msgspec.json.decode(sys.stdin.buffer.read(), type=Request)))
    )
