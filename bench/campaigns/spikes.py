"""Score the default watch on recorded curves, and print JSON.

python -m bench.campaigns.spikes FOLDER

FOLDER has `KIND/NAME.csv` with the columns step, loss and optionally grad_norm, and `spikes.csv`
with file, first_step, last_step and peak_ratio. The kinds `healthy` and `fine-tuning` have no
spike, and `diverged` runs diverge. Each row counts as one step. A spike is found by an alarm within
its steps. Within each kind, the files belong alternately to the first and to the second half.
"""

from __future__ import annotations

import csv
import json
import sys
from collections import Counter
from pathlib import Path

from unbroken.training.anomalies import Anomalies, Watch
from unbroken.training.own_loops.spike_detector import SpikeDetector

LARGE_RATIO = 1.2


def rows_of(path: Path) -> list[dict[str, str]]:
    """Read a table."""
    return list(csv.DictReader(path.read_text().splitlines()))


def alarms_in(path: Path, rules: Anomalies) -> tuple[dict[int, bool], int]:
    """Return the steps with a spike and whether each is severe, and the number of divergences."""
    detector = SpikeDetector()
    watch = Watch()
    alarms: dict[int, bool] = {}
    divergences = 0
    for row in rows_of(path):
        loss = float(row["loss"])
        norm = float(row["grad_norm"]) if row.get("grad_norm") else None
        if rises := detector.judge(loss, norm, rules.watch_threshold):
            alarms[int(row["step"])] = any(rise.is_severe for rise in rises.values())
        detector.add(loss, norm)
        divergences += bool(watch.diverges(loss, rules.patience))
    return alarms, divergences


def score(folder: Path, half: int, rules: Anomalies) -> dict[str, int]:
    """Return the counts of one half."""
    counts: Counter[str] = Counter()
    for path in (
        path for kind in sorted(folder.iterdir()) for path in sorted(kind.glob("*.csv"))[half::2]
    ):
        alarms, divergences = alarms_in(path, rules)
        if path.parent.name == "diverged":
            counts.update(divergences=1, divergences_found=int(divergences > 0))
            continue
        counts.update(false_divergences=divergences)
        if path.parent.name in ("healthy", "fine-tuning"):
            counts.update(healthy_alarms=len(alarms), healthy_severe_alarms=sum(alarms.values()))
            continue
        for label in rows_of(folder / "spikes.csv"):
            if folder / label["file"] == path:
                found = [
                    alarms.pop(step)
                    for step in list(alarms)
                    if int(label["first_step"]) <= step <= int(label["last_step"])
                ]
                counts.update(spikes=1, spikes_found=int(bool(found)))
                if float(label["peak_ratio"]) >= LARGE_RATIO:
                    counts.update(large=1, large_found=int(bool(found)))
        counts.update(unlabelled_alarms=len(alarms))
    return dict(sorted(counts.items()))


if __name__ == "__main__":
    print(
        json.dumps(
            {
                name: score(Path(sys.argv[1]), half, Anomalies())
                for half, name in enumerate(("first", "second"))
            },
            indent=1,
        )
    )
