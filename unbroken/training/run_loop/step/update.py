"""One step as a transaction: the units' gradients are reduced, and the update is applied by all
ranks or by none.

The order is `begin`, then each unit (reset the buffers, run the user's forward and backward, store
the gradient), `reduce` and `apply`. Only buffers change before `reduce` returns, so restoring them
undoes a failed attempt.

An *attempt* is one try at a step. A *pass*, or turn, is one iteration over its units, and only
`run.update()` makes several. A *deal* assigns the units to the ranks. Under the shadow policy, a
rank may also *mirror* another rank's units: it computes them without contributing them.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from unbroken.core.codec.losses import bits, loss_bits
from unbroken.core.order.deal import Deal
from unbroken.core.ports import failpoint
from unbroken.state.sharded import alike, local
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.progress import Applied
from unbroken.training.run_loop.step.buffer_merge import BufferMerge
from unbroken.training.run_loop.step.extrapolation import extrapolate
from unbroken.training.run_loop.step.facts import RankFacts, StepFacts, UnitFacts
from unbroken.training.run_loop.step.flat import ALIGN, sum_type
from unbroken.training.run_loop.step.lazy import LazyModules
from unbroken.training.run_loop.step.live_buffers import LiveBuffers
from unbroken.training.run_loop.step.optimizers import Allowed, Optimizers
from unbroken.training.run_loop.step.overlap import EarlyStart, dense, outputs_are_reused
from unbroken.training.run_loop.step.partial import shift_of
from unbroken.training.run_loop.step.reduce import HeldSums, OrderedReduction, Reduced


@dataclass(frozen=True)
class _Unit:
    """A finished unit: its metadata, its float64 loss on the device, the buffers that it wrote, and
    its integer buffers' values.
    """

    unit: int
    digest: str
    weight: int
    samples: int
    loss: torch.Tensor | None
    changed: Sequence[torch.Tensor]
    integers: Sequence[torch.Tensor] | None


@dataclass(frozen=True)
class Finished:
    """Units of a failed attempt whose results can enter the next one."""

    units: list[_Unit]
    sums: HeldSums

    @property
    def numbers(self) -> tuple[int, ...]:
        """The units' numbers, ascending."""
        return tuple(sorted(one.unit for one in self.units))


