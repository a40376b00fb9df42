"""Name the state of pipeline stages, so that the pieces of all ranks together form one checkpoint.

Each stage is a model with the key "stage0", "stage1" and so on. Its parameters and buffers keep
their usual pointers, such as /model/parameters/stage1/head.weight. All other state that may differ
between stages moves below /stages/LABEL, where the label lists the stages of the rank:
/stages/1/optimizer/state, or /stages/0+2/scheduler for an interleaved schedule.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.core.errors import LayoutMismatch
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.flatten import ALIAS, Item
from unbroken.state.rebuild import Pieces
from unbroken.state.rng import RngState

_TENSORS = ("/model/parameters", "/model/buffers")
_PER_STAGE = {
    "model",
    "optimizer",
    "scheduler",
    "scaler",
    "extras",
    "held",
    "naming",
    "layout",
    "caches",
    "rank_buffers",
    "per_rank",
}


@dataclass(frozen=True)
class Stages:
    """The stages of this rank, in a pipeline of `num_stages` stages on `num_ranks` ranks."""

    indices: tuple[int, ...]
    num_stages: int
    num_ranks: int

    @property
    def prefix(self) -> str:
        """The pointer below which this rank's stages keep their own state."""
        return f"/stages/{'+'.join(map(str, self.indices))}"

    def wants(self, pointer: str) -> bool:
        """Return False for a stored piece of another rank's stages."""
        tokens = pointer.split("/")
        top = "/".join(tokens[:3])
        if top in _TENSORS:
            return pointer == top or tokens[3] in _keys(self.indices)
        return top == self.prefix or not top.startswith("/stages/")

    def stored_pointer(self, pointer: str) -> str:
        """Return the pointer that a local piece has in the checkpoint."""
        return (
            self.prefix + pointer
            if pointer.split("/")[1] in _PER_STAGE and not pointer.startswith(_TENSORS)
            else pointer
        )

    def local_pointer(self, pointer: str) -> str:
        """Invert `stored_pointer`."""
        return (
            pointer.removeprefix(self.prefix) if pointer.startswith(f"{self.prefix}/") else pointer
        )

    def to_stored(self, items: Iterable[Item]) -> list[Item]:
        """Return local items as the checkpoint names them."""
        return [
            Item(*_renamed(item.piece, item.data, self.stored_pointer, range(self.num_stages)))
            for item in items
        ]

    def to_local(self, pieces: Pieces) -> dict[str, tuple[Piece, Buffer]]:
        """Return the stored pieces as a checkpoint of this rank's stages alone.

        Raises LayoutMismatch for another pipeline.
        """
        has_stages = _TENSORS[0] in pieces and bytes(pieces[_TENSORS[0]][1]) == msgspec.json.encode(
            _keys(range(self.num_stages))
        )
        if not has_stages or f"{self.prefix}/optimizer/groups" not in pieces:
            text = (
                f"this rank has the stages {list(self.indices)} of {self.num_stages}, but no rank "
                "of the checkpoint had. A pipeline must keep its stages and their grouping on "
                "ranks: restore the original ones, or use a new folder"
            )
            raise LayoutMismatch(text, mismatched=(text,))
        renamed = (
            _renamed(piece, data, self.local_pointer, self.indices)
            for piece, data in pieces.values()
            if self.wants(piece.pointer)
        )
        return {piece.pointer: (piece, data) for piece, data in renamed}


def unpack_stages(given: Mapping[str, Any]) -> tuple[dict[str, Any], Stages | None]:
    """Return the modules of `PipelineStage` objects by key, and their description.

    Ordinary models are returned unchanged, with None.
    """
    base = getattr(sys.modules.get("torch.distributed.pipelining.stage"), "_PipelineStageBase", ())
    stages: list[Any] = [value for value in given.values() if isinstance(value, base)]
    if not stages:
        return dict(given), None
    if len(stages) < len(given):
        raise TypeError(
            "model= mixes pipeline stages with other objects: pass only this rank's stages, and "
            "other modules in extras="
        )
    stages.sort(key=lambda stage: stage.stage_index)
    found = Stages(
        tuple(stage.stage_index for stage in stages), stages[0].num_stages, stages[0].group_size
    )
    return {
        key: stage.submod for key, stage in zip(_keys(found.indices), stages, strict=True)
    }, found


def undo_shape_inference(stage: Any, streams: RngState) -> None:
    """Undo the effects of the extra forward pass before a stage's first step.

    A resumed run has them in its checkpoint already.
    """

    def prepare(*args: Any, **kwargs: Any) -> Any:
        patch.undo()
        random_state = streams.read()
        buffers = {name: buffer.clone() for name, buffer in stage.submod.named_buffers()}
        result = stage._prepare_forward_infra(*args, **kwargs)
        streams.write(random_state)
        for name, buffer in stage.submod.named_buffers():
            if name in buffers and buffers[name].shape == buffer.shape:
                # Hidden from autograd, which still infers the shapes of the gradients.
                buffer.data.copy_(buffers[name])
        return result

    patch = Patch(declared.SHAPE_INFERENCE, stage, may_add=True, _prepare_forward_infra=prepare)


def _keys(indices: Iterable[int]) -> list[str]:
    return [f"stage{index}" for index in indices]


def _renamed(
    piece: Piece, data: Any, rename: Callable[[str], str], listed: Iterable[int]
) -> tuple[Piece, Any]:
    if piece.pointer in _TENSORS:
        data = msgspec.json.encode(_keys(listed))
    elif piece.dtype == ALIAS:
        data = rename(bytes(data).decode()).encode()
    return replace(piece, pointer=rename(piece.pointer)), data
