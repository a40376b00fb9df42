"""The launcher's use of torchrun, and what older versions of it lack.

`unbroken run` takes the flags of the installed one. Each function imports torch only if it must,
because an attached command does not wait for that.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import inspect
import os
import subprocess
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TextIO

if TYPE_CHECKING:
    from torch.distributed.elastic.multiprocessing.tail_log import TailLog
    from torch.distributed.launcher.api import LaunchConfig as LaunchConfig  # noqa: PLC0414
else:
    LaunchConfig = Any  # a launcher imports torch only for torchrun's flags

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


def node_range(text: str) -> tuple[int, int]:
    """Return MIN and MAX of --nnodes."""
    return (1, 1) if text == "1" else distributed().run.parse_min_max_nnodes(text)


def worker_count(text: str) -> int:
    """Return the number that --nproc-per-node stands for."""
    return 1 if text == "1" else int(distributed().run.determine_local_world_size(text))


def start_process(
    config: object, command: Sequence[str], env: dict[str, str], paths: tuple[str, str], local: int
) -> subprocess.Popen[bytes]:
    """Start a worker in a session of its own, with the config's NUMA binding if it has one.

    `env` adds variables. `paths` take its standard output and error, unless they are empty.
    """
    with contextlib.ExitStack() as files:
        if binding := newer_option(config, "numa_options"):
            from torch.distributed.elastic.multiprocessing.subprocess_handler import (
                get_subprocess_handler,
            )

            handler = get_subprocess_handler(
                command[0], tuple(command[1:]), env, *paths, local, binding
            )
            # Its own `close` would end the worker.
            for file in filter(None, (handler._stdout, handler._stderr)):
                files.enter_context(file)
            return handler.proc
        stdout, stderr = (files.enter_context(open(path, "wb")) if path else None for path in paths)
        return subprocess.Popen(
            command, env=os.environ | env, stdout=stdout, stderr=stderr, start_new_session=True
        )


def tail_log(
    role: str,
    sources: dict[int, str],
    target: TextIO,
    prefixes: dict[int, str],
    keeps: Callable[[str], bool],
) -> TailLog:
    """Create a TailLog. A version that cannot filter lines has no flag that asks for it."""
    from torch.distributed.elastic.multiprocessing.tail_log import TailLog

    if "log_line_filter" in inspect.signature(TailLog).parameters:
        return TailLog(role, sources, target, prefixes, log_line_filter=keeps)
    return TailLog(role, sources, target, prefixes)


@functools.cache
def distributed() -> Any:
    """Import `torch.distributed` and its `run` for a launcher.

    Its C++ code then shows only errors, because it would print a stack trace for each lost node.
    The workers keep the default level.
    """
    was_collecting, is_given = gc.isenabled(), "TORCH_CPP_LOG_LEVEL" in os.environ
    gc.disable()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    try:
        importlib.import_module("torch.distributed.run")
    finally:
        if was_collecting:
            gc.enable()
        if not is_given:
            del os.environ["TORCH_CPP_LOG_LEVEL"]
    # The variable is read at the import, and an attached torchrun has done that already.
    if not is_given:
        with contextlib.suppress(OSError, ValueError):  # a build with glog
            ctypes.c_int.in_dll(ctypes.CDLL("libc10.so"), "FLAGS_caffe2_log_level").value = 2
    return importlib.import_module("torch.distributed")
