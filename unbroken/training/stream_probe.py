"""Ask whether an accelerator has finished the training stream's work, or has failed, without
waiting for it.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from unbroken.compat.pytorch import current_accelerator
from unbroken.snapshot.capture.streams import enter_side_thread


def stream_probe(device: torch.device) -> Callable[[], bool] | None:
    """Return a call that is True while this thread's current stream has queued work, and never
    waits. None on the CPU.
    """
    if device.type == "cpu":
        return None
    stream = torch.accelerator.current_stream(device)

    def has_queued_work() -> bool:
        # Any stream but the default one may be capturing a CUDA graph, which a query would fail.
        if stream.stream_id != 0:
            return False
        try:
            enter_side_thread(stream.device)
            return not stream.query()
        except RuntimeError:  # the device has failed, so nothing waits for it
            return False

    return has_queued_work


def sticky_error() -> RuntimeError | None:
    """Return the error that every call raises once a kernel has failed, or None.

    It has no link to the exception being handled.
    """
    device = current_accelerator()
    if device is None or not torch.get_device_module(device).is_initialized():
        return None
    try:
        torch.accelerator.current_stream().query()
    except RuntimeError as error:
        return RuntimeError(str(error))
    return None


def is_tracing() -> bool:
    """Return True while `torch.compile` or a CUDA graph records operations, so that ours would
    become part of the script's graph.
    """
    return torch.compiler.is_compiling() or (
        torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]
    )
