"""Fingerprint tensors on an accelerator, copy them to the host, and check that both agree.

A fingerprint is the hash of a tensor's *row sums*, which the device computes (`row_sums.py`). The
copies pass through a *ring* of pinned buffers (`staging.py`). A copy is made either *now*, at the
boundary, or *later*, by a thread during the next forward and backward pass. The script may write a
tensor before its later copy, so the copied blocks are summed again, and must give the boundary's
sums.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from itertools import accumulate, chain

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim.optimizer import register_optimizer_step_pre_hook

from unbroken.core.errors import SaveFailed
from unbroken.core.interpreter.meter import METER
from unbroken.core.journal.records import Piece
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.ports import COST_CLOCK
from unbroken.snapshot.capture import row_sums, staging
from unbroken.snapshot.capture.row_sums import copy_of_range, flat_bytes, is_dense
from unbroken.snapshot.capture.staging import Ring, Transfer
from unbroken.snapshot.capture.streams import (
    copy_stream,
    enter_side_thread,
    follow_training,
    side_stream,
)
from unbroken.snapshot.slots import Hashes, checksum

DeviceOutOfMemory = torch.OutOfMemoryError

SPOT_BYTES = (16 << 10) + 1
"""The distance between the bytes that `differs_in_spots` compares. It is odd, so that they are not
all the same byte of their elements.
"""


class ChangedDuringCopy(SaveFailed):
    """A tensor was modified between the step boundary and the end of its background copy."""


class DeviceCopy:
    """Fingerprints and copies the tensors that one `Capture` has on one accelerator.

    Call `fingerprint` and `copy`, then `submit`, then `finish` from any thread.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._fingerprinted: dict[Piece, torch.Tensor] = {}
        self._sums: list[torch.Tensor] = []
        self._now: dict[Piece, Transfer] = {}
        self._later: dict[Piece, Transfer] = {}
        self._later_sums: dict[Piece, list[torch.Tensor]] = {}
        self._stream_for = copy_stream
        self._ring: Ring | None = None
        self._checksums: dict[Piece, bytes] = {}

    def fingerprint(self, piece: Piece, tensor: torch.Tensor) -> None:
        """Have `submit` queue the fingerprint."""
        self._fingerprinted[piece] = tensor

    def copy(
        self, piece: Piece, tensor: torch.Tensor, target: memoryview | None, *, later: bool
    ) -> None:
        """Have `submit` make the copy, or leave it to `finish`. A later copy needs a fingerprint.

        Without a `target`, the bytes are only hashed on the host.
        """
        if target is not None and tensor.nbytes != len(target):
            raise ValueError("a tensor was resized before it was copied")
        # The reference keeps the allocator from reusing the memory.
        tensor = tensor.detach()
        half_block = row_sums.BLOCK_BYTES // 2
        if later:
            sums = self._later_sums[piece] = []
            read = functools.partial(_copy_with_sums, tensor, sums)
            self._later[piece] = Transfer(tensor.nbytes, read, half_block, target)
        elif is_dense(tensor):
            read = functools.partial(_view_of_range, flat_bytes(tensor))
            self._now[piece] = Transfer(tensor.nbytes, read, staging.BUFFER_BYTES, target)
        else:
            read = functools.partial(copy_of_range, tensor)
            self._now[piece] = Transfer(tensor.nbytes, read, half_block, target)
            self._stream_for = side_stream

    def submit(self, *, is_beside_training: bool) -> None:
        """Queue the fingerprints on the current stream, and then the copies that are not `later`.

        The host waits only if those copies exceed one staging buffer. They come last because, with
        one hardware queue, a kernel that waits for a copy would hold up those of training.

        With `is_beside_training`, as for a trailing snapshot, all copies are left to `finish`.
        """
        self._sums = list(row_sums.row_sums(self._fingerprinted.values()))
        self._ring = Ring(self._now)
        if is_beside_training:
            return
        is_queued = self._ring.queue_all()
        follow_training(self._device)
        if not is_queued:
            self._finish_ring()

    def finish(self) -> dict[Piece, Hashes]:
        """Make the remaining copies, and wait for all work. A hash that was not computed is b"".

        Raises:
            ChangedDuringCopy: What was copied does not have the fingerprint that was taken at the
                boundary.
        """
        stream = side_stream(self._device)
        try:
            self._finish_ring()
            self._checksums |= Ring(self._later).finish(stream)
        finally:
            # Wait for the side stream, also after an error.
            with stream.use(wait=True):
                pass
        with stream.use():
            expected = self._by_piece(list(self._fingerprinted), self._sums)
            copied = self._by_piece(list(self._later), list(chain(*self._later_sums.values())))
        changed = [
            piece for piece, found in copied.items() if not np.array_equal(found, expected[piece])
        ]
        changed += [
            piece
            for piece, (*_, target) in self._now.items()
            if piece in expected and target and not row_sums.has_sums(target, expected[piece])
        ]
        for held in (self._fingerprinted, self._now, self._later):
            held.clear()
        if changed:
            raise ChangedDuringCopy(
                f"{changed[0].pointer} was modified outside optimizer.step() while it was being "
                "copied"
            )
        found = {piece: checksum(values.data) for piece, values in expected.items()}
        return {
            piece: Hashes(self._checksums.get(piece, b""), found.get(piece, b""))
            for piece in found | self._checksums
        }

    def _finish_ring(self) -> None:
        ring, self._ring = self._ring, None
        if ring is not None:
            self._checksums |= ring.finish(self._stream_for(self._device))

    def _by_piece(
        self, pieces: Sequence[Piece], sums: list[torch.Tensor]
    ) -> dict[Piece, NDArray[np.int64]]:
        """Fetch the sums of these pieces' rows with one transfer."""
        if not pieces:
            return {}
        ends = accumulate(row_sums.num_rows(self._fingerprinted[one].nbytes) for one in pieces)
        *parts, _ = np.split(torch.cat(sums).cpu().numpy(), list(ends))
        return dict(zip(pieces, parts, strict=True))


