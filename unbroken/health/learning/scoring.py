"""Score a failure model as an operator experiences it: by alarm and by failure, not by row.

Six rows that warn of the same failure count as one alarm and one predicted failure.
"""

from __future__ import annotations

import math
from statistics import median

import msgspec

from unbroken.health.learning.dataset import Dataset, Flags


class Score(msgspec.Struct):
    """Prediction quality. A ratio without a denominator is None."""

    failures: int
    predicted: int
    alarms: int
    false_alarms: int
    node_days: float
    precision: float | None
    recall: float | None
    median_lead_time_s: float | None
    false_alarms_per_node_day: float | None
    brier_score: float | None = None


def score_alarms(data: Dataset, is_raised: Flags, horizon_s: float, lead_s: float = 0) -> Score:
    """Score the rows at which a predictor raised an alarm.

    Args:
        data: The rows and the failures.
        is_raised: One flag for each row.
        horizon_s: An alarm is right if its node fails within this time. The node raises no other
            alarm meanwhile.
        lead_s: A failure that comes sooner than this after the alarm does not count. A false
            alarm may be repeated this much earlier, so that no failure falls between the two.
    """
    failures = {node: times.tolist() for node, times in data.failures.groupby("node")["time"]}
    leads: dict[tuple[str, float], float] = {}
    quiet_until: dict[str, float] = {}
    alarms = false_alarms = 0
    for node, time in data.rows.loc[is_raised, ["node", "time"]].itertuples(index=False):
        if time < quiet_until.get(node, -math.inf):
            continue
        hits = {
            (node, onset): onset - time
            for onset in failures.get(node, ())
            if onset > time and lead_s <= onset - time <= horizon_s
        }
        quiet_until[node] = time + horizon_s - (0 if hits else lead_s)
        leads |= hits
        alarms += 1
        false_alarms += not hits
    times = data.rows.groupby("node")["time"]
    node_days = float((times.max() - times.min()).sum()) / 86400
    return Score(
        failures=len(data.failures),
        predicted=len(leads),
        alarms=alarms,
        false_alarms=false_alarms,
        node_days=node_days,
        precision=1 - false_alarms / alarms if alarms else None,
        recall=len(leads) / len(data.failures) if len(data.failures) else None,
        median_lead_time_s=median(leads.values()) if leads else None,
        false_alarms_per_node_day=false_alarms / node_days if node_days else None,
    )
