"""Ordered reduction: a step's gradient is summed along a fixed binary tree over its units,
whichever ranks computed them (I14).

    g = tree_sum(2^s_u g_u) / (sum(w_u) / N)    g_u: gradient of (w_u / N / 2^s_u) * loss_u,
        N: samples of a full step

Here w_u is the weight of unit u. Its *shift* s_u is 0 if that weight is its sample count. For token
weights, see `partial.py`. Half-precision gradients are summed in float32, others in their own
dtype. A missing gradient counts as +0.0. If no unit has one, `.grad` stays None.

A rank adds tree neighbours among its own units immediately. Then the ranks exchange, in this order:

1. Their weights and shifts, so that no bucket has to wait for the device.
2. The buckets, during the last unit's backward. They are summed inside each host first (see
   `shares`).
3. The step's metadata, which says which tensors had a value on any rank.
4. Those of these tensors that have no bucket yet.

A tensor without a bucket is *loose*. With its first gradient it becomes a *newcomer*, and gets a
bucket. Frozen parameters therefore cost nothing.
`requires_grad` is not consulted, because a script may change it at any time, and on some ranks
only. At world size 1 there are no buckets and nothing is copied.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch
from msgspec import structs

from unbroken.core.order.tree import Node, merge, span
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.run_loop.step.bucket import (
    BUCKET_BYTES,
    Bucket,
    Scaling,
    Scratch,
    peak_bytes,
    split,
)
from unbroken.training.run_loop.step.comm_thread import CommThread
from unbroken.training.run_loop.step.facts import RankFacts, StepFacts, share_facts
from unbroken.training.run_loop.step.flat import Sums, sum_type
from unbroken.training.run_loop.step.partial import Partial, add
from unbroken.training.run_loop.step.shares import Shares

IDLE_PASSES = 16
"""A tensor leaves its bucket after this many passes without a value.

