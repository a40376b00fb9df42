"""The tree over units: the same bits on any rank, in aligned buffers of bounded size (I14)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.rigs.thread_exchange import ThreadExchange, all_ranks, bits_of
from unbroken.core.order.tree import merge
from unbroken.core.order.units import blocks
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.run_loop.step.bucket import BUCKET_BYTES, gradient_buffer_bytes
from unbroken.training.run_loop.step.facts import RankFacts, UnitFacts
from unbroken.training.run_loop.step.flat import sum_type
from unbroken.training.run_loop.step.partial import Partial, add
from unbroken.training.run_loop.step.reduce import OrderedReduction, Reduced
from unbroken.training.run_loop.step.row_sum import RowSum
from unbroken.training.run_loop.step.shares import Shares

CPU = torch.device("cpu")
DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
SHAPES: tuple[tuple[int, ...], ...] = ((), (1,), (0,), (7,), (3, 5), (65,), (2, 1, 40))
SPECIAL = (-0.0, 0.0, float("nan"), float("inf"), -float("inf"), 1e-40, -1e-30, 6e4)

Values = list[torch.Tensor | None]


@dataclass(frozen=True)
class Step:
    """All units of a step: their weights, and a value or None per tensor of each."""

    weights: Sequence[int]
    values: Sequence[Values]

    def present(self, unit: int) -> list[bool]:
        return [value is not None for value in self.values[unit]]


def draw_step(like: Sequence[torch.Tensor], num_units: int, seed: int) -> Step:
    """Random values over many decades, special ones among them, some missing; one unit in five has
    no weight.
    """
    g = torch.Generator().manual_seed(seed)

    def one(tensor: torch.Tensor) -> torch.Tensor | None:
        if torch.rand((), generator=g) < 0.3:
            return None
        exponent = torch.randint(-20, 4, tensor.shape, generator=g)
        value = torch.randn(tensor.shape, generator=g, dtype=torch.float64) * 10.0**exponent
        special = torch.tensor(SPECIAL, dtype=torch.float64)[
            torch.randint(len(SPECIAL), tensor.shape, generator=g)
        ]
        return torch.where(torch.rand(tensor.shape, generator=g) < 0.05, special, value).to(
            tensor.dtype
        )

    weights = [int(w) if w < 5 else 0 for w in torch.randint(1, 6, (num_units,), generator=g)]
    return Step(weights, [[one(tensor) for tensor in like] for _ in range(num_units)])


def reference(like: Sequence[torch.Tensor], step: Step) -> list[torch.Tensor]:
    """The definition, written down again: neighbours are added, level by level."""
    found = []
    for index, tensor in enumerate(like):
        zero = torch.zeros(tensor.shape, dtype=sum_type(tensor.dtype))
        column = [values[index] for values in step.values]
        row = [zero if v is None else v.to(zero.dtype) for v in column]
        while len(row) > 1:
            row = [
                row[i] + row[i + 1] if i + 1 < len(row) else row[i] for i in range(0, len(row), 2)
            ]
        found.append(row[0])
    return found


def facts_of(step: Step, block: range) -> tuple[UnitFacts, ...]:
    return tuple(UnitFacts(u, f"{u:032x}", step.weights[u], "0" * 16) for u in block)


def copies(values: Values) -> Values:
    """What a reduction may write into."""
    return [None if value is None else value.clone() for value in values]


def reduce_step(reduction: OrderedReduction, step: Step, block: range) -> Reduced:
    """This rank's part of a step, then the collective phase."""
    reduction.reset()
    for unit in block:
        reduction.add(unit, copies(step.values[unit]), weight=step.weights[unit])
    reduced = reduction.reduce(RankFacts(units=facts_of(step, block), present=reduction.present))
    reduction.regroup(reduced.facts)
    return reduced


def results(reduction: OrderedReduction, reduced: Reduced) -> list[torch.Tensor]:
    """Each tensor's own result, copied out of memory that is used again; zeros where there
    is none.
    """
    like = reduction.forms
    return [
        torch.zeros(t.shape, dtype=t.dtype) if s is None else s.clone()
        for t, s in zip(like, reduced.sums, strict=True)
    ]


