"""The stand-in's process group. Gloo moves the bytes, but the rules are those of ProcessGroupNCCL:

- Only contiguous device tensors are accepted, and collectives are matched by their order alone.
- A collective runs on the group's own stream. `wait()` orders the current stream after it, and
  never raises.
- A peer's death or abort is silent. The collective hangs until this rank aborts, and then leaves
  garbage.
- The first collective of each kind takes device memory outside torch's allocator.
- A timeout shows in `get_error()`. The watchdog calls the abort hooks, and then does what
  TORCH_NCCL_ASYNC_ERROR_HANDLING said when the group was created: 0 nothing, 2 abort the group, 1
  and 3 end the process.
- With STANDIN_NOTICES_S, a lost peer is such an error after so many seconds, as it is over sockets
  from torch 2.15.
- A collective that has waited for `HUNG_AFTER_S` is a hung kernel (standin.cpp), if STANDIN_HANGS
  is set.

One difference remains: kernels run eagerly here, so the host blocks in the call instead of at its
next synchronization.
"""

from __future__ import annotations

import ctypes
import datetime
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType

GARBAGE = 0x3C
"""As bytes of a float this is a plausible gradient, which no scan for NaN finds."""

WATCHDOG_EXIT_CODE = 134

HUNG_AFTER_S = 0.002

BUFFER_BYTES = 10 << 20
connected: set[tuple[int, str]] = set()
"""The kinds of collective that each group of this process has run. Each holds `BUFFER_BYTES`."""

log: list[tuple[int, str, int]] = []
"""The group, the kind and the result's size of each collective."""


class Work(dist.Work):
    """Keeps the tensors of a collective alive until a stream has waited for it."""

    def __init__(self, stream: torch.Stream, tensors: list[torch.Tensor]) -> None:
        super().__init__()
        self._device, self._done, self._tensors = stream.device, stream.record_event(), tensors
        self._stream = stream

    def wait(self, timeout: Any = None) -> bool:
        torch.accelerator.current_stream(self._device).wait_event(self._done)
        self._tensors = []
        return True

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """DDP waits for this instead.

        Like NCCL's, it is complete at once, and orders the waiting stream after the collective.
        """
        future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future(
            devices=[self._device]
        )
        with self._stream:
            future.set_result(self._tensors[:1])
        return future


