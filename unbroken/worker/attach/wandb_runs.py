"""Make the script's W&B run continue after a restart, however the script opens it.

A restart runs `wandb.init` again, which would open a second run. The patch reopens the run of this
branch instead, and leaves out the rows that it has already. If W&B refuses that run, the call goes
ahead as the script wrote it. A *history* is one branch, or what follows a rollback (`history.py`).
"""

from __future__ import annotations

import functools
import inspect
import secrets
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from unbroken.core.errors import describe
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.loggers.choose import is_deleted
from unbroken.loggers.sink import IN_SINK
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.history import BranchChoice, branch_choice, history_id, history_start
from unbroken.worker.attach.remembered import own_rank
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.standby.parking import wait_for_promotion
from unbroken.worker.start_reason import attempt

_wandb = OptionalPart("the continuation of W&B runs")

_ONCE = ("resume_from", "fork_from")
"""Arguments that only the first start may pass on. A restart would rewind or fork again."""

_STEP_NAMES = ("train/global_step", "trainer/global_step")
"""Where the Trainer and Lightning put the step of a W&B row."""

_Init = Callable[..., Any]


def patch_wandb(module: ModuleType) -> None:
    """Give `wandb.init` the id that the same call had at the branch's first start."""
    init = module.init
    signature = inspect.signature(init)

    @functools.wraps(init)
    def continuing_init(*args: Any, **kwargs: Any) -> Any:
        wait_for_promotion("before it starts a W&B run")
        given = dict(signature.bind(*args).arguments) | kwargs
        if (made := _wandb.call(lambda: _choice(given))) is None:
            return init(*args, **kwargs)
        run = _open(init, given, made.earlier)
        _wandb.call(lambda: _follow(run, made, init, given))
        return run

    Patch(declared.TRACKERS, module, init=continuing_init)


def _choice(given: dict[str, Any]) -> BranchChoice | None:
    if IN_SINK.get() or environment("WANDB_SWEEP_ID"):
        return None
    origins = [str(given[name]) for name in _ONCE if given.get(name)]
    return branch_choice("wandb", given.get("project"), own_rank(), *origins)


def _open(init: _Init, given: dict[str, Any], earlier: str | None) -> Any:
    """Call `wandb.init` with the `given` arguments, and with an `earlier` start's id if any."""
    own_id = given.get("id") or environment("WANDB_RUN_ID")
    resume = given.get("resume") or environment("WANDB_RESUME")
    # The earlier id replaces the script's own, which may be derived from the time. The exception is
    # `resume="must"`, with which the script names a run that exists.
    if earlier is not None and not (own_id and resume == "must"):
        try:
            return init(**given | _with_id(earlier))
        except Exception as error:
            if own_id == earlier and not is_deleted(error):
                raise  # the script's own call would fail too
            logger.warning(
                f"W&B cannot continue its run {earlier}, so the job starts another: "
                f"{describe(error).splitlines()[0]}"
            )
            # A restart repeats the script's random numbers, and so an id that it has drawn.
            if own_id == earlier:
                return init(**given | _with_id(secrets.token_hex(4)))
    elif attempt() and own_id and resume == "never":  # the set-up has failed after this call
        return init(**given | {"resume": "allow"})
    return init(**given)


def _with_id(run_id: str) -> dict[str, Any]:
    return {"id": run_id, "resume": "allow", **dict.fromkeys(_ONCE)}


def _follow(run: Any, made: BranchChoice, init: _Init, given: dict[str, Any]) -> None:
    """Remember a run, and filter its rows from now on."""
    if run.disabled:
        return
    made.keep(run.id)
    if "_log" in vars(run):  # `wandb.init` has returned the active run
        return
    if made.earlier is not None or attempt():
        _allow_changes(run.config)

    def open_successor() -> Any:
        settings = {"reinit": "create_new", "config": dict(run.config), "name": run.name}
        successor = init(**given | settings | _with_id(secrets.token_hex(4)))
        logger.info(f"W&B cannot take back the steps of {run.id}. The rest go to {successor.id}.")
        _follow(successor, made, init, given)
        return successor

    rows = _Rows(run, open_successor)
    Patch(declared.TRACKERS, run, _log=rows.log, finish=rows.finish)


class _Rows:
    """Passes the script's rows on to a W&B run, except for those that the run has already.

    The run's summary has the last values that reached the server. Offline, the summary is empty.

    W&B drops a row whose `step` is below that of the last one. If such a row belongs to a new
    history, it and all later rows go to the run that `open_successor` returns.
    """

    def __init__(self, run: Any, open_successor: Callable[[], Any]) -> None:
        self._id, self._log, self._finish = run.id, run._log, run.finish
        self._open_successor = open_successor
        self._successor: Any = None
        self._summary = dict(run.summary)
        self._last_step = _step_of(self._summary)
        # These two count W&B's own steps, and not the trainer's.
        self._position = self._resumed_at = self._summary.get("_step", -1) + 1

    def log(self, data: Any, step: int | None = None, commit: bool | None = None) -> None:
        if REPEATING.is_set():
            return
        if self._successor is None and _wandb.call(lambda: self._is_repeat(data, step, commit)):
            return
        log = self._log if self._successor is None else self._successor._log
        log(data=data, step=step, commit=commit)

    def finish(self, *args: Any, **kwargs: Any) -> None:
        if self._successor is not None:
            self._successor.finish(*args, **kwargs)
        self._finish(*args, **kwargs)

    def _is_repeat(self, row: Any, step: int | None, commit: bool | None) -> bool:
        """Return True to leave a row out. Opens the successor if the row needs one."""
        start = history_start("wandb", self._id, now=self._position)
        if step is not None and step < start and history_id():
            self._successor = self._open_successor()
        elif self._resumed_at > start and self._is_in_summary(row):
            return True
        if step is not None:
            self._position = max(self._position, int(step))
        elif commit is not False:
            self._position += 1
        return False

    def _is_in_summary(self, row: Mapping[str, Any]) -> bool:
        if self._last_step is None or (step := _step_of(row)) is None:
            return False
        if step > self._last_step:  # a later training in this run counts from 0 again
            self._last_step = None
            return False
        return step < self._last_step or all(
            isinstance(value, int | float) and self._summary.get(name) == value
            for name, value in row.items()
        )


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
