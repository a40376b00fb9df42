"""Helpers that the adapters share."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import Any

from typing_extensions import Unpack

from unbroken.training.config import Options

_FRAMEWORKS = ("lightning.", "pytorch_lightning.", "transformers.", "unbroken.")


class CallbackOptions:
    """The constructor of the callbacks for the Hugging Face Trainer and for Lightning, which
    document its arguments.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        extras: dict[str, Any] | None = None,
        milestones: bool = False,
        lose_at_most: str | None = None,
        resume: str | None = None,
        **options: Unpack[Options],
    ) -> None:
        self._directory = directory
        self._extras = {} if extras is None else {"own": extras}
        self._milestones = milestones
        self._options: dict[str, Any] = {"lose_at_most": lose_at_most, "resume": resume, **options}
        self._install()

    def _install(self) -> None:
        """Prepare the framework for the callback, if its events come too late."""


def has_user_hooks(owners: Iterable[Any], names: Sequence[str]) -> bool:
    """Return whether user code implements any of the named hooks, such as `on_train_begin`.

    A restart runs those hooks again, and needs a copy of the state to undo a user's changes.
    """
    hooks = (getattr(owner, name) for owner in owners for name in names)
    return any(not str(getattr(hook, "__module__", "")).startswith(_FRAMEWORKS) for hook in hooks)


def do_nothing(*_: Any, **__: Any) -> None:
    """Stand in for a method that must have no effect."""
