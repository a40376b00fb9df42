"""Ordered reduction: a step's gradient is summed along a fixed binary tree over its units, whichever ranks computed them (I14).

    g = tree_sum(2^s_u g_u) / (sum(w_u) / N)    g_u: gradient of (w_u / N / 2^s_u) * loss_u,  N: samples of a full step

The shift s_u is 0 if a unit's weight is its sample count. For token weights, see `training.step.partial`.

A rank takes each unit's gradients from backward and adds tree neighbours immediately, so it holds at most log2 U + 1 sums. A full step
skips the division by one. At world size 1 nothing is copied. Otherwise each bucket takes two collectives: every rank receives the others'
partial sums of its slice and completes the tree on it, then the slices are all-gathered. On CPU this overlaps with the last unit's
backward. The last bucket also carries the step's metadata: losses, weights, sample digests, flags and integer buffers. Traffic is 2 (W-1)/W
of the gradient, as in a ring all-reduce.

Half-precision gradients are summed in float32, others in their own dtype. A missing gradient counts as +0.0. If no unit has one, `.grad`
stays None.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property, partial

import msgspec
import torch
from msgspec import Struct, structs

from unbroken.core.limits import EVAL_TIMEOUT_S
from unbroken.core.order.tree import Node, merge
from unbroken.training.step.bucket import BUCKET_BYTES, Arrived, Bucket, Shares, split
from unbroken.training.step.comm_thread import CommThread
from unbroken.training.step.exchange import Exchange, ExchangeFailed
from unbroken.training.step.flat import ALIGN, FlatLayout, Sums


class UnitFacts(Struct, frozen=True, array_like=True):
    """A unit's sample digest, weight, float64 loss bits (hex; "" if the script gave no loss) and number of samples."""

    unit: int
    digest: str
    weight: int
    loss: str
    samples: int = 0


class Flags(Struct, frozen=True, array_like=True):
    """The control flags that each rank sends with a step.

    Attributes:
        stop: The rank has a stop request.
        snapshot_next: Take a snapshot at the boundary after next. Set by rank 0.
        agent_lost: The rank has lost its agent.
        poisoned: A step whose state was non-finite, or 0.
        bad_norm: The previous step's clip norm was non-finite.
    """

    stop: bool = False
    snapshot_next: bool = False
    agent_lost: bool = False
    poisoned: int = 0
    bad_norm: bool = False


class RankFacts(Struct, frozen=True, array_like=True):
    """The metadata that one rank sends with a step's gradients.

    Attributes:
        buffers: Its report for `BufferMerge`.
        late: A gradient changed after its bucket was sent, so all ranks must discard this attempt.
        overflow_bytes: The size of `buffers` if it did not fit and follows in a gather.
    """

    units: tuple[UnitFacts, ...]
    flags: Flags = Flags()
    present: bytes = b""
    buffers: bytes = b""
    late: bool = False
    overflow_bytes: int = 0


@dataclass
class Reduced:
    """Result of a step's collective phase, the same on every rank: the sum of each tensor over all units, None where no unit had one.

    The sums' memory is used again by the next step. They lack a factor of 2^shift.
    """

    facts: list[RankFacts]
    total_weight: int
    shift: int = 0
    sums: list[torch.Tensor | None] = field(default_factory=list)

    def units(self) -> list[UnitFacts]:
        """All units of the step, in order."""
        return sorted((u for rank in self.facts for u in rank.units), key=lambda u: u.unit)

    @cached_property
    def loss(self) -> float | None:
        """The weighted mean over the units in unit order; None where the script did not tell it for all, or none weighs anything."""
        units = self.units()
        if not self.total_weight or any(u.weight and u.loss == "" for u in units):
            return None
        losses = {Node(0, u.unit): u.weight * from_bits(u.loss) if u.weight else 0.0 for u in units}
        (total,) = merge(losses, float.__add__, len(units)).values()
        return total / self.total_weight


def bits(value: float) -> str:
    """The 64 bits of a float as 16 hex digits, most significant first."""
    return struct.pack(">d", value).hex()


def from_bits(text: str) -> float:
    """The float that `bits` wrote."""
    return float(struct.unpack(">d", bytes.fromhex(text))[0])