def present_of(reduced: Reduced) -> list[int]:
    return reduced.facts.present.tolist()


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(
    num_units=st.integers(1, 9),
    world_size=st.integers(1, 6),
    forms=st.lists(
        st.tuples(st.sampled_from(DTYPES), st.sampled_from(SHAPES)), min_size=1, max_size=6
    ),
    seed=st.integers(0, 2**32),
)
def test_I14_any_partition_gives_the_bits_of_the_tree(
    num_units: int, world_size: int, forms: list[tuple[torch.dtype, tuple[int, ...]]], seed: int
) -> None:
    """Two steps with the same buffers: what is missing in the second must not come from
    the first.
    """
    like = [torch.empty(shape, dtype=dtype) for dtype, shape in forms]
    steps = [draw_step(like, num_units, seed + i) for i in range(2)]

    def rank(exchange: Exchange) -> list[tuple[list[bytes], list[int], int, tuple[str, ...]]]:
        reduction = OrderedReduction(like, num_units, exchange)
        found = []
        for step in steps:
            reduced = reduce_step(reduction, step, blocks(num_units, world_size)[exchange.rank])
            found.append(
                (
                    bits_of(results(reduction, reduced)),
                    present_of(reduced),
                    reduced.facts.total_weight,
                    reduced.facts.digests,
                )
            )
        return found

    expected = []
    for step in steps:
        present = [
            int(any(values[i] is not None for values in step.values)) for i in range(len(like))
        ]
        expected.append(
            (
                bits_of(reference(like, step)),
                present,
                sum(step.weights),
                tuple(u.digest for u in facts_of(step, range(num_units))),
            )
        )
    for rank_index, found in enumerate(all_ranks(world_size, rank)):
        assert found == expected, f"rank {rank_index}"


def shifted_reference(
    like: Sequence[torch.Tensor], step: Step, shifts: Sequence[int]
) -> tuple[int, list[torch.Tensor]]:
    """The definition with shifts: of two neighbours the one of the smaller is scaled down before
    they are added.
    """
    found = []
    for index, tensor in enumerate(like):
        zero = torch.zeros(tensor.shape, dtype=sum_type(tensor.dtype))
        row = [
            (shift, zero if values[index] is None else values[index].to(zero.dtype))  # type: ignore[union-attr]
            for shift, values in zip(shifts, step.values, strict=True)
        ]
        while len(row) > 1:
            row = [_shifted_sum(*row[i : i + 2]) for i in range(0, len(row), 2)]
        found.append(row[0][1])
    return row[0][0], found


def _shifted_sum(
    left: tuple[int, torch.Tensor], right: tuple[int, torch.Tensor] | None = None
) -> tuple[int, torch.Tensor]:
    if right is None:
        return left
    shift = max(left[0], right[0])
    scaled = [
        value if own == shift else value * 2.0 ** max(own - shift, -1074)
        for own, value in (left, right)
    ]
    return shift, scaled[0] + scaled[1]


