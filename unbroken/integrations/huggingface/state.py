"""The state of a Hugging Face Trainer other than its model, optimizer, scheduler and random number
generators.

`TrainerLoop` puts two objects into each snapshot. `Progress` is equal on all ranks, such as
`global_step`. `RankPart` may differ between them, such as the sum of losses since the last log.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain, takewhile
from typing import Any

from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.core.limits import MAX_DEPTH
from unbroken.integrations.hook_changes import HookChanges
from unbroken.integrations.object_values import ObjectCodec
from unbroken.integrations.plain_values import (
    as_json,
    copied,
    filled,
    storable,
    stored_copy,
    with_live,
)
from unbroken.integrations.private_state import PrivateState
from unbroken.training.own_loops.held.roots import named_by_class

COUNTED = (
    "global_step",
    "epoch",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
)
"""The fields of `TrainerState` that training changes, and that are equal on all ranks.

Fields that come from the script's arguments are not restored.
"""

_OF_RANK = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "current_flos",
    "_initial_num_input_tokens_seen",
    "_initial_global_step",
    "_total_batched_samples",
)
"""The Trainer's attributes for this rank's sums since the last log, and for the counts from which a
log starts. Some versions lack some.
"""

_OF_TRL = (
    "_metrics",
    "_total_train_tokens",
    "_step",
    "_buffered_inputs",
    "_current_train_step_time",
)
"""The attributes of TRL's trainers for sums since the last log, counts, and completions that are
trained on for several steps (GRPO, RLOO).
"""

_OF_ENTROPY = ("entropy_coef", "_last_world_entropy")
"""Saved only under `use_adaptive_entropy`. Otherwise `entropy_coef` is an argument of the script.
"""

_JSON_LEAVES = {type(None), bool, int, float, str}

WRAPPED = (
    "_run_epoch",
    "get_batch_samples",
    "training_step",
    "_load_rng_state",
    "_evaluate",
    "get_eval_dataloader",
)
"""The methods of a Trainer that the callback wraps during `train()`."""

SAVED_BY_NAME = frozenset((*_OF_TRL, "_tr_loss", "_total_batched_samples"))
"""The attributes that `RankPart` saves, and that a Trainer's own code does not assign in every
version.
"""

NEEDED = (*WRAPPED, "_tr_loss", *_OF_RANK[:3])


class Progress:
    """The state that is equal on all ranks.

    Attributes:
        epoch: The number of finished epochs.
        updates: The number of finished updates in the current epoch.
        stopped: Whether a callback has stopped training early.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.epoch = 0
        self.updates = 0
        self.stopped = False
        self._loaded_callbacks: dict[int, str] = {}
        """The callbacks' state as it was loaded, by step. `finish_restore` explains why it is kept.
        """

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        return {
            "state": {name: as_json(getattr(state, name, None)) for name in COUNTED},
            "place": {"epoch": self.epoch, "updates": self.updates, "stopped": self.stopped},
            "callbacks": self._loaded_callbacks.get(state.global_step)
            or json.dumps(self._callbacks(), sort_keys=True),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        for name, value in saved["state"].items():
            setattr(self._trainer.state, name, value)
        place = saved["place"]
        self.epoch = place["epoch"]
        self.updates = place["updates"]
        self.stopped = place["stopped"]
        before = json.loads(saved["callbacks"])
        self._loaded_callbacks = {self._trainer.state.global_step: saved["callbacks"]}
        for name, callbacks in _stateful(self._trainer).items():
            pairs = zip(named_by_class(callbacks).items(), before.get(name, []), strict=False)
            for (label, callback), kept in pairs:
                assign = partial(_assign, callback, kept["attributes"])
                restore_value(f"the callback {label}", assign)

    def finish_restore(self) -> None:
        """Make `state_dict` read the live callbacks instead of repeating the loaded JSON. Call once
        `RankPart` is restored.

        Until then, an attribute that was a tensor may still be the set-up's None, and the check of
        the restore would find a JSON value that the snapshot lacks.
        """
        self._loaded_callbacks = {}

    def take_over(self, foreign: Mapping[str, Any], updates_per_epoch: int) -> None:
        """Take the position and callback state from a `trainer_state.json`."""
        for name in COUNTED:
            if isinstance(value := foreign.get(name), int | float):
                setattr(self._trainer.state, name, value)
        self._trainer.state.log_history = [dict(one) for one in foreign.get("log_history") or []]
        self.epoch, self.updates = divmod(self._trainer.state.global_step, updates_per_epoch)
        self._trainer._initial_global_step = self._trainer._globalstep_last_logged = (
            self._trainer.state.global_step
        )
        for name, callbacks in _stateful(self._trainer).items():
            saved = (foreign.get("stateful_callbacks") or {}).get(name, [])
            # The Trainer writes a list only for several callbacks of one class.
            if not isinstance(saved, list):
                saved = [saved]
            for callback, kept in zip(callbacks, saved, strict=False):
                _assign(callback, kept.get("attributes", {}))

    def _callbacks(self) -> dict[str, list[Any]]:
        return {
            name: [{"attributes": _attributes(callback, is_json=True)} for callback in found]
            for name, found in _stateful(self._trainer).items()
        }


class LogText:
    """Encodes the Trainer's growing `log_history` as JSON, and caches the old entries' text.

    Every step record holds it, and comparing the old entries costs far less than encoding them.
    """

    def __init__(self) -> None:
        self._entries: list[dict[str, Any]] = []
        self._texts: list[str] = []

    def text(self, log: list[Any]) -> str:
        try:
            is_extension = log[: len(self._entries)] == self._entries
        except (ValueError, RuntimeError):  # a value has been replaced with an array
            is_extension = False
        if not is_extension:
            self._entries = []
            self._texts = []
        for entry in takewhile(_is_flat, log[len(self._entries) :]):
            self._texts.append(_text(entry))
            self._entries.append(dict(entry))
        return f"[{', '.join([*self._texts, *map(_text, log[len(self._entries) :])])}]"


class RankPart:
    """The state that each rank saves for itself: its sums of losses, its log, and the callbacks'
    state that JSON cannot hold.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._log = LogText()
        self._objects = ObjectCodec(
            getattr(trainer, "model", None), self._named_objects, trainer.args.device
        )
        self._private = PrivateState(trainer.callback_handler.callbacks, _own_attributes)
        self.step_offset = 0
        """The number of steps taken, minus the number that the current global batch size would have
        needed for the same data.
        """

    def shift_schedule(self) -> None:
        """Keep the number of epochs, and the learning rate at each point in the data, after the
        global batch size has changed.
        """
        trainer = self._trainer
        if not self.step_offset or trainer.args.max_steps > 0:
            return
        trainer.state.max_steps += self.step_offset
        scheduler = trainer.lr_scheduler
        if trainer._created_lr_scheduler and hasattr(scheduler, "lr_lambdas"):
            scheduler.lr_lambdas = [
                partial(_shifted, factor, self.step_offset) for factor in scheduler.lr_lambdas
            ]

    def state(self) -> dict[str, Any]:
        trainer = self._trainer
        names = _OF_TRL + (_OF_ENTROPY if getattr(trainer, "use_adaptive_entropy", False) else ())
        of_trl = {name: vars(trainer)[name] for name in names if name in vars(trainer)}
        state = {
            "tr_loss": trainer._tr_loss.detach().clone(),
            "sums": {
                name: as_json(getattr(trainer, name)) for name in _OF_RANK if hasattr(trainer, name)
            },
            "trl": copied(storable(of_trl, "trainer", self._objects)),
            "log": self._log.text(trainer.state.log_history),
            "best_model_checkpoint": trainer.state.best_model_checkpoint,
            "step_offset": self.step_offset,
        }
        others = {
            label: attributes
            for label, callback in self._callbacks().items()
            if (attributes := _attributes(callback, is_json=False))
        }
        if others:
            state["callbacks"] = storable(others, "callbacks", self._objects)
        if private := self._private.state():
            state["private"] = private
        return state

    def _named_objects(self) -> dict[str, Any]:
        """Return what a snapshot holds elsewhere, apart from the model."""
        trainer = self._trainer
        optimizer = trainer.optimizer
        return {
            "trainer": trainer,
            "state": trainer.state,
            "wrapped optimizer": optimizer,
            "optimizer": getattr(optimizer, "optimizer", optimizer),
            "scheduler": trainer.lr_scheduler,
        } | named_by_class(trainer.callback_handler.callbacks)

    def _callbacks(self) -> dict[str, Any]:
        return named_by_class(chain.from_iterable(_stateful(self._trainer).values()))

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore what `state` returned."""
        trainer = self._trainer
        self.step_offset = saved.get("step_offset", 0)
        trainer._tr_loss.copy_(saved["tr_loss"])
        for name, value in saved["sums"].items():
            setattr(trainer, name, value)
        for name, stored in saved.get("trl", {}).items():
            restore_value(f"trainer.{name}", partial(self._restore_of_trl, name, stored))
        trainer.state.log_history = json.loads(saved["log"])
        trainer.state.best_model_checkpoint = saved["best_model_checkpoint"]
        for label, callback in self._callbacks().items():
            if stored := saved.get("callbacks", {}).get(label):
                restore = partial(self._restore_callback, label, callback, stored)
                restore_value(f"the callback {label}", restore)

    def finish_restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the callbacks' private state. Call after the start-up hooks."""
        self._private.restore(saved.get("private", {}))
        self._objects.report_missing()

    def _restore_of_trl(self, name: str, stored: Any) -> None:
        trainer = self._trainer
        live = getattr(trainer, name)
        value = with_live(stored, lambda: live, self._objects, name)
        setattr(trainer, name, filled(live, value, trainer.args.device))

    def _restore_callback(self, label: str, callback: Any, stored: Mapping[str, Any]) -> None:
        read_live = partial(_own_attributes, callback)
        _assign(callback, with_live(stored_copy(stored), read_live, self._objects, label))


def hook_changes(trainer: Any) -> HookChanges:
    """Start to follow the intervals in the Trainer's state, its optimizer and its scheduler."""
    return HookChanges(
        {"state": trainer.state},
        (*COUNTED, "best_model_checkpoint", "max_steps"),
        lambda: {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler},
    )


def _assign(callback: Any, attributes: Mapping[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(callback, name, value)


def _is_flat(entry: Any) -> bool:
    return type(entry) is dict and all(
        value is None or isinstance(value, int | float | str) for value in entry.values()
    )


def _shifted(factor: Callable[[int], float], offset: int, step: int) -> float:
    return factor(step - offset)


def _stateful(trainer: Any) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for callback in trainer.callback_handler.callbacks:
        if callable(getattr(callback, "state", None)):
            found.setdefault(type(callback).__name__, []).append(callback)
    return found


def _own_attributes(callback: Any) -> dict[str, Any]:
    state = callback.state() if callable(getattr(callback, "state", None)) else None
    return state.get("attributes", {}) if isinstance(state, dict) else {}


def _attributes(callback: Any, *, is_json: bool) -> dict[str, Any]:
    """Return the attributes in a callback's `state()` that JSON can give back, or the others."""
    attributes = _own_attributes(callback)
    return {name: value for name, value in attributes.items() if _is_json(value) == is_json}


def _is_json(value: Any, depth: int = 0) -> bool:
    """Return True if JSON keeps the value as it is. It would turn a tuple into a list, a key into
    text, and sort the keys.
    """
    if type(value) not in (list, dict) or depth > MAX_DEPTH:
        return type(value) in _JSON_LEAVES
    if type(value) is dict:
        if not set(map(type, value)) <= {str} or list(value) != sorted(value):
            return False
        value = value.values()
    return set(map(type, value)) <= _JSON_LEAVES or all(_is_json(one, depth + 1) for one in value)


def _text(value: Any) -> str:
    return json.dumps(as_json(value))
