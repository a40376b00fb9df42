"""Tell a pause from early stopping, although a trainer has one flag for both (I25).

Early stopping follows from the metrics, and finishes the training. Any other stop is a pause, which
the next launch continues. In doubt it is a pause: that mistake trains on when a person asks for it,
while the other one passes half a training for a result.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from unbroken.patching.patch import Declaration, Patch

_HOOKS_WITH_METRICS = frozenset(
    ("on_evaluate", "on_log", "on_validation_end", "on_validation_epoch_end")
)
_METRICS = frozenset(("log_history", "best_metric", "callback_metrics", "logged_metrics"))
_CLOCKS_AND_FILES = frozenset(
    ("time", "monotonic", "perf_counter", "now", "exists", "isfile", "is_file", "is_set")
)


def watch_stop_flag(
    declaration: Declaration, kind: type, name: str, on_pause: Callable[[Any, str], None]
) -> Patch:
    """Call `on_pause` with the instance and the requester's name whenever the flag is set for a
    pause.
    """
    flag: dict[str, Any] = {name: _StopFlag(name, on_pause)}
    return Patch(declaration, kind, may_add=True, **flag)


class _StopFlag:
    """A descriptor without `__get__`, so reading the flag still finds it in the instance."""

    def __init__(self, name: str, on_pause: Callable[[Any, str], None]) -> None:
        self._name = name
        self._on_pause = on_pause

    def __set__(self, instance: Any, value: Any) -> None:
        was_set = vars(instance).get(self._name)
        vars(instance)[self._name] = value
        if was_set or not value:
            return
        frame = sys._getframe(1)
        is_restore = frame.f_globals.get("__name__", "").startswith("unbroken.")
        if not is_restore and not _is_early_stopping(frame):
            self._on_pause(instance, _requester(frame))


def _requester(frame: FrameType) -> str:
    if "self" in frame.f_locals:
        return type(frame.f_locals["self"]).__name__
    return frame.f_code.co_name


def _is_early_stopping(frame: FrameType) -> bool:
    """Judge by the names in the function that sets the flag, and in the methods of the same object
    that have called it.
    """
    callback = frame.f_locals.get("self")
    names = {frame.f_code.co_name, *frame.f_code.co_names}
    caller = frame.f_back
    while callback is not None and caller is not None and caller.f_locals.get("self") is callback:
        names |= {caller.f_code.co_name, *caller.f_code.co_names}
        caller = caller.f_back
    if names & _CLOCKS_AND_FILES:
        return False
    has_its_name = any("EarlyStop" in kind.__name__ for kind in type(callback).__mro__)
    return has_its_name or bool(names & (_HOOKS_WITH_METRICS | _METRICS))
