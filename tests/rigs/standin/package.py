"""The Python half of the stand-in device: the parts of `torch.cuda` that torch and unbroken use."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from .collectives import BUFFER_BYTES, Collectives, connected

TOTAL_BYTES = int(os.environ.get("STANDIN_MEMORY_BYTES", 80 << 30))


class Module(ModuleType):
    """`torch.standin`."""

    Stream, Event = torch.Stream, torch.Event

    def stream(self, stream: torch.Stream | None) -> Any:
        return stream or contextlib.nullcontext()

    def current_stream(self, device: Any = None) -> torch.Stream:
        return torch.accelerator.current_stream(device)

    def set_device(self, device: Any) -> None:
        torch.accelerator.set_device_index(device)

    def cudart(self) -> SimpleNamespace:
        return SimpleNamespace(
            cudaHostRegister=lambda address, size, flags: torch.ops.standin.host_register(
                address, size
            ),
            cudaHostUnregister=torch.ops.standin.host_unregister,
        )

    def counters(self) -> dict[str, int]:
        """Return the number of host waits, the bytes copied to or from pinned and unpinned memory,
        and the device memory in use.
        """
        names = ("waits", "pinned_bytes", "unpinned_bytes", "allocated_bytes", "peak_bytes")
        return dict(zip(names, torch.ops.standin.counters(), strict=True))

    def memory_allocated(self) -> int:
        return self.counters()["allocated_bytes"]

    def memory_reserved(self, device: Any = None) -> int:
        return self.memory_allocated() + BUFFER_BYTES * len(connected)

    def max_memory_allocated(self) -> int:
        return self.counters()["peak_bytes"]

    def max_memory_reserved(self, device: Any = None) -> int:
        return self.max_memory_allocated()

    def get_device_properties(self, device: Any = "standin") -> SimpleNamespace:
        return SimpleNamespace(
            name="stand-in", uuid=f"standin-{self._index(device)}", total_memory=TOTAL_BYTES
        )

    def mem_get_info(self, device: Any = None) -> tuple[int, int]:
        return TOTAL_BYTES - self.memory_allocated() - BUFFER_BYTES * len(connected), TOTAL_BYTES

    def reset_peak_memory_stats(self) -> None:
        torch.ops.standin.reset_peak()

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def is_available(self) -> bool:
        return True

    def is_initialized(self) -> bool:
        return bool(torch.ops.standin.is_used())

    def _is_in_bad_fork(self) -> bool:
        return False

    def device_count(self) -> int:
        return 3

    def current_device(self) -> int:
        return torch.accelerator.current_device_index()

    def get_rng_state(self, device: Any = "standin") -> torch.Tensor:
        return torch.ops.standin.get_rng_state(self._index(device))

    def set_rng_state(self, state: torch.Tensor, device: Any = "standin") -> None:
        torch.ops.standin.set_rng_state(self._index(device), state)

    def manual_seed(self, seed: int) -> None:
        self.set_rng_state(torch.Generator().manual_seed(seed).get_state())

    def manual_seed_all(self, seed: int) -> None:
        for index in range(self.device_count()):
            self.set_rng_state(torch.Generator().manual_seed(seed).get_state(), index)

    def _index(self, device: Any) -> int:
        index = device if isinstance(device, int) else torch.device(device).index
        return self.current_device() if index is None else index


def load() -> None:
    """What torch calls when it is imported: "standin" is a kind of device from then on."""
    torch.ops.load_library(str(Path(__file__).with_name("standin.so")))
    torch.ops.standin.set_limit(TOTAL_BYTES)
    torch.ops.standin.set_noise(float(os.environ.get("STANDIN_NOISE", "0")))
    torch.utils.rename_privateuse1_backend("standin")
    torch._register_device_module("standin", Module("standin"))
    dist.Backend.register_backend("standin_gloo", Collectives, devices=["standin"])
    # The stand-in's allocator has no cache, and torch asserts that it has one in empty_cache.
    torch._C._accelerator_isAllocatorInitialized = lambda: False
