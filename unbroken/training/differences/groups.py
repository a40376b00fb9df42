"""Sort a rank's pieces into the groups that `Differences` compares between ranks.

A group is a weight, one weight's optimizer state, a large tensor, or the small pieces of one object
such as an entry of `extras`. If one piece differs, each rank saves its whole group. Only *logical*
pieces are sorted: those that are normally stored once for all ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import lru_cache
from typing import Any, Literal, NamedTuple

import torch
from msgspec import UNSET
from torch.nn.parallel import DistributedDataParallel

from unbroken.snapshot.slots import LARGE_BYTES
from unbroken.state import sharded, wrappers
from unbroken.state.flatten import Item
from unbroken.state.training_state import TrainingState

Content = Literal["weights", "optimizer", "other"]

_ALWAYS_EQUAL = ("data", "counters", "options", "anomalies")
_CHANGED_BY_SCRIPTS = (
    "/extras",
    "/held",
    "/model/buffers",
    "/model/modes",
    "/model/extra_state",
    "/model/custom_state",
)
_EXTRAS_WITH_ENTRIES = ("own", "callbacks")


class Member(NamedTuple):
    """A piece that may turn out to differ between ranks.

    Attributes:
        group: The pointer of its group.
        is_replicated: A wrapper, a mesh or `Run` keeps it equal, so that a difference in its values
            is a fault.
        is_minor: It is small, and scripts change it between two steps.
        mesh: The ranks that hold one copy together if it is a shard, else empty.
    """

    group: str
    content: Content
    is_replicated: bool
    is_minor: bool
    mesh: tuple[int, ...]


def reduced_by(
    ddp_wrappers: Iterable[DistributedDataParallel], num_ranks: int
) -> list[torch.Tensor]:
    """Return the parameters that these wrappers keep equal on `num_ranks` ranks."""
    found: list[torch.Tensor] = []
    for ddp in ddp_wrappers:
        is_local_sgd = any(
            "localSGD" in getattr(hook, "__name__", "") for hook, _ in ddp._comm_hooks
        )
        if ddp.process_group.size() == num_ranks and not is_local_sgd:
            found += [
                parameter
                for name, parameter in ddp.module.named_parameters()
                if name not in ddp.parameters_to_ignore
            ]
    return found


Classifier = Callable[[Sequence[Item]], dict[str, Member]]


def classifier_of(
    state: TrainingState, reduced: Sequence[torch.Tensor] | None, num_ranks: int
) -> Classifier:
    """Return a function that describes the logical pieces that could be saved per rank, by pointer.

    The returned function does not read the models.

    Args:
        state: This rank's live objects.
        reduced: The parameters whose gradients all ranks reduce. None stands for all parameters and
            buffers, as under `Run`.
        num_ranks: The number of ranks that hold this model, or this stage of a pipeline.
    """
    parameters = [*state.parameters().values(), *state.outside_models.values()]
    equal = (
        parameters if reduced is None else [*reduced, *_kept_equal(state, parameters, num_ranks)]
    )
    equal_ids = {
        id(tensor)
        for parameter in equal
        for tensor in (parameter, *wrappers.leaves(sharded.local(parameter)).values())
    }
    is_all_equal = all(
        id(parameter) in equal_ids for parameter in parameters if parameter.requires_grad
    )
    owners, stages = state.optimizer_owners(), state.parts.stages

    def members_of(items: Sequence[Item]) -> dict[str, Member]:
        found = {}
        for item in items:
            piece = item.piece
            local = piece.pointer if stages is None else stages.local_pointer(piece.pointer)
            mesh = () if piece.offsets is UNSET or item.mesh is None else _ranks_of(item.mesh)
            # A tensor that is sharded over all ranks has no second copy to compare with.
            tiles_all_ranks = piece.offsets is not UNSET and len(mesh) in (0, num_ranks)
            if (
                piece.scope != "logical"
                or item.is_partial
                or tiles_all_ranks
                or local.split("/")[1] in _ALWAYS_EQUAL
            ):
                continue
            # `Run` merges the buffers of all ranks in each step.
            if reduced is None and piece.kind in ("buffer", "nan_buffer"):
                continue
            group, content, is_replicated = _classify(
                item, local, owners, equal_ids, is_all_equal=is_all_equal
            )
            is_minor = (
                not mesh and item.nbytes < LARGE_BYTES and local.startswith(_CHANGED_BY_SCRIPTS)
            )
            found[piece.pointer] = Member(
                piece.pointer.removesuffix(local) + group, content, is_replicated, is_minor, mesh
            )
        return found

    return members_of


def _kept_equal(
    state: TrainingState, parameters: Sequence[Any], num_ranks: int
) -> Sequence[torch.Tensor]:
    """Return the parameters whose gradients FSDP, a mesh or DeepSpeed reduces over all ranks."""
    if sharded.fsdp1_handles(state.parts.models):
        return parameters
    if state.parts.engines:
        # DeepSpeed marks its experts in this way.
        return [p for p in parameters if getattr(p, "allreduce", True)]
    return [
        p
        for p in parameters
        if sharded.is_distributed(p) and len(_ranks_of(p.device_mesh)) == num_ranks
    ]


def _classify(
    item: Item,
    pointer: str,
    owners: Mapping[str, torch.Tensor],
    equal_ids: Set[int],
    *,
    is_all_equal: bool,
) -> tuple[str, Content, bool]:
    """Return a piece's group and content, and whether it is known to be replicated.

    Args:
        pointer: The piece's pointer without the prefix of its pipeline stage.
        owners: The parameter that each entry of optimizer state belongs to, by the entry's pointer.
        equal_ids: The ids of the tensors that a wrapper, a mesh or `Run` keeps equal.
        is_all_equal: All trained parameters are among those.
    """
    piece = item.piece
    if piece.kind in ("parameter", "frozen"):
        return pointer, "weights", id(item.tied[0] if item.tied else item.data) in equal_ids
    if pointer.startswith(("/optimizer/state", "/optimizer/other")):
        owner = pointer
        while owner and owner not in owners:
            owner = owner.rpartition("/")[0]
        is_replicated = is_all_equal or (bool(owner) and id(owners[owner]) in equal_ids)
        if owner or piece.kind != "container":
            return owner or pointer, "optimizer", is_replicated
        return pointer, "other", False
    if piece.offsets is not UNSET or (
        isinstance(item.data, torch.Tensor) and item.nbytes >= LARGE_BYTES
    ):
        return pointer, "other", False
    return _object_of(pointer), "other", False


def _object_of(pointer: str) -> str:
    """Return the pointer of the object that a small piece belongs to.

    For "/extras/ema/decay", that is "/extras/ema". The object may gain and lose pieces without
    becoming another group.
    """
    tokens = pointer.split("/")
    if tokens[1] == "extras":
        return "/".join(tokens[: 4 if tokens[2:3] and tokens[2] in _EXTRAS_WITH_ENTRIES else 3])
    return "/".join(tokens[: 3 if tokens[1] in ("model", "optimizer", "held") else 2])


@lru_cache(maxsize=64)
def _ranks_of(mesh: Any) -> tuple[int, ...]:
    return tuple(mesh.mesh.flatten().tolist())
