"""The step of a model with FSDP2, HSDP or tensor parallelism.

FSDP2's gradients are reduce-scattered during each backward pass, along the same tree over units as
unsharded gradients (I14). Other parameters and the buffers are reduced by `Update`.

Forward and backward are collectives, so all ranks run the same number of them, called *rounds*.
With 6 units on 4 ranks there are 2 rounds. In the second, two ranks have no unit left, and run a
*padding* micro-batch, whose results are discarded.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np
import torch
from torch import nn

from unbroken.core.errors import Refused
from unbroken.core.order.deal import Deal, regular_deal
from unbroken.core.order.schedule import Schedule, Stage
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed, all_to_all_once
from unbroken.training.collectives.flags import Flags
from unbroken.training.run_loop.step import fsdp
from unbroken.training.run_loop.step.clipping import scratch_bytes
from unbroken.training.run_loop.step.facts import RankFacts, share_facts
from unbroken.training.run_loop.step.flat import sum_type
from unbroken.training.run_loop.step.partial import NO_SHIFT, shift_of
from unbroken.training.run_loop.step.reduce import Reduced, share_of
from unbroken.training.run_loop.step.reduce_scatter import PrivateGroup, ShardSums, stage_groups
from unbroken.training.run_loop.step.roles import Roles
from unbroken.training.run_loop.step.update import Update


def require_known_sharding(state: TrainingState) -> None:
    """Raise Refused for a setup whose result would depend on the mesh."""
    for name, module in sharded.named_fsdp_modules(state.parts.models):
        if sharded.num_meshes(module) > 1:
            raise Refused(
                f"{name} is sharded over several meshes (shard_placement_fn): pass one mesh to "
                "fully_shard()"
            )
        if (mesh := sharded.data_mesh(module)).ndim > 2:
            raise Refused(
                f"{name} is sharded over a mesh of shape {list(mesh.shape)}: use one dimension, "
                "or (replicas, shards)"
            )
    meshes = {getattr(p, "device_mesh", None) for p in state.parameters().values()}
    if state.parts.scaler is not None and len(meshes) > 1:
        raise Refused(
            "scaler= looks for overflows on one mesh, but the parameters are on several: apply "
            "fully_shard() to all of them, or use bfloat16, which needs no scaler"
        )
    for optimizer in state.parts.optimizers.values():
        for group in optimizer.param_groups:
            if group.get("fused") and any(
                p.device.type == "cpu" and sharded.box_of(p) is not None for p in group["params"]
            ):
                raise Refused(
                    "fused=True of an optimizer on the CPU rounds shards and whole tensors "
                    "differently: remove it"
                )


def max_shards(state: TrainingState) -> int:
    """Return the most ranks that any module is sharded over by FSDP2, or 1."""
    return max(
        (fsdp.num_shards(module) for _, module in sharded.named_fsdp_modules(state.parts.models)),
        default=1,
    )


def added_device_bytes(modules: Iterable[Iterable[torch.Tensor]], schedule: Schedule) -> int:
    """Return an upper bound on the tensor memory that a rank needs beyond plain FSDP2 with float32
    reduction.

    It consists of the sums kept between rounds, the exchange buffers of the largest module and the
    scratch space for clipping. Frozen parameters add nothing.

    Args:
        modules: The parameters of each `fully_shard` call, either sharded or as plain tensors of
            the full shape. Meta tensors work.
        schedule: The plan of the step.
    """
    shards = [
        [(_shard_numel(p, schedule.shards), p.dtype) for p in module if p.requires_grad]
        for module in modules
    ]
    sums = [sum(numel * sum_type(dtype).itemsize for numel, dtype in module) for module in shards]
    gradients = sum(numel * dtype.itemsize for module in shards for numel, dtype in module)
    held = schedule.max_held()
    sent = schedule.shards * sum(
        map(schedule.max_sent, [*schedule.shard_stages, *schedule.replica_stages])
    )
    buffers = math.ceil((2 * sent + held + 2) * max(sums, default=0))
    return (
        max(held * sum(sums) - gradients, 0)
        + buffers
        + scratch_bytes(sum(numel for module in shards for numel, _ in module))
    )


def _shard_numel(parameter: Any, shards: int) -> int:
    """Return the size of the largest shard, to which FSDP2 pads the others."""
    if not sharded.is_distributed(parameter):
        return math.ceil(len(parameter) / shards) * int(parameter.shape[1:].numel())
    shape: list[int] = list(parameter.shape)
    for placement, size in zip(parameter.placements, parameter.device_mesh.shape, strict=True):
        if not placement.is_replicate():
            shape[placement.dim] = math.ceil(shape[placement.dim] / size)
    return math.prod(shape)


class ShardedUpdate(Update):
    """An `Update` for a sharded model.

    Each round gathers the units' weights before backward, which synchronizes the device. A
    collective that fails in forward or backward raises in the user's loop and is not retried in
    place. With `outlives_replicas`, which the async and shadow policies set, that holds only for
    the collectives within a replica.

    Attributes:
        num_rounds: The number of backward passes that every rank must run, or 0 if data-parallel
            ranks do not communicate in them.
        added_bytes: An upper bound on the device memory that is needed beyond plain FSDP2.
    """

    def __init__(
        self,
        state: TrainingState,
        num_units: int,
        exchange: Exchange,
        full_weight: int = 0,
        *,
        roles: Roles,
        interleave: int = 1,
        per_host: int = 1,
        outlives_replicas: bool = False,
    ) -> None:
        self._outlives_replicas = outlives_replicas
        self._private: dict[Stage, PrivateGroup] = {}
        self._connected: set[Any] = set()
        sharded.reshard(state.parts.models)
        self._roles = roles
        self._world = exchange
        self._per_host = per_host
        self._sums: dict[int, list[ShardSums]] = {}  # by the number of shards
        self._round = fsdp.Round()
        self._shifts = np.full(num_units, NO_SHIFT)
        self._weights = np.zeros(num_units, np.int64)
        named = fsdp.distinct_modules(state.parts.models)
        self._modules = [module for _, module in named]
        self._sharded = {
            id(p): p
            for module in self._modules
            if fsdp.num_shards(module) > 1
            for p in fsdp.own_parameters(module)
        }
        self._reducers: list[fsdp.OrderedReduceScatter] = []
        self._plan_rounds(regular_deal(num_units, roles.world_size, interleave).units)
        super().__init__(
            state,
            num_units,
            exchange.part(roles.members(exchange.rank)),
            full_weight,
            interleave=interleave,
            per_host=per_host,
        )
        self.added_bytes = 0
        for shards in sorted({fsdp.num_shards(module) for module in self._modules}):
            schedule = Schedule(num_units, roles.world_size, shards, per_host, interleave)
            self._install(
                [(name, module) for name, module in named if fsdp.num_shards(module) == shards],
                schedule,
            )

    def _install(self, modules: list[tuple[str, Any]], schedule: Schedule) -> None:
        """Replace the reduction of FSDP2 modules that all have `schedule.shards` shards."""
        # FSDP2 skips the reduce-scatter, so `Update` reduces these gradients.
        if schedule.shards == 1:
            self._undone += [fsdp.replace_reduction(module, None) for _, module in modules]
            return
        if self._outlives_replicas:
            self._private |= {
                stage: PrivateGroup(self._world, stage)
                for stage in (*schedule.shard_stages, *schedule.replica_stages)
            }
        for name, module in modules:
            groups = self._private or stage_groups(
                schedule, sharded.data_mesh(module), self._roles.degree
            )
            self._connect_pairs(groups)
            sums = ShardSums(schedule, self._roles.rank, groups, self._shifts)
            self._sums.setdefault(schedule.shards, []).append(sums)
            reducer = fsdp.OrderedReduceScatter(
                name, fsdp.own_parameters(module), self._round, sums
            )
            self._reducers.append(reducer)
            self._undone += [reducer.reset, fsdp.replace_reduction(module, reducer)]
        self.added_bytes += added_device_bytes(
            [fsdp.own_parameters(module) for _, module in modules], schedule
        )

    def _connect_pairs(self, groups: Mapping[Stage, Any]) -> None:
        """Make torch's groups allocate their buffers for an all-to-all now, not in the first
        backward pass.
        """
        device = self._world.device
        for stage, group in groups.items():
            if device.type != "cpu" and not self._private and group not in self._connected:
                self._connected.add(group)
                all_to_all_once(group, stage.size, device).wait()

    def redeal(self, deal: Deal) -> None:
        """Follow another `Deal`, or assignment of units to ranks, from the next step on.

        The units that a shadow only recomputes count as padding in the reduce-scatter. Dropped
        units need no round.
        """
        super().redeal(deal)
        computed = deal.units
        if dropped := set(deal.dropped):
            computed = tuple(
                tuple(unit for unit in units if unit not in dropped) for units in deal.units
            )
        if computed == self._computed:
            return
        self._plan_rounds(computed)
        for shards, all_sums in self._sums.items():
            schedule = Schedule(
                self._num_units, self._roles.world_size, shards, self._per_host, dealt=computed
            )
            for sums in all_sums:
                sums.follow(schedule)

    def _plan_rounds(self, computed: tuple[Sequence[int], ...]) -> None:
        self._computed = computed
        self._units = np.array(list(zip_longest(*computed, fillvalue=-1)))  # by round and rank
        self._shifts[:] = NO_SHIFT
        self._weights[:] = 0
        self.num_rounds = len(self._units) if self._sharded else 0

    @property
    def rounds_left(self) -> int:
        """The backward passes that this rank still owes its peers in this pass."""
        return max(self.num_rounds - self._round.number, 0)

    def _to_reduce(self, parameters: list[nn.Parameter]) -> list[nn.Parameter]:
        return [p for p in super()._to_reduce(parameters) if id(p) not in self._sharded]

    def begin_pass(self) -> None:
        """Discard the units collected so far."""
        super().begin_pass()
        self._round.number = 0
        self._round.unclaimed = ()
        self._round.gradients = {}
        for reducer in self._reducers:
            reducer.reset()

    def backward(
        self,
        loss: torch.Tensor,
        weight: int,
        samples: int | None = None,
        *,
        last_unit: int | None = None,
    ) -> None:
        """Run the next round's backward pass. It is a collective, so it also runs at weight 0.

        Raises:
            RuntimeError: A sharded parameter has a gradient in some rounds only.
        """
        current = self._round
        before = current.gradients
        current.gradients = {}
        current.weight, current.is_last = weight, current.number == self.num_rounds - 1
        if self._sharded:
            self._share_weights(shift_of(weight, weight if samples is None else samples), weight)
        for module in self._modules:  # a ported accumulation loop may have turned these off
            module.set_requires_gradient_sync(True, recurse=False)
            module.set_is_last_backward(True)
        current.is_running = True
        try:
            if weight:
                super().backward(loss, weight, samples, last_unit=last_unit)
            else:
                loss.backward()  # type: ignore[no-untyped-call]
        finally:
            current.is_running = False
        current.claim_gradients()
        if current.number and (uneven := before.keys() ^ current.gradients.keys()):
            raise fsdp.uneven_gradients(
                [name for name, p in self._state.parameters().items() if id(p) in uneven]
            )
        current.number += 1

    def _share_weights(self, shift: int, weight: int) -> None:
        """All-gather the weights of this round's units, and their shifts (see `partial.py`).

        They are not known earlier, because the script may set `micro.weight`.
        """
        try:
            rows = self._exchange.gather_rows(np.array([shift, weight]), aside=True)
        except ExchangeFailed:
            if not self._outlives_replicas:
                raise
            self._world.abandon()  # see `PrivateGroup`
            return
        units = self._units[self._round.number]
        has_unit = units >= 0
        self._shifts[units[has_unit]], self._weights[units[has_unit]] = rows[has_unit].T
        if self._round.is_last:
            self._round.divisor = share_of(
                int(self._weights.sum()), int(self._shifts.max()), self._full_weight
            )

    def take_over(self, weight: int, samples: int) -> None:
        """Raise RuntimeError, because FSDP2 would reduce the gradients before they are scaled."""
        raise RuntimeError(
            "micro.backward(None) with a sharded model is not supported: pass the loss instead of "
            "calling loss.backward()"
        )

    @torch.no_grad()
    def finish_unit(
        self,
        unit: int,
        digest: str,
        weight: int,
        loss: torch.Tensor | None,
        samples: int | None = None,
    ) -> None:
        """Store the gradients that FSDP2 does not reduce."""
        for parameter in self._reduced:
            sharded.settle_gradient(parameter)
        super().finish_unit(unit, digest, weight, loss, samples)

    def reduce(self, flags: Flags, waiting: Callable[[], None] = lambda: None) -> Reduced:
        """Reduce, then share the flags of tensor-parallel peers with all ranks."""
        self._clear_gradients()  # of a padding micro-batch
        for group in self._private.values():
            group.exchange.confirm()
        reduced = super().reduce(flags, waiting)
        if self._roles.degree > 1:
            reduced.facts.flags = share_facts(
                self._world, RankFacts((), reduced.facts.flags), 0
            ).flags
            # Turn data-parallel ranks into global ones.
            reduced.facts.units["rank"] *= self._roles.degree
        return reduced

    @torch.no_grad()
    def _deliver(self, reduced: Reduced) -> None:
        super()._deliver(reduced)
        # Parameters left unsharded by a forward pass would miss the update.
        sharded.reshard(self._state.parts.models)
        for key, parameter in self._sharded.items():
            parameter.grad = gradient = self._round.gradients.pop(key, None)
            # It was allocated on FSDP2's reduce-scatter stream.
            if gradient is not None and gradient.device.type != "cpu":
                sharded.local(gradient).record_stream(
                    torch.accelerator.current_stream(gradient.device)
                )
