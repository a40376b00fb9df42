"""Capture and restore the masters and moments of a DeepSpeed engine in place, by parameter name.

A *master* is a flat copy of several weights, usually in float32, that the optimizer updates. Its
*moments* are the optimizer's tensors for it, such as Adam's `exp_avg`. A *segment* is one
parameter's range of a master. Storing segments makes the state independent of the world size.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from unbroken.core.errors import LayoutMismatch
from unbroken.state import pointers, tensors
from unbroken.state.deepspeed.partitions import Partition, Partitioning
from unbroken.state.engine import MASTER
from unbroken.state.optimizer_state import OptimizerState, members
from unbroken.state.rebuild import Builder, Pieces, rebuild


class PartitionedOptimizerState(OptimizerState):
    """The view of a DeepSpeed optimizer that updates flat master tensors (see `partitions`).

    Every rank lists every parameter, with an empty range if it holds none of it.

    Moments that are not element-wise, such as the block scales of an 8-bit optimizer, cannot be
    attributed to parameters. Each rank then saves all its moments as per-rank pieces, and the run
    must keep its world size.
    """

    def __init__(
        self, key: str, engine: Partitioning, parameters: Mapping[str, torch.Tensor]
    ) -> None:
        super().__init__(key, engine.optimizer, parameters)
        self._engine = engine

    def order(self, path: str = "") -> list[list[str]]:
        found: list[list[str]] = [[] for _ in self._optimizer.param_groups]
        for partition in self._engine.partitions:
            if any(id(segment.parameter) not in self._names for segment in partition.segments):
                raise ValueError(
                    "DeepSpeed's optimizer holds a parameter that is not in the engine's model: "
                    "pass its module as model= too"
                )
            found[partition.group] += [
                self._names[id(segment.parameter)] for segment in partition.segments
            ]
        return found

    def state(self, path: str = "") -> dict[str, Any]:
        found, is_elementwise = {}, self._is_elementwise()
        for partition in self._engine.partitions:
            moments = self._optimizer.state.get(partition.master, {}) if is_elementwise else {}
            flats = {MASTER: partition.master} | {
                key: value for key, value in moments.items() if _is_moment(key, value)
            }
            for segment in partition.segments:
                # A shared `step` would be stored as an alias, and which parameters share one
                # depends on the world size.
                scalars = {
                    key: value.clone() if torch.is_tensor(value) else value
                    for key, value in moments.items()
                    if key not in flats
                }
                found[self._names[id(segment.parameter)]] = {
                    key: segment.of(flat) for key, flat in flats.items()
                } | scalars
        return dict(sorted(found.items()))

    def other(self) -> dict[str, Any]:
        """Return the settings that a restart must keep, which `check` compares."""
        if self._is_elementwise():
            return {"deepspeed": self._layout()}
        return {"deepspeed": self._layout() | {"ranks": dist.get_world_size()}, "per_rank": True}

    def rank_state(self) -> dict[str, Any]:
        """Return the moments that only this rank can load.

        There are none for element-wise optimizers such as Adam.
        """
        if self._is_elementwise():
            return {}
        numbers = {
            id(partition.master): number for number, partition in enumerate(self._engine.partitions)
        }
        return {
            path: {numbers.get(id(key), key): values for key, values in optimizer.state.items()}
            for path, optimizer in self._all().items()
        }

    def misfit(self, pieces: Pieces) -> str:
        return ""  # `check` has compared the world size

    def owners(self) -> dict[str, torch.Tensor]:
        templates = self._engine.templates
        return {
            self._state_pointer(parameter): templates[id(parameter)]
            for parameter in self._parameters.values()
            if id(parameter) in templates
        }

    def strides(self) -> dict[str, tuple[int, ...]]:
        return {}

    def check(self, pieces: Pieces) -> None:
        """Raise LayoutMismatch if the checkpoint was saved with a configuration that this engine
        cannot load.
        """
        pointer = self._pointer("", "deepspeed")
        stored = (
            rebuild(pieces, pointer)
            if pointer in pieces
            else {"parameters": "without DeepSpeed's master weights"}
        )
        for name, now in (self._layout() | {"ranks": dist.get_world_size()}).items():
            if stored.get(name, now) == now:
                continue
            reason = ", and its optimizer's state cannot be resharded" if name == "ranks" else ""
            raise LayoutMismatch(
                f"the run was saved with {name} {stored[name]}{reason}, but now has {now}. "
                "Restore that setting, or continue in a new directory with start_from=",
                mismatched=(f"{pointer}/{name}",),
            )

    def restore(self, pieces: Pieces, order: list[list[str]]) -> None:
        """Load the masters and moments into the engine's existing tensors.

        Those tensors may be pinned, and there may be no room for a second copy.
        """
        self.restore_options(pieces)
        builder = Builder(pieces)
        restored = [
            self._restore_partition(builder, partition) for partition in self._engine.partitions
        ]
        if self._rank_pointer in pieces:
            self._restore_own(builder)
            return
        for optimizer in self._all().values():
            optimizer.state.clear()
        for partition, moments in zip(self._engine.partitions, restored, strict=True):
            if moments:
                self._optimizer.state[partition.master] = moments

    def _restore_partition(self, builder: Builder, partition: Partition) -> dict[str, Any]:
        """Fill the master, and return its moments."""
        master, first = partition.master, self._state_pointer(partition.segments[0].parameter)
        live, moments = self._optimizer.state.get(master, {}), {}
        for key in builder.keys(first):
            token = pointers.token(key)
            piece = builder.node(f"{first}/{token}")[0]
            if key == "step" or piece.dtype not in tensors.DTYPES:
                moments[key] = self._placed(partition, key, builder.build(f"{first}/{token}"))
                continue
            flat = master if key == MASTER else live.get(key)
            if flat is None or (flat.shape, flat.dtype) != (
                master.shape,
                tensors.DTYPES[piece.dtype],
            ):
                flat = partition.new_moment(tensors.DTYPES[piece.dtype])
            for segment in partition.segments:
                _, stored, data = builder.target(
                    f"{self._state_pointer(segment.parameter)}/{token}"
                )
                tensors.fill(segment.of(flat), stored.dtype, stored.shape, data)
            if key != MASTER:
                moments[key] = flat
        return moments

    def _restore_own(self, builder: Builder) -> None:
        """Load what `rank_state` has returned. An integer key is a partition's number."""
        for path, optimizer in self._all().items():
            top, found = f"{self._rank_pointer}/{pointers.token(path)}", {}
            for key in builder.keys(top):
                values = builder.build(f"{top}/{pointers.token(key)}")
                if not isinstance(key, int):
                    found[key] = values
                    continue
                partition = self._engine.partitions[key]
                live = optimizer.state.get(partition.master, {})
                found[partition.master] = {
                    name: _into(live.get(name), self._placed(partition, name, one))
                    for name, one in values.items()
                }
            optimizer.state.clear()
            optimizer.state.update(found)

    def _placed(self, partition: Partition, key: str, value: Any) -> Any:
        """Move a tensor to where torch keeps it."""
        group = self._optimizer.param_groups[partition.group]
        stays_on_host = key == "step" and not (group.get("fused") or group.get("capturable"))
        return (
            value.to(partition.master.device)
            if torch.is_tensor(value) and not stays_on_host
            else value
        )

    def _layout(self) -> dict[str, Any]:
        return {
            "parameters": "partitioned (ZeRO 3)"
            if self._engine.stage == 3
            else "replicated (ZeRO 0 to 2)",
            "master weights": tensors.name_of(self._engine.partitions[0].master.dtype),
        }

    def _all(self) -> dict[str, Optimizer]:
        """Return the optimizer under "", and the others that have state of their own."""
        found = members(self._optimizer)
        if self._engine.backup_optimizer is not None:
            found["backup"] = self._engine.backup_optimizer
        return {
            path: one
            for path, one in found.items()
            if not path or one.state is not self._optimizer.state
        }

    def _is_elementwise(self) -> bool:
        """Return True if all state is a step count or has one value per element of a master.

        All ranks get the same answer.
        """
        if any(one.state for path, one in self._all().items() if path):
            return False
        # The size of Muon's momentum differs between ranks.
        if any(group.get("use_muon") for group in self._optimizer.param_groups):
            return False
        masters = {id(partition.master) for partition in self._engine.partitions}
        return all(
            id(master) in masters
            and all(_is_like(master, key, value) for key, value in moments.items())
            for master, moments in self._optimizer.state.items()
        )

    def _state_pointer(self, parameter: torch.Tensor) -> str:
        return f"{self._pointer('', 'state')}/{pointers.token(self._names[id(parameter)])}"


def _is_moment(key: str, value: Any) -> bool:
    return key != "step" and torch.is_tensor(value)


def _is_like(master: torch.Tensor, key: str, value: Any) -> bool:
    if key == "step" or value is None:
        return True
    return (
        key != MASTER
        and tensors.is_plain(value)
        and value.shape == master.shape
        and value.is_contiguous()
    )


def _into(live: Any, value: Any) -> Any:
    """Keep a live tensor if it fits, because DeepSpeed may hold a second reference to it."""
    if (
        torch.is_tensor(live)
        and torch.is_tensor(value)
        and (live.shape, live.dtype) == (value.shape, value.dtype)
    ):
        live.detach().copy_(value)
        return live
    return value