@pytest.mark.long
@settings(max_examples=40, deadline=None)
@given(
    num_units=st.integers(1, 9),
    world_size=st.integers(1, 6),
    bucket_bytes=st.sampled_from([1, 200, 1 << 20]),
    seed=st.integers(0, 2**32),
    data=st.data(),
)
def test_I14_sums_that_lack_a_power_of_two_are_added_exactly_in_buckets_of_any_size(
    num_units: int, world_size: int, bucket_bytes: int, seed: int, data: st.DataObject
) -> None:
    """Every bucket tells the shifts of its sums; two steps, so that none may be left from the
    first.
    """
    like = [
        torch.empty(shape, dtype=dtype)
        for dtype, shape in ((torch.float32, (65,)), (torch.float64, (3,)), (torch.bfloat16, (40,)))
    ]
    steps = [draw_step(like, num_units, seed + i) for i in range(2)]
    per_host = data.draw(
        st.sampled_from([size for size in range(1, world_size + 1) if world_size % size == 0])
    )
    shifts = [
        data.draw(st.lists(st.integers(-40, 40), min_size=num_units, max_size=num_units))
        for _ in steps
    ]

    def rank(exchange: Exchange) -> list[tuple[int, list[bytes]]]:
        reduction = OrderedReduction(
            like, num_units, exchange, per_host=per_host, bucket_bytes=bucket_bytes
        )
        found = []
        for step, by_unit in zip(steps, shifts, strict=True):
            reduction.reset()
            block = blocks(num_units, world_size)[exchange.rank]
            for unit in block:
                reduction.add(unit, copies(step.values[unit]), by_unit[unit])
            reduced = reduction.reduce(
                RankFacts(units=facts_of(step, block), present=reduction.present)
            )
            reduction.regroup(reduced.facts)
            found.append((reduced.shift, bits_of(results(reduction, reduced))))
        return found

    expected = []
    for step, by_unit in zip(steps, shifts, strict=True):
        shift, sums = shifted_reference(like, step, by_unit)
        expected.append((shift, bits_of(sums)))
    assert all(found == expected for found in all_ranks(world_size, rank))


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize(
    ("num_units", "world_size", "per_host"),
    [(8, 8, 4), (13, 6, 3), (2, 6, 2), (6, 6, 3), (32, 8, 2), (40, 36, 2), (21, 21, 1)],
)
def test_I14_summing_inside_each_host_first_changes_no_bit(num_units, world_size, per_host):
    like = [torch.empty(700, dtype=dtype) for dtype in DTYPES]
    step, shifts = draw_step(like, num_units, 5), [unit * 7 % 11 for unit in range(num_units)]

    def rank(exchange):
        reduction = OrderedReduction(
            like, num_units, exchange, num_gradients=len(like), full_weight=1, per_host=per_host
        )
        assert len(reduction.shares.stages) > 1
        block = reduction.shares.blocks[exchange.rank]
        for _ in range(2):  # the second time, the tensors have buckets
            reduction.reset()
            for unit in block:
                reduction.add(unit, copies(step.values[unit]), shifts[unit], weight=0)
            reduced = reduction.reduce(
                RankFacts(units=facts_of(step, block), present=reduction.present)
            )
            reduction.regroup(reduced.facts)
        reduction.close()
        return reduced.shift, bits_of(
            [value.nan_to_num(7) for value in results(reduction, reduced)]
        )

    shift, sums = shifted_reference(like, step, shifts)
    expected = (
        shift,
        bits_of(
            [value.to(tensor.dtype).nan_to_num(7) for value, tensor in zip(sums, like, strict=True)]
        ),
    )
    assert all_ranks(world_size, rank) == [expected] * world_size


def test_a_host_sends_no_more_over_the_network_than_a_ring(monkeypatch):
    gradient, sent_between_hosts = torch.ones(1 << 14), []
    scatter, gather = ThreadExchange.scatter, ThreadExchange.gather

    def count(group, sizes):
        if group.members[group.rank] < 4:
            sent_between_hosts.extend(
                size for member, size in zip(group.members, sizes, strict=True) if member >= 4
            )

    def counted_scatter(group, frames, sent, *args, **kwargs):
        count(group, sent)
        return scatter(group, frames, sent, *args, **kwargs)

    def counted_gather(group, part, *args, **kwargs):
        count(group, [part.nbytes] * group.world_size)
        return gather(group, part, *args, **kwargs)

    monkeypatch.setattr(ThreadExchange, "scatter", counted_scatter)
    monkeypatch.setattr(ThreadExchange, "gather", counted_gather)

    def rank(exchange):
        reduction = OrderedReduction([gradient], 8, exchange, per_host=4)
        return (
            reduce_step(
                reduction, Step([1] * 8, [[gradient]] * 8), range(exchange.rank, exchange.rank + 1)
            )
            .sums[0]
            .tolist()
        )

    assert all_ranks(8, rank) == [(8 * gradient).tolist()] * 8
    assert gradient.nbytes <= sum(sent_between_hosts) < 1.1 * gradient.nbytes, (
        "a ring of 8 sends 1.75 times the gradient"
    )


