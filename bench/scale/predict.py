"""Failure prediction on the Calchas HBM error data (Wu et al., ATC 2024;
github.com/wrl297/Calchas).

    python -m bench.scale.predict DIR

DIR holds the authors' feature tables as bank.csv, row.csv and col.csv, and their raw log as
errors.csv, optionally gzipped. The classifier is that of `unbroken health train`. Thresholds are
chosen without the test rows.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
from scipy.special import expit

from unbroken.health.learning.dataset import KEYS, Dataset, onsets
from unbroken.health.learning.model import (
    evaluate,
    fit_trees,
    out_of_fold_margins,
    score_alarms,
    train,
)

REPORTED_F1 = {"bank": 0.70, "row": 0.78, "col": 0.79}
NEGATIVES_PER_POSITIVE = 20
LEAD_S, HORIZON_S = 1800, 86400


def f1(raised: np.ndarray, labels: np.ndarray) -> float:
    return float(2 * (raised & labels).sum() / max(1, raised.sum() + labels.sum()))


def held_out_f1(table: pd.DataFrame) -> float:
    """Train on the first 70 %, with the threshold from cross-validation over contiguous blocks of
    it, and score the rest.
    """
    features, labels = table.iloc[:, :-1].to_numpy(float), table.iloc[:, -1].to_numpy(bool)
    split = int(0.7 * len(table))
    validation = expit(out_of_fold_margins(features[:split], labels[:split], np.arange(split), 0))
    threshold = max(
        np.arange(0.02, 0.9, 0.02), key=lambda value: f1(validation >= value, labels[:split])
    )
    return round(
        f1(
            fit_trees(features[:split], labels[:split]).predict(features[split:]) >= threshold,
            labels[split:],
        ),
        3,
    )


def downsampled_f1(table: pd.DataFrame) -> dict:
    """Follow the authors' script, which drops most negatives before it splits, and so from the test
    rows too.
    """
    positives, negatives = table[table.iloc[:, -1] == 1], table[table.iloc[:, -1] == 0]
    draws = (
        negatives.sample(NEGATIVES_PER_POSITIVE * len(positives), random_state=seed)
        for seed in range(5)
    )
    scores = [held_out_f1(pd.concat([positives, draw]).sort_index()) for draw in draws]
    return {"mean": round(float(np.mean(scores)), 3), "min": min(scores), "max": max(scores)}


def with_lead_time(log: pd.DataFrame) -> dict:
    """Predict a device's uncorrectable errors (UER) 30 minutes to 24 hours ahead, whenever it logs
    an error.
    """
    log = log.assign(
        node=log["Datacenter"] + "/" + log["Server"] + "/" + log["Name"],
        time=log["Time"].astype(float),
    )
    counts = log.groupby([*KEYS, "EccType"]).size().unstack(fill_value=0)
    dated = (
        counts.reset_index()
        .assign(date=lambda rows: pd.to_datetime(rows["time"], unit="s"))
        .set_index("date")
    )
    parts = [counts, counts.groupby("node").cumsum().add_suffix("_total")]
    for window in ("1h", "24h", "168h"):
        parts.append(
            dated.groupby("node")[list(counts)]
            .rolling(window)
            .sum()
            .set_axis(counts.index)
            .add_suffix(f"_{window}")
        )
    data = Dataset(
        pd.concat(parts, axis=1).reset_index().sort_values(["time", "node"]),
        onsets(log[log["EccType"] == "UER"]),
    )
    model = train(data, 0.2, HORIZON_S, LEAD_S)

    def rules(part: Dataset) -> dict:
        kinds = {"on_ce": ["CE"], "on_uer": ["UER"], "on_any_error": list(counts)}
        return {
            name: score_alarms(part, part.rows[columns].any(axis=1).to_numpy(), HORIZON_S, LEAD_S)
            for name, columns in kinds.items()
        }

    return {
        "whole_log": rules(data),
        "held_out": {"model": evaluate(model, data), **rules(data.after(model.trained_until))},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    directory = parser.parse_args().directory
    paths = {name: next(directory.rglob(f"{name}.csv*"), None) for name in (*REPORTED_F1, "errors")}
    if missing := [f"{name}.csv" for name, path in paths.items() if path is None]:
        parser.error(f"{directory} lacks {', '.join(missing)}")
    results = {"lead_30_min": with_lead_time(pd.read_csv(paths["errors"]))}
    for level, reported in REPORTED_F1.items():
        table = pd.read_csv(paths[level])
        results[level] = {"reported_f1": reported}
        for name, rows in (
            ("with_duplicates", table),
            ("without_duplicates", table.drop_duplicates()),
        ):
            results[level][name] = {
                "downsampled_f1": downsampled_f1(rows),
                "all_rows_f1": held_out_f1(rows),
            }
    print(json.dumps(msgspec.to_builtins(results), indent=1))


if __name__ == "__main__":
    main()
