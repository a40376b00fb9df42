"""Make the script's MLflow run continue after a restart, however the script opens it.

A restart that creates a run gets the run of this branch again, if that still exists. A script may
also be given its run, as by `mlflow run`. So each logging call looks at the run that it names, and
leaves out what that run has already.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, unix_time
from unbroken.loggers.sink import IN_SINK
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.history import branch_choice, history_start
from unbroken.worker.attach.logged_values import LoggedValues
from unbroken.worker.attach.remembered import own_rank, remembering_training
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.attach.trainings import is_resumed
from unbroken.worker.standby.parking import wait_for_promotion
from unbroken.worker.start_reason import attempt

_mlflow = OptionalPart("the continuation of MLflow runs")


class _ContinuedRun:
    """What earlier starts have logged to an MLflow run.

    Attributes:
        parameters: The names of the logged parameters. They are not logged again, because MLflow
            refuses another value, and one such as the start time differs at each start.
    """

    def __init__(self, client: Any, run_id: str, *, is_new: bool = False) -> None:
        self._client = client
        self._id = run_id
        training = None if is_new else remembering_training()
        is_restart = training is not None and (attempt() or is_resumed(training.directory))
        data = client.get_run(run_id).data if is_restart else None
        self.parameters = set(data.params if data else ())
        self._metrics = set(data.metrics if data else ())
        self._logged: dict[tuple[str, int], LoggedValues] = {}
        self._first_ms = 0

    def has_metric(self, key: str, value: Any, step: int | None, time_ms: int | None) -> bool:
        """Return True if an earlier start has logged the metric at this step.

        Only metrics since the last branch or rollback count (`history.py`). Two kinds are always
        new: a metric without a step, which has step 0 each time, and the "system/" metrics of
        MLflow's monitor, which counts its samples from 0 in each process.
        """
        if REPEATING.is_set():
            return True
        time_ms = int(time_ms or unix_time(SystemClock()) * 1000)
        self._first_ms = self._first_ms or time_ms
        since_ms = history_start("mlflow", self._id, now=time_ms)
        if key not in self._metrics or not step or key.startswith("system/"):
            return False
        if (logged := self._logged.get((key, since_ms))) is None:
            logged = self._logged[key, since_ms] = LoggedValues()
            metrics = self._client.get_metric_history(self._id, key)
            for metric in sorted(metrics, key=lambda one: (one.timestamp, one.step)):
                if metric.step and since_ms <= metric.timestamp < self._first_ms:
                    logged.add(key, metric.step, metric.value)
        return logged.is_repeat(key, int(step), float(value))


_continued: dict[str, _ContinuedRun] = {}


def patch_mlflow(module: ModuleType) -> None:
    """Patch the client, which `mlflow.start_run`, the Trainer and Lightning all use."""
    kind = module.MlflowClient
    create_run = kind.create_run

    @functools.wraps(create_run)
    def continue_run(client: Any, experiment_id: Any, *args: Any, **kwargs: Any) -> Any:
        wait_for_promotion("before it starts an MLflow run")
        made = None if IN_SINK.get() else _mlflow.call(lambda: branch_choice("mlflow", own_rank()))
        run = _reopen(client, made.earlier, experiment_id) if made and made.earlier else None
        if run is None:
            run = create_run(client, experiment_id, *args, **kwargs)
            _continued[run.info.run_id] = _ContinuedRun(client, run.info.run_id, is_new=True)
        if made is not None:
            _mlflow.call(lambda: made.keep(run.info.run_id))
        return run

    Patch(declared.TRACKERS, kind, create_run=continue_run)
    for name, is_left in (
        ("log_metric", _is_new_metric),
        ("log_param", _is_new_parameter),
        ("log_batch", _trim_batch),
    ):
        Patch(declared.TRACKERS, kind, **{name: _without_repeats(getattr(kind, name), is_left)})


def _reopen(client: Any, run_id: str, experiment_id: Any) -> Any:
    """Return the run, or None if the script must get a new one."""
    try:
        info = client.get_run(run_id).info
        if info.lifecycle_stage != "active":
            reason = "it was deleted"
        elif experiment_id is not None and info.experiment_id != str(experiment_id):
            reason = "it belongs to another experiment"
        else:
            client.update_run(run_id, status="RUNNING")
            return client.get_run(run_id)
    except Exception as error:  # noqa: BLE001  it is gone for good, or this is another server
        reason = str(error)
    logger.warning(f"MLflow cannot continue its run {run_id}, so the job starts another: {reason}")
    return None


def _without_repeats(
    log: Callable[..., Any], is_left: Callable[[_ContinuedRun, dict[str, Any]], bool]
) -> Callable[..., Any]:
    """Wrap a logging method of MLflow, so that it skips what the run has already.

    `is_left` removes that from the arguments, and returns False if nothing is left to log.
    """
    signature = inspect.signature(log)

    @functools.wraps(log)
    def log_new(*args: Any, **kwargs: Any) -> Any:
        wait_for_promotion("before it logs to MLflow")
        if IN_SINK.get():
            return log(*args, **kwargs)
        given = signature.bind(*args, **kwargs)
        if _mlflow.call(lambda: is_left(_run(*given.args[:2]), given.arguments)) is False:
            return None
        return log(*given.args, **given.kwargs)

    return log_new


def _run(client: Any, run_id: str) -> _ContinuedRun:
    if run_id not in _continued:
        _continued[run_id] = _ContinuedRun(client, run_id)
    return _continued[run_id]


def _is_new_metric(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    return not run.has_metric(
        given["key"], given["value"], given.get("step"), given.get("timestamp")
    )


def _is_new_parameter(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    return given["key"] not in run.parameters


def _trim_batch(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    given["metrics"] = [
        metric
        for metric in given.get("metrics", ())
        if not run.has_metric(metric.key, metric.value, metric.step, metric.timestamp)
    ]
    given["params"] = [
        parameter for parameter in given.get("params", ()) if parameter.key not in run.parameters
    ]
    return True