def test_I14_an_attempt_that_was_given_up_leaves_nothing_behind() -> None:
    like = [torch.empty(70), torch.empty(3, dtype=torch.float64)]
    wanted = draw_step(like, 5, 1)
    other = Step(
        [3] * 5,
        [[torch.full((70,), float("nan")), torch.full((3,), float("inf"), dtype=torch.float64)]]
        * 5,
    )

    def rank(exchange: Exchange) -> list[bytes]:
        reduction = OrderedReduction(like, 5, exchange)
        block = blocks(5, 2)[exchange.rank]
        reduce_step(reduction, other, block)
        reduction.reset()
        for unit in block[: 1 + exchange.rank]:
            reduction.add(unit, copies(other.values[unit]))
        reduced = reduce_step(reduction, wanted, block)
        assert present_of(reduced) == [1, 1]
        return bits_of(results(reduction, reduced))

    assert all_ranks(2, rank) == [bits_of(reference(like, wanted))] * 2


def test_I8_after_a_failed_collective_the_same_units_can_be_sent_again() -> None:
    like = [torch.empty(9)]
    step = draw_step(like, 4, 3)

    def rank(exchange: Exchange) -> list[bytes]:
        reduction = OrderedReduction(like, 4, exchange)
        block = blocks(4, 3)[exchange.rank]
        if exchange.rank == 1:
            exchange.abandon()
        with pytest.raises(ExchangeFailed):
            reduce_step(reduction, step, block)
        exchange.connect("second")
        return bits_of(results(reduction, reduce_step(reduction, step, block)))

    assert all_ranks(3, rank) == [bits_of(reference(like, step))] * 3


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize(
    ("num_units", "world_size", "interleave"),
    [(3, 3, 1), (2, 3, 1), (7, 3, 1), (11, 4, 2), (10, 10, 1), (23, 5, 1)],
)
def test_I14_gradients_are_divided_and_rounded_once_into_aligned_and_reused_memory(
    num_units: int, world_size: int, interleave: int
) -> None:
    like = [torch.empty(size, dtype=dtype) for dtype in DTYPES for size in (5, 3, 1500)]
    steps = [draw_step(like, num_units, seed) for seed in range(2)]
    for step in steps:
        step.values[0][:] = [torch.ones_like(tensor) for tensor in like]

    def rank(exchange: Exchange) -> None:
        reduction = OrderedReduction(
            like,
            num_units,
            exchange,
            num_gradients=len(like),
            interleave=interleave,
            bucket_bytes=2000,
        )
        addresses = set()
        for step in steps:
            sums = reduce_step(reduction, step, reduction.shares.blocks[exchange.rank]).sums
            wanted = [
                (s / (sum(step.weights) / num_units or 1)).to(t.dtype)
                for s, t in zip(reference(like, step), like, strict=True)
            ]
            assert bits_of([s.nan_to_num(7) for s in sums]) == bits_of(
                [w.nan_to_num(7) for w in wanted]
            )
            addresses |= {s.data_ptr() for s in sums}
        assert len(addresses) == len(like) and {address % 64 for address in addresses} == {0}
        reduction.close()

    all_ranks(world_size, rank)


@pytest.mark.parametrize(("num_units", "world_size"), [(1024, 1024), (1024, 1016), (3000, 127)])
def test_I14_the_slices_of_many_ranks_are_summed_in_a_few_kernels(
    num_units: int, world_size: int
) -> None:
    nodes = [node for cover in Shares(num_units, world_size).covers for node in cover]
    generator = torch.Generator().manual_seed(0)
    rows, shifts = (
        torch.randn(len(nodes), 64, generator=generator),
        torch.randint(-9, 9, (len(nodes),), generator=generator),
    )
    partials = {
        node: Partial(int(shift), [row.clone()])
        for node, shift, row in zip(nodes, shifts, rows, strict=True)
    }
    (wanted,) = merge(partials, add, num_units).values()
    with mock.patch("torch.add", wraps=torch.add) as additions:
        RowSum(nodes, num_units)(rows, shifts.numpy(), out := torch.empty(64))
    assert bits_of([out]) == bits_of(wanted.sums)
    assert 0 < additions.call_count <= num_units.bit_length()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("world_size", [2, 8, 1024])
