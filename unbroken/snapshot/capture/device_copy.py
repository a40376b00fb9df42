"""Fingerprint tensors on an accelerator, and copy them to host memory.

A fingerprint needs no transfer of the tensor. Each row of 64 KiB is multiplied by fixed random keys
and summed modulo 2**64, which gives the same result in any order. A changed row keeps its sum with
a probability of at most 2**-32, and never if only one word has changed.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim.optimizer import register_optimizer_step_pre_hook

from unbroken.compat.pytorch import on_stream
from unbroken.core.errors import SaveFailed
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.meter import METER
from unbroken.core.records import Piece
from unbroken.snapshot.capture.staging import Staging
from unbroken.snapshot.slots import checksum

BLOCK_BYTES = 8 << 20
WORK_BLOCKS = 5
"""Temporary device memory, in blocks: the 64-bit products of one block on each of two streams, and
one copy.
"""

DeviceOutOfMemory = torch.OutOfMemoryError

_stream_lock = threading.Lock()  # a torch.Stream cannot be entered by two threads at once
ROW_WORDS = 16 << 10
_ALLOCATION_BYTES = 512  # the least that torch's allocator gives out
_CAPTURE_MODE_RELAXED = 2


class ChangedDuringCopy(SaveFailed):
    """A tensor was modified between the step boundary and the end of its background copy."""


def work_bytes(sizes: Sequence[int]) -> int:
    """Return the most device memory that snapshots of tensors of these sizes take at once: blocks,
    keys and two sets of row sums.
    """
    sums_bytes = sum(size // (ROW_WORDS // 2) + 2 * _ALLOCATION_BYTES for size in sizes)
    return WORK_BLOCKS * min(max(sizes), BLOCK_BYTES) + 8 * ROW_WORDS + 2 * sums_bytes


def enter_side_thread(device: torch.device) -> None:
    """Prepare a new thread for work on `device` while the script uses it too."""
    # Or leaving a stream would create a context on device 0.
    torch.accelerator.set_device_index(device.index)
    if device.type == "cuda" and torch.version.hip is None:
        # While a script captures a CUDA graph, calls such as cudaHostAlloc in any other thread
        # fail the capture, unless it opts out.
        with contextlib.suppress(OSError):
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(
                ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED))
            )


def follow_training(device: torch.device | None) -> None:
    """Order the side stream after everything that is queued on the current stream."""
    if device is not None:
        _side_stream(device).wait_stream(torch.accelerator.current_stream(device))


@contextlib.contextmanager
def beside_training(device: torch.device | None) -> Iterator[None]:
    """Queue the block's work on the side stream."""
    if device is None:
        yield
        return
    with _stream_lock, on_stream(_side_stream(device)):
        yield


