"""Write the stored state of a Megatron-LM job as one of its `torch_dist` checkpoints, or join its
blocks for other formats.

The optimizer's state gets the shapes of the weights, which Megatron calls "fully reshardable". Any
parallel layout can load that.
"""

from __future__ import annotations

import io
import itertools
import os
from argparse import Namespace
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any, NamedTuple

import msgspec
import torch
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    MetadataIndex,
    TensorProperties,
)
from torch.distributed.checkpoint.planner import SavePlan, TensorWriteData, WriteItem, WriteItemType

from unbroken.core.errors import Damaged
from unbroken.core.host.os import sync_directory
from unbroken.core.journal.records import StoredPiece
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import pointers, tensors
from unbroken.state.engine import MASTER
from unbroken.state.megatron import masters, records
from unbroken.state.megatron.blocks import COPY, Grid
from unbroken.state.megatron.engine import EXTRAS_KEY, scaler_state
from unbroken.state.megatron.views import STATE, WEIGHTS, pointer_of
from unbroken.state.rebuild import Pieces, rebuild

NO_RANK_STATE = "random states and FP8 scales are left out, so dropout continues with other masks"
OWN_KEYS = (
    "the tensors have the keys and shapes of Megatron's checkpoints, with all layers in one. For "
    "Megatron, use the format 'megatron'"
)


class Chunk(NamedTuple):
    """One stored block, and its place in the tensor that is exported as `key`."""

    key: str
    grid: Grid
    offsets: tuple[int, ...]
    pointer: str


def is_of_megatron(pieces: Pieces) -> bool:
    """Return True for the state of an attached Megatron-LM job."""
    return records.PARALLEL in pieces


def is_record(stored: StoredPiece) -> bool:
    """Return True for the recorded pieces that an export needs besides the state."""
    return stored.piece.pointer.startswith(f"{records.TOP}/")


def whole_state(pieces: Pieces) -> dict[str, Any]:
    """Return whole tensors under the keys of Megatron's checkpoints, and the counters."""
    parts: dict[str, dict[str, torch.Tensor]] = {"model": {}, "optimizer": {}}
    for chunk in _chunks(pieces, "param"):
        part = parts["optimizer" if chunk.key.startswith("optimizer.") else "model"]
        block = _read(pieces, chunk)
        if chunk.key not in part:
            part[chunk.key] = block.new_empty(chunk.grid.shape)
        part[chunk.key][
            tuple(slice(at, at + size) for at, size in zip(chunk.offsets, block.shape, strict=True))
        ] = block
    return {**parts, "extras": rebuild(pieces, "/extras")}


def write_checkpoint(pieces: Pieces, folder: str) -> list[str]:
    """Fill a new folder for Megatron's `--load`, and return the names in it.

    Reads one block at a time.
    """
    launch = _decode(pieces, records.LAUNCH, records.Launch)
    saved = rebuild(pieces, f"/extras/{EXTRAS_KEY}")
    iteration = saved["progress"]["iteration"]
    name = f"iter_{iteration:07d}"
    inner = os.path.join(folder, name)
    os.mkdir(inner)

    # Each of Megatron's optimizers stores the master weights under a different name. The float32
    # optimizer has no master weights.
    master_name = {masters.DISTRIBUTED: "param", masters.MIXED: "fp32_param"}.get(
        launch.wrappers[0].kind, ""
    )
    planner = _Planner(pieces, list(_chunks(pieces, master_name)), list(_object_names(pieces)))
    _save(planner, FileSystemWriter(inner))
    _write(os.path.join(inner, "common.pt"), _serialised(_common_state(launch, saved)).getvalue())
    formats = {
        "sharded_backend": "torch_dist",
        "sharded_backend_version": 1,
        "common_backend": "torch",
        "common_backend_version": 1,
    }
    _write(os.path.join(inner, "metadata.json"), msgspec.json.encode(formats))
    _write(os.path.join(folder, records.TRACKER_FILE), str(iteration).encode())
    sync_directory(inner)
    return [name, records.TRACKER_FILE]


def _chunks(pieces: Pieces, master_name: str) -> Iterator[Chunk]:
    """Yield the blocks of each tensor's main copy, of its moments and of its master weights.

    `master_name` is the masters' name in the export, or "" to leave them out. Under "param", a
    weight that has no master is written in its place.
    """
    for key, grid in _below(pieces, records.GRIDS, Grid).items():
        if COPY in key:
            continue
        for position in itertools.product(*map(range, grid.counts)):
            name = grid.name(key, position)
            weights = pointer_of(WEIGHTS, name)
            state = pointer_of(STATE, name)
            sources = {key: weights}
            if state in pieces:
                sources |= {
                    f"optimizer.state.{moment}.{key}": f"{state}/{moment}"
                    for moment in masters.MOMENTS
                }
                has_master = f"{state}/{MASTER}" in pieces
                if master_name == "param" or (master_name and has_master):
                    sources[f"optimizer.state.{master_name}.{key}"] = (
                        f"{state}/{MASTER}" if has_master else weights
                    )
            offsets = tuple(
                number * size for number, size in zip(position, grid.block, strict=True)
            )
            yield from (
                Chunk(exported, grid, offsets, pointer) for exported, pointer in sources.items()
            )


def _object_names(pieces: Pieces) -> Iterator[str]:
    """Yield the name of each ShardedObject.

    Megatron refuses a checkpoint that lacks one, and skips one that is None.
    """
    for key, shape in _below(pieces, records.OBJECTS, tuple[int, ...]).items():
        for offsets in itertools.product(*map(range, shape)):
            yield f"{key}/shard_{'.'.join(map(str, offsets))}_{'.'.join(map(str, shape))}"


