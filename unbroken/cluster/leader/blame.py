"""Find a round's root cause among the reports of all nodes, and the device or node behind it.

When one rank dies, its peers fail too, with errors of their collectives. The leader calls
`root_cause` to choose the failure that the restart policy judges. These functions are pure.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.cluster.leader.placement import place_of, place_of_worker
from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.restarts.failures import FINAL_EXIT_CODES, HEARSAY, NODE_LOST, Failure

MAX_CODES = 256
"""Limit on the list of ranks that every launcher receives."""

_NOT_A_PLACE = ("peer", "timeout", "mismatch", "refused")
"""The kinds whose rank has only waited for another, or has done as the script says."""


def root_cause(
    job: JobState, members: Sequence[NodeState], lost: Sequence[int], *, is_alone: bool
) -> Failure:
    """Describe why a round has ended. `lost` has the indexes of the members that are gone."""
    gone = set(lost)
    reports = [
        state.failure for index, state in enumerate(members) if index not in gone and state.failure
    ]
    causes = [report for report in reports if report.codes]
    if lost or not causes:
        cause = _without_report(job, lost, is_alone=is_alone)
    else:
        cause = _located(min(causes, key=_precedence), causes, job, members)
        cause = replace(cause, codes=_exit_codes(cause, causes))
    index = job.index_of_rank(cause.rank)
    # A loss of contact singles out no node.
    if (lost or causes) and not is_alone and index is not None:
        cause = replace(cause, node=members[index].host)
    # Node 0's agent keeps the journal, so it knows the exact step.
    progress = reports[0] if reports else cause
    step = cause.step if cause.is_skippable or cause.suspect else progress.step
    return replace(
        cause, index=index or 0, run=progress.run, step=step, committed=progress.committed
    )


def _without_report(job: JobState, lost: Sequence[int], *, is_alone: bool) -> Failure:
    """Describe a failure that no worker has reported, such as the loss of a node."""
    ranks = job.ranks_of(min(lost, default=len(job.members) - 1))
    killed = Failure(
        at_s=0,
        codes=tuple((rank, -int(signal.SIGKILL)) for rank in ranks),
        rank=ranks[0],
        error="its launcher's SIGKILL",
    )
    if lost:
        return replace(killed, error=NODE_LOST, kind="node")
    return (
        killed
        if is_alone
        else replace(killed, error="the loss of contact between the launchers", kind="network")
    )


def _located(
    cause: Failure, causes: Sequence[Failure], job: JobState, members: Sequence[NodeState]
) -> Failure:
    """Set the failure's `place` to the smallest part, a device or a node, that has all ranks with
    this error. Leave it unset if the evidence singles out none (I20).
    """
    index = job.index_of_rank(cause.rank)
    num_alike = sum(other.is_like(cause) for other in causes)
    # Two parts may break at once, but not most of them. A bad link is reported by both of its ends.
    is_spread = (
        num_alike > 1
        and not cause.broken
        and (cause.kind == "network" or 2 * num_alike > len(members))
    )
    is_elsewhere = cause.kind in _NOT_A_PLACE or cause.is_relayed or cause.is_run_full
    if index is None or is_elsewhere or is_spread:
        return cause
    if cause.is_shared:
        return replace(cause, place=place_of(members[index]))
    return replace(
        cause, place=place_of_worker(members[index], cause.rank - job.ranks_of(index)[0], job.moves)
    )


def _precedence(failure: Failure) -> tuple[int, ...]:
    """Sort the likeliest root cause first. Times are of no use, because the nodes' clocks differ.

    In order of weight, prefer an error that:

    1. is the rank's own. A timeout or a lost connection is *hearsay* of another rank's failure.
    2. does not only repeat (*relay*) the error of another rank.
    3. proves a device or node to be broken.
    4. is a signal, a hang or a refusal.
    5. names a part of unbroken as its `suspect`.
    """
    is_certain = any(
        code < 0 or code in (HANG_EXIT_CODE, *FINAL_EXIT_CODES) for _, code in failure.codes
    )
    hearsay = HEARSAY.get(failure.kind, 0), failure.is_relayed
    return *hearsay, not failure.broken, not is_certain, not failure.suspect


def _exit_codes(cause: Failure, causes: Sequence[Failure]) -> tuple[tuple[int, int], ...]:
    """Return the failed ranks with their codes.

    Of many, keep the root cause's node, and the first rank with each code.
    """
    codes = [pair for one in causes for pair in one.codes]
    if len(codes) <= MAX_CODES:
        return tuple(codes)
    first_with = {code: rank for rank, code in reversed(codes)}
    return tuple(sorted({*cause.codes, *((rank, code) for code, rank in first_with.items())}))
