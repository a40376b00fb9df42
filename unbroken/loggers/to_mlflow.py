"""Log numeric metrics to one MLflow run, which a restart finds by a tag.

A kill may leave a step partly written. Only its missing metrics are written again. A file store
cannot hold both `a` and `a/b`, so there `/` in a name becomes `.`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from mlflow.entities import Metric
from mlflow.tracking import MlflowClient

from unbroken.core.ports import SystemClock, environment, unix_time
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

_TAG = "unbroken.run_id"
_LAST = "samples"  # written last in each row, so it marks a step as complete
_MAX_BATCH = 1000


class MLflow:
    """A sink for the tracking server or folder at `uri`.

    The experiment is the one that MLFLOW_EXPERIMENT_NAME names, or "Default".
    """

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._is_folder = "://" not in uri or uri.startswith("file:")
        self._run_id = ""
        self._there: set[tuple[str, int]] = set()  # the (name, step) values of incomplete steps

    def open(self, run: RunInfo) -> int:
        self._client = MlflowClient(tracking_uri=self._uri)
        self._run_id = self._find(run)
        return self._look(self._run_id)

    def write(self, rows: Sequence[Row]) -> None:
        now_ms = int(unix_time(SystemClock()) * 1000)
        waiting: list[Metric] = []
        for row in rows:
            numbers = {
                self._key(name): float(value)
                for name, value in row.values.items()
                if not isinstance(value, str)
            }
            waiting += [
                Metric(k, v, now_ms, row.step)
                for k, v in numbers.items()
                if (k, row.step) not in self._there
            ]
        for start in range(0, len(waiting), _MAX_BATCH):
            self._client.log_batch(self._run_id, metrics=waiting[start : start + _MAX_BATCH])

    def close(self) -> None:
        run_id = self._run_id
        self._run_id = ""
        if run_id:
            self._client.set_terminated(run_id)

    def _key(self, name: str) -> str:
        """Spell out the characters that MLflow refuses: `pass@1` becomes `pass_at_1`, `f1%` becomes
        `f1_25_`.
        """
        name = re.sub(
            r"[^\w./ -]", lambda match: "_at_" if match[0] == "@" else f"_{ord(match[0]):x}_", name
        )
        return name.replace("/", ".") if self._is_folder else name

    def _find(self, run: RunInfo) -> str:
        """Return the id of this run in MLflow, creating it if necessary."""
        name = environment("MLFLOW_EXPERIMENT_NAME", "Default")
        experiment = self._client.get_experiment_by_name(name)
        experiment_id = (
            experiment.experiment_id
            if experiment is not None
            else self._client.create_experiment(name)
        )
        found = self._client.search_runs(
            [experiment_id], filter_string=f"tags.`{_TAG}` = '{run.tracker_id}'", max_results=1
        )
        if not found:
            made = self._client.create_run(
                experiment_id, tags={_TAG: run.tracker_id}, run_name=run.title
            )
            return str(made.info.run_id)
        self._client.update_run(found[0].info.run_id, status="RUNNING")
        return str(found[0].info.run_id)

    def _look(self, run_id: str) -> int:
        """Return the newest complete step.

        Only metrics that reach beyond it need their history fetched.
        """
        latest = {
            metric.key: int(metric.step)
            for metric in self._client.get_run(run_id).data.to_proto().metrics
        }
        held = latest.get(_LAST, 0)
        ahead = [key for key, step in latest.items() if step > held]
        self._there = {
            (key, metric.step)
            for key in ahead
            for metric in self._client.get_metric_history(run_id, key)
            if metric.step > held
        }
        return held
