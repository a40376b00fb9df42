"""Tell a bug of unbroken from an error that belongs to the script, the device or another rank.

A bug of unbroken should only turn off the part that raised it, and not end the job (I33).
"""

from __future__ import annotations

from unbroken.core.errors import StepLost, UnbrokenError
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.worker.suspects import is_callers_mistake, is_from_outside

_MEMORY_KINDS = ("device_memory", "host_memory")
_OTHERS_KINDS = ("device", *_MEMORY_KINDS, "peer", "network", "timeout")


def is_own_fault(error: Exception) -> bool:
    """Return True for an error inside unbroken's code that nobody has raised on purpose."""
    if isinstance(error, UnbrokenError | StepLost | ExchangeFailed | Warning | MemoryError):
        return False
    if kind_of_exception(error) in _OTHERS_KINDS or is_from_outside(error):
        return False
    return not is_callers_mistake(error)


def is_fault_of_snapshot(error: Exception) -> bool:
    """Like `is_own_fault`, for an error during a snapshot.

    A lack of memory counts too, because the job would not have needed that memory without unbroken.
    """
    lacks_memory = isinstance(error, MemoryError) or kind_of_exception(error) in _MEMORY_KINDS
    return is_own_fault(error) or (lacks_memory and not isinstance(error, UnbrokenError))
