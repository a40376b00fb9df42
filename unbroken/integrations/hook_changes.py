"""Follow what hooks change in a trainer itself while it trains.

A callback may turn on `trainer.gradient_clip_val` after a warm-up. It does so once, so a restart
must restore that setting. It may also put a new optimizer in place. Snapshots hold only those that
the run was opened with, so a restart stops.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Any

from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.state.discovery.origins import is_from_project

_SETTINGS = (type(None), bool, int, float, str)


class HookChanges:
    """Compares a trainer with what it was when this object was created, before the restore.

    Args:
        owners: The objects whose public scalars are settings, by name.
        left_out: The names of those that are saved elsewhere, or that a restart computes.
        steppers: Returns the present optimizers and schedulers, by name.
    """

    def __init__(
        self,
        owners: Mapping[str, Any],
        left_out: Container[str],
        steppers: Callable[[], Mapping[str, Any]],
    ) -> None:
        self._owners = owners
        self._initial = [
            (label, name, value)
            for label, owner in owners.items()
            for name, value in (vars(type(owner)) | vars(owner)).items()
            if type(value) in _SETTINGS and name[0] != "_" and name not in left_out
        ]
        self._steppers = steppers
        self._initial_steppers = steppers()

    def state(self) -> dict[str, Any]:
        """Return the entries of the rank's state. There are none if nothing has changed."""
        if not self._owners:
            return {}
        settings = {
            f"{label}.{name}": value
            for label, name, initial in self._initial
            if (value := vars(self._owners[label]).get(name, initial)) is not initial
            and type(value) in _SETTINGS
            and value != initial
        }
        replaced = [
            name
            for name, one in self._steppers().items()
            if one is not self._initial_steppers.get(name)
        ]
        found = {"changed_settings": settings, "replaced_steppers": replaced}
        return {key: value for key, value in found.items() if value}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the settings."""
        for label, name, _ in self._initial:
            if (path := f"{label}.{name}") in saved.get("changed_settings", {}):
                vars(self._owners[label])[name] = saved["changed_settings"][path]


def scheduler_changes(schedulers: Mapping[str, Any]) -> HookChanges:
    """Follow the schedulers whose `state_dict` is the script's own, and may leave out a setting."""
    owners = {
        key: one
        for key, given in schedulers.items()
        for one in (getattr(given, "scheduler", None), given)  # Accelerate wraps a scheduler
        if is_from_project(getattr(type(one), "state_dict", object))
    }
    return HookChanges(owners, (), dict)


def require_replacements(saved: Mapping[str, Any], *, lacks_collate: bool) -> None:
    """Stop a restart that would train on without a replaced optimizer, scheduler or collator."""
    for name in [*saved.get("replaced_steppers", ()), *["collate_fn"] * lacks_collate]:
        restore_value(f"the {name} that training has put in place", _lacks_state)


def _lacks_state() -> None:
    raise LookupError("it is not saved; create it before the training, or change the first one")
