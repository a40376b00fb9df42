"""What older versions of torchrun lack. `unbroken run` takes the flags of the installed one."""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import os
from collections.abc import Callable
from typing import Any, TextIO

from torch.distributed.elastic.multiprocessing.subprocess_handler import (
    SubprocessHandler,
    get_subprocess_handler,
)
from torch.distributed.elastic.multiprocessing.tail_log import TailLog

_DEFAULTS = {
    "event_log_handler": "null",
    "signals_to_handle": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
    "numa_options": None,
    "virtual_local_rank": False,
    "duplicate_stdout_filters": None,
    "duplicate_stderr_filters": None,
    "filtered_stdout": "",
    "filtered_stderr": "",
}


def newer_option(owner: object, name: str) -> Any:
    """Read an option of torchrun's arguments, config or log files.

    A version that lacks it gets its default.
    """
    return getattr(owner, name, _DEFAULTS[name])


def start_process(config: object, *arguments: Any) -> SubprocessHandler:
    """Call `get_subprocess_handler`, with the config's NUMA binding if it has one."""
    if binding := newer_option(config, "numa_options"):
        arguments = (*arguments, binding)
    return get_subprocess_handler(*arguments)


def tail_log(
    role: str,
    sources: dict[int, str],
    target: TextIO,
    prefixes: dict[int, str],
    keeps: Callable[[str], bool],
) -> TailLog:
    """Create a TailLog. A version that cannot filter lines has no flag that asks for it."""
    if "log_line_filter" in inspect.signature(TailLog).parameters:
        return TailLog(role, sources, target, prefixes, log_line_filter=keeps)
    return TailLog(role, sources, target, prefixes)


def quieten_native_log() -> None:
    """Show only errors of torch's C++ code, which prints a stack trace for each lost node.

    TORCH_CPP_LOG_LEVEL is read when torch is imported, and an attached torchrun has done that
    already.
    """
    if "TORCH_CPP_LOG_LEVEL" not in os.environ:
        with contextlib.suppress(OSError, ValueError):  # a build with glog
            ctypes.c_int.in_dll(ctypes.CDLL("libc10.so"), "FLAGS_caffe2_log_level").value = 2
