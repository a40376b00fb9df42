"""Check the learning-rate schedulers of a run, and warn of likely mistakes in their use."""

from __future__ import annotations

import gc
from collections.abc import Mapping
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from unbroken.core.log import logger
from unbroken.state.parts import Parts

INTERVALS = {
    "step": "stepped after each step",
    "epoch": "stepped after each epoch",
    "manual": "stepped by your loop",
}

_PERIODS = ("step_size", "T_max", "T_0")


def refuse_metric_schedulers(schedulers: Mapping[str, Any]) -> None:
    """Raise TypeError for a scheduler that needs a metric, because only the user's loop can step
    it.
    """
    for scheduler in schedulers.values():
        if isinstance(scheduler, ReduceLROnPlateau):
            raise TypeError(
                "ReduceLROnPlateau needs a metric at each step, which only your loop knows: pass "
                "it as extras={'plateau': scheduler}, or pass scheduler_interval='manual', and "
                "call its step(metric) yourself after run.step(); its state is saved with the run"
            )


def check_interval(given: str | None) -> str:
    """Return the value of `scheduler_interval`, or raise ValueError."""
    interval = "step" if given is None else str(given).lower()
    if interval not in INTERVALS:
        raise ValueError(f'scheduler_interval={given!r}: give "step", "epoch" or "manual"')
    return interval


def describe_scheduler(
    scheduler: Any, given: str | None, steps_per_epoch: float | None, num_steps: int | None
) -> None:
    """Log when a scheduler is stepped, and warn if the default would use up its schedule within the
    first of several epochs.
    """
    name = type(scheduler).__name__
    logger.info(f"{name} is {INTERVALS[check_interval(given)]}")
    if (
        given is not None
        or steps_per_epoch is None
        or (num_steps is not None and num_steps <= steps_per_epoch)
    ):
        return
    # A schedule that is meant in epochs has small periods, such as `T_max=10`, or a decay that
    # would halve the rate within one epoch of steps.
    periods = [
        *(getattr(scheduler, key) for key in _PERIODS if hasattr(scheduler, key)),
        *getattr(scheduler, "milestones", ()),
    ]
    epochs = (num_steps or 0) / steps_per_epoch
    is_short = bool(periods) and max(periods) <= max(steps_per_epoch - 1, epochs)
    if steps_per_epoch > 1 and (
        is_short or (name == "ExponentialLR" and min(scheduler.gamma, 1) ** steps_per_epoch < 0.5)
    ):
        logger.warning(
            f"{name} looks like a schedule in epochs, but it is stepped "
            f"{steps_per_epoch:.0f} times per epoch. Pass "
            'scheduler_interval="epoch" to Run, or scheduler_interval="step" if this is intended'
        )


def warn_of_unsaved_plateau(parts: Parts) -> None:
    """Warn if a ReduceLROnPlateau was not passed to the run.

    Unlike other schedulers it leaves no trace in its optimizer.
    """
    if parts.schedulers:
        return
    extras: list[Any] = []
    for extra in parts.extras.values():
        extras += extra.values() if isinstance(extra, dict) else [extra]
    optimizers, saved = set(map(id, parts.optimizers.values())), set(map(id, extras))
    for found in gc.get_objects():
        if (
            issubclass(type(found), ReduceLROnPlateau)
            and id(vars(found).get("optimizer")) in optimizers
            and id(found) not in saved
        ):
            logger.warning(
                "the optimizer has a ReduceLROnPlateau that is not saved, so a restart "
                "resets it. Pass it as scheduler="
            )
