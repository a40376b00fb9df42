"""What differs in torch 2.6 to 2.15.

The differences of its launcher are in `torchrun`, and those of FSDP2 in `fsdp`.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

_IS_BEFORE_2_8 = tuple(map(int, torch.__version__.split(".")[:2])) < (2, 8)

ADOPTED_SOCKET_OPTIONS: dict[str, Any] = {"use_libuv": False} if _IS_BEFORE_2_8 else {}
"""What a TCPStore needs in order to take `master_listen_fd`."""


def keeping_state_dtypes() -> AbstractContextManager[Any]:
    """Let an optimizer load its state in the saved dtypes. Older versions always cast it."""
    return getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)()


def current_accelerator(*, check_available: bool = False) -> torch.device | None:
    """Return the kind of accelerator that torch was built for.

    Without `check_available`, the process may still fork afterwards.
    """
    if not _IS_BEFORE_2_8:
        return torch.accelerator.current_accelerator(check_available=check_available)
    # Older versions of that function initialize the driver, and raise if there is no device.
    vendor = torch._C._get_privateuse1_backend_name()
    is_built = {
        vendor: hasattr(torch, vendor),
        "cuda": torch.backends.cuda.is_built(),  # type: ignore[no-untyped-call]
        "xpu": torch.xpu._is_compiled(),
    }
    kind = next(filter(is_built.get, is_built), None)
    if kind is None or (check_available and not torch.get_device_module(kind).is_available()):
        return None
    return torch.device(kind)


def device_count() -> int:
    """Return the number of usable accelerators."""
    if not _IS_BEFORE_2_8:
        return torch.accelerator.device_count()
    device = current_accelerator()
    return 0 if device is None else int(torch.get_device_module(device).device_count())


def on_device(device: torch.device) -> AbstractContextManager[Any]:
    """Make an accelerator the current one for a while."""
    if hasattr(torch.accelerator, "device_index"):
        return torch.accelerator.device_index(device.index)
    selected: AbstractContextManager[Any] = torch.get_device_module(device).device(device)
    return selected


def on_stream(stream: torch.Stream) -> AbstractContextManager[Any]:
    """Make a stream and its device the current ones for a while."""
    return stream if hasattr(stream, "__enter__") else _on_stream(stream)


@contextmanager
def _on_stream(stream: torch.Stream) -> Iterator[None]:
    with on_device(stream.device):
        before = torch.accelerator.current_stream(stream.device)
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(before)


def ddp_start_collectives() -> tuple[str, ...]:
    """Name the functions in DDP's module that `init_sync=False` would skip, if DDP lacks that
    argument.
    """
    if (
        "init_sync"
        in inspect.signature(torch.nn.parallel.DistributedDataParallel.__init__).parameters
    ):
        return ()
    return "_verify_param_shape_across_processes", "_sync_module_states"


def all_gather(group: Any, out: torch.Tensor, part: torch.Tensor) -> Any:
    """Start a gather into one tensor on a group or backend, and return its work.

    It uses the method that torch's own function calls, which has a public name from torch 2.13.
    """
    method = getattr(group, "all_gather_single", None) or group._allgather_base
    return method(out, part)
