"""Measure a scenario's inputs on a run."""

from __future__ import annotations

from statistics import fmean

from unbroken.planner.formulas import DAY_S
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository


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
    if ledger.snapshots:
        measured["stall_s"] = ledger.lost_s["snapshot"] / ledger.snapshots
    if failures := ledger.failures:
        # The journal does not always say whether a node was lost, so all failures count as crashes
        # with the mean measured recovery.
        measured |= {
            "failure_rate": 0,
            "crashes_per_day": len(failures) * DAY_S / (ledger.wall_s - ledger.lost_s["queueing"]),
        }
        for name, causes in {
            "detect_s": ["detection"],
            "restart_s": ["restart", "startup"],
            "restore_s": ["restore"],
        }.items():
            measured[name] = fmean(
                sum(failure.lost_s.get(cause, 0.0) for cause in causes) for failure in failures
            )
        measured["rescue_share"] = fmean(
            failure.rescue is not None and failure.rescue.is_used for failure in failures
        )
        measured["rescue_s"] = 0.0  # it is part of the measured restart
        launches = 1 + sum("startup" in incident.lost_s for incident in ledger.incidents)
        measured["requeue_s"] = max(measured["restart_s"], ledger.lost_s["startup"] / launches)
    return measured
