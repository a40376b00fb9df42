"""Tell a bug of unbroken from an error that belongs to the script, the device or another rank."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import TracebackType

from unbroken.core.errors import StepLost, UnbrokenError
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.suspects import is_from_outside

_MEMORY_KINDS = ("device_memory", "host_memory")
_OTHERS_KINDS = ("device", *_MEMORY_KINDS, "peer", "network", "timeout")

_STATE_METHODS = ("state_dict", "get_extra_state", "__getstate__")


def is_own_fault(error: Exception) -> bool:
    """Return True for an error inside unbroken's code that nobody has raised on purpose."""
    if isinstance(error, UnbrokenError | StepLost | ExchangeFailed | Warning | MemoryError):
        return False
    if kind_of_exception(error) in _OTHERS_KINDS or is_from_outside(error):
        return False
    frames = list(_frames(error.__traceback__))
    codes = [frame.tb_frame.f_code for frame in frames]
    # An attached script has passed us no arguments, and would not have been asked for its state.
    if has_trained():
        return True
    is_in_scripts_state = any(
        code.co_name in _STATE_METHODS and not code.co_filename.startswith(PACKAGE)
        for code in codes
    )
    is_bad_argument = type(error) in (ValueError, TypeError, RuntimeError) and _is_our_raise(
        frames[-1]
    )
    return not (is_in_scripts_state or is_bad_argument)


def is_fault_of_snapshot(error: Exception) -> bool:
    """Like `is_own_fault`. The plain command would not have needed a snapshot's memory either."""
    lacks_memory = isinstance(error, MemoryError) or kind_of_exception(error) in _MEMORY_KINDS
    return is_own_fault(error) or (lacks_memory and not isinstance(error, UnbrokenError))


def _frames(frame: TracebackType | None) -> Iterator[TracebackType]:
    while frame is not None:
        yield frame
        frame = frame.tb_next


def _is_our_raise(frame: TracebackType) -> bool:
    code = frame.tb_frame.f_code
    return (
        code.co_filename.startswith(PACKAGE)
        and dis.opname[code.co_code[frame.tb_lasti]] == "RAISE_VARARGS"
    )
