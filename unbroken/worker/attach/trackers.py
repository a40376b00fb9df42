"""Make the script's W&B and MLflow runs continue after a restart, however it opens them.

A restart runs `wandb.init` again, which would open a second run. These patches reopen the first
start's run instead, and leave out the steps that it has already.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.ports import environment
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.remembered import Choice, choice, own_rank
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.standby.parking import wait_for_promotion

_wandb = OptionalPart("the continuation of W&B runs")
_mlflow = OptionalPart("the continuation of MLflow runs")

_OWN_RESUME = ("resume_from", "fork_from")
_STEP_NAMES = ("train/global_step", "trainer/global_step")
"""Where the Trainer and Lightning put the step of a W&B row."""


def patch_wandb(module: ModuleType) -> None:
    """Give `wandb.init` the id that the same call had at the run's first start."""
    init = module.init

    @functools.wraps(init)
    def continuing_init(*args: Any, **kwargs: Any) -> Any:
        wait_for_promotion("before it starts a W&B run")
        made = _wandb.call(lambda: _wandb_choice(kwargs))
        if made is not None and made.earlier is not None:
            # A script may derive its id from the time, so the earlier one counts even if it gives
            # one.
            kwargs |= {"id": made.earlier, "resume": "allow"}
        run = init(*args, **kwargs)
        if made is not None and made.earlier is not None:
            _wandb.call(lambda: _allow_changes(run.config))
            _wandb.call(lambda: _leave_out_logged_rows(run))
        if made is not None:
            _wandb.call(lambda: None if run.disabled else made.keep(run.id))
        return run

    Patch(declared.TRACKERS, module, init=continuing_init)


def _leave_out_logged_rows(run: Any) -> None:
    """Make a resumed W&B run drop the rows that it has already.

    Its summary has the last values that reached the server. Offline, the summary is empty.
    """
    summary = dict(run.summary)
    log = run._log
    last_step = _step_of(summary)

    def is_logged(row: Mapping[str, Any]) -> bool:
        nonlocal last_step
        step = _step_of(row)
        if step is None or last_step is None:
            return False
        if step > last_step:  # a later training in this run counts from 0 again
            last_step = None
            return False
        return step < last_step or all(
            isinstance(value, int | float) and summary.get(name) == value
            for name, value in row.items()
        )

    def log_new(data: Any, **others: Any) -> None:
        if not REPEATING.is_set() and not _wandb.call(lambda: is_logged(data)):
            log(data=data, **others)

    Patch(declared.TRACKERS, run, _log=log_new)


def _step_of(row: Mapping[str, Any]) -> int | None:
    return next((row[name] for name in _STEP_NAMES if isinstance(row.get(name), int)), None)


def _allow_changes(config: Any) -> None:
    """Let the script overwrite the values in a resumed W&B run's configuration.

    W&B would otherwise refuse a value such as the start time, which the script sets again.
    """
    sanitize = config._sanitize
    Patch(
        declared.TRACKERS,
        config,
        _sanitize=lambda key, value, *_, **__: sanitize(key, value, allow_val_change=True),
    )


def _wandb_choice(given: dict[str, Any]) -> Choice | None:
    is_our_sink = (
        given.get("reinit") == "create_new" and given.get("id") and given.get("resume") == "allow"
    )
    if is_our_sink or environment("WANDB_SWEEP_ID") or any(given.get(name) for name in _OWN_RESUME):
        return None
    return choice("wandb", given.get("project"), own_rank())


class _ContinuedRun:
    """What earlier starts have logged to an MLflow run."""

    def __init__(self, client: Any, run: Any) -> None:
        self.parameters = set(run.data.params)
        self._client = client
        self._id = run.info.run_id
        self._metrics = set(run.data.metrics)
        self._steps: dict[str, set[int]] = {}

    def has_metric(self, key: str, step: int | None) -> bool:
        """Return True if an earlier start has logged this metric at this step.

        A metric without a step has step 0 each time, so those are never left out.
        """
        if key not in self._metrics or not step:
            return False
        if key not in self._steps:
            self._steps[key] = {
                metric.step for metric in self._client.get_metric_history(self._id, key)
            }
        return step in self._steps[key]


_continued: dict[str, _ContinuedRun] = {}


def patch_mlflow(module: ModuleType) -> None:
    """Patch the client, which `mlflow.start_run`, the Trainer and Lightning all use."""
    kind = module.MlflowClient
    create_run = kind.create_run

    @functools.wraps(create_run)
    def continue_run(client: Any, *args: Any, **kwargs: Any) -> Any:
        wait_for_promotion("before it starts an MLflow run")
        is_our_sink = any(str(tag).startswith("unbroken") for tag in kwargs.get("tags") or ())
        made = None if is_our_sink else _mlflow.call(lambda: choice("mlflow", own_rank()))
        if (
            made is not None
            and made.earlier is not None
            and (run := _mlflow.call(lambda: _reopen(client, made.earlier)))
        ):
            return run
        run = create_run(client, *args, **kwargs)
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


def _reopen(client: Any, run_id: str) -> Any:
    if client.get_run(run_id).info.lifecycle_stage != "active":  # the user has deleted it
        return None
    client.update_run(run_id, status="RUNNING")
    run = client.get_run(run_id)
    _continued[run_id] = _ContinuedRun(client, run)
    return run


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
        if not _continued:
            return log(*args, **kwargs)
        if REPEATING.is_set():
            return None
        given = signature.bind(*args, **kwargs)
        run = _continued.get(given.arguments["run_id"])
        if run is not None and _mlflow.call(lambda: is_left(run, given.arguments)) is False:
            return None
        return log(*given.args, **given.kwargs)

    return log_new


def _is_new_metric(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    return not run.has_metric(given["key"], given.get("step"))


def _is_new_parameter(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    """MLflow refuses a second value, and a parameter such as the start time has one."""
    return given["key"] not in run.parameters


def _trim_batch(run: _ContinuedRun, given: dict[str, Any]) -> bool:
    given["metrics"] = [
        metric for metric in given.get("metrics", ()) if not run.has_metric(metric.key, metric.step)
    ]
    given["params"] = [
        parameter for parameter in given.get("params", ()) if parameter.key not in run.parameters
    ]
    return True