class Collectives(dist.ProcessGroup):
    def __init__(
        self, store: dist.Store, rank: int, world_size: int, timeout: datetime.timedelta
    ) -> None:
        super().__init__(rank, world_size)
        self._gloo = _leak(
            dist.ProcessGroupGloo(store, rank, world_size, timeout + datetime.timedelta(minutes=1))
        )
        self._timeout_s = timeout.total_seconds()
        self._mode = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3")
        self._notices_s = float(os.environ.get("STANDIN_NOTICES_S", "inf"))
        self._may_hang = bool(os.environ.get("STANDIN_HANGS"))
        self._abort_hooks: dict[int, Callable[[], None]] = {}
        self._aborted = threading.Event()
        self._error = ErrorType.SUCCESS
        self._stream: torch.Stream | None = None
        self._num_collectives = 0
        self._name = ""
        # DDP asks the group for its backend, and torch 2.16 asks that for the rank and the size.
        # This one refuses device tensors, so it can hide no missing collective.
        own_store = dist.PrefixStore("unused", store)
        unused = _leak(dist.ProcessGroupGloo(own_store, rank, world_size, timeout))
        self._register_backend(
            torch.device("standin"), dist.ProcessGroup.BackendType.CUSTOM, unused
        )
        self._set_default_backend(dist.ProcessGroup.BackendType.CUSTOM)

    def all_to_all_single(
        self, out: torch.Tensor, given: torch.Tensor, received: list[int], sent: list[int], *_: Any
    ) -> Work:
        return self._run(
            "all-to-all",
            out,
            given,
            lambda out, given: self._gloo.alltoall_base(out, given, received, sent),
        )

    def all_gather_single(self, out: torch.Tensor, given: torch.Tensor, *_: Any) -> Work:
        offset = given.data_ptr() - out.data_ptr()
        if -given.nbytes < offset < out.nbytes and offset != self.rank() * given.nbytes:
            raise ValueError(
                "an all-gather in place needs its input at this rank's position in the output"
            )
        return self._run(
            "gather",
            out,
            given,
            lambda out, given: self._gloo._allgather_base(out.view(-1), given.view(-1)),
        )

    def all_gather_single_coalesced(
        self, outs: list[torch.Tensor], givens: list[torch.Tensor], *_: Any
    ) -> Work:
        return self.all_gather_single(*outs, *givens)

    def allgather(
        self, outs: list[list[torch.Tensor]], givens: list[torch.Tensor], *_: Any
    ) -> Work:
        (parts,), (given,) = outs, givens
        joined = given.new_empty(len(parts), *given.shape)
        self.all_gather_single(joined, given).wait()
        torch._foreach_copy_(parts, joined.unbind())
        return Work(torch.accelerator.current_stream(given.device), parts)

    def reduce_scatter_single(self, out: torch.Tensor, given: torch.Tensor, options: Any) -> Work:
        total = given.clone()  # Gloo's own reduce-scatter cannot be polled
        self.allreduce([total]).wait()
        out.copy_(total.view(self.size(), *out.shape)[self.rank()])
        if options.reduceOp == dist.ReduceOp.AVG:
            out.div_(self.size())
        elif options.reduceOp != dist.ReduceOp.SUM:
            raise NotImplementedError("the stand-in only sums and averages in a reduce-scatter")
        return Work(torch.accelerator.current_stream(out.device), [out])

    def allreduce(self, tensors: list[torch.Tensor], *options: Any) -> Work:
        return self._run(
            "reduce", *tensors, *tensors, lambda out, _: self._gloo.allreduce([out], *options)
        )

    def broadcast(self, tensors: list[torch.Tensor], *options: Any) -> Work:
        return self._run(
            "gather", *tensors, *tensors, lambda out, _: self._gloo.broadcast([out], *options)
        )

    def barrier(self, opts: Any = None) -> Work:
        return self.allreduce([torch.zeros(1, device="standin")])

    alltoall_base, _allgather_base, _reduce_scatter_base = (
        all_to_all_single,
        all_gather_single,
        reduce_scatter_single,
    )

    def abort(self) -> None:
        self._aborted.set()
        time.sleep(0.05)  # the kernels end before the call returns

    def get_error(self) -> ErrorType:
        return self._error

    def register_abort_hook(self, hook_id: int, hook: Callable[[], None]) -> None:
        self._abort_hooks.setdefault(hook_id, hook)

    def unregister_abort_hook(self, hook_id: int) -> None:
        self._abort_hooks.pop(hook_id, None)

    def fail(self, error: ErrorType) -> None:
        """Do what the watchdog does when it finds an error."""
        self._error = error
        for hook in list(self._abort_hooks.values()):
            hook()
        if self._mode == "2":
            self._aborted.set()
        elif self._mode != "0":
            found = (
                "a collective that timed out"
                if error == ErrorType.TIMEOUT
                else "that a remote process exited"
            )
            print(f"the watchdog found {found}", file=sys.stderr, flush=True)
            os._exit(WATCHDOG_EXIT_CODE)

    def set_timeout(self, timeout: datetime.timedelta) -> None:
        self._timeout_s = timeout.total_seconds()

    def _get_sequence_number_for_group(self) -> int:
        return self._num_collectives

    def getBackendName(self) -> str:
        return "standin_gloo"

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupName(self) -> str:
        return self._name

    def _run(
        self,
        kind: str,
        out: torch.Tensor,
        given: torch.Tensor,
        start: Callable[[torch.Tensor, torch.Tensor], dist.Work],
    ) -> Work:
        if (
            any(
                tensor.device.type != "standin" or not tensor.is_contiguous()
                for tensor in (out, given)
            )
            or out.dtype != given.dtype
        ):
            raise ValueError("tensors must be on the device, contiguous and of one dtype")
        if self._aborted.is_set():
            raise dist.DistBackendError("the communicator was aborted")
        self._num_collectives += 1
        log.append((id(self), kind, out.nbytes))
        connected.add((id(self._gloo), kind))
        self._stream = self._stream or torch.Stream(out.device)
        self._stream.wait_stream(torch.accelerator.current_stream(out.device))
        with self._stream:
            source, target = (
                torch.ops.standin.borrow(given.detach(), False).clone(),
                torch.ops.standin.borrow(out.detach(), True),
            )
        result = target.clone()
        if self._completes(start(result, source)):
            target.copy_(result)
        else:
            target.view(-1).view(torch.uint8).fill_(GARBAGE)
        return Work(self._stream, [out, given])

    def _completes(self, work: dist.Work) -> bool:
        began_s, notice_s = time.monotonic(), math.inf
        try:
            while not self._aborted.wait(0.001):
                now_s = time.monotonic()
                try:
                    if work.is_completed():
                        return work.wait()
                except RuntimeError:  # a peer is lost
                    notice_s = min(notice_s, now_s + self._notices_s)
                if self._may_hang and now_s > began_s + HUNG_AFTER_S:
                    torch.ops.standin.set_hung(True)
                if self._error == ErrorType.SUCCESS and now_s > min(
                    notice_s, began_s + self._timeout_s
                ):
                    self.fail(ErrorType.COMM_ERROR if now_s > notice_s else ErrorType.TIMEOUT)
        finally:
            if self._may_hang:
                torch.ops.standin.set_hung(False)
        _leak(work)
        return False


def _leak(value: Any) -> Any:
    """Never destroy this object.

    Gloo would close its connections, which peers notice, and wait for pending work.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return value
