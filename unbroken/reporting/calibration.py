"""Measure the planner's inputs on a real run, for `--from` of `unbroken plan` and `simulate`.

The run's ledger gives, for example, the step time, the failure rate and the time of a restart.
"""

from __future__ import annotations

import math
from statistics import fmean, pstdev

from unbroken.core.journal.records import CommitEntry
from unbroken.planner.formulas import DAY_S
from unbroken.reporting.ledger import Ledger, read_ledger
from unbroken.reporting.timeline import entries_of
from unbroken.store.repository import Repository

_TRAINING = ("recomputed", "snapshot", "stragglers", "evaluation")
"""The causes of lost time during which the training loop runs."""

_PHASES = {
    "detect_s": ("detection",),
    "restart_s": ("restart", "startup", "outage"),
    "restore_s": ("restore",),
}
_MAX_HIDDEN_SHARE = 0.9


def calibrate(repository: Repository, gpus: int | None = None) -> dict[str, float]:
    """Return the inputs of `build_scenario` that a run's records show.

    Args:
        repository: The run.
        gpus: The size to plan for. At another size than the run's, only the state size and the step
            time carry over, because the restart times and failure rate of a small job say little
            about a large one.

    Raises:
        NoCheckpoint: If no training is recorded.
    """
    ledger = read_ledger(repository)
    measured: dict[str, float] = {}
    if commits := repository.visible(lossy=True):
        measured["state_bytes"] = max(1, commits[-1].size_bytes)
    if ledger.steps and ledger.productive_s:
        measured["step_s"] = max(1e-6, ledger.productive_s / ledger.steps)
    if gpus not in (None, ledger.ranks):
        return measured
    measured |= {"gpus": ledger.ranks, "gpus_per_node": max(1, ledger.ranks // ledger.nodes)}
    if "step_s" in measured:
        measured |= _healthy_inputs(ledger, _count_checkpoints(repository))
    return measured | _failure_inputs(ledger)


def _running_s(ledger: Ledger) -> float:
    return ledger.productive_s + sum(ledger.lost_s[cause] for cause in _TRAINING)


def _count_checkpoints(repository: Repository) -> int:
    """Count the checkpoints that training has written, including those deleted since."""
    return sum(
        isinstance(one.entry, CommitEntry) and one.entry.step > generation.base_step
        for generation in repository.log.state.generations
        for one in entries_of(repository, generation.number)
    )


def _healthy_inputs(ledger: Ledger, num_checkpoints: int) -> dict[str, float]:
    """Return the intervals, and what slows the run down between its failures."""
    lost_s = ledger.lost_s
    computed_s = ledger.productive_s + lost_s["recomputed"]
    # `overhead` includes the snapshot stalls. The rest of it hides in the productive steps.
    hidden_s = (ledger.overhead or 0.0) * _running_s(ledger) - lost_s["snapshot"]
    work_s = computed_s - min(max(0.0, hidden_s), _MAX_HIDDEN_SHARE * computed_s)
    step_s = max(1e-6, ledger.productive_s / ledger.steps * work_s / computed_s)
    measured = {
        "step_s": step_s,
        "straggler_ratio": lost_s["stragglers"] / work_s,
        "evaluation_ratio": lost_s["evaluation"] / work_s,
    }
    if ledger.overhead is not None:
        measured["overhead_ratio"] = computed_s / work_s - 1
    if ledger.snapshots:
        # The journal does not tell the two kinds of snapshot apart.
        measured["stall_s"] = measured["trailing_stall_s"] = lost_s["snapshot"] / ledger.snapshots
    if num_checkpoints or ledger.snapshots:  # before its first checkpoint, the run is one interval
        steps = max(1, round(work_s / max(1, num_checkpoints) / step_s))
        measured["interval_s"] = min(DAY_S, steps * step_s)
    if ledger.snapshots > num_checkpoints:
        measured["snapshot_s"] = min(DAY_S, work_s / ledger.snapshots)
    return measured


def _failure_inputs(ledger: Ledger) -> dict[str, float]:
    """Return the rate of failures, and the phases of a recovery.

    The journal does not always say whether a node was lost, so all failures count as crashes.
    """
    failures = [failure for failure in ledger.failures if not failure.is_final]
    if not failures:
        return {}
    measured = {
        name: fmean(sum(one.lost_s.get(cause, 0.0) for cause in causes) for one in failures)
        for name, causes in _PHASES.items()
    }
    outage_s = sum(measured.values())
    rate = len(failures) / (_running_s(ledger) or ledger.wall_s)
    if outage_s:
        # A simulated failure may also hit a recovery, and start it again. The measured recoveries
        # include that already, so take the rate at which the job is down for as long as it was.
        rate = math.log1p(rate * outage_s) / outage_s
    launches = 1 + sum("startup" in incident.lost_s for incident in ledger.incidents)
    measured |= {
        "failure_rate": 0,
        "crashes_per_day": rate * DAY_S,
        "rescue_share": fmean(one.rescue is not None and one.rescue.is_used for one in failures),
        "rescue_s": 0.0,  # it is part of the measured restart
        "requeue_s": max(measured["restart_s"], ledger.lost_s["startup"] / launches),
    }
    recoveries_s = [one.outage_s - one.lost_s.get("queueing", 0.0) for one in failures]
    if len(logs := [math.log(seconds) for seconds in recoveries_s if seconds > 1e-3]) > 1:
        measured["recovery_sigma"] = min(3.0, pstdev(logs))
    return measured