Models that take turns, as in a GAN, keep theirs.
"""


@dataclass
class Reduced:
    """The result of a reduction, identical on all ranks.

    Attributes:
        facts: The metadata of all ranks.
        sums: The result for each tensor, or None if no unit had a value. The next pass reuses their
            memory.
        shift: Sums other than gradients lack a factor of 2^shift.
    """

    facts: StepFacts
    sums: Sums = field(default_factory=list)
    shift: int = 0

    @property
    def loss(self) -> float | None:
        """See `StepFacts.loss`."""
        return self.facts.loss


@dataclass
class HeldSums:
    """A rank's partial sums outside any reduction: what a failed attempt has left intact, or what a
    shadow has mirrored.

    Attributes:
        nodes: The sums, with one value per tensor.
        present: One byte per tensor: 1 if any unit had a value for it.
        shifts, weights: By unit.
    """

    nodes: dict[Node, Partial]
    present: bytes
    shifts: dict[int, int]
    weights: dict[int, int]


class OrderedReduction:
    """Collects the values of a rank's units, and sums them over all ranks in unit order.

    Args:
        tensors: Tensors with the shapes and dtypes of the values.
        num_units: The units in a step.
        exchange: The ranks.
        num_gradients: How many of the leading tensors are parameters. Their sums are divided by the
            step's share of `full_weight` and rounded to their dtype.
        full_weight: The weight of a full step. Defaults to one per unit.
        interleave: How many consecutive ranks take their units round-robin.
        dealt: The units of each rank, instead of the regular blocks.
        per_host: How many consecutive ranks share a host, or 0 to ignore hosts.
        bucket_bytes: Defaults to `BUCKET_BYTES`.

    Raises:
        TypeError: A tensor is not of a real floating-point dtype.
    """

    def __init__(
        self,
        tensors: Sequence[torch.Tensor],
        num_units: int,
        exchange: Exchange,
        *,
        num_gradients: int = 0,
        full_weight: int = 0,
        interleave: int = 1,
        dealt: Sequence[Sequence[int]] = (),
        per_host: int = 0,
        bucket_bytes: int | None = None,
    ) -> None:
        if other := {tensor.dtype for tensor in tensors if not tensor.is_floating_point()}:
            raise TypeError(
                f"gradients of type {other.pop()} cannot be reduced in order; use "
                "torch.view_as_real parameters"
            )
        self.forms = [
            torch.empty(
                t.shape, dtype=t.dtype if i < num_gradients else sum_type(t.dtype), device="meta"
            )
            for i, t in enumerate(tensors)
        ]
        self.shares = Shares(
            num_units, exchange.world_size, interleave, dealt, rank=exchange.rank, per_host=per_host
        )
        self._exchange = exchange
        self._num_gradients = num_gradients
        self._full_weight = full_weight or num_units
        self._bucket_bytes = bucket_bytes or BUCKET_BYTES
        self.can_overlap = (
            exchange.world_size > 1
            and sum(form.nbytes for form in self.forms[:num_gradients]) > self._bucket_bytes
        )
        self.buffers_bytes = peak_bytes(
            self._grouped(
                [i for i, t in enumerate(tensors) if t.requires_grad or i >= num_gradients]
            )
        )
        """The peak memory of the reduction, for the parameters that are trainable now."""

        self.buckets: list[Bucket] = []
        self._newcomers: list[Bucket] = []  # for loose tensors that have had a value in this pass
        self._loose = list(range(len(tensors)))  # the tensors without a bucket
        self._idle_passes = np.full(len(tensors), IDLE_PASSES)
        self._scratch = Scratch(exchange.device)
        self._thread: CommThread | None = None
        self._scaling: Future[Scaling] | None = None
        self._num_sent = 0
        # The sums of the buckets that were sent, until their exchange begins.
        self._queued: dict[Bucket, dict[Node, Partial]] = {}
        self.reset()

    @property
    def present(self) -> bytes:
        """One byte per tensor: 1 if any of this rank's units had a value for it."""
        return bytes(self._present)

    @property
    def gradient_buckets(self) -> list[tuple[int, ...]]:
        """The tensors of the leading buckets, which `start` may send."""
        return [
            bucket.indices for bucket in self.buckets if bucket.indices[0] < self._num_gradients
        ]

    def reset(self) -> None:
        """Discard an attempt's units.

        Buckets already sent cannot be recalled, and invalidate the next attempt too.
        """
        for bucket in self.buckets:
            bucket.reset()
        self._loose_nodes: dict[Node, Partial] = {}
        self._present = bytearray(len(self.forms))
        self._shifts: dict[int, int] = {}
        self._weights: dict[int, int] = {}
        self._is_stale = self._num_sent > 0
        self.num_started = 0
        self.salvaged: HeldSums | None = None
        """After a failed `reduce`: this rank's sums, unless a collective may have
        overwritten them.
        """

    def close(self) -> None:
        """Abandon the collectives in flight, and the memory that they may still write to.

        Idempotent.
        """
        if self._thread is not None:
            self._thread.abandon()
        self._thread = None
        self._scaling = None
        self._num_sent = 0
        self._queued = {}
        self.buckets = [self._bucket(bucket.indices) for bucket in self.buckets]
        self._newcomers = []
        self._scratch = Scratch(self._exchange.device)

    @torch.no_grad()
    def add(
        self, unit: int, values: Sequence[torch.Tensor | None], shift: int = 0, weight: int = 1
    ) -> None:
        """Take ownership of the next unit's values, which lack a factor of 2^shift.

        Buckets already sent are skipped.
        """
        self._note(unit, range(len(values)), values, shift, weight)
        for bucket in self.buckets[self._num_sent :]:
            bucket.add(Node(0, unit), [values[index] for index in bucket.indices], shift)
        loose = [values[index] for index in self._loose]
        if self.shares.most_units > 1 or self._exchange.world_size == 1:
            loose = [None if value is None else value.to(sum_type(value.dtype)) for value in loose]
        self._loose_nodes = merge(
            self._loose_nodes | {Node(0, unit): Partial(shift, loose)}, add, self.shares.num_units
        )

    def resume(self, held: HeldSums) -> None:
        """Take over finished units.

        Call before the first `add` of a new reduction, whose tensors have no buckets yet.
        """
        assert not self.buckets, "buckets take a rank's units in ascending order only"
        self._loose_nodes = {
            node: Partial(
                shift,
                [None if value is None else value.to(sum_type(value.dtype)) for value in sums],
            )
            for node, (shift, sums) in held.nodes.items()
        }
        self._present = bytearray(held.present)
        self._shifts = dict(held.shifts)
        self._weights = dict(held.weights)

    def held(self) -> HeldSums:
        """Return the sums of the units added so far.

        They are valid only while no bucket has been exchanged.
        """
        nodes = {
            node: Partial(shift, [None] * len(self.forms))
            for node, (shift, _) in self._loose_nodes.items()
        }
        parts = [
            (bucket.indices, self._queued.get(bucket, bucket.nodes)) for bucket in self.buckets
        ]
        for indices, partials in (*parts, (tuple(self._loose), self._loose_nodes)):
            for node, (_, sums) in partials.items():
                for index, value in zip(indices, sums, strict=True):
                    nodes[node].sums[index] = value
        return HeldSums(nodes, self.present, self._shifts, self._weights)

    @torch.no_grad()
    def put(self, number: int, position: int, value: torch.Tensor) -> bool:
        """Copy a final gradient into bucket `number` if it is the first to arrive there.

        Returns True if so.
        """
        bucket = self.buckets[number]
        if bucket.nodes or not bucket.holds_first_node or number < self._num_sent:
            return False
        self._present[bucket.indices[position]] = 1
        bucket.put(position, value)
        return True

    @torch.no_grad()
    def start(self, unit: int, values: Sums, shift: int = 0, weight: int = 1) -> None:
        """Complete the next bucket with the last unit's values and send it.

        Pass None for values that `put` took.
        """
        bucket = self.buckets[self.num_started]
        self._note(unit, bucket.indices, values, shift, weight)
        self.num_started += 1
        if self.num_started > self._num_sent:
            bucket.add(Node(0, unit), values, shift)
            self._send(bucket)

    @torch.no_grad()
    def reduce(self, facts: RankFacts) -> Reduced:
        """Finish the reduction. Call on all ranks.

        Raises:
            ExchangeFailed: A collective failed. The units must be computed again, unless they are
                `salvaged`.
        """
        if self._exchange.world_size == 1:
            return self._reduce_alone(share_facts(self._exchange, facts, self.shares.most_units))
        # A bucket has left with wrong contents if a gradient changed afterwards (`late`), or if it
        # belongs to a discarded attempt (`_is_stale`).
        is_intact = not (facts.late or self._is_stale)
        try:
            for bucket in self.buckets[self._num_sent :]:
                self._send(bucket)
            # Wait for the buckets first, so that the collective in `share_facts` confirms them as
            # `Exchange.confirm` would.
            self._wait()
            step = share_facts(
                self._exchange,
                structs.replace(facts, late=facts.late or self._is_stale),
                self.shares.most_units,
            )
            is_intact = False
            if step.late:
                raise ExchangeFailed("gradients had been sent that are not this attempt's")
            self._reduce_newcomers(step)
        except ExchangeFailed:
            # If no bucket's exchange has begun, this rank's sums are intact and can be kept. That
            # is typical when a rank has died before the step's first collective.
            if is_intact and len(self._queued) == len(self.buckets):
                self.salvaged = self.held()
            self.close()
            raise
        shift = int(self._scaling.result().shifts[-1].max()) if self._scaling else 0
        self._scaling = None
        self._num_sent = 0
        self._loose_nodes = {}
        views = {
            i: view
            for bucket in (*self.buckets, *self._newcomers)
            for i, view in zip(bucket.indices, bucket.views, strict=True)
        }
        return Reduced(
            step,
            [
                views[index].detach() if present else None
                for index, present in enumerate(step.present)
            ],
            shift,
        )

    def regroup(self, step: StepFacts) -> None:
        """Give buckets to the tensors that had a value recently.

        Call on all ranks, once the pass can no longer be retried.
        """
        if self._exchange.world_size == 1:
            return
        self._idle_passes = np.where(step.present, 0, self._idle_passes + 1)
        loose = np.flatnonzero(self._idle_passes >= IDLE_PASSES).tolist()
        if loose != self._loose:
            allocated = {bucket.indices: bucket for bucket in (*self.buckets, *self._newcomers)}
            wanted = self._grouped(np.flatnonzero(self._idle_passes < IDLE_PASSES).tolist())
            self.buckets = [allocated.get(bucket.indices, bucket) for bucket in wanted]
            self._newcomers = []
            self._loose = loose

    @cached_property
    def _groups(self) -> list[Exchange]:
        return [self._exchange.stage(stage) for stage in self.shares.stages]

    def _grouped(self, indices: Sequence[int]) -> list[Bucket]:
        gradients = [i for i in indices if i < self._num_gradients]
        others = [i for i in indices if i >= self._num_gradients]
        return [
            self._bucket(group)
            for kind in (gradients, others)
            for group in split(kind, self.forms, self._bucket_bytes)
        ]

    def _bucket(self, indices: Sequence[int]) -> Bucket:
        return Bucket(indices, self.forms, self.shares, self._exchange.device, self._bucket_bytes)

    def _note(
        self,
        unit: int,
        indices: Sequence[int],
        values: Sequence[torch.Tensor | None],
        shift: int,
        weight: int,
    ) -> None:
        self._shifts[unit] = shift
        self._weights[unit] = weight
        for index, value in zip(indices, values, strict=True):
            self._present[index] |= value is not None

    def _reduce_alone(self, step: StepFacts) -> Reduced:
        _, (shift, sums) = self._loose_nodes.popitem()
        gradients = [value for value in sums[: self._num_gradients] if value is not None]
        if gradients and (divisor := share_of(step.total_weight, shift, self._full_weight)) != 1.0:
            torch._foreach_div_(gradients, divisor)
        for index, value in enumerate(sums):
            sums[index] = (
                value.to(self.forms[index].dtype)
                if value is not None and step.present[index]
                else None
            )
        return Reduced(step, sums, shift)

    def _reduce_newcomers(self, step: StepFacts) -> None:
        positions = {
            self._loose[position]: position
            for position in np.flatnonzero(step.present[self._loose]).tolist()
        }
        self._newcomers = self._grouped(list(positions))
        for bucket in self._newcomers:
            for node, (shift, sums) in self._loose_nodes.items():
                bucket.add(node, [sums[positions[index]] for index in bucket.indices], shift)
                for index in bucket.indices:
                    sums[positions[index]] = None
            self._send(bucket)
        if self._newcomers:
            self._wait()
            self._exchange.confirm()

    def _send(self, bucket: Bucket) -> None:
        groups = [group.as_connected() for group in self._groups]
        self._queued[bucket] = bucket.nodes
        scratch = self._scratch
        nodes = bucket.take_nodes()
        queued = self._queued
        self._thread = self._thread or CommThread(self._exchange.device)
        self._scaling = scaling = self._scaling or self._send_weights(
            self._thread, self._exchange.as_connected()
        )
        self._num_sent += 1

        def exchange() -> None:
            shifts, divisor = scaling.result()
            del queued[bucket]
            bucket.exchange(
                groups,
                nodes,
                Scaling(shifts, divisor if bucket.indices[0] < self._num_gradients else 1.0),
                scratch,
            )

        staged = [
            value
            for sums in nodes[bucket.holds_first_node :]
            for value in sums
            if value is not None
        ]
        self._thread.submit(exchange, uses=[bucket.flat, *staged])

    def _send_weights(self, thread: CommThread, over: Exchange) -> Future[Scaling]:
        """Queue the gather of each rank's total weight and of the shifts of its partial sums."""
        shares = self.shares
        shifts = [
            max(self._shifts[unit] for unit in span(node, shares.num_units))
            for node in shares.covers[over.rank]
        ]
        row = np.array(
            [sum(self._weights.values()), *shifts, *[0] * (shares.most_nodes - len(shifts))]
        )

        def exchange() -> Scaling:
            columns = over.gather_rows(row).T
            shifts = shares.hop_shifts(columns[1:])
            return Scaling(
                shifts, share_of(int(columns[0].sum()), int(shifts[-1].max()), self._full_weight)
            )

        return thread.submit(exchange)

    def _wait(self) -> None:
        if self._thread is not None:
            self._thread.wait()
            for group in self._groups:
                group.require_connected()
        self._exchange.require_connected()


def share_of(total_weight: int, shift: int, full_weight: int) -> float:
    """Return the divisor of sums that lack a factor of 2^shift.

    It is 1 for a full step without token weights.
    """
    return math.ldexp(total_weight / full_weight, -shift) if total_weight else 1.0
