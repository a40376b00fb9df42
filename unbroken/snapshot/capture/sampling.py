"""Read a few elements of many tensors, to notice a write without hashing them.

For example, a step record keeps samples of the large tensors. If they differ at a rescue, the
tensors no longer have the values of that boundary.

A view of each tensor costs microseconds at every step, and views that are kept would hold on to
memory that the script moves elsewhere. While the tensors stay where they are, one kernel therefore
gathers all elements by their addresses.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Sequence

import numpy as np
import torch

from unbroken.snapshot.capture.reserve import is_reserve_in_use, joined_bytes
from unbroken.state.tensors import host_bytes

NUM_SAMPLES = 32
"""How many elements of each tensor are read."""

_FLAT_ADDRESS_SPACES = ("cpu", "cuda")
_INTEGER_OF_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Sampler:
    """Samples tensors whose shapes and dtypes stay the same."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        groups: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = defaultdict(list)
        for tensor in tensors:
            groups[tensor.device, tensor.dtype].append(tensor)
        self._groups = list(map(_Group, groups.values()))
        self._addresses: list[int] | None = None

    def read(self, addresses: list[int] | None = None) -> bytes:
        """Return the samples. For the training thread, at a boundary.

        A caller that has just read the tensors' `addresses` spares this a pass over them.
        """
        have_moved = addresses is None or addresses != self._addresses
        self._addresses = None
        samples = b"".join(group.read(have_moved=have_moved) for group in self._groups)
        self._addresses = addresses
        return samples

    def read_again(self) -> bytes:
        """Return the samples, in any thread."""
        return b"".join(group.read_again() for group in self._groups)


class _Group:
    """Samples the tensors of one device and dtype.

    It reads through a view of each tensor until two reads in a row find the same addresses. It then
    builds a `_Gather`, and uses that for as long as the addresses stay.
    """

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._tensors = tensors
        self._sizes, self._strides = zip(*map(window_of, tensors), strict=True)
        self._last_addresses: list[int] = []
        self._gather: _Gather | None = None
        self._may_gather = True

    def read(self, *, have_moved: bool) -> bytes:
        addresses = self._addresses() if have_moved else self._last_addresses
        if self._gather is not None and self._gather.addresses == addresses:
            self._last_addresses = addresses
            return self._gather.read()

        # The views also prove that each tensor has memory behind its address.
        samples = self._read_views()
        if self._may_gather and addresses == self._last_addresses:
            self._gather = self._checked_gather(addresses, samples)
            self._may_gather = self._gather is not None
        self._last_addresses = addresses
        return samples

    def read_again(self) -> bytes:
        gather = self._gather
        if gather is None or is_reserve_in_use():  # a gather allocates its result
            return self._read_views()

        # The storages keep the memory if the script assigns to `.data` meanwhile.
        _storages = list(map(torch.Tensor.untyped_storage, self._tensors))
        if gather.addresses != self._addresses():
            return self._read_views()
        return gather.read()

    def _addresses(self) -> list[int]:
        return list(map(torch.Tensor.data_ptr, self._tensors))

    def _read_views(self) -> bytes:
        with torch.no_grad():
            windows = map(torch.Tensor.as_strided, self._tensors, self._sizes, self._strides)
            return bytes(joined_bytes(list(windows)))

    def _checked_gather(self, addresses: list[int], samples: bytes) -> _Gather | None:
        """Return a gather that has given the same samples as the views, or None."""
        first = self._tensors[0]
        if (
            first.device.type not in _FLAT_ADDRESS_SPACES
            or first.itemsize not in _INTEGER_OF_SIZE
            or not samples
        ):
            return None
        windows = list(zip(addresses, self._sizes, self._strides, strict=True))
        # A tensor subclass without memory of its own has the address 0.
        if any(size and not address for address, (size,), _ in windows):
            return None
        elements = np.concatenate(
            [
                address + first.itemsize * stride * np.arange(size)
                for address, (size,), (stride,) in windows
            ]
        )
        if (elements % first.itemsize).any():
            return None
        # `_Gather` needs a private function of torch, which may be missing.
        with contextlib.suppress(AttributeError, RuntimeError, TypeError):
            gather = _Gather(
                addresses,
                torch.from_numpy(elements),
                _INTEGER_OF_SIZE[first.itemsize],
                first.device,
            )
            if gather.read() == samples:
                return gather
        return None


class _Gather:
    """Reads the `elements` at absolute addresses.

    It owns none of them, so it is valid only while the tensors are at `addresses`.
    """

    def __init__(
        self, addresses: list[int], elements: torch.Tensor, dtype: torch.dtype, device: torch.device
    ) -> None:
        self.addresses = addresses
        start, end = int(elements.min()), int(elements.max()) + dtype.itemsize
        self._indices = ((elements - start) // dtype.itemsize).to(device)
        self._extent = (start, device, end - start)
        self._dtype = dtype

    def read(self) -> bytes:
        # The span has gaps, so a tool that inspects all tensors would crash on it. It is neither
        # kept nor shown to the script's modes.
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            span = self._indices.new_empty(0, dtype=self._dtype)
            samples = span.set_(torch._C._construct_storage_from_data_pointer(*self._extent)).take(
                self._indices
            )
        return bytes(host_bytes(samples))


def window_of(tensor: torch.Tensor) -> tuple[tuple[int], tuple[int]]:
    """Return the size and stride of a sample that is spread over a tensor's memory."""
    if not tensor.numel():
        return (0,), (1,)
    span = 1 + sum(
        (size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)
    )
    stride = span // NUM_SAMPLES | 1  # odd, so that the samples are not all in one column
    return (min(NUM_SAMPLES, (span - 1) // stride + 1),), (stride,)
