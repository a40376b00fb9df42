"""Delay the abort with which Gloo answers a collective of the wrong size, so that the watchdog can
compare the ranks' calls.

Gloo throws in a thread of its own, and C++ then terminates the process. That hits the rank which
*receives* too many bytes, often a correct one, and leaves neither a Python stack nor the flight
recorder. `training/watchdog_client.py` therefore installs a terminate handler that sleeps first.
While Gloo's thread sleeps there, all ranks hang in the collective.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import time
from typing import Any

from unbroken.core.limits import HANG_FLOOR_S

HOLD_S = 2 * HANG_FLOOR_S
"""The watchdog reports a mismatch within `HANG_FLOOR_S`."""

_GLOO_ERROR = b"N4gloo13EnforceNotMetE"
_Handler = ctypes.CFUNCTYPE(None)

_previous: list[Any] = []


def hold_aborts() -> None:
    """Install the C++ terminate handler, if this process uses libstdc++. Idempotent."""
    if not _previous:
        with contextlib.suppress(OSError):
            _previous.append(_set_terminate(_HANDLER))


@atexit.register  # a handler in Python must not outlive the interpreter
def release_aborts() -> None:
    """Undo `hold_aborts`."""
    if _previous:
        _set_terminate(_previous.pop())


def _runtime(symbol: str) -> Any:
    return ctypes.CDLL("libstdc++.so.6", os.RTLD_NOLOAD)[symbol]


def _set_terminate(handler: Any) -> Any:
    function = _runtime("_ZSt13set_terminatePFvvE")
    function.argtypes = (_Handler,)
    function.restype = _Handler
    return function(handler)


def _terminate() -> None:
    current_type = _runtime("__cxa_current_exception_type")
    # A type_info, whose second word points to the name.
    current_type.restype = ctypes.POINTER(ctypes.c_char_p)
    thrown = current_type()
    if thrown and thrown[1] == _GLOO_ERROR:
        time.sleep(HOLD_S)
    if _previous:
        _previous[0]()
    os.abort()


_HANDLER = _Handler(_terminate)
