"""Turn telemetry into one row of features per node and five minutes.

These rows train and test the failure model. A feature is, for example, the highest temperature of
a node's GPUs in the interval. No feature looks past the time of its row.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from unbroken.core.log import logger
from unbroken.core.readable import progress
from unbroken.core.readable.amounts import abbreviate
from unbroken.health.learning.tables import (
    YEAR_2000_S,
    AmbiguousTimes,
    TimeUnit,
    find_tables,
    read_table,
)

Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]

KEYS = ["node", "time"]
STEP_S = 300
LAGS_S = (1800, 7200)
SAME_FAILURE_S = 3600
MAX_ROWS = 2_000_000
MAX_NODES_NAMED = 8


@dataclass(frozen=True)
class Dataset:
    """Features and failure onsets.

    Both tables have the columns `node` and `time` and are sorted by time.
    """

    rows: pd.DataFrame
    failures: pd.DataFrame

    def after(self, time: float) -> Dataset:
        """Return the part that is later than `time`."""
        return Dataset(
            self.rows[self.rows["time"] > time], self.failures[self.failures["time"] > time]
        )

    def labels(self, horizon_s: float) -> Flags:
        """Mark the rows whose node fails at most `horizon_s` seconds later."""
        rows = self.rows[KEYS]
        failures = self.failures.assign(onset=self.failures["time"]).astype(
            {"node": rows["node"].dtype}
        )
        following = pd.merge_asof(
            rows, failures, on="time", by="node", direction="forward", allow_exact_matches=False
        )
        return np.asarray(following["onset"] - following["time"] <= horizon_s)


def load_dataset(
    paths: list[Path], failures_path: Path | None = None, time_unit: TimeUnit | None = None
) -> Dataset:
    """Load telemetry, one file at a time.

    Args:
        paths: Tables, or directories of tables. A `failed` column marks the samples at which a node
            was down.
        failures_path: A table with the `time` and `node` of further failures.
        time_unit: The unit of times that could be seconds or serial dates. By default the other
            tables decide.

    Raises:
        ValueError: A table is invalid, failures are not given, or the data exceeds `MAX_ROWS`.
    """
    summaries, reports = [], []
    for table in _read_tables(find_tables(paths), failures_path, time_unit):
        if "failed" in table:
            reports.append(table.loc[table.pop("failed") > 0, KEYS].drop_duplicates())
        if table.drop(columns=KEYS).notna().any(axis=None):
            summaries.append(summarize(table))
        if sum(map(len, summaries)) > MAX_ROWS:
            raise ValueError(
                f"the telemetry exceeds {MAX_ROWS:,} five-minute node intervals. Pass fewer nodes "
                "or days."
            )
    if not summaries:
        raise ValueError(
            "the telemetry has no readings. It needs at least one numeric column besides time and "
            "node."
        )
    if not reports:
        raise ValueError(
            "no failures are given. Add a `failed` column (0 or 1), or pass --failures FILE with "
            "time and node."
        )
    summary, down = pd.concat(summaries), pd.concat(reports, ignore_index=True)
    # An interval can span two files.
    summary = summary.groupby(KEYS).agg({name: name.rpartition(":")[2] for name in summary})
    down = _match_nodes(down, summary.index.unique("node"))
    # Recognizing a node that is already down is not a prediction.
    rows = add_trends(summary.drop(pd.MultiIndex.from_frame(_round_up(down)), errors="ignore"))
    is_covered = down["node"].isin(rows["node"]) & (
        down["time"] <= rows["time"].max() + SAME_FAILURE_S
    )
    return Dataset(rows, onsets(down[is_covered]))


def _match_nodes(down: pd.DataFrame, nodes: Iterable[str]) -> pd.DataFrame:
    """Give each failure the telemetry's name for its node, and warn of failures that match none.

    "GPU1.cluster" and "gpu1:9400" are both "gpu1", unless that could mean several nodes.
    """

    def short_names(name: str) -> set[str]:
        return {name[: end.start()].lower() for end in re.finditer(r"[.:]|$", name)}

    by_name, by_short_name = defaultdict(set), defaultdict(set)
    for node in nodes:
        by_name[node.lower()].add(node)
        for short in short_names(node):
            by_short_name[short].add(node)
    matched = {}
    for name in down["node"].unique():
        found = by_short_name[name.lower()].union(*(by_name[one] for one in short_names(name)))
        if name in found or len(found) == 1:
            matched[name] = name if name in found else found.pop()
    is_known = down["node"].isin(matched)
    if not is_known.all():
        logger.warning(
            "The failures of %s match no single node of the telemetry, and are left out. If it has "
            "these nodes under other names, use those.",
            abbreviate(sorted(set(down.loc[~is_known, "node"])), MAX_NODES_NAMED),
        )
    return down[is_known].assign(node=lambda known: known["node"].map(matched).astype(str))


def _read_tables(
    paths: list[Path], failures_path: Path | None, unit: TimeUnit | None
) -> Iterator[pd.DataFrame]:
    """Yield the telemetry and the failures.

    A table with ambiguous times counts seconds only if the other telemetry does.
    """
    ambiguous, inferred = [], unit
    telemetry = [
        path for path in paths if not failures_path or path.resolve() != failures_path.resolve()
    ]
    for path in progress.track("Reading tables", telemetry, len(telemetry)):
        try:
            table = read_table(path, unit)
        except AmbiguousTimes:
            ambiguous.append(path)
            continue
        if inferred is None and len(table):
            inferred = "seconds" if table["time"].max() < YEAR_2000_S else "days"
        yield table
    yield from (read_table(path, inferred) for path in ambiguous)
    if failures_path:
        yield read_table(failures_path, inferred, with_readings=False).assign(failed=1)


def onsets(down: pd.DataFrame) -> pd.DataFrame:
    """Keep the first report of each failure.

    Reports from a node that are at most an hour apart are one failure.
    """
    down = down[KEYS].sort_values("time")
    return down[~(down.groupby("node")["time"].diff() <= SAME_FAILURE_S)]


def summarize(table: pd.DataFrame) -> pd.DataFrame:
    """Reduce the readings of a node's devices to their minimum, mean and maximum in
    each interval.
    """
    groups = _round_up(table.dropna(axis=1, how="all")).groupby(KEYS)
    return pd.concat(
        [groups.agg(statistic).add_suffix(f":{statistic}") for statistic in ("min", "mean", "max")],
        axis=1,
    )


def add_trends(summary: pd.DataFrame) -> pd.DataFrame:
    """Add how much each mean has changed over each of `LAGS_S`."""
    rows = summary.copy().reset_index().sort_values(["time", "node"], ignore_index=True)
    means = [name for name in summary if name.endswith(":mean")]
    parts = [rows]
    for lag in LAGS_S:
        earlier = pd.merge_asof(
            rows[KEYS].assign(time=rows["time"] - lag),
            rows[KEYS + means],
            on="time",
            by="node",
            tolerance=lag,
        )
        parts.append((rows[means] - earlier[means]).add_suffix(f"_change_{lag}s"))
    return pd.concat(parts, axis=1)


def _round_up(table: pd.DataFrame) -> pd.DataFrame:
    return table.assign(time=np.ceil(table["time"] / STEP_S) * STEP_S)
