"""Run collectives in order in a background thread, on a side stream, so that they overlap
computation.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

import torch

from unbroken.compat.python import finished
from unbroken.core.limits import EVAL_TIMEOUT_S, EXIT_TIMEOUT_S
from unbroken.training.collectives.exchange import ExchangeFailed

T = TypeVar("T")


class CommThread:
    """The thread that runs a rank's collectives while its backward pass goes on.

    All ranks must submit the same work in the same order.

    After a failure, all later work fails with the same error.

    The thread is a daemon, so that a collective which waits for a lost rank cannot keep the process
    alive. The queue holds at most the buckets of one step.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = None if device.type == "cpu" else torch.Stream(device, priority=-1)
        self._work: queue.SimpleQueue[
            tuple[Future[Any], Callable[[], Any], torch.Event | None] | None
        ] = queue.SimpleQueue()
        self._failed: BaseException | None = None
        self._last: Future[Any] | None = None
        self._thread = threading.Thread(target=self._run, name="unbroken exchange", daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], T], uses: Sequence[torch.Tensor] = ()) -> Future[T]:
        """Queue `work`.

        If it `uses` tensors of the current stream, its kernels run after those already queued on
        that stream.
        """
        ready = None
        if self._stream is not None and uses:
            ready = torch.accelerator.current_stream(self._stream.device).record_event()
            for tensor in uses:
                tensor.record_stream(self._stream)
        self._last = Future()
        self._work.put((self._last, work, ready))
        return self._last

    def wait(self) -> None:
        """Wait for all work, including its kernels, and raise its first error.

        The collectives' own timeouts expire first.
        """
        if self._last is not None:
            finished(self._last, 3 * EVAL_TIMEOUT_S).result()
        if self._stream is not None:
            self._stream.synchronize()

    def abandon(self) -> None:
        """Start no more work. The thread exits when its current work ends. Idempotent."""
        self._failed = self._failed or ExchangeFailed("the attempt was given up")
        self._work.put(None)
        # If it freed its tensors and process group while Python exits, the process would abort.
        if self._last is None or self._last.done():
            self._thread.join(EXIT_TIMEOUT_S)

    @torch.no_grad()
    def _run(self) -> None:
        # Not `with stream`, whose exit would select device 0 and create a context there.
        if self._stream is not None:
            torch.accelerator.set_device_index(self._stream.device_index)
            torch.accelerator.set_stream(self._stream)
        while (item := self._work.get()) is not None:
            self._do(*item)
            del item  # free its tensors before waiting for the next

    def _do(self, future: Future[Any], work: Callable[[], Any], ready: torch.Event | None) -> None:
        try:
            if self._failed is None:
                if ready is not None:
                    ready.wait(self._stream)
                future.set_result(work())
                return
        except BaseException as error:  # noqa: BLE001  (raised by `wait`)
            self._failed = error
        future.set_exception(self._failed)
