"""The worker's part of `unbroken leave`: the trainer saves the restored state, and the job ends."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import threading
from collections.abc import Callable
from typing import NoReturn

import msgspec
import torch.distributed as dist

from unbroken.core.launch.leaving import LeaveRequest, OwnCheckpoint, leave_request
from unbroken.core.log import logger
from unbroken.integrations.adapter import Adapter
from unbroken.store.tiers.choose import absolute
from unbroken.worker.exits import report_exit
from unbroken.worker.restarting import exit_without_unwinding

STOP_WAIT_S = 30.0


def is_leaving(adapter: Adapter) -> bool:
    """Return True if `unbroken leave` has started this process for the adapter's run."""
    request = leave_request()
    return request is not None and request.directory == absolute(adapter.directory)


def save_and_exit(
    adapter: Adapter, save: Callable[[], OwnCheckpoint], *, is_finished: bool
) -> NoReturn:
    """Call on all ranks, before the first batch is fetched or else at the training's end.

    The process exits here, because the rest of the script would take the model for a final one.
    """
    request = leave_request()
    assert request is not None, "is_leaving checks this"
    loop = adapter.own_loop
    if loop.split_change is None:  # otherwise the loader's position is not converted yet
        adapter.boundary()
    checkpoint = save()
    loop.session.exchange.share(True, bool)  # each rank has written its part

    # The run is closed first, because a shell that is stopped may take this process along.
    logger.setLevel(logging.ERROR)  # the advice on how to resume the run does not apply
    if not is_finished:
        adapter.pause("unbroken leave")
    adapter.close()
    if dist.is_initialized():
        dist.barrier()

    is_stopped = threading.Event()
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, lambda *_: is_stopped.set())
    _answer(request, checkpoint)
    # The launcher's signal also ends a shell that would run its next command.
    is_stopped.wait(STOP_WAIT_S)
    exit_without_unwinding(report_exit(0))


def _answer(request: LeaveRequest, checkpoint: OwnCheckpoint) -> None:
    """The first rank to get here stops its node's launcher."""
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        with open(request.answer_file, "xb") as file:
            file.write(msgspec.json.encode(checkpoint))
        os.kill(request.pid, signal.SIGTERM)
