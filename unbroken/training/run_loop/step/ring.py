"""`reduce="ring"`: the user's DDP reduces gradients during backward, and `Run` only applies them.

A resumed run is bit-identical only at the same world size, and only if DDP keeps its bucket order.
By default DDP rebuilds its buckets after the first backward, so on 3 or more ranks a resumed
process adds in a different order. `find_unused_parameters=True` prevents that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from unbroken.core.codec.losses import bits
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.flags import Flags
from unbroken.training.run_loop.step.facts import RankFacts, UnitFacts, share_facts
from unbroken.training.run_loop.step.live_buffers import REPLACED
from unbroken.training.run_loop.step.reduce import Reduced
from unbroken.training.run_loop.step.update import Update, scaled


def require_fixed_buckets(models: Mapping[str, nn.Module], world_size: int) -> None:
    """Raise ValueError, with the line to change, if a model's gradients would not be reduced in a
    fixed order.
    """
    for key, model in models.items():
        label = f"model {key!r}" if key else "the model"
        if isinstance(model, DistributedDataParallel):
            if not model.find_unused_parameters:
                raise ValueError(
                    f'reduce="ring": {label} would add gradients in another order after a resume, '
                    "because DDP rebuilds its buckets; "
                    "wrap it as DDP(model, find_unused_parameters=True), or use the default "
                    "reduce with micro.backward(loss)"
                )
        elif world_size > 1:
            raise ValueError(
                f'reduce="ring": {label} is not wrapped in DistributedDataParallel, so its '
                "gradients are not reduced; wrap it as "
                "DDP(model, find_unused_parameters=True), or use the default reduce with "
                "micro.backward(loss)"
            )


def require_equal_shares(units: int, world_size: int) -> None:
    """Raise ValueError unless all ranks have the same number of units.

    Each backward is a DDP collective.
    """
    if units % world_size:
        raise ValueError(
            f'reduce="ring": units={units} cannot be divided equally among {world_size} ranks, so '
            "DDP would wait forever; "
            f"use units={-(-units // world_size) * world_size}, or the default reduce with "
            "micro.backward(loss)"
        )


class RingUpdate(Update):
    """Applies a step whose gradients DDP has reduced, at the cost of one more small gather.

    This mode cannot retry in place: a failed collective raises inside the user's backward.
    """

    def __init__(
        self, state: TrainingState, num_units: int, exchange: Exchange, full_weight: int = 0
    ) -> None:
        super().__init__(state, num_units, exchange, full_weight, silence=False)

    def start_unit(self) -> None:
        """Do nothing, because DDP manages the buffers."""

    def backward(
        self,
        loss: torch.Tensor,
        weight: int,
        samples: int | None = None,
        *,
        last_unit: int | None = None,
    ) -> None:
        """Run backward as a plain loop does. DDP averages over the ranks."""
        scaled(self._state.parts.scaler, loss).backward()  # type: ignore[no-untyped-call]

    @torch.no_grad()
    def take_over(self, weight: int, samples: int) -> None:
        """Leave the gradients in place."""

    @torch.no_grad()
    def finish_unit(
        self,
        unit: int,
        digest: str,
        weight: int,
        loss: torch.Tensor | None,
        samples: int | None = None,
    ) -> None:
        """Record the unit, leaving its gradient in `.grad`.

        Raises ValueError for a custom weight, which DDP cannot apply.
        """
        if samples not in (None, weight):
            raise ValueError(
                'micro.weight needs the default reduction: under reduce="ring" DDP has added the '
                "gradients already"
            )
        self.keep(unit, digest, weight, loss, samples)

    def reduce(self, flags: Flags, waiting: Callable[[], None] = lambda: None) -> Reduced:
        """Gather the ranks' results, and broadcast rank 0's buffers as DDP would at the next
        forward.
        """
        # A plain loop may not report its loss.
        losses = ["" if u.loss is None else bits(u.loss.item()) for u in self.collected]
        units = tuple(
            UnitFacts(u.unit, u.digest, u.weight, loss, u.samples)
            for u, loss in zip(self.collected, losses, strict=True)
        )
        waiting()
        facts = share_facts(
            self._exchange, RankFacts(units=units, flags=self._with_norm(flags)), len(units)
        )
        self._buffers.settle()
        if self._exchange.world_size > 1:
            self._buffers.broadcast(self._exchange, {REPLACED, *range(len(self._buffers.all))})
        self._refresh_layout()
        return Reduced(facts)

    def _deliver(self, reduced: Reduced) -> None:
        pass  # the gradients are already in .grad
