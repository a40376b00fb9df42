"""Choose the number of spare nodes (the *pool*) for `unbroken plan`.

A spare's GPUs are idle, but without a spare the job's GPUs are idle until a node is repaired.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from unbroken.planner.faults import pool_size
from unbroken.planner.policies import Policy
from unbroken.planner.scenario import Scenario


def choose_spares(
    scenario: Scenario, policy: Policy, shares: NDArray[np.float64], ettr: float
) -> int:
    """Return the pool with which the fewest GPUs are idle, unless the scenario gives its size or
    coverage.

    Args:
        scenario: The job.
        policy: Decides whether the job continues while it is short of nodes.
        shares: The share of the time for which 0, 1, 2, ... nodes are in repair.
        ettr: The job's ETTR while it has all its nodes.
    """
    if scenario.spares >= 0:
        return scenario.spares
    if scenario.sources.get("spare_coverage") == "given":
        return pool_size(shares, scenario.spare_coverage)
    idle_gpus = (
        scenario.gpus * ettr * waiting_shares(scenario, policy, shares)
        + np.arange(len(shares)) * scenario.gpus_per_node
    )
    return int(np.argmin(idle_gpus))


def waiting_shares(
    scenario: Scenario, policy: Policy, shares: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return, for each pool from 0 to the most nodes ever down, the share of the job's capacity
    that waits for a repair.
    """
    short = np.arange(len(shares))
    if policy.continues:
        stopped = np.minimum(
            1.0, np.ceil(short * scenario.replicas / scenario.nodes) / scenario.replicas
        )
    else:
        stopped = np.minimum(1.0, short)
    # With p spares and p + k nodes down, the job lacks k nodes. Element p is therefore the sum over
    # k of shares[p + k] * stopped[k].
    return np.correlate(shares, stopped, "full")[len(shares) - 1 :].clip(0, 1)
