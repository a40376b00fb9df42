"""Find each rank's data-parallel position in a sharded model, which decides the units that it gets.

Tensor-parallel ranks compute the same units; data-parallel ranks divide them.

    8 ranks, tensor parallelism of 2:  (0 1) (2 3) (4 5) (6 7)    data ranks 0 1 2 3

`Run` requires a mesh of all ranks in order, with the tensor-parallel dimension innermost, as in
torch's examples.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from unbroken.core.errors import Refused
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange


@dataclass(frozen=True)
class Roles:
    """Data-parallel `rank` and `world_size`.

    Each data rank consists of `degree` tensor-parallel ranks. The one that `is_first` reports their
    units.
    """

    rank: int = 0
    world_size: int = 1
    degree: int = 1
    is_first: bool = True

    def members(self, of: int) -> list[int]:
        """Return the ranks of the data-parallel group of rank `of`, in unit order."""
        return list(range(of % self.degree, self.world_size * self.degree, self.degree))


def roles_of(state: TrainingState, exchange: Exchange) -> Roles:
    """Derive the ranks' roles from the parameters' meshes.

    Without any, all ranks are data parallel. Raises Refused for another mesh order.
    """
    rank, world_size = exchange.rank, exchange.world_size
    # The group is smaller than the job while ranks are absent under the async or shadow policy.
    # Those policies refuse tensor parallelism.
    is_shrunk = dist.is_initialized() and world_size < dist.get_world_size()
    if not state.is_sharded or is_shrunk:
        return Roles(rank, world_size)
    owned = {
        id(p): module
        for _, module in sharded.named_fsdp_modules(state.parts.models)
        for p in module.parameters()
    }
    degree = 1
    found = {name: p for name, p in state.parameters().items() if sharded.is_distributed(p)}
    for name, parameter in found.items():
        own = (
            _degree(owned[id(parameter)], world_size, name)
            if id(parameter) in owned
            else _size(parameter)
        )
        if degree not in (1, own) and own != 1:
            raise Refused(
                f"{name}: its tensor-parallel degree is {own}, but another parameter's is "
                f"{degree}: {_REMEDY}"
            )
        degree = max(degree, own)
    if world_size % degree:
        raise Refused(
            f"the tensor-parallel degree {degree} does not divide the {world_size} ranks: {_REMEDY}"
        )
    made = Roles(rank // degree, world_size // degree, degree, rank % degree == 0)
    for name, parameter in found.items():
        ranks = (
            _ranks(sharded.data_mesh(owned[id(parameter)]))
            if id(parameter) in owned
            else _ranks(parameter.device_mesh)  # type: ignore[attr-defined]
        )
        if ranks != (
            made.members(rank)
            if id(parameter) in owned
            else list(range(rank - rank % degree, rank - rank % degree + degree))
        ):
            raise Refused(
                f"{name} lies on the mesh of ranks {ranks}, seen from rank {rank} of "
                f"{world_size}: {_REMEDY}"
            )
    return made


_REMEDY = (
    "Run takes meshes of all ranks in order, such as init_device_mesh(device, (dp, tp)) with the "
    "tensor-parallel dimension last, and fully_shard() over all of the others"
)


def _ranks(mesh: Any) -> list[int]:
    ranks: list[int] = mesh.mesh.flatten().tolist()
    return ranks


def _size(parameter: Any) -> int:
    return int(parameter.device_mesh.size())


def _degree(module: Any, world_size: int, name: str) -> int:
    size = int(sharded.data_mesh(module).size())
    if world_size % size:
        raise Refused(f"{name} is sharded over {size} of {world_size} ranks: {_REMEDY}")
    return world_size // size
