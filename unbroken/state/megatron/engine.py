"""Implement `Engine` for Megatron-LM: one rank's blocks, its counters and its loss scale.

A *block* is one cell of the grid into which Megatron cuts a tensor (see `__init__.py`). Under the
distributed optimizer, a rank updates only a range of each block, which it is said to *hold*. A
*template* is a meta tensor with that range's length, by which `FlatShards` knows the range.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Refused
from unbroken.core.tensors.boxes import Box
from unbroken.state.engine import Engine
from unbroken.state.flatten import Item, flatten, view
from unbroken.state.megatron import masters, records
from unbroken.state.megatron.blocks import Block, find_blocks, is_tensor_shard, shards_in
from unbroken.state.megatron.views import (
    STATE,
    WEIGHTS,
    BlockOptimizerState,
    BlockWeights,
    pointer_of,
)
from unbroken.state.rebuild import Pieces

EXTRAS_KEY = "megatron"

_UNSUPPORTED_OPTIONS = {
    "use_megatron_fsdp": "Megatron-FSDP",
    "use_torch_fsdp2": "--use-torch-fsdp2",
    "use_precision_aware_optimizer": "--use-precision-aware-optimizer",
    "optimizer_cpu_offload": "--optimizer-cpu-offload",
    "offload_optimizer_states": "--offload-optimizer-states",
    "optimizer_cuda_graph": "--optimizer-cuda-graph",
}
_PARTIAL_TOPS = (f"{WEIGHTS}/", f"{STATE}/", f"{records.GRIDS}/", f"{records.OBJECTS}/")


class MegatronEngine(Engine):
    """A view of Megatron's live objects.

    Raises Refused, with the name of a feature, if it cannot describe them. Uses no collective.

    Args:
        chunks: This rank's models, one for each virtual pipeline stage.
        described: Their sharded state dicts.
        optimizer: Megatron's optimizer.
        scheduler: Its `OptimizerParamScheduler`, or None.
        args: Megatron's arguments.
        parallel: The parallel sizes.

    Attributes:
        optimizers: The torch optimizers inside Megatron's.
        progress: The iteration and the numbers of samples at the last boundary. The adapter keeps
            them up to date.
        updates: Adam's step count. The adapter counts it too, because a rank that updates no
            element would not.
        has_stale_weights: At a boundary, the ranks have yet to gather the weights that each has
            updated.
    """

    divides_model = True
    last_norm: Any = None
    """The last gradient norm. Megatron returns it without keeping it, so the loop sets it here."""

    def __init__(
        self,
        chunks: Sequence[Any],
        described: Any,
        optimizer: Any,
        scheduler: Any,
        *,
        args: Any,
        parallel: records.Parallel,
    ) -> None:
        _require_supported(args)
        self._scheduler = scheduler
        self._wrappers = masters.wrappers_of(optimizer)
        self.optimizers = [
            wrapper.optimizer for wrapper in self._wrappers if wrapper.optimizer is not None
        ]
        if not self.optimizers:
            raise Refused("a rank that trains no parameter")
        self._masters = {
            id(parameter): master
            for wrapper in self._wrappers
            for parameter, master in masters.masters_of(wrapper)
        }

        shards = list(shards_in(described))
        self._objects = {
            shard.key: tuple(shard.global_shape) for shard in shards if not is_tensor_shard(shard)
        }
        holder = nn.ModuleList(chunks)
        self._blocks = find_blocks(
            filter(is_tensor_shard, shards), dict(holder.named_parameters()), holder.buffers()
        )
        self._trained = [block for block in self._blocks if block.owner.requires_grad]

        self._held: dict[str, range] = {}
        if any(type(wrapper).__name__ == masters.DISTRIBUTED for wrapper in self._wrappers):
            self._held = {block.name: self._held_part(block) for block in self._trained}
        self._templates = {
            name: torch.empty(len(part), device="meta") for name, part in self._held.items()
        }
        self._records = self._record(args, parallel)
        own = (pointer_of(top, block.name) for block in self._blocks for top in (WEIGHTS, STATE))
        self._pointers = {*own, *(item.piece.pointer for item in self._records)}

        self.has_stale_weights = bool(self._held) and any(
            chunk.ddp_config.overlap_param_gather for chunk in chunks
        )
        self.progress: dict[str, Any] = {}
        self.updates = 0

    def read_updates(self) -> int:
        """Return the step count that this rank's optimizers have."""
        return max(map(masters.read_updates, self.optimizers))

    def create_moments(self) -> None:
        """Allocate the optimizer's state before its first step."""
        for master in self._masters.values():
            masters.create_moments(master)

    def gradient_norm(self) -> Any:
        return self.last_norm

    def state_dict(self) -> dict[str, Any]:
        scalers = [_as_numbers(scaler.state_dict()) for scaler in self._scalers()[:1]]
        return {
            "progress": dict(self.progress),
            "updates": self.updates,
            "scheduled": 0 if self._scheduler is None else self._scheduler.num_steps,
            "scalers": scalers,
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self.progress = dict(saved["progress"])
        self.updates = saved["updates"]
        for optimizer in self.optimizers:
            masters.write_updates(optimizer, self.updates)
        if self._scheduler is not None:
            self._scheduler.num_steps = saved["scheduled"]
            self._scheduler.step(0)  # sets each group's learning rate and weight decay
        for scaler in self._scalers():
            for state in saved["scalers"]:
                scaler.load_state_dict(scaler_state(state))

    def optimizer_state(
        self, key: str, parameters: Mapping[str, torch.Tensor]
    ) -> BlockOptimizerState:
        return BlockOptimizerState(self.optimizers, self._trained, self._masters, self._templates)

    def ranges(self) -> Iterator[tuple[torch.Tensor, Box, int]]:
        for block in self._trained:
            if block.name in self._held:
                yield (
                    self._templates[block.name],
                    block.box(self._held[block.name]),
                    len(block.span),
                )

    def model_state(self, device: torch.device) -> BlockWeights:
        # Gathering stale weights at each boundary would undo the overlap, so each rank stores the
        # range that it has updated.
        fresh = self._held if self.has_stale_weights else {}
        settings = {f"(scheduler) {name}": str(value) for name, value in self._schedule().items()}
        return BlockWeights(self._blocks, fresh, self._records, settings, device)

    def replica_name(self) -> str:
        return "" if self._held else text_digest(*(block.name for block in self._blocks))[:16]

    def wants(self, pointer: str) -> bool:
        if not pointer.startswith(_PARTIAL_TOPS):
            return True
        return "/".join(pointer.split("/")[:4]) in self._pointers

    def to_stored(self, items: list[Item]) -> list[Item]:
        return [item for item in items if item.piece.pointer != STATE]

    def to_local(self, pieces: Pieces) -> Pieces:
        (container,) = flatten({}, STATE)
        return {**pieces, STATE: (container.piece, view(container))}

    def _held_part(self, block: Block) -> range:
        master = self._masters.get(id(block.owner))
        return block.within(range(0) if master is None else master.held)

    def _scalers(self) -> list[Any]:
        """Return the dynamic loss scalers of fp16.

        The scalers of dense and of expert parameters stay equal, so only the first is saved.
        """
        found = (getattr(wrapper, "grad_scaler", None) for wrapper in self._wrappers)
        return [scaler for scaler in found if scaler is not None and scaler.state_dict()]

    def _schedule(self) -> dict[str, Any]:
        if self._scheduler is None:
            return {}
        return {
            name: value
            for name, value in records.plain_values(self._scheduler.state_dict()).items()
            if name != "num_steps"
        }

    def _record(self, args: Any, parallel: records.Parallel) -> list[Item]:
        items = [records.record(records.PARALLEL, parallel)]
        items += records.records_below(
            records.GRIDS, {block.key: block.grid for block in self._blocks}
        )
        items += records.records_below(records.OBJECTS, self._objects)
        if args.rank == 0:
            launch = records.Launch(
                records.plain_values(vars(args)),
                self._schedule(),
                list(map(_described, self._wrappers)),
            )
            items.append(records.record(records.LAUNCH, launch, "rank"))
        return items


def _require_supported(args: Any) -> None:
    """Raise Refused, with the name of a feature, for arguments that keep state where no block
    describes it.
    """
    for option, feature in _UNSUPPORTED_OPTIONS.items():
        if getattr(args, option, False):
            raise Refused(feature)
    if args.optimizer != "adam":
        raise Refused(f"--optimizer {args.optimizer}")


def scaler_state(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored loss scale as Megatron's scaler loads it."""
    return {**saved, "scale": torch.tensor([saved["scale"]], dtype=torch.float32)}


def _as_numbers(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value.item() if torch.is_tensor(value) else value for name, value in state.items()
    }


def _described(wrapper: Any) -> records.Wrapper:
    groups = [] if wrapper.optimizer is None else wrapper.optimizer.param_groups
    options = [
        records.plain_values({name: value for name, value in group.items() if name != "params"})
        for group in groups
    ]
    return records.Wrapper(
        type(wrapper).__name__, options, masters.counts_per_parameter(wrapper.optimizer)
    )