class DeviceCopy:
    """One snapshot's work on one device.

    Call `fingerprint` and `copy`, then `submit`, then `finish` from any thread. On the side stream,
    leave out `submit`.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._sums: dict[Piece, list[torch.Tensor]] = {}
        self._now: list[tuple[Piece, torch.Tensor, memoryview]] = []
        self._later: list[tuple[Piece, torch.Tensor, memoryview]] = []
        self._is_submitted = False
        self._staging = Staging(device)

    def fingerprint(self, piece: Piece, tensor: torch.Tensor) -> None:
        """Queue the fingerprint on the current stream."""
        self._sums[piece] = [sums for block in _blocks(tensor) for sums in _row_sums(block)]

    def copy(self, piece: Piece, tensor: torch.Tensor, target: memoryview, *, later: bool) -> None:
        """Have `submit` queue the copy on the current stream, or leave it to `finish`.

        A later copy needs a fingerprint.
        """
        if later:
            # The reference keeps the allocator from reusing the memory.
            self._later.append((piece, tensor.detach(), target))
        else:
            self._now.append((piece, tensor, target))

    def submit(self) -> None:
        """Queue the copies, after all kernels.

        With one hardware queue, a kernel that waits for a copy would hold up those of training.
        The host waits only if they exceed one staging buffer.
        """
        self._queue_copies()
        self._is_submitted = True
        follow_training(self._device)

    def _queue_copies(self) -> None:
        for _, tensor, target in self._now:
            if tensor.nbytes != len(target):
                raise ValueError("a tensor was resized before it was copied")
            start = 0
            for block in [flat_bytes(tensor)] if _is_dense(tensor) else _blocks(tensor):
                self._staging.copy(block, target[start : start + len(block)])
                start += len(block)

    def finish(self) -> dict[Piece, bytes]:
        """Make the remaining copies on the side stream, wait for all work, and return the
        fingerprints.

        Raises:
            ChangedDuringCopy: What was copied does not have the fingerprint that was taken at the
                boundary.
        """
        stream = _side_stream(self._device)
        with _stream_lock, on_stream(stream):
            try:
                if not self._is_submitted:
                    self._queue_copies()
                sums = {
                    piece: _copy_with_sums(tensor, target, self._staging)
                    for piece, tensor, target in self._later
                }
            finally:
                stream.synchronize()
            self._staging.finish()
            expected, copied = _read_sums(self._sums), _read_sums(sums)
        changed = [
            piece for piece, found in copied.items() if not np.array_equal(found, expected[piece])
        ]
        changed += [
            piece
            for piece, _, target in self._now
            if piece in expected and not _has_sums(target, expected[piece])
        ]
        self._now.clear()
        self._later.clear()
        if changed:
            raise ChangedDuringCopy(
                f"{changed[0].pointer} was modified outside optimizer.step() while it was being "
                "copied"
            )
        return {piece: checksum(values.data) for piece, values in expected.items()}


class BackgroundCopy:
    """Finishes a capture in a thread.

    Every `optimizer.step()` of the process waits until `copied` is set.

    Attributes:
        delay_s: The time that the copy has taken from training: its work on the device, and the
            optimizer's wait.
        cpu_s: The CPU time of its thread, most of it for hashing.
    """

    def __init__(
        self, step: int, device: torch.device, finish: Callable[[], None], copied: threading.Event
    ) -> None:
        self.step = step
        self.copied = copied
        self.delay_s = self.cpu_s = 0.0
        began_s = time.monotonic()
        self.result: Future[None] = Future()

        def run() -> None:
            try:
                enter_side_thread(device)
                # The side stream first waits for the fingerprints on the training stream. It then
                # computes as many itself.
                with _stream_lock:
                    _side_stream(device).synchronize()
                self.delay_s += 2 * (time.monotonic() - began_s)
                finish()
                self.cpu_s = time.thread_time()
            except Exception as error:  # noqa: BLE001  the training thread reports it
                copied.set()
                self.result.set_exception(error)
            else:
                self.result.set_result(None)

        _pending_copies().append(self)
        threading.Thread(target=run, name="unbroken-snapshot", daemon=True).start()


@functools.cache
def _pending_copies() -> list[BackgroundCopy]:
    """Return the copies that the next optimizer step waits for.

    The hook stays, so that a compiled step is not compiled again.
    """
    pending: list[BackgroundCopy] = []

    def wait() -> None:
        while pending:
            copy, began_s = pending.pop(), time.monotonic()
            copy.copied.wait(PERSIST_TIMEOUT_S)
            copy.delay_s += time.monotonic() - began_s

    def metered_wait(*_: object) -> None:
        if pending:
            METER.stall(wait)

    register_optimizer_step_pre_hook(torch.compiler.disable(metered_wait))  # type: ignore[no-untyped-call]
    return pending


@functools.cache
def _side_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


@functools.cache
def row_keys(device: torch.device) -> torch.Tensor:
    """Return the numbers by which the words of a row are multiplied."""
    random = bytearray(hashlib.shake_128(b"unbroken.fingerprint").digest(8 * ROW_WORDS))
    return (torch.frombuffer(random, dtype=torch.int64) | 1).to(device)


def flat_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's logical bytes on its device, as a view if it is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def _blocks(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield a tensor's logical bytes in blocks of whole rows.

    Those that must be rearranged or aligned first are smaller.
    """
    if _is_dense(tensor):
        flat = flat_bytes(tensor)
        is_aligned = not (flat.storage_offset() % 4 or len(flat) % 4)
        yield from torch.split(flat, BLOCK_BYTES if is_aligned else BLOCK_BYTES // 2)
        return
    num_elements = BLOCK_BYTES // 2 // tensor.itemsize
    for start in range(0, tensor.numel(), num_elements):
        block = torch.empty(
            min(num_elements, tensor.numel() - start), dtype=tensor.dtype, device=tensor.device
        )
        _read_elements(tensor.detach(), start, block)
        yield block.view(torch.uint8)


def host_range(tensor: torch.Tensor, start: int, end: int) -> torch.Tensor:
    """Return a range of a tensor's logical bytes in host memory.

    It takes at most one block on a device.
    """
    if tensor.is_cpu or _is_dense(tensor):
        return flat_bytes(tensor)[start:end].cpu()
    first = start // tensor.itemsize
    host = torch.empty(-(-end // tensor.itemsize) - first, dtype=tensor.dtype, device="cpu")
    for part in torch.split(host, BLOCK_BYTES // 2 // tensor.itemsize):
        block = torch.empty_like(part, device=tensor.device)
        _read_elements(tensor.detach(), first + int(part.storage_offset()), block)
        part.copy_(block)
    return host.view(torch.uint8)[start % tensor.itemsize :][: end - start]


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


def _row_sums(block: torch.Tensor) -> Iterable[torch.Tensor]:
    if block.storage_offset() % 4 or len(block) % 4:
        block = torch.cat([block, block.new_zeros(-len(block) % 4)])
    words, keys = block.view(torch.int32), row_keys(block.device)
    rest = len(words) % ROW_WORDS
    if len(words) > rest:
        yield (words[: len(words) - rest].view(-1, ROW_WORDS) * keys).sum(1)
    if rest:
        yield (words[-rest:] * keys[:rest]).sum(0, keepdim=True)


def _copy_with_sums(
    tensor: torch.Tensor, target: memoryview, staging: Staging
) -> list[torch.Tensor]:
    sums: list[torch.Tensor] = []
    start = 0
    for live in _blocks(tensor):
        block = live.clone()  # the sums must describe exactly the bytes that reach the host
        staging.copy(block, target[start : start + len(block)])
        sums += _row_sums(block)
        start += len(block)
    return sums


def _read_sums(sums: Mapping[Piece, list[torch.Tensor]]) -> dict[Piece, NDArray[np.int64]]:
    if not sums:
        return {}
    on_host = torch.cat([part for parts in sums.values() for part in parts]).cpu()
    rows = torch.split(on_host, [sum(map(len, parts)) for parts in sums.values()])
    return {piece: values.numpy() for piece, values in zip(sums, rows, strict=True)}


def _has_sums(copy: memoryview, sums: NDArray[np.int64]) -> bool:
    """Check one row of each block of a copy, counted from its end.

    A copy runs some time after its fingerprint. This finds weights that the script has swapped in
    between, and swapped back since.
    """
    words = np.frombuffer(copy if len(copy) >= 4 * ROW_WORDS else bytes(copy) + bytes(3), np.uint8)
    width = min(len(words) // 4, ROW_WORDS)
    num_rows = len(words) // (4 * width)
    rows = words[: 4 * width * num_rows].view(np.int32).reshape(num_rows, width)
    stride = -(BLOCK_BYTES // (4 * ROW_WORDS))
    keys = row_keys(torch.device("cpu")).numpy()[:width]
    return np.array_equal(rows[::stride] @ keys, sums[:num_rows][::stride])