def _common_state(launch: records.Launch, saved: Mapping[str, Any]) -> dict[str, Any]:
    progress = saved["progress"]
    optimizers = [_optimizer_state(wrapper, saved) for wrapper in launch.wrappers]
    layout: dict[str, Any] = {"singleton_local_shards": False, "chained_optim_avoid_prefix": True}
    if launch.wrappers[0].kind == masters.DISTRIBUTED:
        layout |= {
            "distrib_optim_sharding_type": "fully_reshardable",
            "distrib_optim_fully_reshardable_mem_efficient": False,
        }
    return {
        "args": Namespace(
            **launch.args
            | progress
            | {"no_save_rng": True, "no_save_optim": False, "ckpt_format": "torch_dist"}
        ),
        "checkpoint_version": 3.0,
        "iteration": progress["iteration"],
        records.FLOPS: progress[records.FLOPS],
        "optimizer": optimizers[0] if len(optimizers) == 1 else dict(enumerate(optimizers)),
        "opt_param_scheduler": launch.schedule | {"num_steps": saved["scheduled"]},
        "content_metadata": layout,
    }


def _optimizer_state(wrapper: records.Wrapper, saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return what is not sharded in the state dict of one of Megatron's optimizers."""
    is_distributed = wrapper.kind == masters.DISTRIBUTED
    inner: dict[str, Any] = {"param_groups": [dict(group) for group in wrapper.groups]}
    if wrapper.counts_per_parameter and not is_distributed:
        inner["state"] = {"common_step": torch.tensor(float(saved["updates"]))}
    else:
        for group in inner["param_groups"]:
            group["step"] = saved["updates"]
    if wrapper.kind == masters.FULL:
        return inner
    state: dict[str, Any] = {"optimizer": inner}
    for scaler in saved["scalers"]:
        state["grad_scaler"] = scaler_state(scaler)
    if is_distributed:
        state["param_state_sharding_type"] = "fully_reshardable"
    return state


class _Planner(DefaultSavePlanner):
    """Writes each block as a chunk of its tensor, and reads it only then."""

    def __init__(self, pieces: Pieces, chunks: list[Chunk], objects: list[str]) -> None:
        super().__init__(flatten_state_dict=False, flatten_sharded_tensors=False)
        self._pieces = pieces
        self._chunks = {(chunk.key, chunk.offsets): chunk for chunk in chunks}
        self._objects = objects

    def create_local_plan(self) -> SavePlan:
        dtypes: dict[str, torch.dtype] = {}
        items = [WriteItem(MetadataIndex(name), WriteItemType.BYTE_IO) for name in self._objects]
        for chunk in self._chunks.values():
            if chunk.key not in dtypes:
                dtypes[chunk.key] = _read(self._pieces, chunk).dtype
            place = ChunkStorageMetadata(torch.Size(chunk.offsets), torch.Size(chunk.grid.block))
            described = TensorWriteData(
                place, TensorProperties(dtypes[chunk.key]), torch.Size(chunk.grid.shape)
            )
            items.append(
                WriteItem(
                    MetadataIndex(chunk.key, chunk.offsets),
                    WriteItemType.SHARD,
                    tensor_data=described,
                )
            )
        return SavePlan(items)

    def resolve_data(self, write_item: WriteItem) -> torch.Tensor | io.BytesIO:
        if write_item.type is WriteItemType.BYTE_IO:
            return _serialised([None])
        return _read(
            self._pieces, self._chunks[write_item.index.fqn, tuple(write_item.index.offset or ())]
        )


def _save(planner: _Planner, writer: FileSystemWriter) -> None:
    """Do what `dcp.save` does for one rank.

    That function would hide a `Damaged` inside its own kind of error.
    """
    planner.set_up_planner({}, is_coordinator=True)
    writer.set_up_storage_writer(True)
    plans, metadata = planner.create_global_plan(
        [writer.prepare_local_plan(planner.create_local_plan())]
    )
    (plan,) = writer.prepare_global_plan(plans)
    written = writer.write_data(plan, planner).wait()
    # Early versions of Python 3.11 pickle an enum member through `getattr`, which Megatron refuses.
    with Patch(
        declared.EXPORTED_ENUMS,
        Enum,
        __reduce_ex__=lambda member, _: (type(member), (member.value,)),
    ):
        writer.finish(metadata, [written])


def _read(pieces: Pieces, chunk: Chunk) -> torch.Tensor:
    if chunk.pointer not in pieces:
        raise Damaged(chunk.pointer, "is missing")
    piece, data = pieces[chunk.pointer]
    return tensors.read(piece.dtype, piece.shape, memoryview(data).cast("B")).view(chunk.grid.block)


def _below(pieces: Pieces, top: str, kind: Any) -> dict[str, Any]:
    found = (pointer for pointer in pieces if pointer.startswith(f"{top}/"))
    return {
        pointers.key(pointer.removeprefix(f"{top}/")): _decode(pieces, pointer, kind)
        for pointer in sorted(found)
    }


def _decode(pieces: Pieces, pointer: str, kind: Any) -> Any:
    try:
        return msgspec.json.decode(bytes(pieces[pointer][1]), type=kind)
    except (KeyError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(pointer, f"is missing or not valid: {error}") from error


def _serialised(value: Any) -> io.BytesIO:
    data = io.BytesIO()
    torch.save(value, data)  # noqa: TID251  the format is Megatron's, and nothing here reads it
    return data


def _write(path: str, data: bytes) -> None:
    with open(path, "xb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
