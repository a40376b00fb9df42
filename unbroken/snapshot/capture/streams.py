"""The two streams on which snapshots work beside the training.

Kernels run on the side stream. Plain copies have a stream of their own, because a small kernel may
wait a long time for its turn between the training's matrix products.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
from collections.abc import Iterator

import torch

from unbroken.compat.pytorch import on_stream

_CAPTURE_MODE_RELAXED = 2


class SharedStream:
    """A stream that several threads use in turn. A torch.Stream cannot be entered by two."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._stream = torch.Stream(device)
        self._lock = threading.Lock()

    def follow_current(self) -> None:
        """Order later work after everything that is queued on the caller's current stream."""
        self._stream.wait_stream(torch.accelerator.current_stream(self.device))

    @contextlib.contextmanager
    def use(self, *, wait: bool = False) -> Iterator[None]:
        """Queue the block's work on this stream. With `wait`, it is complete after the block."""
        with self._lock, on_stream(self._stream):
            try:
                yield
            finally:
                if wait:
                    self._stream.synchronize()


@functools.cache
def side_stream(device: torch.device) -> SharedStream:
    return SharedStream(device)


@functools.cache
def copy_stream(device: torch.device) -> SharedStream:
    return SharedStream(device)


def follow_training(device: torch.device | None) -> None:
    """Order both streams after everything that is queued on the current one."""
    if device is not None:
        side_stream(device).follow_current()
        copy_stream(device).follow_current()


def beside_training(device: torch.device | None) -> contextlib.AbstractContextManager[None]:
    """Queue the block's work on the side stream."""
    return contextlib.nullcontext() if device is None else side_stream(device).use()


def enter_side_thread(device: torch.device) -> None:
    """Prepare a new thread for work on `device` while the script uses it too."""
    # Otherwise leaving a stream would create a context on device 0.
    torch.accelerator.set_device_index(device.index)
    if device.type == "cuda" and torch.version.hip is None:
        # While a script captures a CUDA graph, calls such as cudaHostAlloc in any other thread
        # fail the capture, unless it opts out.
        with contextlib.suppress(OSError):
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(
                ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED))
            )


def sleep_until_done(device: torch.device) -> None:
    """Wait for the current stream. CUDA's ordinary wait would spin on a core that copies need."""
    if device.type != "cuda":
        torch.accelerator.current_stream(device).synchronize()
        return
    event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))
    event.synchronize()
