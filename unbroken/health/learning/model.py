"""Gradient-boosted trees that estimate the probability that a node fails soon.

`unbroken health train` calls `train` and `evaluate`. A monitor that is given the saved model
applies it to each sample through a `RiskEstimator`.

A model is scored as an operator experiences it: by alarm and by failure, not by row. Six rows that
warn of the same failure count as one alarm and one predicted failure.
"""

from __future__ import annotations

import hashlib
import math
from functools import cached_property
from pathlib import Path
from statistics import median
from typing import Literal

import lightgbm
import msgspec
import numpy as np
import pandas as pd
from scipy.optimize import minimize
from scipy.special import expit

from unbroken.core.readable import progress
from unbroken.core.readable.text import read_text
from unbroken.health.learning.dataset import (
    KEYS,
    LAGS_S,
    STEP_S,
    Dataset,
    Flags,
    Floats,
    add_trends,
    summarize,
)
from unbroken.health.recorder import telemetry_rows
from unbroken.health.records import MIB, Sample
from unbroken.health.verdicts import MODEL_WINDOW_S

TRAIN_SHARE = 0.7
NUM_FOLDS = 4
NUM_TREES = 200
TREE_OPTIONS = {
    "objective": "binary",
    "learning_rate": 0.05,
    "num_leaves": 15,
    "lambda_l2": 10,
    "feature_fraction": 0.6,
    "seed": 0,
    "deterministic": True,
    "force_col_wise": True,
    "verbosity": -1,
}


class Model(msgspec.Struct, dict=True):
    """A trained model, stored as JSON. `trees` is in LightGBM's text format.

    It predicts a failure within `horizon_s`, and alarms from the probability `threshold` on.
    `slope` and `intercept` calibrate the trees' log-odds, which are also called *margins*. Only the
    rows after the time `trained_until` are used to evaluate it.
    """

    format: Literal[1]
    features: list[str]
    horizon_s: float
    lead_s: float
    trained_until: float
    threshold: float
    slope: float
    intercept: float
    trees_sha256: str
    trees: str

    @classmethod
    def load(cls, path: Path) -> Model:
        """Read a model. Raises ValueError if the file is not an intact model."""
        try:
            model = msgspec.json.decode(read_text(str(path), 16 * MIB), type=cls)
            if _digest(model.trees) != model.trees_sha256 or model._booster.num_feature() != len(
                model.features
            ):
                raise ValueError("its trees are damaged")
        except (ValueError, msgspec.DecodeError, lightgbm.basic.LightGBMError) as error:
            raise ValueError(
                f"{path} is not a usable model: {error}. Create one with `unbroken health train`."
            ) from None
        return model

    def save(self, path: Path) -> None:
        """Write the model, replacing an existing file atomically."""
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f"{path.name}.partial")
        partial.write_bytes(msgspec.json.encode(self))
        partial.replace(path)

    def probabilities(self, rows: pd.DataFrame) -> Floats:
        """Return the failure probability for each row.

        Raises ValueError if the rows have none of the model's features.
        """
        if rows.columns.intersection(self.features).empty:
            names = sorted({name.rpartition(":")[0] for name in self.features})
            raise ValueError(
                "the telemetry has none of the readings that the model was trained on: "
                f"{', '.join(names)}"
            )
        margins = np.asarray(
            self._booster.predict(
                rows.reindex(columns=self.features).to_numpy(float), raw_score=True
            )
        )
        return np.asarray(expit(self.slope * margins + self.intercept))

    def per_window(self, probability: float) -> float:
        """Convert a probability within the horizon to that of the same rate in `MODEL_WINDOW_S`."""
        return 1 - math.pow(1 - probability, MODEL_WINDOW_S / self.horizon_s)

    @cached_property
    def _booster(self) -> lightgbm.Booster:
        return lightgbm.Booster(model_str=self.trees)


