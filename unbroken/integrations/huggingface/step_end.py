"""Record and repeat the call in which a Hugging Face Trainer logs, evaluates and saves.

`TrainerLoop` takes an early snapshot before that call, with a `StepEnd` that describes it. If the
job fails during the evaluation, the restart makes the call again without computing the step.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from unbroken.state import sharded

STEP_END = "_maybe_log_save_evaluate"

_PARAMETERS = (
    "tr_loss",
    "grad_norm",
    "model",
    "trial",
    "epoch",
    "ignore_keys_for_eval",
    "start_time",
    "learning_rate",
)
"""Older versions lack the last two."""

_OF_STEP = ("grad_norm", "learning_rate")
"""The arguments that only the step itself can compute."""

_REQUESTS = (
    "should_log",
    "should_evaluate",
    "should_save",
    "should_epoch_stop",
    "should_training_stop",
)


def is_long(trainer: Any, *, ends_epoch: bool) -> bool:
    """Return True if an evaluation or a save comes before the next step."""
    if trainer.control.should_evaluate or trainer.control.should_save:
        return True
    return ends_epoch and "epoch" in (trainer.args.eval_strategy, trainer.args.save_strategy)


class StepEnd(NamedTuple):
    """One call of `_maybe_log_save_evaluate`, as a snapshot stores it.

    Attributes:
        requests: What the callbacks had asked for.
        values: The arguments in `_OF_STEP`.
        num_positional, keywords: How the arguments were passed. An override may depend on that.
        max_steps: The planned length of the training.
    """

    requests: dict[str, bool]
    values: dict[str, Any]
    num_positional: int
    keywords: list[str]
    max_steps: int

    @classmethod
    def of(cls, trainer: Any, args: tuple[Any, ...], named: Mapping[str, Any]) -> StepEnd | None:
        """Describe a call. Returns None if it has an argument that a restart could not supply."""
        if len(args) > len(_PARAMETERS) or not named.keys() <= set(_PARAMETERS):
            return None
        given = {**dict(zip(_PARAMETERS, args, strict=False)), **named}
        values = {name: _stored(given[name]) for name in _OF_STEP if name in given}
        requests = {name: bool(getattr(trainer.control, name)) for name in _REQUESTS}
        return cls(requests, values, len(args), list(named), trainer.state.max_steps)

    def repeat(self, trainer: Any, epoch: int, given: Mapping[str, Any]) -> None:
        """Make the call again. `given` has the arguments of `Trainer._run_epoch`."""
        vars(trainer.control).update(self.requests)
        state = trainer.state
        if state.max_steps != self.max_steps and state.global_step >= min(
            state.max_steps, self.max_steps
        ):
            # This launch has another `max_steps`, so the saved request to stop may be wrong.
            trainer.control.should_training_stop = state.global_step >= state.max_steps

        known = {**given, **self.values, "tr_loss": trainer._tr_loss, "trial": None, "epoch": epoch}
        args = [known[name] for name in _PARAMETERS[: self.num_positional]]
        getattr(trainer, STEP_END)(*args, **{name: known[name] for name in self.keywords})

    def fill_in(
        self, args: tuple[Any, ...], named: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Give this step's values to the call at the end of its epoch.

        A Trainer that has computed no step passes None.
        """
        filled = tuple(
            self.values.get(name, value) for name, value in zip(_PARAMETERS, args, strict=False)
        )
        return filled, {name: self.values.get(name, value) for name, value in named.items()}


def _stored(value: Any) -> Any:
    """Copy a tensor for the snapshot. Of a DTensor, like FSDP2's norm, copy the local part."""
    return sharded.local(value.detach()).clone() if torch.is_tensor(value) else value
