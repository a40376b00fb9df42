"""What a failing worker leaves for the launcher beside its error file, such as its stacks.

This module also decides whether a traceback is worth printing: if eight ranks raise the same error,
only the first prints it.
"""

from __future__ import annotations

import contextlib
import faulthandler
import inspect
import os
import re
import sys
import traceback
import zlib
from types import TracebackType
from typing import Any

from unbroken.core.host.os import DUMP_SIGNAL, destination
from unbroken.core.ports import environment

STACK_SUFFIX = ".stack"
"""Added to the name of a worker's error file."""

OUTPUT_SUFFIX = ".output"
"""The suffix for the last output of a worker that has failed. The launcher writes this file."""

RECORDER_SUFFIX = ".collectives-"
"""The suffix for the dump of torch's flight recorder, which lists the recent collectives.

NCCL's watchdog writes it before an abort, and appends the rank.
"""

RECORDER_VARIABLES = ("TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
"""Both give the prefix of that dump. Older versions of torch know only the second."""

_ERROR_FILE = "TORCHELASTIC_ERROR_FILE"

_WRAPPED_HOOK = {
    "torch.distributed.distributed_c10d": "old_hook",
    "unbroken.worker.exitcode": "report",
    "unbroken.core.interpreter.floors": "report",
}
"""The modules that wrap the exception hook only to print or to exit, and the variable in which each
keeps the inner one.
"""


def keep_stacks() -> None:
    """Write the Python stacks beside the error file at a fatal signal, or when the launcher asks.

    The flight recorder goes there too.
    """
    # A lookup would tie a hot standby to the variable's absence.
    if _ERROR_FILE not in list(os.environ):
        return
    if not (error_file := environment(_ERROR_FILE)):  # --log-dir /dev/null
        return
    if set(os.environ).isdisjoint(RECORDER_VARIABLES):
        os.putenv(RECORDER_VARIABLES[1], error_file + RECORDER_SUFFIX)  # only native code reads it
    with contextlib.suppress(OSError):
        fd = os.open(
            error_file + STACK_SUFFIX, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644
        )
        faulthandler.register(DUMP_SIGNAL, file=fd)
        if not faulthandler.is_enabled():  # otherwise the user wants them on stderr
            faulthandler.enable(file=fd)


def has_own_hook() -> bool:
    """Return True if the script or a library has an exception hook.

    A crash reporter needs the traceback of every rank.
    """
    hook: Any = sys.excepthook
    while inspect.isfunction(hook) and hook.__module__ in _WRAPPED_HOOK:
        hook = inspect.getclosurevars(hook).nonlocals.get(_WRAPPED_HOOK[hook.__module__])
    return hook is not sys.__excepthook__


def is_first_report(error: BaseException, frames: TracebackType | None) -> bool:
    """Return False if a worker of this launch has already printed this traceback where this one
    would.
    """
    # Plain torchrun has a new folder for each attempt. In any other, a mark would outlast the job.
    attempt = re.fullmatch(r"(.*/attempt_\d+)/\d+/error\.json", environment(_ERROR_FILE))
    prefix = environment("UNBROKEN_LAUNCH_FILE") or (attempt and f"{attempt[1]}/rank")
    if not prefix:
        return True
    try:
        places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(frames)]
        key = zlib.crc32(repr((destination(sys.stderr.fileno()), type(error), places)).encode())
        os.close(os.open(f"{prefix}.traceback-{key:08x}", os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        return False
    except (OSError, ValueError, AttributeError):  # the script has replaced or closed stderr
        pass
    return True
