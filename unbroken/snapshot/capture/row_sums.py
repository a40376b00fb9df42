"""Read the logical bytes of a tensor on an accelerator, and fingerprint them there.

The *logical bytes* are those that `tensor.contiguous()` would have. A fingerprint needs no transfer
of the tensor. Each row of 64 KiB is multiplied by fixed random keys and summed modulo 2**64, which
gives the same result in any order. A changed row keeps its sum with a probability of at most
2**-32, and never if only one word has changed.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Collection, Iterator, Sequence
from itertools import chain

import numpy as np
import torch
from numpy.typing import NDArray

BLOCK_BYTES = 8 << 20
WORK_BLOCKS = 5
"""Temporary device memory, in blocks: the 64-bit products of one block on each of two streams, and
one copy.
"""

ROW_WORDS = 16 << 10
ROW_BYTES = 4 * ROW_WORDS
_JOINED_SHARES = 32
_ALLOCATION_BYTES = 512  # the least that torch's allocator gives out


def work_bytes(sizes: Sequence[int]) -> int:
    """Return the most device memory that snapshots of tensors of these sizes take at once: blocks,
    keys, a row of zeros and two sets of row sums.
    """
    sums_bytes = sum(size // (ROW_WORDS // 2) + 2 * _ALLOCATION_BYTES for size in sizes)
    block_bytes = min(ROW_BYTES * sum(map(num_rows, sizes)), BLOCK_BYTES)
    return WORK_BLOCKS * block_bytes + 3 * ROW_BYTES + 2 * sums_bytes


def num_rows(size_bytes: int) -> int:
    return -(-size_bytes // ROW_BYTES)


@functools.cache
def row_keys(device: torch.device) -> torch.Tensor:
    """Return the numbers by which the words of a row are multiplied."""
    random = bytearray(hashlib.shake_128(b"unbroken.fingerprint").digest(8 * ROW_WORDS))
    return (torch.frombuffer(random, dtype=torch.int64) | 1).to(device)


@functools.cache
def _zeros(device: torch.device) -> torch.Tensor:
    return torch.zeros(ROW_BYTES, dtype=torch.uint8, device="cpu").to(device)


def row_sums(tensors: Collection[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Queue the sums of the rows of these tensors' bytes. Zeros fill up the last row of each.

    A kernel for each small tensor would take longer to launch than to run, so those are joined.
    That takes memory, so a small state is joined in smaller blocks.
    """
    joined: list[torch.Tensor] = []
    joined_rows = 0
    # A joined block has about 1/32 of the state, but a quarter to a half of `BLOCK_BYTES`.
    share_bytes = sum(tensor.nbytes for tensor in tensors) // _JOINED_SHARES
    max_rows = min(max(share_bytes, BLOCK_BYTES // 4), BLOCK_BYTES // 2) // ROW_BYTES
    for block in chain.from_iterable(map(_blocks_of, tensors)):
        rows = num_rows(len(block))
        # The whole rows of a large, aligned block are summed where they are. Its last partial row,
        # and any other block, wait in `joined`.
        is_direct = 2 * rows > max_rows and not block.storage_offset() % 4
        if joined and (is_direct or joined_rows + rows > max_rows):
            yield _sums_of(_take_joined(joined))
            joined_rows = 0
        direct_bytes = len(block) - len(block) % ROW_BYTES if is_direct else 0
        if direct_bytes:
            yield _sums_of(block[:direct_bytes])
        if rest_bytes := len(block) - direct_bytes:
            joined += block[direct_bytes:], _zeros(block.device)[: -rest_bytes % ROW_BYTES]
            joined_rows += num_rows(rest_bytes)
    if joined:
        yield _sums_of(_take_joined(joined))


def _take_joined(vectors: list[torch.Tensor]) -> torch.Tensor:
    rows = torch.cat(vectors)
    vectors.clear()  # some are temporary
    return rows


def _sums_of(rows: torch.Tensor) -> torch.Tensor:
    return (rows.view(torch.int32).view(-1, ROW_WORDS) * row_keys(rows.device)).sum(1)


def has_sums(copy: memoryview, sums: NDArray[np.int64]) -> bool:
    """Return True if a host copy matches the device's `sums` in one row of each block.

    The script may have swapped other weights in for the time of the copy, and back since. The
    fingerprint, which was taken at another moment, would not show that. The checked rows are
    counted from the last whole one.
    """
    words = np.frombuffer(copy if len(copy) >= ROW_BYTES else bytes(copy) + bytes(3), np.uint8)
    width = min(len(words) // 4, ROW_WORDS)
    whole_rows = len(words) // (4 * width)
    rows = words[: 4 * width * whole_rows].view(np.int32).reshape(whole_rows, width)
    stride = -(BLOCK_BYTES // ROW_BYTES)
    keys = row_keys(torch.device("cpu")).numpy()[:width]
    return np.array_equal(rows[::stride] @ keys, sums[:whole_rows][::stride])


def is_dense(tensor: torch.Tensor) -> bool:
    """Return True if a tensor's memory holds its logical bytes in order."""
    return tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def flat_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's logical bytes on its device, as a view if it is dense."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def copy_of_range(tensor: torch.Tensor, start: int, end: int) -> torch.Tensor:
    """Return a copy of whole elements of a tensor's logical bytes, on its device."""
    if is_dense(tensor):
        return flat_bytes(tensor)[start:end].clone()
    block = torch.empty((end - start) // tensor.itemsize, dtype=tensor.dtype, device=tensor.device)
    _read_elements(tensor.detach(), start // tensor.itemsize, block)
    return block.view(torch.uint8)


def _blocks_of(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield a tensor's logical bytes in blocks of whole rows.

    Those that must be rearranged or aligned first are smaller.
    """
    if is_dense(tensor):
        flat = flat_bytes(tensor)
        yield from torch.split(flat, BLOCK_BYTES // 2 if flat.storage_offset() % 4 else BLOCK_BYTES)
        return
    for start in range(0, tensor.nbytes, BLOCK_BYTES // 2):
        yield copy_of_range(tensor, start, min(start + BLOCK_BYTES // 2, tensor.nbytes))


def host_range(tensor: torch.Tensor, start: int, end: int) -> torch.Tensor:
    """Return a range of a tensor's logical bytes in host memory.

    It takes at most one block on a device.
    """
    if tensor.is_cpu or is_dense(tensor):
        return flat_bytes(tensor)[start:end].cpu()
    first = start - start % tensor.itemsize
    host = torch.empty(end + -end % tensor.itemsize - first, dtype=torch.uint8, device="cpu")
    for part in torch.split(host, BLOCK_BYTES // 2):
        offset = first + int(part.storage_offset())
        part.copy_(copy_of_range(tensor, offset, offset + len(part)))
    return host[start - first : end - first]


def _read_elements(tensor: torch.Tensor, start: int, out: torch.Tensor) -> None:
    """Fill a vector with a tensor's elements from the logical position `start`, without a
    temporary.
    """
    rows = tensor if tensor.dim() else tensor[None]
    width = rows[0].numel()
    while len(out):
        row, offset = divmod(start, width)
        if offset or len(out) < width:
            count = min(len(out), width - offset)
            _read_elements(rows[row], offset, out[:count])
        else:
            whole = rows[row : row + len(out) // width]
            count = whole.numel()
            out[:count].view(whole.shape).copy_(whole)
        start += count
        out = out[count:]
