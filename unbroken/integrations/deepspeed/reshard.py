"""Reshard ZeRO optimizer state, when `load_checkpoint` runs with another world size.

For example, 10 elements were saved by 2 ranks, 5 each, and are loaded by 4 ranks, 3 each. The new
rank 1 needs elements 3 to 5, so it reads the files of the old ranks 0 and 1: its *holders*.

ZeRO splits each stretch of elements (a parameter group at stages 1 and 2, a parameter at stage 3)
evenly across ranks, with zero padding. A rank's partitions of a group are concatenated into one
flat tensor. At stage 3, `sub_group_size` and the world size decide how many flat tensors there are.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from unbroken.core.errors import Refused


class Stretch(NamedTuple):
    """An element count, with the partition size before and after resharding."""

    size: int
    before: int
    after: int


Group = Sequence[Stretch]


def holders(group: Group, rank: int) -> set[int]:
    """Return the old ranks whose partitions overlap those of the new `rank`."""
    found: set[int] = set()
    for stretch in group:
        start, end = rank * stretch.after, min((rank + 1) * stretch.after, stretch.size)
        if start < end:
            found.update(range(start // stretch.before, (end - 1) // stretch.before + 1))
    return found


def cut(parts: Mapping[int, torch.Tensor], group: Group, rank: int) -> torch.Tensor:
    """Return the new `rank`'s flat tensor of a group. `parts` has those of its holders, by rank."""
    made = next(iter(parts.values())).new_zeros(sum(stretch.after for stretch in group))
    at_before = at_after = 0
    for stretch in group:
        start, end = rank * stretch.after, min((rank + 1) * stretch.after, stretch.size)
        for holder, part in parts.items():
            begin = holder * stretch.before
            low, high = max(start, begin), min(end, begin + stretch.before)
            if low < high:
                made[at_after + low - start : at_after + high - start] = part[
                    at_before + low - begin : at_before + high - begin
                ]
        at_before += stretch.before
        at_after += stretch.after
    return made


class Recut:
    """Reshards from `before` to `after` ranks for one live optimizer.

    Raises Refused if element order depends on the world size.
    """

    def __init__(self, optimizer: Any, module: Any, rank: int, before: int, after: int) -> None:
        self._rank = rank
        self._after = after
        self._frozen: dict[str, Group] = {}
        self._groups: list[list[Stretch]]
        self._lengths: list[list[int]]  # of the flat tensors of each group
        if hasattr(optimizer, "fp16_groups"):  # stage 3
            # `-(-a // b)` divides and rounds up.
            evenly = {
                param: Stretch(
                    param.ds_numel, -(-param.ds_numel // before), -(-param.ds_numel // after)
                )
                for param in module.parameters()
            }
            self._groups = [[] for _ in optimizer.optimizer.param_groups]
            self._lengths = [[] for _ in self._groups]
            for number, params in enumerate(optimizer.fp16_groups):
                of_group = optimizer.sub_group_to_group_id[number]
                stretches = [evenly[param] for param in params]
                self._groups[of_group] += stretches
                self._lengths[of_group].append(sum(stretch.after for stretch in stretches))
            self._frozen = {name: [evenly[param]] for name, param in module.named_parameters()}
            self._masters = "fp32_flat_groups"
            self._moments = "optimizer_state_dict"
        else:
            if getattr(optimizer, "round_robin_gradients", False) or getattr(
                optimizer, "parameter_alignment", False
            ):
                raise Refused(
                    "round_robin_gradients and parameter_alignment prevent resharding: load on "
                    f"{before} ranks, as saved"
                )
            groups = (
                optimizer.bf16_groups
                if hasattr(optimizer, "bf16_groups")
                else optimizer.bit16_groups
            )
            sizes = [sum(param.numel() for param in group) for group in groups]
            # DeepSpeed pads each partition to a multiple of this many elements.
            grain = optimizer.nccl_start_alignment_factor
            self._groups = [
                [Stretch(size, *(-(-size // (grain * num)) * grain for num in (before, after)))]
                for size in sizes
            ]
            self._lengths = [[stretch.after] for (stretch,) in self._groups]
            self._masters = "single_partition_of_fp32_groups"
            self._moments = "base_optimizer_state"
        found = set().union(
            *(holders(group, rank) for group in (*self._groups, *self._frozen.values()))
        )
        self.holders = sorted(found or {min(rank, before - 1)})

    def __call__(
        self, files: Mapping[int, tuple[Any, Any]]
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the contents of this rank's model and optimizer files, given its holders'."""
        model, optimizer = next(iter(files.values()))
        model = {**model, "dp_world_size": self._after}
        if self._frozen and model["frozen_param_fragments"]:
            model["frozen_param_fragments"] = {
                name: cut(
                    {
                        holder: one["frozen_param_fragments"][name]
                        for holder, (one, _) in files.items()
                    },
                    self._frozen[name],
                    self._rank,
                )
                for name in model["frozen_param_fragments"]
            }
        states = {holder: one["optimizer_state_dict"] for holder, (_, one) in files.items()}
        return model, {**optimizer, "optimizer_state_dict": self._state(states)}

    def _state(self, states: Mapping[int, Any]) -> dict[str, Any]:
        """Return this rank's master weights and moments, given its holders' optimizer states.

        The inner optimizer's parameters are the flat tensors. They are numbered across all groups,
        so `before` and `after` are a group's old and new numbers.
        """
        first = next(iter(states.values()))
        moments = first[self._moments]
        if not isinstance(moments, dict) or len(moments["param_groups"]) != len(self._groups):
            raise Refused(
                "an elastic_checkpoint, or one with other parameter groups, cannot be resharded: "
                "use the original world size"
            )
        state: dict[int, dict[str, Any]] = {}
        masters: list[torch.Tensor] = []
        options = []
        for number, saved in enumerate(moments["param_groups"]):
            before = saved["params"]
            after = range(len(masters), len(masters) + len(self._lengths[number]))
            masters += self._cut(
                number,
                {
                    holder: [one[self._masters][flat] for flat in before]
                    for holder, one in states.items()
                },
            )
            options.append({**saved, "params": list(after)})
            if not before:
                continue
            for name, value in moments["state"].get(before[0], {}).items():
                values: Sequence[Any] = [value] * len(after)
                if isinstance(value, torch.Tensor) and value.dim():
                    if sum(len(moments["state"][flat][name]) for flat in before) != sum(
                        stretch.before for stretch in self._groups[number]
                    ):
                        raise Refused(
                            f"{name} of parameter group {number} has the wrong length: the "
                            "checkpoint belongs to another model"
                        )
                    found = {holder: one[self._moments]["state"] for holder, one in states.items()}
                    values = self._cut(
                        number,
                        {
                            holder: [one[flat][name] for flat in before]
                            for holder, one in found.items()
                        },
                    )
                for flat, part in zip(after, values, strict=True):
                    state.setdefault(flat, {})[name] = part
        return {
            **first,
            self._masters: masters,
            self._moments: {**moments, "state": state, "param_groups": options},
        }

    def _cut(
        self, number: int, parts: Mapping[int, Sequence[torch.Tensor]]
    ) -> Sequence[torch.Tensor]:
        """Return this rank's flat tensors of parameter group `number`, given its holders'."""
        group, lengths = self._groups[number], self._lengths[number]
        if not lengths:
            return []
        whole = cut(
            {holder: torch.cat(tuple(flats)) for holder, flats in parts.items()}, group, self._rank
        )
        return torch.split(whole, lengths)