class OrderedReduction:
    """Collects the units' gradients (and float buffers) of one step and adds them in unit order.

    tensors: what is reduced, of which the first `num_early` are parameters; their buckets may leave before `reduce` (`start`). Memory: at
    most log2 U + 1 sums per aligned block, and with several ranks the buckets' wire buffers.
    """

    def __init__(
        self,
        tensors: Sequence[torch.Tensor],
        num_units: int,
        exchange: Exchange,
        inline_bytes: int = 0,
        *,
        num_early: int | None = None,
        bucket_bytes: int | None = None,
        interleave: int = 1,
    ) -> None:
        self.tensors = list(tensors)
        self.num_units = num_units
        self.besides_bytes = 0  # what others keep for the same step
        self._exchange = exchange
        shares = Shares(num_units, exchange.world_size, interleave)
        self._most_nodes = shares.most_nodes
        head_bytes = _head_bytes(max(map(len, shares.blocks)), len(self.tensors), inline_bytes)
        FlatLayout(self.tensors)  # refuses what cannot be summed
        groups = [list(range(len(self.tensors)))]
        if exchange.world_size > 1 and exchange.device.type == "cpu":  # an accelerator would be waited for once per bucket
            groups = _groups(self.tensors, len(self.tensors) if num_early is None else num_early, bucket_bytes or BUCKET_BYTES)
        self.buckets = [Bucket(group, self.tensors, shares, exchange, head_bytes * (group is groups[-1])) for group in groups]
        self._head_bytes, self._inline_bytes = head_bytes, inline_bytes
        self._present = bytearray(len(self.tensors))
        self._lane: CommThread | None = None
        self._started = 0
        self._is_stale = False
        self._leaving: list[Future[Arrived]] = []

    @property
    def buffers_bytes(self) -> int:
        """Most bytes that the partial sums of a rank and its wire buffers can take."""
        sums = sum(bucket.layout.size_bytes for bucket in self.buckets) * (self._most_nodes + self.num_units.bit_length())
        return sums + sum(bucket.wire_bytes for bucket in self.buckets) + self.besides_bytes

    @property
    def present(self) -> bytes:
        """One byte per tensor: 1 if any of this rank's units had a value for it."""
        return bytes(self._present)

    @property
    def num_started(self) -> int:
        """The number of buckets already sent in this attempt."""
        return self._started

    def reset(self) -> None:
        """Discard an attempt's units. Buckets already sent cannot be recalled, and invalidate the next attempt too."""
        for bucket in self.buckets:
            bucket.reset()
        self._present = bytearray(len(self.tensors))
        self._started, self._is_stale = 0, bool(self._leaving)

    def close(self) -> None:
        """Stop the communication thread. Idempotent."""
        self._forget()

    @torch.no_grad()
    def add(self, unit: int, values: Sequence[torch.Tensor | None], shift: int = 0) -> None:
        """Take ownership of one unit's values (None if absent), scaled by 2^-shift, and add completed tree neighbours.

        Buckets already sent are skipped. Costs one addition, or nothing if the unit's neighbour is still missing.
        """
        for bucket in self.buckets[self._started :]:
            self._add(bucket, unit, [values[index] for index in bucket.indices], shift)

    @torch.no_grad()
    def put(self, bucket: int, position: int, value: torch.Tensor) -> None:
        """The gradient of a rank that has one unit only needs no sum: it goes into the frames at once. Cost: one copy of it."""
        self._present[self.buckets[bucket].indices[position]] = 1
        if bucket >= len(self._leaving):
            self.buckets[bucket].put(position, 0, value)

    @torch.no_grad()
    def start(self, unit: int, values: Sequence[torch.Tensor | None], shift: int = 0) -> None:
        """Complete the next bucket with the last unit's values and send it. Pass None for values already given to `put`."""
        bucket = self.buckets[self._started]
        assert bucket is not self.buckets[-1], "the last bucket carries the step's facts"
        self._add(bucket, unit, values, shift)
        self._send(bucket)

    @torch.no_grad()
    def reduce(self, facts: RankFacts) -> Reduced:
        """One collective phase: sums in unit order. Raises ExchangeFailed; the attempt must be made again from its units then.

        Cost: per bucket one copy into the frames, an all-to-all and an all-gather of it, log2 W additions of a slice; at world size 1
        nothing.
        """
        report = facts.buffers
        if len(report) > self._inline_bytes:
            facts = structs.replace(facts, buffers=b"", overflow_bytes=len(report))
        reduced = self._exchange_buckets(facts)
        if size := max(rank.overflow_bytes for rank in reduced.facts):
            mine = torch.frombuffer(bytearray(report[:size].ljust(size)), dtype=torch.uint8).to(self._exchange.device)
            parts = self._exchange.gather(mine).cpu().view(-1, size).numpy()
            self._exchange.require_connected()
            reduced.facts = [
                structs.replace(rank, buffers=rank.buffers or part[: rank.overflow_bytes].tobytes())
                for rank, part in zip(reduced.facts, parts, strict=True)
            ]
        return reduced

    def _exchange_buckets(self, facts: RankFacts) -> Reduced:
        for bucket in self.buckets[self._started : -1]:
            self._send(bucket)
        facts = structs.replace(facts, late=facts.late or self._is_stale)
        head = _frame(facts, self._head_bytes)
        if self._exchange.world_size == 1:
            told = self._exchange.scatter(head, [self._head_bytes], [self._head_bytes])  # a copy, and a place where a step may fail
            return self._result([told], [Arrived([], self.buckets[0].whole())])
        self._send(self.buckets[-1], head.to(self._exchange.device))
        try:
            arrived = [_outcome(future) for future in self._leaving]
            reduced = self._result(arrived[-1].heads, arrived)
        except ExchangeFailed:
            self._forget()
            raise
        self._leaving.clear()
        self._started = 0
        if any(rank.late for rank in reduced.facts):
            raise ExchangeFailed("gradients had been sent that are not this attempt's")
        return reduced

    def _add(self, bucket: Bucket, unit: int, values: Sequence[torch.Tensor | None], shift: int) -> None:
        for index, value in zip(bucket.indices, values, strict=True):
            self._present[index] |= value is not None
        bucket.add(unit, list(values), shift)

    def _send(self, bucket: Bucket, head: torch.Tensor | None = None) -> None:
        self._started += 1
        if self._started <= len(self._leaving):  # it left in an attempt that was given up
            return
        bucket.pack()
        work = partial(bucket.exchange, self._exchange.as_connected(), head)
        if self._exchange.device.type == "cpu":
            self._lane = self._lane or CommThread()
            self._leaving.append(self._lane.submit(work))
        else:  # the streams of an accelerator keep the order by themselves
            done: Future[Arrived] = Future()
            done.set_result(work())
            self._leaving.append(done)

    def _forget(self) -> None:
        """Abandon the collectives in flight. Their thread exits when they finish, and the next attempt gets a new one."""
        if self._lane is not None:
            self._lane.abandon()
            self._lane = None
        for bucket in self.buckets:
            bucket.renew()
        self._leaving.clear()
        self._started = 0

    def _result(self, heads: Sequence[torch.Tensor], arrived: Sequence[Arrived]) -> Reduced:
        frames = [bytes(part.numpy()) for part in torch.stack(list(heads)).cpu()]
        self._exchange.require_connected()
        told = [_unframe(frame) for frame in frames]
        sums: Sums = [None] * len(self.tensors)
        for bucket, (_, whole) in zip(self.buckets, arrived, strict=True):
            for index, value in zip(bucket.indices, whole.sums, strict=True):
                sums[index] = value if any(rank.present[index] for rank in told) else None
        total = sum(unit.weight for rank in told for unit in rank.units)
        return Reduced(facts=told, total_weight=total, shift=arrived[-1].whole.shift, sums=sums)


