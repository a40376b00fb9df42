"""Fingerprint tensors on an accelerator, and copy them to pinned host memory.

A fingerprint needs no transfer of the tensor. Each row of 64 KiB is multiplied by fixed random keys and summed modulo 2**64, which gives
the same result in any order. A changed row keeps its sum with a probability of at most 2**-32, and never if only one word has changed.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from unbroken.compat.pytorch import on_stream
from unbroken.core.errors import SaveFailed
from unbroken.core.limits import DRAIN_TIMEOUT_S
from unbroken.core.records import Piece
from unbroken.snapshot.slots import checksum

BLOCK_BYTES = 32 << 20
WORK_BLOCKS = 5
"""Temporary device memory, in blocks: the 64-bit products of one block on each of two streams, and one copy."""

DeviceOutOfMemory = torch.OutOfMemoryError

_stream_lock = threading.Lock()  # a torch.Stream cannot be entered by two threads at once
ROW_WORDS = 16 << 10
_PORTABLE = 1  # cudaHostRegisterPortable
_CAPTURE_MODE_RELAXED = 2


class ChangedDuringCopy(SaveFailed):
    """A tensor was modified between the step boundary and the end of its background copy."""


class PinningFailed(RuntimeError):
    """The driver has refused to page-lock host memory."""


def pin(memory: memoryview, device: torch.device) -> Callable[[], object] | None:
    """Page-lock host memory. Returns the call that undoes it, to be made before unmapping, or None if the device has no way to pin it.

    Raises:
        PinningFailed: With the driver's error code.
    """
    module = torch.get_device_module(device)
    if not hasattr(module, "cudart"):
        return None
    runtime, address = module.cudart(), torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
    code = int(runtime.cudaHostRegister(address, len(memory), _PORTABLE))
    if code == 0:
        return functools.partial(runtime.cudaHostUnregister, address)
    with contextlib.suppress(RuntimeError):  # this thread's next kernel launch reports and clears the error
        torch.ones(1, device=device)
    raise PinningFailed(f"cudaHostRegister returned error {code}")


def enter_side_thread(device: torch.device) -> None:
    """Prepare a new thread for work on `device` while the script uses it too."""
    torch.accelerator.set_device_index(device.index)  # or leaving a stream would create a context on device 0
    if device.type == "cuda" and torch.version.hip is None:
        # While a script captures a CUDA graph, calls such as cudaHostRegister in any other thread fail the capture, unless it opts out.
        with contextlib.suppress(OSError):
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))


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
    with _stream_lock, _side_stream(device):
        yield


class DeviceCopy:
    """One snapshot's work on one device. Call `fingerprint` and `copy`, then `submit`, then `finish` from any thread."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._sums: dict[Piece, list[torch.Tensor]] = {}
        self._later: list[tuple[Piece, torch.Tensor, memoryview]] = []

    def fingerprint(self, piece: Piece, tensor: torch.Tensor) -> None:
        """Queue the fingerprint on the current stream."""
        self._sums[piece] = [sums for block in torch.split(flat_bytes(tensor), BLOCK_BYTES) for sums in _row_sums(block)]

    def copy(self, piece: Piece, tensor: torch.Tensor, target: memoryview, *, later: bool) -> None:
        """Queue the copy on the current stream, or leave it to `finish`. A later copy needs a fingerprint."""
        if later:
            self._later.append((piece, tensor.detach(), target))  # the reference keeps the allocator from reusing the memory
        else:
            torch.frombuffer(target, dtype=torch.uint8).copy_(flat_bytes(tensor), non_blocking=True)

    def submit(self) -> None:
        """End the queueing."""
        follow_training(self._device)

    def finish(self) -> dict[Piece, bytes]:
        """Make the remaining copies on the side stream, wait for all work, and return the fingerprints.

        Raises:
            ChangedDuringCopy: What was copied does not have the fingerprint that was taken at the boundary.
        """
        stream = _side_stream(self._device)
        with _stream_lock, on_stream(stream):
            try:
                sums = {piece: _copy_with_sums(tensor, target) for piece, tensor, target in self._later}
            finally:
                stream.synchronize()
            expected, copied = _fingerprints(self._sums), _fingerprints(sums)
        self._later.clear()
        for piece, found in copied.items():
            if found != expected[piece]:
                raise ChangedDuringCopy(f"{piece.pointer} was modified outside optimizer.step() while it was being copied")
        return expected


class BackgroundCopy:
    """Finishes a capture in a thread. Every `optimizer.step()` of the process waits until `copied` is set.

    Attributes:
        delay_s: The time that the copy has taken from training: its work on the device, and the optimizer's wait.
        cpu_s: The CPU time of its thread, most of it for hashing.
    """

    def __init__(self, step: int, device: torch.device, finish: Callable[[], None], copied: threading.Event) -> None:
        self.step, self.copied = step, copied
        self.delay_s = self.cpu_s = 0.0
        began_s = time.monotonic()
        self.result: Future[None] = Future()

        def run() -> None:
            try:
                enter_side_thread(device)
                # The side stream first waits for the fingerprints on the training stream. It then computes as many itself.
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
    """Return the copies that the next optimizer step waits for. The hook stays, so that a compiled step is not compiled again."""
    pending: list[BackgroundCopy] = []

    def wait(*_: object) -> None:
        while pending:
            copy, began_s = pending.pop(), time.monotonic()
            copy.copied.wait(DRAIN_TIMEOUT_S)
            copy.delay_s += time.monotonic() - began_s

    register_optimizer_step_pre_hook(torch.compiler.disable(wait))  # type: ignore[no-untyped-call]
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


def _row_sums(block: torch.Tensor) -> Iterable[torch.Tensor]:
    if block.storage_offset() % 4 or len(block) % 4:
        block = torch.cat([block, block.new_zeros(-len(block) % 4)])
    words, keys = block.view(torch.int32), row_keys(block.device)
    rest = len(words) % ROW_WORDS
    if len(words) > rest:
        yield (words[: len(words) - rest].view(-1, ROW_WORDS) * keys).sum(1)
    if rest:
        yield (words[-rest:] * keys[:rest]).sum(0, keepdim=True)


def _copy_with_sums(tensor: torch.Tensor, target: memoryview) -> list[torch.Tensor]:
    sums: list[torch.Tensor] = []
    host = torch.frombuffer(target, dtype=torch.uint8)
    for live, out in zip(torch.split(flat_bytes(tensor), BLOCK_BYTES), torch.split(host, BLOCK_BYTES), strict=True):
        block = live.clone()  # the sums must describe exactly the bytes that reach the host
        out.copy_(block, non_blocking=True)
        sums += _row_sums(block)
    return sums


def _fingerprints(sums: Mapping[Piece, list[torch.Tensor]]) -> dict[Piece, bytes]:
    if not sums:
        return {}
    on_host = torch.cat([part for parts in sums.values() for part in parts]).cpu()
    rows = torch.split(on_host, [sum(map(len, parts)) for parts in sums.values()])
    return {piece: checksum(values.numpy().data) for piece, values in zip(sums, rows, strict=True)}