def differs_in_spots(copies: Mapping[Piece, tuple[torch.Tensor, memoryview]]) -> Piece | None:
    """Return a piece whose copy differs from its dense live tensor in a sample of its bytes.

    That finds weights which the script had swapped while they were copied, with one kernel for
    hundreds of tensors.
    """
    for device in {tensor.device for tensor, _ in copies.values()}:
        pairs = {piece: pair for piece, pair in copies.items() if pair[0].device == device}
        spots = [
            slice((len(copy) - 1) % SPOT_BYTES, None, SPOT_BYTES) for _, copy in pairs.values()
        ]
        views = [flat_bytes(one)[at] for (one, _), at in zip(pairs.values(), spots, strict=True)]
        live = torch.split(torch.cat(views).cpu(), list(map(len, views)))
        for (piece, (_, copy)), at, found in zip(pairs.items(), spots, live, strict=True):
            if not np.array_equal(np.frombuffer(copy, np.uint8)[at], found.numpy()):
                return piece
    return None


class BackgroundCopy:
    """Finishes a `Capture` in a thread, while training runs its next forward and backward pass.

    Every `optimizer.step()` of the process waits until `copied` is set.

    Attributes:
        device_s: The time of its kernels, for which training loses the device.
        delay_s: How long the optimizer has waited for the copy.
        cpu_s: The CPU time of its thread.
    """

    def __init__(
        self, step: int, device: torch.device, finish: Callable[[], None], copied: threading.Event
    ) -> None:
        self.step = step
        self.copied = copied
        self.device_s = self.delay_s = self.cpu_s = 0.0
        began_s = COST_CLOCK.monotonic()
        self.result: Future[None] = Future()

        def run() -> None:
            try:
                enter_side_thread(device)
                # This waits for the fingerprints on the training stream. The copy then computes the
                # same sums again, so the kernels take twice this time in all.
                with side_stream(device).use(wait=True):
                    pass
                self.device_s = 2 * (COST_CLOCK.monotonic() - began_s)
                finish()
                self.cpu_s = COST_CLOCK.thread_time()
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

    The optimizer hook is never removed, so that a compiled step is not compiled again.
    """
    pending: list[BackgroundCopy] = []

    def wait() -> None:
        while pending:
            copy, began_s = pending.pop(), COST_CLOCK.monotonic()
            copy.copied.wait(PERSIST_TIMEOUT_S)
            copy.delay_s += COST_CLOCK.monotonic() - began_s

    def metered_wait(*_: object) -> None:
        if pending:
            METER.stall(wait)

    register_optimizer_step_pre_hook(torch.compiler.disable(metered_wait))  # type: ignore[no-untyped-call]
    return pending


def _view_of_range(flat: torch.Tensor, start: int, end: int) -> torch.Tensor:
    return flat[start:end]


def _copy_with_sums(
    tensor: torch.Tensor, sums: list[torch.Tensor], start: int, end: int
) -> torch.Tensor:
    block = copy_of_range(tensor, start, end)  # the sums must describe exactly the host's bytes
    sums += row_sums.row_sums([block])
    return block
