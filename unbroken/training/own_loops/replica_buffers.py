"""Give the replicas of an external loop one set of buffers to save, although each computes its own
statistics, as BatchNorm does.

Only runs of loop version 1 use this, so that they keep their bits. Newer runs never write to a
buffer; see `differences`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from unbroken.state import sharded
from unbroken.state.model_state import ModelState, form_of
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.live_buffers import (
    REPLACED,
    LiveBuffers,
    as_bytes,
    from_first_rank,
)


def track_buffers(
    state: TrainingState, replicas: Exchange, wrappers: Iterable[Any]
) -> BroadcastBuffers | OwnBuffers | None:
    """Choose how the buffers of these DDP wrappers are kept. Call on all ranks."""
    models, stages = state.models, state.parts.stages
    if stages is not None:
        prefixes = replicas.share(stages.prefix, str)
        same_stage = [rank for rank, prefix in enumerate(prefixes) if prefix == stages.prefix]
        replicas = replicas.part(same_stage)
    if replicas.world_size > 1 and any(wrapper.broadcast_buffers for wrapper in wrappers):
        return BroadcastBuffers(models, replicas)
    return (
        OwnBuffers(models, replicas)
        if replicas.world_size > 1 or models.first_ranks_buffers
        else None
    )


class BroadcastBuffers:
    """For DDP with `broadcast_buffers=True`: broadcasts rank 0's buffers at the end of a step, as
    DDP would at the next forward pass.
    """

    def __init__(self, models: ModelState, exchange: Exchange) -> None:
        self._models = models
        self._exchange = exchange
        self._live = LiveBuffers(models)
        self._written: list[bool] = []

    def were_written(self) -> bool:
        """Return True if this rank has changed a buffer in this step. Waits for the device."""
        is_replaced = bool(self._live.replaced())
        changed = [flag.to(self._exchange.device) for flag in self._live.changed()]
        self._written = [is_replaced, *(torch.stack(changed).tolist() if changed else ())]
        return any(self._written)

    def settle(self) -> None:
        """Call on all ranks if `were_written` was True on any."""
        is_replaced, *written = _on_any_rank(self._exchange, self._written)
        self._live.broadcast(
            self._exchange,
            {index for index, flag in [(REPLACED, is_replaced), *enumerate(written)] if flag},
        )
        self._live.remember()
        # The checkpoint may be from a job that did not broadcast them.
        self._models.first_ranks_buffers = {}


class OwnBuffers:
    """For FSDP and `broadcast_buffers=False`: leaves each rank its own values, and keeps
    `ModelState.first_ranks_buffers` up to date.

    It holds one copy of the buffers. Only those that change are sent.
    """

    def __init__(self, models: ModelState, exchange: Exchange) -> None:
        self._models = models
        self._exchange = exchange
        self._forms = _forms(self._live())
        self._copies = {name: buffer.clone() for name, buffer in sorted(self._live().items())}
        self._written: list[bool] = []

    def were_written(self) -> bool:
        """Return True if this rank's buffers may differ from the first rank's.

        Waits for the device.
        """
        live, diverged = self._live(), self._models.first_ranks_buffers
        changed = (
            name in diverged or _differs(live.get(name), copy)
            for name, copy in self._copies.items()
        )
        self._written = [_forms(live) != self._forms, *changed]
        return any(self._written)

    def settle(self) -> None:
        """Call on all ranks if `were_written` was True on any."""
        exchange, live = self._exchange, self._live()
        is_replaced, *written = _on_any_rank(exchange, self._written)
        names = [name for name, flag in zip(self._copies, written, strict=True) if flag]
        if is_replaced:  # rare: a buffer has appeared, disappeared or changed its form
            self._forms = _forms(live)
            self._copies = {}
            ranks = exchange.share(self._forms, dict[str, str])
            names = sorted(
                name
                for name, form in self._forms.items()
                if all(forms.get(name) == form for forms in ranks)
            )
        self._models.first_ranks_buffers = {}
        if not names:
            return
        self._copies.update(
            zip(names, from_first_rank(exchange, [live[name] for name in names]), strict=True)
        )
        differ = _on_any_rank(
            exchange, [_differs(live[name], self._copies[name]) for name in names]
        )
        self._models.first_ranks_buffers = {
            name: self._copies[name] for name, flag in zip(names, differ, strict=True) if flag
        }

    def _live(self) -> dict[str, torch.Tensor]:
        buffers = self._models.unique("buffers").items()
        return {
            name: b.detach()
            for name, b in buffers
            if b.numel() and b.layout == torch.strided and not sharded.is_distributed(b)
        }


def _on_any_rank(exchange: Exchange, flags: list[bool]) -> list[bool]:
    counts = torch.tensor(flags, dtype=torch.int64, device=exchange.device)
    exchange.all_reduce(counts, torch.distributed.ReduceOp.SUM)
    return list(map(bool, counts.tolist()))


def _forms(buffers: Mapping[str, torch.Tensor]) -> dict[str, str]:
    return {name: str(form_of(buffer)) for name, buffer in buffers.items()}


def _differs(live: torch.Tensor | None, copy: torch.Tensor) -> bool:
    return live is None or not torch.equal(as_bytes(live), as_bytes(copy).to(live.device))
