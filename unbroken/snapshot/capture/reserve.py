"""Read tensors from an accelerator whose other streams are blocked, with a stream and memory that
were set aside in advance.

A rescue needs this: a peer has died, and this rank must save its state while its collective hangs.
An allocation may wait for that collective: a full device first frees its cache, which synchronises.
A new stream comes from a small pool, and may be one that waits for the collective. A kernel's first
launch loads it, which may synchronise too.

A rescue hashes on the device, because every rank hashes all its state, and on the host that would
outlast the time to answer.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

import torch

from unbroken.compat.pytorch import on_stream
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.device_copy import DeviceCopy
from unbroken.snapshot.capture.row_sums import (
    ROW_BYTES,
    ROW_WORDS,
    flat_bytes,
    is_dense,
    num_rows,
    row_keys,
)
from unbroken.snapshot.capture.streams import enter_side_thread
from unbroken.snapshot.slots import Hashes, checksum
from unbroken.state.tensors import host_bytes

BLOCK_BYTES = 4 << 20
RESERVE_BYTES = 3 * BLOCK_BYTES
"""A reserve holds one block, and its 64-bit products."""

_HIGH_PRIORITY = -1

_in_use: ContextVar[Reserve | None] = ContextVar("reserve", default=None)


class Reserve:
    """A stream and scratch memory on one device. Create it before any collective hangs."""

    def __init__(self, device: torch.device) -> None:
        self._lock = threading.Lock()
        self._keys = row_keys(device)
        # The streams in which DDP's hooks wait come from the pool of normal priority.
        self._stream = torch.Stream(device, priority=_HIGH_PRIORITY)
        with on_stream(self._stream), torch.inference_mode(False):
            self._block = torch.empty(BLOCK_BYTES, dtype=torch.uint8, device=device)
            self._products = torch.empty(
                BLOCK_BYTES // ROW_BYTES, ROW_WORDS, dtype=torch.int64, device=device
            )
            self._sums = torch.empty(len(self._products), dtype=torch.int64, device=device)
            self.device = self._block.device
            for size_bytes in (1, BLOCK_BYTES - 1):  # loads the kernels
                self._row_sums(size_bytes)

    @property
    def has_device_failed(self) -> bool:
        """True after an error that lasts as long as the process, such as a device-side assertion or
        an ECC error.
        """
        try:
            self._stream.query()
        except RuntimeError:
            return True
        return False

    @contextlib.contextmanager
    def use(self) -> Iterator[None]:
        """Make this thread's captures and samples use the reserve.

        They do not wait for any other stream.
        """
        enter_side_thread(self.device)
        with self._lock, on_stream(self._stream):
            token = _in_use.set(self)
            try:
                yield
            finally:
                _in_use.reset(token)

    def read(self, tensor: torch.Tensor, target: memoryview | None) -> bytes:
        """Copy a tensor to `target`, if there is one.

        Returns the fingerprint that `DeviceCopy` gives it.
        """
        # Making the tensor contiguous on the device would allocate memory.
        source = flat_bytes(tensor if is_dense(tensor) else _on_host(tensor))
        sums = []
        for start in range(0, len(source), BLOCK_BYTES):
            part = source[start : start + BLOCK_BYTES]
            # The sums must describe exactly the bytes that reach the host.
            block = self._block[: len(part)].copy_(part)
            if target is not None:
                torch.frombuffer(target[start : start + len(part)], dtype=torch.uint8).copy_(block)
            sums.append(self._row_sums(len(part)))
        return checksum(b"".join(sums))

    def joined(self, vectors: Sequence[torch.Tensor]) -> bytes:
        """Return the concatenated bytes of short vectors, without allocating on the device."""
        out = self._block.view(vectors[0].dtype)
        num = len(out) // max(1, *map(len, vectors))
        batches = (vectors[start : start + num] for start in range(0, len(vectors), num))
        return b"".join(
            host_bytes(torch.cat(list(batch), out=out[: sum(map(len, batch))])) for batch in batches
        )

    def _row_sums(self, size_bytes: int) -> bytes:
        """Return the sums of the block's first bytes.

        Zeros, which change no sum, fill up the last row.
        """
        rows = num_rows(size_bytes)
        block = self._block[: rows * ROW_BYTES]
        block[size_bytes:].zero_()
        products = torch.mul(
            block.view(torch.int32).view(rows, ROW_WORDS), self._keys, out=self._products[:rows]
        )
        return bytes(host_bytes(torch.sum(products, 1, out=self._sums[:rows])))


class ReservedCopy:
    """Does the work of a `DeviceCopy` within a reserve, all of it in `finish`."""

    def __init__(self, reserve: Reserve) -> None:
        self._reserve = reserve
        self._tensors: dict[Piece, torch.Tensor] = {}
        self._targets: dict[Piece, memoryview] = {}
        self._fingerprinted: set[Piece] = set()

    def fingerprint(self, piece: Piece, tensor: torch.Tensor) -> None:
        self._tensors[piece] = tensor
        self._fingerprinted.add(piece)

    def copy(self, piece: Piece, tensor: torch.Tensor, target: memoryview, *, later: bool) -> None:
        self._tensors[piece] = tensor
        self._targets[piece] = target

    def submit(self, *, is_beside_training: bool) -> None:
        pass

    def finish(self) -> dict[Piece, Hashes]:
        hashes = {}
        for piece, tensor in self._tensors.items():
            target = self._targets.get(piece)
            fingerprint = self._reserve.read(tensor, target)
            hashes[piece] = Hashes(
                b"" if target is None else checksum(target),
                fingerprint if piece in self._fingerprinted else b"",
            )
        return hashes


@functools.cache
def reserve_of(device: torch.device) -> Reserve:
    """Return this process's reserve on an accelerator, which the first call makes."""
    return Reserve(device)


def is_reserve_in_use() -> bool:
    """Return True if this thread must not allocate on its accelerator."""
    return _in_use.get() is not None


def copier(device: torch.device) -> DeviceCopy | ReservedCopy:
    """Begin one capture's work on a device, within the reserve if this thread uses it."""
    reserve = _in_use.get()
    return (
        ReservedCopy(reserve)
        if reserve is not None and reserve.device == device
        else DeviceCopy(device)
    )


def joined_bytes(vectors: Sequence[torch.Tensor]) -> bytes | memoryview:
    """Return the bytes of short vectors of one device and dtype, with few transfers."""
    reserve = _in_use.get()
    if reserve is not None and reserve.device == vectors[0].device:
        return reserve.joined(vectors)
    return host_bytes(torch.cat(list(vectors)))


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Copy the memory that a tensor spans, and view it in the same way."""
    span = 1 + sum(
        (size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)
    )
    return tensor.detach().as_strided((span,), (1,)).cpu().as_strided(tensor.shape, tensor.stride())
