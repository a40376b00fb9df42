"""Tell a pause from early stopping, although a trainer has one flag for both (I25).

The flag is Lightning's `should_stop` or Hugging Face's `should_training_stop`. A callback may set
it because the loss has stopped falling, or because the job's time is up. The adapters watch the
flag, and this module judges by the code that sets it.

Early stopping follows from the metrics, and finishes the training. Any other stop is a pause, which
the next launch continues. In doubt it is a pause: that mistake trains on when a person asks for it,
while the other one passes half a training for a result.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from unbroken.patching.patch import Declaration, Patch
from unbroken.worker.signal_flags import CLOCKS_AND_FILES

_TRAINERS = frozenset(("transformers", "lightning", "pytorch_lightning", "unbroken"))
_HOOKS_WITH_METRICS = frozenset(
    ("on_evaluate", "on_log", "on_validation_end", "on_validation_epoch_end")
)
_METRICS = frozenset(("log_history", "best_metric", "callback_metrics", "logged_metrics"))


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
        frames = _requesting_frames(sys._getframe(1))
        is_restore = _package_of(frames[0]) == "unbroken"
        if not is_restore and not _is_early_stopping(frames):
            self._on_pause(instance, _requester(frames[0]))


def _requesting_frames(frame: FrameType) -> list[FrameType]:
    """Return the frames of the hook or signal handler that is setting the flag, innermost first.

    They include its helpers and decorators, and end below the trainer's code that has called it.
    """
    while frame.f_code.co_name == "__setattr__" and frame.f_back is not None:
        frame = frame.f_back
    frames = [frame]
    while (caller := frame.f_back) is not None and not _is_signal_handler(frame):
        owner = _self_of(caller)
        is_same_object = owner is not None and any(owner is _self_of(one) for one in frames)
        if _package_of(caller) in _TRAINERS and not is_same_object:
            break
        frames.append(frame := caller)
    return frames


def _is_signal_handler(frame: FrameType) -> bool:
    """Return True if `frame` has its caller's frame as an argument, as a signal handler does.

    The frames above a handler are those that the signal interrupted, and say nothing of the stop.
    """
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [*map(values.get, names), *values.get(rest or "", ())]
    return any(argument is frame.f_back for argument in arguments)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _self_of(frame: FrameType) -> Any:
    return frame.f_locals.get("self")


def _requester(frame: FrameType) -> str:
    owner = _self_of(frame)
    return frame.f_code.co_name if owner is None else type(owner).__name__


def _is_early_stopping(frames: list[FrameType]) -> bool:
    """Return True if these frames' functions seem to stop the training because of a metric.

    This goes by the names that they have and use. Any use of a clock or a file means a pause.
    """
    names = {name for frame in frames for name in (frame.f_code.co_name, *frame.f_code.co_names)}
    if names & CLOCKS_AND_FILES:
        return False
    kinds = (kind for frame in frames for kind in type(_self_of(frame)).__mro__)
    has_its_name = any("EarlyStop" in kind.__name__ for kind in kinds)
    return has_its_name or bool(names & (_HOOKS_WITH_METRICS | _METRICS))