def test_a_7b_model_needs_its_gradients_and_a_few_buckets_and_frozen_parameters_need_nothing(
    dtype: torch.dtype, world_size: int
) -> None:
    def parameters(count: int, *shape: int) -> list[torch.Tensor]:
        return [
            torch.empty(shape, dtype=dtype, device="meta", requires_grad=True) for _ in range(count)
        ]

    base, adapters = (
        parameters(2, 32000, 4096) + parameters(150, 11008, 4096),
        parameters(128, 16, 4096),
    )
    assert (
        0
        < gradient_buffer_bytes(base, world_size, world_size) - sum(p.nbytes for p in base)
        <= 3 * BUCKET_BYTES
    )
    lora = [p.detach() for p in base] + adapters
    assert (
        gradient_buffer_bytes(lora, world_size, world_size)
        == gradient_buffer_bytes(adapters, world_size, world_size)
        < 70e6
    )


def test_ranks_without_units_say_their_word_and_get_the_result() -> None:
    like = [torch.empty(3)]
    step = Step([1, 1], [[torch.ones(3)], [torch.ones(3) * 2]])

    def rank(exchange: Exchange) -> tuple[bool, list[float]]:
        reduction = OrderedReduction(like, 2, exchange)
        block = blocks(2, 4)[exchange.rank]
        for unit in block:
            reduction.add(unit, copies(step.values[unit]))
        facts = RankFacts(
            units=facts_of(step, block),
            flags=Flags(stop=exchange.rank == 3),
            present=reduction.present,
        )
        reduced = reduction.reduce(facts)
        return reduced.facts.flags.stop, results(reduction, reduced)[0].tolist()

    assert all_ranks(4, rank) == [(True, [3.0] * 3)] * 4


@pytest.mark.parametrize("num_units", [1, 2, 7, 8, 64, 100])
@pytest.mark.parametrize("world_size", [1, 3])
def test_a_rank_holds_only_logarithmically_many_sums(num_units: int, world_size: int) -> None:
    like = [torch.empty(100), torch.empty(10, dtype=torch.float64)]
    exchange = Exchange(CPU)
    exchange.world_size = world_size
    for rank, block in enumerate(blocks(num_units, world_size)):
        exchange.rank = rank
        reduction = OrderedReduction(like, num_units, exchange)
        for unit in block:
            reduction.add(unit, [torch.ones(100), torch.ones(10, dtype=torch.float64)])
            nodes = reduction._loose_nodes
            held = sum(
                value.nbytes for node in nodes.values() for value in node.sums if value is not None
            )
            assert held <= reduction.buffers_bytes
            assert len(nodes) <= 2 * num_units.bit_length() + 1


@pytest.mark.parametrize("dtype", [torch.int64, torch.complex64, torch.bool, torch.uint8])
def test_what_has_no_ordered_sum_is_refused_by_its_type(dtype: torch.dtype) -> None:
    with pytest.raises(TypeError, match=str(dtype)):
        OrderedReduction([torch.empty(2, dtype=dtype)], 1, Exchange(CPU))


class Device(Exchange):
    """As one of two ranks on an accelerator that waits for the other, until the group is dropped:
    collectives return whatever is there.
    """

    def __init__(self) -> None:
        super().__init__(CPU)
        self.world_size = 2

    def gather(
        self, part: torch.Tensor, out: torch.Tensor | None = None, *, aside: bool = False
    ) -> torch.Tensor:
        return torch.ones(part.numel() * self.world_size, dtype=part.dtype)


def test_facts_of_a_lone_rank_do_not_go_to_its_device_and_back() -> None:
    """Either way would wait for it. Nothing comes back from the device `meta`."""
    like = [torch.zeros(3)]
    reduced = reduce_step(
        OrderedReduction(like, 2, Exchange(torch.device("meta"))), draw_step(like, 2, 0), range(2)
    )
    assert reduced.facts.units["unit"].tolist() == [0, 1]


def test_what_an_accelerator_returns_after_its_group_was_dropped_is_not_used() -> None:
    like = [torch.zeros(3)]
    reduction = OrderedReduction(like, 2, Device())
    with pytest.raises(ExchangeFailed, match="not connected any more"):
        reduce_step(reduction, draw_step(like, 2, 0), range(1))
    with pytest.raises(ExchangeFailed, match="not connected any more"):
        Device().share(1, int)


def test_garbage_from_a_peer_that_aborted_is_not_used() -> None:
    with (
        mock.patch.object(Device, "require_connected"),
        pytest.raises(ExchangeFailed, match="corrupt data"),
    ):
        Device().share(1, int)
