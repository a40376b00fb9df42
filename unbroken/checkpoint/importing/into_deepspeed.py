"""Load the weights and optimizer state of any source into a live DeepSpeed engine.

`live.py` calls this for `start_from=`. ZeRO gives each rank a range of each flattened parameter,
with *master* weights from which the updates start. A rank reads only the rows of its ranges.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from unbroken.checkpoint.importing.optimizers import Unfit, fitted
from unbroken.checkpoint.importing.weights import Live, Pairing
from unbroken.core.tensors.boxes import Box
from unbroken.state import zero3
from unbroken.state.deepspeed.engine import EXTRAS_KEY, DeepSpeedView
from unbroken.state.deepspeed.partitions import Partition, Segment
from unbroken.state.engine import MASTER


@torch.no_grad()
def put_weights(
    engines: Iterable[DeepSpeedView], values: Sequence[tuple[torch.Tensor, torch.Tensor]]
) -> None:
    """Copy each value into its live tensor and into that tensor's master, which would otherwise
    overwrite it at the first update.
    """
    masters: dict[int, tuple[Segment, torch.Tensor]] = {}
    for engine in engines:
        engine.drop_gathered()
        masters |= {
            id(segment.parameter): (segment, partition.master)
            for partition in engine.partitions
            for segment in partition.segments
        }
    for live, value in values:
        if zero3.is_partitioned(live):
            zero3.shard_of(live).copy_(_elements(value, zero3.box_of(live)))
        else:
            live.copy_(value[(slice(None),) * value.dim()])
        if id(live) in masters:
            segment, master = masters[id(live)]
            segment.of(master).copy_(_elements(value, segment.box))


def excuse_frozen(live: Live, found: Pairing) -> list[str]:
    """Do not count frozen weights as missing if the source has left them all out, as the Trainer
    does for LoRA. Returns a note if so.
    """
    frozen = {
        name
        for name, tensor in live.tensors.items()
        if isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
    }
    # DeepSpeed keeps a tied weight under its second name.
    untied = {names[0] for names in live.needed if len(names) == 1}
    left_out = frozen.intersection(found.missing)
    if not left_out or frozen & untied & found.pairs.keys():
        return []
    found.missing = [name for name in found.missing if name not in left_out]
    return [f"{len(left_out)} frozen weights are not in the source, and keep their values"]


def fitted_to_engine(
    engine: DeepSpeedView,
    names: Mapping[int, str],
    saved: Mapping[str, Any],
    listed: Sequence[str],
    notes: list[str],
) -> dict[str, Any]:
    """Like `fitted`, for the optimizer as the script built it, before DeepSpeed replaced its
    parameters.
    """
    assert engine.optimizer is not None
    groups = _members(engine)
    shaped = {id(parameter): zero3.full_form(parameter) for group in groups for parameter in group}
    original = copy.copy(engine.optimizer)
    pairs = zip(engine.optimizer.param_groups, groups, strict=True)
    original.param_groups = [
        options | {"params": [shaped[id(parameter)] for parameter in group]}
        for options, group in pairs
    ]
    state = fitted(
        original, {id(form): names[key] for key, form in shaped.items()}, saved, listed, notes
    )
    forms = list(shaped.values())
    for number, values in state["state"].items():
        for key, value in values.items():
            if (
                key != "step"
                and value is not None
                and not (torch.is_tensor(value) and value.shape == forms[number].shape)
            ):
                raise Unfit(
                    [f"{key} does not have one value per element, so ZeRO cannot partition it"]
                )
    return state


@torch.no_grad()
def put_optimizer(engine: DeepSpeedView, state: Mapping[str, Any]) -> None:
    """Load the result of `fitted_to_engine`."""
    optimizer = engine.optimizer
    assert optimizer is not None
    for group, options in zip(optimizer.param_groups, state["param_groups"], strict=True):
        group.update(options | {"params": group["params"]})
    numbers = {
        id(parameter): number
        for number, parameter in enumerate(p for group in _members(engine) for p in group)
    }
    for partition in engine.partitions:
        moments: dict[str, Any] = {}
        for segment in partition.segments:
            for key, value in state["state"].get(numbers[id(segment.parameter)], {}).items():
                if key == "step":
                    moments[key] = _step(optimizer, partition, value)
                elif value is not None:
                    if key != MASTER and key not in moments:
                        moments[key] = torch.zeros_like(partition.master, requires_grad=False)
                    segment.of(moments.get(key, partition.master)).copy_(
                        _elements(value, segment.box)
                    )
        if moments:
            optimizer.state[partition.master] = moments


def common_extras(
    saved: dict[Any, Any], live: dict[Any, Any]
) -> tuple[dict[Any, Any], dict[Any, Any]]:
    """Return the saved and the live extras, without the engine counters that only one has.

    `live` itself is returned if nothing is left out of it.
    """
    one_sided = {
        key for key in saved.keys() ^ live.keys() if str(key).partition(" ")[0] == EXTRAS_KEY
    }
    kept = (
        {key: value for key, value in live.items() if key not in one_sided}
        if one_sided & live.keys()
        else live
    )
    return {key: value for key, value in saved.items() if key not in one_sided}, kept


def _members(engine: DeepSpeedView) -> list[list[torch.Tensor]]:
    assert engine.optimizer is not None
    groups: list[list[torch.Tensor]] = [[] for _ in engine.optimizer.param_groups]
    for partition in engine.partitions:
        groups[partition.group] += [segment.parameter for segment in partition.segments]
    return groups


def _step(optimizer: torch.optim.Optimizer, partition: Partition, value: Any) -> Any:
    """Convert a step count: torch's optimizers keep a tensor, and DeepSpeed's an integer."""
    if not type(optimizer).__module__.startswith("torch."):
        return int(value)
    group = optimizer.param_groups[partition.group]
    device = partition.master.device if group.get("fused") or group.get("capturable") else "cpu"
    return torch.tensor(float(value), dtype=torch.float32, device=device)


def _elements(value: torch.Tensor, box: Box) -> torch.Tensor:
    """Return a range of the flattened value."""
    if not box.volume:
        return torch.empty(0, dtype=value.dtype, device="cpu")
    (start,), (end,), row = box.offsets, box.ends, math.prod(value.shape[1:])
    rows = (slice(start // row, -(-end // row)), *(slice(None) for _ in value.shape[1:]))
    return value[rows[: value.dim()]].reshape(-1)[start % row : start % row + box.volume]
