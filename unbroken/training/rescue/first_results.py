"""Keep the first results of the step in progress, so that a restart can be compared with them.

A resume is verified by comparing repeated steps with their first attempts, but after a rescue no
finished step is repeated. The surviving ranks have usually computed a loss of the interrupted step,
from the very state that the restart loads.

A loop tells us its loss only after the backward pass, which a dead peer prevents. So the loss is
read where that pass begins. On a device it is copied to pinned memory without a wait, and another
thread uses it only once it has arrived.

For example, rank 1 dies in step 9. Rank 0 reports the digest of its first batch and its first loss
in that step. After the restart from step 8, it must compute the same two again.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple, Protocol

import torch

from unbroken.core.codec.losses import bits, from_bits
from unbroken.core.interpreter.meter import metered
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.journal.interrupted import PartialStep
from unbroken.core.tensors.rounding import FORWARD_TOLERANCE, are_close, relative_gap
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import sharded
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.recomputed import Comparison
from unbroken.training.stream_probe import is_tracing

MAX_COMPARED = 64
"""The first step of a process may have extra passes, such as the warm-up of a CUDA graph. A first
attempt's result is therefore looked for among this many.
"""

_patches = ExitStack()
"""The patch of the newest loop. An earlier loop may have failed without closing."""


class LaterDigest(Protocol):
    """The digest of a batch that is still on its way from the device."""

    def if_arrived(self) -> str: ...


class _Loss(NamedTuple):
    on_host: torch.Tensor
    arrival: torch.Event | None

    @classmethod
    def copy_of(cls, loss: torch.Tensor) -> _Loss:
        """Copy the loss to the host, because a script may change it in place later."""
        if loss.is_cpu:
            return cls(loss.clone(), None)
        on_host = torch.empty(loss.shape, dtype=loss.dtype, device="cpu", pin_memory=True)
        on_host.copy_(loss, non_blocking=True)
        return cls(on_host, torch.accelerator.current_stream(loss.device).record_event())

    def is_close(self, other: float) -> bool:
        """A 16-bit loss that is rounded the other way moves by more than the usual tolerance."""
        tolerance = max(FORWARD_TOLERANCE, torch.finfo(self.on_host.dtype).eps)
        return are_close(float(self.on_host), other, tolerance)


class _Step(NamedTuple):
    number: int
    thread: int
    batches: list[str | LaterDigest]
    losses: list[_Loss]


class FirstResults:
    """One rank's first batch and first loss of the step in progress.

    The training thread calls `computing` and `finish`. Any thread may call `recall`.

    Args:
        first_attempt: This rank's results of the process's first step from before the restart.
        may_round: The kernels may be nondeterministic.
    """

    def __init__(
        self, device: torch.device, first_attempt: PartialStep | None, *, may_round: bool
    ) -> None:
        self._device = device
        self._first_attempt = first_attempt
        self._may_round = may_round
        self._limit = 1 if first_attempt is None else MAX_COMPARED
        self._step: _Step | None = None
        self._optional = OptionalPart("the comparison of an interrupted step", is_own=is_own_fault)
        self.is_watching = False
        _patches.close()

    def watch(self, *, is_on: bool) -> None:
        """Keep the results of the coming steps, or take the hook away."""
        if is_on == self.is_watching:
            return
        self.is_watching = is_on
        _patches.close()
        # Hook `_make_grads`, which unlike `backward` has returned before the pass runs. The pass's
        # errors and stack dumps therefore have no frame of ours.
        make_grads = getattr(torch.autograd, "_make_grads", None)
        if not is_on or make_grads is None:
            return

        def observed(outputs: Any, *args: Any, **kwargs: Any) -> Any:
            step = self._step
            if step is not None and len(step.losses) < self._limit:
                self._begin_backward(step, outputs)
            return make_grads(outputs, *args, **kwargs)

        _patches.enter_context(
            Patch(
                declared.FIRST_LOSS,
                torch.autograd,
                decorate=torch.compiler.disable,
                _make_grads=observed,
            )
        )

    def computing(self, number: int, batch: str | LaterDigest) -> None:
        """Note that a micro-batch of a step begins. An unknown digest is ""."""
        if not self.is_watching:
            return
        if self._step is None or self._step.number != number:
            self._step = _Step(number, threading.get_ident(), [], [])
        if batch and len(self._step.batches) < self._limit:
            self._step.batches.append(batch)

    def finish(self, number: int) -> Comparison:
        """Forget a step that has been journalled, and compare it with its first attempt, if any."""
        step, before = self._step, self._first_attempt
        self._step = self._first_attempt = None
        self._limit = 1
        # A step that is left out computes nothing.
        if before is None or step is None or step.number != number:
            return Comparison()
        return self._optional.call(lambda: self._compare(before, step)) or Comparison()

    def recall(self, rank: int) -> tuple[int, PartialStep]:
        """Return the number of the step in progress and its results so far. Never waits."""
        step = self._step
        if step is None:
            return 0, PartialStep(rank=rank)
        batch = "".join(map(_if_arrived, step.batches[:1]))
        loss = ""
        for first in step.losses[:1]:
            has_arrived = first.arrival is None or first.arrival.query()
            value = float(first.on_host) if has_arrived else 0.0
            # Any weights give the 0 of a masked batch, and a NaN may have caused the failure.
            if value and math.isfinite(value):
                loss = bits(value)
        return step.number, PartialStep(rank=rank, batch=batch, loss=loss)

    @property
    def has_begun_backward(self) -> bool:
        """True if the step in progress has a loss on the host, even one that says nothing."""
        step = self._step
        losses = [] if step is None else step.losses[:1]
        return any(one.arrival is None or one.arrival.query() for one in losses)

    @metered
    def _begin_backward(self, step: _Step, outputs: Any) -> None:
        if not is_tracing() and threading.get_ident() == step.thread:
            self._optional.call(lambda: self._keep_loss(step, outputs))

    def _keep_loss(self, step: _Step, outputs: Sequence[Any]) -> None:
        # Like a compiler, `torch.func` differentiates tensors that have no readable value.
        if torch._C._are_functorch_transforms_active():
            return
        loss = outputs[0] if outputs else None
        if not isinstance(loss, torch.Tensor) or loss.is_nested or loss.numel() != 1:
            return
        loss = sharded.local(loss.detach())
        is_plain = type(loss) is torch.Tensor and loss.is_floating_point() and loss.numel() == 1
        if is_plain and (loss.is_cpu or loss.device == self._device):
            step.losses.append(_Loss.copy_of(loss))

    def _compare(self, before: PartialStep, step: _Step) -> Comparison:
        """Call after the step's meeting, which has waited for the device already."""
        equal = []
        batches = list(filter(None, map(_if_arrived, step.batches)))
        if before.batch and batches:
            if before.batch not in batches:
                return Comparison(differing="batch", evidence="batch")
            equal.append("batch")
        if not before.loss or not step.losses:
            return Comparison(equal=tuple(equal))
        for one in step.losses:
            if one.arrival is not None and not one.arrival.query():
                one.arrival.synchronize()
        loss = from_bits(before.loss)
        if any(float(one.on_host) == loss for one in step.losses):
            return Comparison(equal=(*equal, "loss"))
        if self._may_round and any(one.is_close(loss) for one in step.losses):
            return Comparison(equal=tuple(equal), close=("loss",))
        gap = min(relative_gap(float(one.on_host), loss) for one in step.losses)
        return Comparison(differing="loss", evidence="result", gap=gap)


def _if_arrived(digest: str | LaterDigest) -> str:
    return digest if isinstance(digest, str) else digest.if_arrived()