def _groups(tensors: Sequence[torch.Tensor], num_early: int, bucket_bytes: int) -> list[list[int]]:
    """Which tensors travel together; what cannot leave early goes with the last."""
    groups = split(tensors[:num_early], bucket_bytes)
    groups[-1] += range(num_early, len(tensors))
    return groups


def _outcome(future: Future[Arrived]) -> Arrived:
    """Wait for a bucket; its two collectives have timeouts of their own, which come first."""
    return future.result(timeout=3 * EVAL_TIMEOUT_S)


def _head_bytes(most_units: int, num_tensors: int, inline_bytes: int) -> int:
    """Room for one rank's facts, the same on every rank: what the largest block can need."""
    size = 256 + 160 * most_units + num_tensors + inline_bytes
    return (size + ALIGN - 1) // ALIGN * ALIGN


def _frame(facts: RankFacts, size_bytes: int) -> torch.Tensor:
    data = msgspec.msgpack.encode(facts)
    assert len(data) + 4 <= size_bytes, f"step facts of {len(data)} bytes do not fit {size_bytes}"
    frame = bytearray(size_bytes)
    frame[:4] = len(data).to_bytes(4, "little")
    frame[4 : 4 + len(data)] = data
    return torch.frombuffer(frame, dtype=torch.uint8)


def _unframe(frame: bytes) -> RankFacts:
    return msgspec.msgpack.decode(frame[4 : 4 + int.from_bytes(frame[:4], "little")], type=RankFacts)