def train(
    data: Dataset, threshold: float, horizon_s: float = MODEL_WINDOW_S, lead_s: float = 0
) -> Model:
    """Fit and calibrate a model on the earliest 70 % of the rows.

    Args:
        data: Features and failures.
        threshold: Raise an alarm from this probability on.
        horizon_s: Predict failures up to this far ahead.
        lead_s: `evaluate` counts only warnings that come this early. The model also learns from
            nearer failures, or its alarm would end just before them.

    Raises:
        ValueError: The training period has too few failures.
    """
    trained_until = data.rows["time"].quantile(TRAIN_SHARE)
    # Stop one horizon early, so that no label depends on the held-out period.
    past = Dataset(data.rows[data.rows["time"] <= trained_until - horizon_s], data.failures)
    columns = past.rows.drop(columns=KEYS)
    features, labels = columns.to_numpy(float), past.labels(horizon_s)
    progress.begin("Calibrating")
    slope, intercept = calibrate(
        out_of_fold_margins(features, labels, past.rows["time"].to_numpy(), horizon_s), labels
    )
    progress.begin("Fitting the model")
    trees = fit_trees(features, labels).model_to_string()
    return Model(
        1,
        list(columns),
        horizon_s,
        lead_s,
        float(trained_until),
        threshold,
        slope,
        intercept,
        _digest(trees),
        trees,
    )


def evaluate(model: Model, data: Dataset) -> Score:
    """Score a model on the rows after its training period. Raises ValueError if there are none."""
    unseen = data.after(model.trained_until)
    if unseen.rows.empty:
        end = pd.Timestamp(model.trained_until, unit="s")
        raise ValueError(
            f"the model was trained on data up to {end} UTC, and the telemetry ends by then. Pass "
            "later telemetry."
        )
    probabilities = model.probabilities(unseen.rows)
    score = score_alarms(unseen, probabilities >= model.threshold, model.horizon_s, model.lead_s)
    score.brier_score = float(np.mean((probabilities - unseen.labels(model.horizon_s)) ** 2))
    return score


def fit_trees(features: Floats, labels: Flags) -> lightgbm.Booster:
    """Fit the classifier. Its options are fixed, because failures are too rare to tune on."""
    return lightgbm.train(TREE_OPTIONS, lightgbm.Dataset(features, labels.astype(float)), NUM_TREES)


def out_of_fold_margins(features: Floats, labels: Flags, times: Floats, gap: float) -> Floats:
    """Return log-odds for each block of consecutive rows, from trees that saw nothing within `gap`
    of that block.
    """
    margins = np.empty(len(labels))
    for block in np.array_split(np.arange(len(labels)), NUM_FOLDS):
        rest = (
            (times < times[block[0]] - gap) | (times > times[block[-1]] + gap)
            if len(block)
            else block
        )
        if len(np.unique(labels[rest])) < 2:
            raise ValueError(
                "too few failures: the first 70 % of the telemetry needs healthy periods, and "
                "failures in at least two of its quarters. Record for longer, and check that the "
                "failures use the same node names and time zone."
            )
        margins[block] = fit_trees(features[rest], labels[rest]).predict(
            features[block], raw_score=True
        )
    return margins


def calibrate(margins: Floats, labels: Flags) -> tuple[float, float]:
    """Return the slope and intercept of Platt scaling.

    Smoothed targets keep a few failures from implying certainty.
    """
    positives = int(labels.sum())
    targets = np.where(labels, (positives + 1) / (positives + 2), 1 / (len(labels) - positives + 2))

    def loss(line: Floats) -> float:
        logits = line[0] * margins + line[1]
        return float(np.sum(np.logaddexp(0, logits) - targets * logits))

    slope, intercept = minimize(loss, [1.0, 0.0], bounds=[(0, None), (None, None)]).x
    return float(slope), float(intercept)


class RiskEstimator:
    """Applies a model to successive samples of one node, with the same features as in training."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self._history: dict[float, list[dict[str, float | str]]] = {}

    def estimate(self, now: float, sample: Sample) -> float:
        """Return the probability of a failure within the model's horizon."""
        # Keep at most one earlier sample per 30 seconds.
        self._history = {
            time: rows
            for time, rows in self._history.items()
            if now - time < max(LAGS_S) + STEP_S and time // 30 != now // 30
        }
        self._history[now] = telemetry_rows(sample)
        table = pd.DataFrame(
            {**row, "node": "", "time": time - now}
            for time, rows in self._history.items()
            for row in rows
        )
        return float(
            self.model.probabilities(add_trends(summarize(table.drop(columns="device"))).tail(1))[0]
        )


def _digest(trees: str) -> str:
    return hashlib.sha256(trees.encode()).hexdigest()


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
