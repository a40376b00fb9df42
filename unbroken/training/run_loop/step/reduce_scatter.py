"""Sum the gradients of an FSDP2 module along the tree over units, so that each rank gets its shard.

`fsdp.py` calls this in place of FSDP2's reduce-scatter, once per *round* (backward pass).
`core.order.schedule` plans the *stages*, each of which is an all-to-all within groups of ranks.

Under HSDP with 2 replicas of 4 shards, each round exchanges within a replica, and leaves each rank
its quarter of the replica's partial sums (*nodes* of the tree). After the last round, the two ranks
with the same quarter each finish half of it, and gather the halves.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from numpy.typing import NDArray

from unbroken.core.order.schedule import Schedule, Stage
from unbroken.core.order.tree import Node, merge, span
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed
from unbroken.training.run_loop.step.partial import NO_SHIFT, Partial, add

_subgroups: weakref.WeakValueDictionary[Stage, Any] = weakref.WeakValueDictionary()
"""Process groups by stage of global ranks. Rollbacks and later runs in this process reuse them."""


class ShardSums:
    """One rank's shard of the partial sums of a flat gradient. All ranks call each method together.

    Args:
        schedule: The plan of the step.
        rank: This data-parallel rank.
        groups: This rank's process group for each stage.
        shifts: The shift of each unit (see `partial`). The caller fills it in before each round.
    """

    def __init__(
        self, schedule: Schedule, rank: int, groups: Mapping[Stage, Any], shifts: NDArray[Any]
    ) -> None:
        self._schedule = schedule
        self._rank = rank
        self._groups = groups
        self._shifts = shifts
        self._held: dict[Node, Partial] = {}

    def clear(self) -> None:
        """Discard the sums."""
        self._held = {}

    def follow(self, schedule: Schedule) -> None:
        """Use another schedule with the same stages from the next step on."""
        self._schedule = schedule

    def add(self, number: int, flat: torch.Tensor) -> None:
        """Add the unsharded gradient of round `number`.

        Its values are ignored if this rank has no unit in that round.
        """
        schedule = self._schedule
        nodes = {
            Node(0, unit): Partial(int(self._shifts[unit]), [flat])
            for unit in schedule.blocks[self._rank][number : number + 1]
        }
        for stage in schedule.shard_stages:
            shape = (
                schedule.shards // (stage.stride * stage.size),
                stage.size,
                flat.numel() // schedule.shards,
            )
            nodes = self._exchange(stage, number, _values(nodes), shape, flat)
        self._held = merge(self._held | nodes, add, schedule.num_units)
        if number < schedule.num_rounds - 1:
            for partial, value in zip(self._held.values(), _values(self._held), strict=True):
                if value._base is not None:  # a view would keep the whole receive buffer alive
                    partial.sums[0] = value.clone()

    def finish(self, out: torch.Tensor, divisor: float) -> None:
        """Write this rank's shard of the sum over all units, divided by `divisor`, to `out`."""
        schedule, nodes = self._schedule, self._held
        self.clear()
        padding = -out.numel() % (schedule.world_size // schedule.shards)
        if padding:
            nodes = {
                node: Partial(shift, [F.pad(value, (0, padding))])
                for node, (shift, (value,)) in nodes.items()
                if value is not None
            }
        size = out.numel() + padding
        for stage in schedule.replica_stages:
            size //= stage.size
            nodes = self._exchange(
                stage, schedule.num_rounds - 1, _values(nodes), (1, stage.size, size), out
            )
        # Units that no rank has computed count as zero, so that the tree is complete.
        (total,) = _values(
            merge(
                nodes | {node: Partial(NO_SHIFT, [None]) for node in schedule.dropped},
                add,
                schedule.num_units,
            )
        )
        if divisor != 1.0:
            torch._foreach_div_([total], divisor)  # the kernel that unsharded gradients use
        for stage in reversed(schedule.replica_stages):
            part, total = total, total.new_empty(total.numel() * stage.size)
            self._groups[stage]._allgather_base(total, part).wait()
        out.copy_(total[: out.numel()])

    def _exchange(
        self,
        stage: Stage,
        number: int,
        values: Sequence[torch.Tensor],
        shape: tuple[int, int, int],
        like: torch.Tensor,
    ) -> dict[Node, Partial]:
        """Run one stage of round `number`, and return the merged nodes that this rank then holds.

        `values` are this rank's nodes. Member i gets `value.view(shape)[:, i]` of each. New buffers
        have the dtype and device of `like`.
        """
        senders = self._schedule.senders(stage, self._rank, number)
        num_units = self._schedule.num_units
        nodes, size = [node for sender in senders for node in sender], shape[0] * shape[2]
        if not nodes:
            return {}
        parts = [value.view(shape).transpose(0, 1) for value in values] or [like.new_empty(0)]
        outgoing = (torch.stack(parts, dim=1) if len(parts) > 1 else parts[0]).contiguous()
        arrived = like.new_empty(len(nodes), size)
        received = [size * len(sender) for sender in senders]
        sent = [size * len(values)] * stage.size
        self._groups[stage].alltoall_base(
            arrived.view(-1), outgoing.view(-1), received, sent
        ).wait()
        shifts = [
            int(self._shifts[units.start : units.stop].max())
            for units in (span(node, num_units) for node in nodes)
        ]
        return merge(
            {
                node: Partial(shift, [part])
                for node, shift, part in zip(nodes, shifts, arrived, strict=True)
            },
            add,
            num_units,
        )


class PrivateGroup:
    """A stage's process group under the async and shadow policies, which survive a lost replica.

    It has the methods that `ShardSums` calls.

    A failure must not end the backward pass, because the ranks of a replica have to finish FSDP2's
    own collectives together. It drops all groups of `world` instead, so that the step fails in its
    reduction.
    """

    def __init__(self, world: Exchange, stage: Stage) -> None:
        self._world = world
        self.exchange = world.stage(stage)
        self.exchange.prepare_all_to_all()

    def alltoall_base(
        self, out: torch.Tensor, values: torch.Tensor, received: list[int], sent: list[int]
    ) -> PrivateGroup:
        sent, received = (
            [count * out.element_size() for count in counts] for counts in (sent, received)
        )
        return self._run(
            lambda: self.exchange.scatter(
                values.view(torch.uint8), sent, received, out.view(torch.uint8)
            )
        )

    def _allgather_base(self, out: torch.Tensor, part: torch.Tensor) -> PrivateGroup:
        return self._run(lambda: self.exchange.gather(part, out))

    def wait(self) -> None:
        """Do nothing: the collective is complete, or queued on the current stream."""

    def _run(self, collective: Callable[[], object]) -> PrivateGroup:
        try:
            collective()
        except ExchangeFailed:
            self._world.abandon()
        return self


def stage_groups(schedule: Schedule, mesh: Any, degree: int) -> dict[Stage, Any]:
    """Return this rank's process group for each stage. Call on all ranks.

    A stage that spans a dimension of the data-parallel `mesh` uses that dimension's group. `degree`
    is the tensor-parallel degree.
    """
    return {
        stage: mesh.get_group(dim)
        if len(stages) == 1
        else _subgroup(Stage(stage.stride * degree, stage.size))
        for dim, stages in ((mesh.ndim - 1, schedule.shard_stages), (0, schedule.replica_stages))
        for stage in stages
    }


def _subgroup(stage: Stage) -> Any:
    group = _subgroups.get(stage)
    if group not in dist.distributed_c10d._world.pg_map:
        members = dict.fromkeys(stage.members(rank) for rank in range(dist.get_world_size()))
        group, _ = dist.new_subgroups_by_enumeration([list(ranks) for ranks in members])
        _subgroups[stage] = group
    return group


def _values(nodes: Mapping[Node, Partial]) -> list[torch.Tensor]:
    return [value for partial in nodes.values() for value in partial.sums if value is not None]