class Update:
    """Holds one step's gradients until they are applied.

    Float buffers are reduced with the gradients. On accelerators the losses are read once per step,
    and the clip norm with those of the next step, which saves a synchronization. Integer buffers
    that were written cost one synchronization per unit, and one more.

    Args:
        state: The training state.
        num_units: The units in a step.
        exchange: The data-parallel ranks.
        full_weight: The samples in a full step. Defaults to one per unit.
        silence: Disable DDP's own reduction.
        interleave: How many consecutive ranks take their units round-robin (see `blocks`).
        per_host: How many consecutive ranks share a host, or 0 to ignore hosts.
    """

    def __init__(
        self,
        state: TrainingState,
        num_units: int,
        exchange: Exchange,
        full_weight: int = 0,
        *,
        silence: bool = True,
        interleave: int = 1,
        per_host: int = 0,
    ) -> None:
        self._state = state
        self._num_units = num_units
        self._interleave = interleave
        self._per_host = per_host
        self._full_weight = full_weight or num_units
        self._exchange = exchange
        self._dealt: Sequence[Sequence[int]] = ()
        self._mirror: OrderedReduction | None = None
        self._mirrored: list[_Unit] = []
        self.finished: Finished | None = None
        """After a failed `reduce`: this rank's units, or those that it has mirrored, if they need
        not be computed again.
        """
        self._parameters = list(state.parameters().values())
        self._buffers = LiveBuffers(state.models)
        self._merge = BufferMerge(state.models, self._buffers, warns=exchange.rank == 0)
        self._lazy = LazyModules(state, self._buffers)
        self._deferred: list[Callable[[], None]] = []
        self._layout: list[Any] | None = None
        self._is_layout_checked = False
        self._reduced: list[nn.Parameter] = []  # the parameters in `reduction`
        self._turn = 0
        self.collected: list[_Unit] = []
        self.optimizers = Optimizers(state, reads_norm=exchange.device.type == "cpu")
        self._undone: list[Callable[[], None]] = []
        self._epochs: list[Any] | None = None  # the schedulers' `last_epoch` after the last step
        self._refresh_layout()
        if silence and self._reduced:  # otherwise DDP or FSDP2 reduces all gradients
            exchange.prepare_stages(self.reduction.shares.stages)
        for model in state.parts.models.values():
            if silence and isinstance(model, DistributedDataParallel):
                self._silence(model)

    def _to_reduce(self, parameters: list[nn.Parameter]) -> list[nn.Parameter]:
        """Return the parameters whose gradients `reduction` adds up.

        Frozen integer ones, such as quantized weights, never have any.
        """
        return [p for p in parameters if p.requires_grad or p.is_floating_point()]

    def _refresh_layout(self) -> None:
        """Rebuild the reduction if a tensor was added, replaced or resized.

        Its tensors are, in this order: the gradients, the float buffers, and for each sparse
        parameter a vector that marks the used rows. Call before the first unit of a pass is added.
        """
        if not self._state.is_sharded:  # FSDP2 swaps a module's parameters as it runs
            self._parameters = self.optimizers.parameters = list(self._state.parameters().values())
        reduced, sparse = self._to_reduce(self._parameters), self.optimizers.sparse_parameters()
        layout = [
            [(t.shape, t.dtype) for t in tensors]
            for tensors in (reduced, self._buffers.floats, sparse)
        ]
        is_same = layout == self._layout and all(map(operator.is_, reduced, self._reduced))
        self._reduced = reduced
        self._sparse = sparse
        if is_same:
            return
        if self._layout is not None:
            self._early.close()
        # A new tensor of the same form keeps the reduction, as all ranks need the same buckets.
        if layout != self._layout:
            if self._layout is not None:
                self.reduction.close()
            rows = [torch.empty(len(p), dtype=torch.float32, device="meta") for p in sparse]
            self._layout = layout
            self.reduction: OrderedReduction = OrderedReduction(
                [*map(local, reduced), *self._buffers.floats, *rows],
                self._num_units,
                self._exchange,
                num_gradients=len(reduced),
                full_weight=self._full_weight,
                interleave=self._interleave,
                dealt=self._dealt,
                # A few buffers are not worth more process groups.
                per_host=self._per_host if reduced else 0,
            )
        self._early: EarlyStart = EarlyStart(reduced, self.reduction)
        if sparse or self._state.is_sharded:
            self._early.close()

    def redeal(self, deal: Deal) -> None:
        """Reduce over this deal's units from now on.

        Call on all ranks, before `begin`. The first step after a change sends no gradients during
        backward.
        """
        self._dealt = deal.units
        if deal.units != tuple(self.reduction.shares.blocks):
            self._layout = []  # differs from every layout, so the reduction is rebuilt
            self._refresh_layout()

    def resume(self, finished: Finished) -> None:
        """Take over the units of a failed attempt.

        Call after `begin`, in the first attempt of this object.
        """
        self.reduction.resume(finished.sums)
        self.collected += finished.units

    @property
    def num_done(self) -> int:
        """The units of this pass so far, mirrored ones included."""
        return len(self.collected) + len(self._mirrored)

    def _refresh_layout_once(self) -> None:
        if not self._is_layout_checked:
            self._is_layout_checked = True
            self._refresh_layout()

    def close(self) -> None:
        """Remove our hooks from the user's objects. Idempotent."""
        while self._undone:
            self._undone.pop()()
        self.optimizers.close()
        self._lazy.close()
        self._early.close()
        self.reduction.close()

    def _silence(self, model: DistributedDataParallel) -> None:
        """Disable DDP's gradient reduction and buffer broadcast, which the ordered reduction
        replaces.
        """
        before = {
            name: getattr(model, name)
            for name in ("require_backward_grad_sync", "broadcast_buffers")
        }
        self._undone.append(lambda: model.__dict__.update(before))
        model.require_backward_grad_sync = False
        model.broadcast_buffers = False

    def begin(self) -> None:
        """Start an attempt: copy the buffers, and discard any gradients that the user left."""
        if self._epochs not in (None, self._scheduler_epochs()):
            raise RuntimeError(
                "a scheduler was stepped by the loop, but run.step() already does that: remove "
                "scheduler.step(), or pass "
                'scheduler_interval="manual" to Run'
            )
        self.optimizers.allow_step(Allowed.NEVER)
        self._clear_gradients()
        self._turn = -1
        self.begin_pass()

    def begin_pass(self) -> None:
        """Discard the finished units, and copy the buffers as the starting point of the
        next ones.
        """
        self._turn += 1
        self._early.was_late = False
        self.reduction.reset()
        self.collected.clear()
        self._mirror = None
        self._mirrored = []
        self.finished = None
        self._deferred.clear()
        self._is_layout_checked = False
        self._buffers.remember()

    def undo(self) -> None:
        """Roll buffers, gradients and finished units back to the start of the attempt."""
        self._buffers.undo()
        self.begin()

    def start_unit(self) -> None:
        """Reset the buffers to the start of the step, and clear the gradients."""
        self._buffers.rewind()
        self._refresh_layout_once()
        self._clear_gradients()

    def backward(
        self,
        loss: torch.Tensor,
        weight: int,
        samples: int | None = None,
        *,
        last_unit: int | None = None,
    ) -> None:
        """Run backward on a unit's mean loss, scaled to its share of a full step, so that the sum
        over units needs no division.

        `samples` defaults to `weight`. `last_unit` is the unit's number if it is this rank's last,
        whose gradients may be sent as soon as they are computed.
        """
        share = self._share(weight, samples)
        loss = scaled(self._state.parts.scaler, loss if share == 1.0 else loss * share)
        if last_unit is None or self._lazy.pending:
            loss.backward()  # type: ignore[no-untyped-call]
            return
        with self._early.watch(self._turn, last_unit, _shift(weight, samples), weight):
            loss.backward()  # type: ignore[no-untyped-call]

    @torch.no_grad()
    def take_over(self, weight: int, samples: int) -> None:
        """Scale gradients from the loop's own backward calls as `backward` would.

        Costs one pass over them.
        """
        share = self._share(weight, samples)
        gradients = [p.grad for p in self._with_pending() if p.grad is not None]
        if share != 1.0 and gradients:
            torch._foreach_mul_(gradients, share)

    def _share(self, weight: int, samples: int | None) -> float:
        """Return the factor of a unit's loss: its share of a full step's weight, without the power
        of two (*shift*) that `partial.py` keeps apart.
        """
        return math.ldexp(weight / self._full_weight, -_shift(weight, samples))

    @torch.no_grad()
    def finish_unit(
        self,
        unit: int,
        digest: str,
        weight: int,
        loss: torch.Tensor | None,
        samples: int | None = None,
    ) -> None:
        """Store the unit's gradients and buffers, and clear `.grad`.

        The results of a unit of weight 0 are discarded.
        """
        self._buffers.settle()
        if not self._lazy.pending:
            self._refresh_layout_once()
            return self._add_unit(unit, digest, weight, loss, samples)
        # The layout of the reduction is not known until the ranks have compared which lazy modules
        # they reached.
        gradients = [(p, p.grad) for p in self._with_pending()]
        written = [(b, b.clone()) for b in self._buffers.all if not self._buffers.is_resized(b)]

        def add_later() -> None:
            for parameter, gradient in gradients:
                parameter.grad = gradient
            for buffer, value in written:
                buffer.copy_(value)
            self._add_unit(unit, digest, weight, loss, samples)
            self._buffers.rewind()

        self._deferred.append(add_later)
        self._clear_gradients()
        return self.keep(unit, digest, weight, loss, samples)

    def _add_unit(
        self, unit: int, digest: str, weight: int, loss: torch.Tensor | None, samples: int | None
    ) -> None:
        shift, buffers = _shift(weight, samples), self._buffers
        gradients = [dense(p.grad) if weight else None for p in self._reduced]
        if self._num_units > 1 and outputs_are_reused(self._exchange.device):
            gradients = [
                None if g is None else g.to(sum_type(g.dtype), copy=True) for g in gradients
            ]
        rows = [_touched_rows(p.grad) if weight else None for p in self._sparse]
        self._clear_gradients()
        # Float buffers become a weighted mean: `_deliver` divides their sum by the total weight.
        scale = math.ldexp(weight, -shift)
        floats = [
            b.to(sum_type(b.dtype)) * scale if weight and not buffers.is_resized(b) else None
            for b in buffers.floats
        ]
        self._reduction_for(unit).add(unit, [*gradients, *floats, *rows], shift, weight)
        integers = [b.detach().clone() for b in self._buffers.integers] if weight else None
        self.keep(
            unit,
            digest,
            weight,
            loss,
            samples,
            changed=self._buffers.changed() if weight else (),
            integers=integers,
        )

    def _is_own(self, unit: int) -> bool:
        return not self._dealt or unit in self._dealt[self._exchange.rank]

    def _reduction_for(self, unit: int) -> OrderedReduction:
        """Return where a unit's values go.

        Mirrored units are summed apart, in case this rank must take over from their owner.
        """
        if self._is_own(unit):
            return self.reduction
        self._mirror = self._mirror or OrderedReduction(
            self.reduction.forms, self._num_units, self._exchange.part([self._exchange.rank])
        )
        return self._mirror

    def keep(
        self,
        unit: int,
        digest: str,
        weight: int,
        loss: torch.Tensor | None,
        samples: int | None,
        *,
        changed: Sequence[torch.Tensor] = (),
        integers: Sequence[torch.Tensor] | None = None,
    ) -> None:
        """Record a unit's metadata for the collective phase, without reading from the device."""
        samples = weight if samples is None else samples
        loss_copy = None if loss is None else loss.detach().to(torch.float64, copy=True)
        (self.collected if self._is_own(unit) else self._mirrored).append(
            _Unit(unit, digest, weight, samples, loss_copy, changed, integers)
        )

    def reduce(self, flags: Flags, waiting: Callable[[], None] = lambda: None) -> Reduced:
        """Sum the units' gradients and buffers over all ranks, and combine the ranks' `flags`.

        If a collective raises ExchangeFailed, the state is still that of the step's start.
        `waiting` is called once this rank's own work, including the device's, is done and it only
        waits for others.
        """
        replaced = self._buffers.undo()
        # Only in the plain case can finished units enter the next attempt after a failure.
        can_keep = not (replaced or self._lazy.pending or self._turn or self._state.is_sharded)
        if self._lazy.pending:
            waiting()
            self._add_deferred()
        self._refresh_layout_once()
        units, writes = [], []
        first, num_floats = len(self._reduced), len(self._buffers.floats)
        present = bytearray(self.reduction.present)
        # A buffer counts only if a unit has written it.
        present[first : first + num_floats] = bytes(num_floats)
        for u, (loss, changed) in zip(self.collected, self._read_facts(), strict=True):
            for j, flag in enumerate(changed[:num_floats]):
                present[first + j] |= flag
            writes.append(
                {j: value for j, value in enumerate(u.integers or ()) if changed[num_floats + j]}
            )
            units.append(
                UnitFacts(u.unit, u.digest, u.weight, "" if loss is None else bits(loss), u.samples)
            )
        report = self._merge.report(writes, replaced)
        late = self._early.was_late
        facts = RankFacts(
            units=tuple(units),
            flags=self._with_norm(flags),
            present=bytes(present),
            buffers=report,
            late=late,
        )
        waiting()
        try:
            return self.reduction.reduce(facts)
        except ExchangeFailed:
            if can_keep and self.collected and self.reduction.salvaged is not None:
                self.finished = Finished(list(self.collected), self.reduction.salvaged)
            elif can_keep and self._mirror is not None:
                self.finished = Finished(self._mirrored, self._mirror.held())
            raise

    @torch.no_grad()
    def _add_deferred(self) -> None:
        self._lazy.share(self._exchange)
        self._buffers.remember()
        self._refresh_layout()
        self.collected.clear()
        self._mirrored.clear()
        while self._deferred:
            self._deferred.pop(0)()

    def has_bad_norm(self) -> bool:
        """Return True if the previous step's deferred clip norm is not finite."""
        unread = self.optimizers.unread
        return unread is not None and not bool(unread.isfinite())

    def _with_norm(self, flags: Flags) -> Flags:
        return msgspec.structs.replace(flags, bad_norm=True) if self.has_bad_norm() else flags

    def _read_facts(self) -> list[tuple[float | None, list[bool]]]:
        """Return each unit's loss and the buffers that it wrote.

        One copy from the device, which waits for the step's forward passes.
        """
        by_unit = [
            [*(() if u.loss is None else [u.loss.reshape(())]), *u.changed] for u in self.collected
        ]
        unread = self.optimizers.unread
        flat = [value for unit in by_unit for value in unit] + ([] if unread is None else [unread])
        doubles = [value.to(flat[0].device, torch.float64) for value in flat]
        read = iter(torch.stack(doubles).tolist() if doubles else ())
        facts: list[tuple[float | None, list[bool]]] = []
        for u in self.collected:
            loss = None if u.loss is None else next(read)
            facts.append((loss, [bool(next(read)) for _ in u.changed]))
        self.optimizers.unread = None if unread is None else torch.tensor(next(read), device="cpu")
        return facts

    def apply(
        self,
        reduced: Reduced,
        clip_grad_norm: float | None,
        *,
        skip: str = "",
        check_norm: bool = False,
        careful: bool = False,
        lost_share: float = 0.0,
    ) -> Applied:
        """Unscale and clip the gradients, step the optimizers and schedulers, and clear `.grad`.

        All ranks do the same on the same bits. A skipped step leaves the buffers as it found them.

        Args:
            skip: The reason why the step must not be applied, or "".
            check_norm: Also skip the step if the clip norm is not finite.
            careful: Also skip it if any gradient is not finite, which costs a pass over them.
            lost_share: The share of the samples whose gradient is estimated from the momentum.
        """
        applied, reason = False, skip
        self.optimizers.unread = None
        if not skip:
            self._deliver(reduced)
            if lost_share:
                extrapolate(
                    self._state.parts.optimizers.values(), lost_share, self._state.parts.scaler
                )
            failpoint("step.optimizer")
            applied, reason = self.optimizers.run(
                clip_grad_norm, check_norm=check_norm, careful=careful
            )
        elif (
            self._state.parts.scaler is not None
            and reduced.loss is not None
            and not math.isfinite(reduced.loss)
        ):
            self._deliver(reduced)
            self.optimizers.show_scaler()
        if reason:
            self._buffers.undo()
        if applied:
            for scheduler in self._state.parts.schedulers_per("step"):
                scheduler.step()
        return self.finish(reduced, applied, reason)

    def allow_optimizer_step(self, allowed: Allowed) -> None:
        """Set whether the loop may call `optimizer.step()`, and let it step the schedulers."""
        self._epochs = None
        self.optimizers.allow_step(allowed)

    def deliver(self, reduced: Reduced) -> None:
        """Put the reduced gradients into `.grad` and the buffers' new values into place, for a loop
        that steps the optimizers itself in `run.update()`.
        """
        self.optimizers.unread = None
        self._deliver(reduced)

    def finish(self, reduced: Reduced, applied: bool, reason: str = "") -> Applied:
        """Finish the update and return its summary."""
        self.optimizers.allow_step(Allowed.NEVER)
        self._clear_gradients()
        self._lazy.finish_step()
        self._epochs = self._scheduler_epochs()
        return _applied(reduced.facts, "applied" if applied else "skipped", reason)

    def _scheduler_epochs(self) -> list[Any]:
        return [
            getattr(scheduler, "last_epoch", None)
            for scheduler in self._state.parts.schedulers_per("step")
        ]

    def _clear_gradients(self) -> None:
        for parameter in self._with_pending():
            parameter.grad = None

    def _with_pending(self) -> list[nn.Parameter]:
        """Return all parameters, including those that a lazy module has initialized in
        this step.
        """
        return list(self._state.parameters().values()) if self._lazy.pending else self._parameters

    @torch.no_grad()
    def _deliver(self, reduced: Reduced) -> None:
        num_parameters, total = len(self._reduced), reduced.facts.total_weight
        self.reduction.regroup(reduced.facts)
        for parameter, value in zip(self._reduced, reduced.sums, strict=False):
            parameter.grad = None if value is None else _as_gradient(value, parameter)
        num_weighted = int((reduced.facts.units["weight"] > 0).sum())
        self._merge.apply(reduced.facts.buffers, num_weighted)
        sums = iter(reduced.sums[num_parameters:])
        written = [
            (buffer, value) for buffer in self._buffers.floats if (value := next(sums)) is not None
        ]
        for buffer, value in written:
            buffer.copy_(value / math.ldexp(total, -reduced.shift))
        if num_weighted > 1:
            self._merge.note_averaged([buffer for buffer, _ in written])
        self.optimizers.touched_rows.update(zip(map(id, self._sparse), sums, strict=True))


