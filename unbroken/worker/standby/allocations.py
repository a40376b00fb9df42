"""Make a standby wait before its first large allocation on a device, whose memory belongs to the
job.

Only a dispatch mode sees the operators that allocate. A mode also changes how some operators are
computed and compiled, so it is removed at the first one after the promotion.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch.utils import _python_dispatch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.standby.parking import Parking

BUDGET_BYTES = 32 << 20
"""For the tensors of barriers and small broadcasts. Freed ones still count."""


class AllocationLimit:
    """Counts a standby's allocations on its device, and makes it wait beyond `BUDGET_BYTES`.

    It covers the main thread and thread pools, in which transformers loads weights.
    """

    def __init__(self, parking: Parking, device_type: str) -> None:
        self.parking = parking
        self._device_type = device_type
        self._num_bytes = 0
        submit: Any = ThreadPoolExecutor.submit

        @functools.wraps(submit)
        def submit_limited(
            executor: ThreadPoolExecutor, task: Callable[..., Any], /, *args: Any, **kwargs: Any
        ) -> Any:
            return submit(executor, self._run, functools.partial(task, *args, **kwargs))

        parking.after_set_up.enter_context(
            Patch(declared.STANDBY_MEMORY, ThreadPoolExecutor, submit=submit_limited)
        )
        parking.after_set_up.enter_context(
            Patch(declared.STANDBY_MEMORY, torch.storage, _to=self._move_storage)
        )
        parking.after_set_up.callback(_Mode(self).leave)

    def admit(self, operator: Any, args: Any, kwargs: dict[str, Any]) -> None:
        """Return once there is room for the operator's results."""
        leaves = tree_leaves(args)
        devices = [one.device for one in leaves if isinstance(one, torch.Tensor)]
        devices = [one for one in leaves if isinstance(one, torch.device)] or devices
        if kwargs.get("device") is not None:
            devices = [torch.device(kwargs["device"])]
        device = next((one for one in devices if one.type == self._device_type), None)
        if device is None:
            return
        # Under `inference_mode`, `to` arrives whole, and its schema calls the result a view.
        is_moved = (
            operator.overloadpacket is torch.ops.aten.to and args[0].device.type != device.type
        )
        self._reserve(device, _size(args[0]) if is_moved else _new_bytes(operator, args, kwargs))

    def _move_storage(self, storage: Any, device: torch.device, *args: Any, **kwargs: Any) -> Any:
        """`torch.load` allocates here, without an operator."""
        if device.type == self._device_type and not self.parking.is_promoted.is_set():
            self._reserve(device, storage.nbytes())
        move: Any = torch._utils._to
        return move(storage, device, *args, **kwargs)

    def _reserve(self, device: torch.device, num_bytes: int) -> None:
        self.parking.free_device_share = functools.partial(free_share, device)
        self._num_bytes += num_bytes
        if self._num_bytes > BUDGET_BYTES:
            where = f"before its first large allocation on {device}"
            self.parking.wait(where, describe_memory(device))

    def _run(self, task: Callable[[], Any]) -> Any:
        if self.parking.is_promoted.is_set():
            return task()
        mode = _Mode(self)
        try:
            return task()
        finally:
            mode.leave()


class _Mode(TorchDispatchMode):
    """Shows each operator of the thread that creates it to an `AllocationLimit`.

    It bypasses `__enter__`, whose flags are global although modes are not.
    """

    def __init__(self, limit: AllocationLimit) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._limit = limit
        torch._C._push_on_torch_dispatch_stack(self)

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        is_promoted = self._limit.parking.is_promoted
        if not is_promoted.is_set():
            self._limit.admit(func, args, kwargs)
        if is_promoted.is_set() and sys.getprofile() is None:
            sys.setprofile(self.leave)  # PyTorch holds this mode until the call returns
        return func(*args, **kwargs)

    def leave(self, *_: Any) -> None:
        # The end of `inference_mode` restores the dispatch keys, which would then lack their mode.
        is_current = _python_dispatch._get_current_dispatch_mode() is self
        if is_current and not torch.is_inference_mode_enabled():
            torch._C._pop_torch_dispatch_stack(None)
            if sys.getprofile() == self.leave:
                sys.setprofile(None)


def _new_bytes(operator: Any, args: Any, kwargs: dict[str, Any]) -> int:
    """Return the size of an operator's new tensors, without computing them."""
    is_view_or_in_place = any(result.alias_info is not None for result in operator._schema.returns)
    if is_view_or_in_place or operator.namespace != "aten":
        return 0
    results = args  # stands in if the shapes depend on the values
    with contextlib.suppress(Exception):
        args, kwargs = tree_map_only(
            torch.Tensor, lambda one: torch.empty_like(one, device="meta"), (args, kwargs)
        )
        if "device" in kwargs:
            kwargs["device"] = "meta"
        results = operator(*args, **kwargs)
    return _size(results)


def _size(tensors: Any) -> int:
    return sum(
        one.numel() * one.element_size()
        for one in tree_leaves(tensors)
        if isinstance(one, torch.Tensor)
    )


def describe_memory(device: torch.device) -> str:
    """Return a clause for `Parking.report`, or "" if the device does not count its memory."""
    with contextlib.suppress(AttributeError, RuntimeError):
        if device.type != "cpu":
            size_bytes = torch.get_device_module(device).memory_reserved(device)
            return f", and {size_bytes / 1e6:,.0f} MB on {device} besides its context"
    return ""


def free_share(device: torch.device, if_unknown: float = 0.0) -> float:
    """Return how much of the device's memory no process holds."""
    with contextlib.suppress(AttributeError, RuntimeError):
        free_bytes, total_bytes = torch.get_device_module(device).mem_get_info(device)
        return float(free_bytes / total_bytes)
    return if_unknown


def reservation(device: torch.device) -> tuple[str, int]:
    """Return the device's UUID and the bytes that torch's allocator has on it, if known."""
    with contextlib.suppress(AttributeError, RuntimeError):
        module = torch.get_device_module(device)
        reserved_bytes = module.memory_reserved(device)
        if hasattr(module, "mem_get_info"):
            # torch still counts what a sleeping vLLM has released, even beyond the device's size.
            free_bytes, total_bytes = module.mem_get_info(device)
            reserved_bytes = min(reserved_bytes, total_bytes - free_bytes)
        return str(module.get_device_properties(device).uuid), reserved_bytes
    return "", 0