def passed_over(facts: StepFacts, reason: str) -> Applied:
    """Return the result of a step that is skipped without being computed. It has no loss."""
    return _applied(facts, "skipped", reason)


def _applied(facts: StepFacts, status: Literal["applied", "skipped"], reason: str) -> Applied:
    loss = facts.loss
    return Applied(
        math.nan if loss is None else loss,
        loss_bits(loss),
        status,
        facts.num_samples,
        facts.digests,
        reason,
    )


def check_clip(norm: float | None) -> None:
    """Raise ValueError or TypeError unless gradients can be clipped to this norm."""
    if norm is None:
        return
    if isinstance(norm, bool) or not isinstance(norm, int | float):
        raise TypeError(f"clip_grad_norm={norm!r}: give a number, or leave it out")
    if not norm > 0:
        raise ValueError(f"clip_grad_norm={norm!r}: give a norm above 0, or leave it out")


def _shift(weight: int, samples: int | None) -> int:
    return shift_of(weight, weight if samples is None else samples)


def _as_gradient(value: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    """Give a gradient its parameter's strides, which fused optimizers assume, and an aligned
    address (see `flat.ALIGN`).
    """
    own = local(parameter)
    if value.stride() == own.stride() and value.storage_offset() % ALIGN == 0:
        return alike(parameter, value)
    return alike(parameter, torch.empty_like(own).copy_(value))


def _touched_rows(gradient: torch.Tensor | None) -> torch.Tensor | None:
    if gradient is None or not gradient.is_sparse:
        return None
    return torch.zeros(len(gradient), dtype=torch.float32, device=gradient.device).index_fill_(
        0, gradient._indices()[0], 1.0
    )


def refuse_scaled(scaler: Any, loss: torch.Tensor) -> None:
    """Raise RuntimeError for a loss that comes from `scaler.scale(...)`. It would be scaled twice,
    so the gradient would be too large by the scale.
    """
    if scaler is None or loss.grad_fn is None or loss.grad_fn.name() != "MulBackward0":
        return  # reading a saved tensor of an activation checkpoint would recompute it
    factor = getattr(loss.grad_fn, "_saved_other", None)
    if factor is not None and factor is getattr(scaler, "_scale", None):
        raise RuntimeError(
            "micro.backward(scaler.scale(loss)): remove scaler.scale, because Run scales the loss "
            "with its scaler="
        )


def scaled(scaler: Any, loss: torch.Tensor) -> torch.Tensor:
    """The loss times the scaler's scale; the loss itself without a scaler."""
    return loss if scaler is None else scaler.scale(loss)
