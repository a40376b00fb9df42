"""Read DeepSpeed ZeRO 0 to 3 checkpoints, converting the ranks' flat partitions to named weights
and optimizer state.

A folder holds tags (`global_step500/`) and `latest`, which names the newest. In a tag,
`*model_states.pt` has names and shapes, and `*optim_states.pt` each rank's part of the float32
master weights and moments. Up to ZeRO 2 that is a slice of one vector per parameter group; in ZeRO
3 it is a slice of every parameter. DeepSpeed's `zero_to_fp32.py` does the same for the weights.

Below, `told` is the content of rank 0's model file. A *deferred* tensor is read only when used.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from unbroken.checkpoint.importing.deferred import DeferredTensor, loaded
from unbroken.checkpoint.importing.files import member, read_bytes
from unbroken.checkpoint.importing.torch_file import read_torch_file
from unbroken.core.errors import Damaged, NoCheckpoint, Refused
from unbroken.core.tensors.boxes import Box, whole

_MODEL = re.compile(r"(?:zero_pp_rank_(\d{1,6})_)?mp_rank_(\d{1,4})_model_states\.pt")
_OPTIM = re.compile(r"(?:bf16_|fp16_)?zero_pp_rank_(\d{1,6})_mp_rank_(\d{1,4})_optim_states\.pt")
_LATEST = "latest"
# Early versions of Python 3.11 pickle an enum member by its name.
_STAGES = {"disabled": 0, "optimizer_states": 1, "gradients": 2, "weights": 3}

_ITS_OWN = frozenset({
    "module", "optimizer", "buffer_names", "param_shapes", "frozen_param_shapes",
    "frozen_param_fragments", "shared_params", "data_sampler", "random_ltd", "skipped_steps",
    "global_samples", "dp_world_size", "mp_world_size", "checkpoint_parallel_dimensions",
    "ds_config", "ds_version", "universal_checkpoint_info", "sparse_tensor_module_names",
    "global_steps",
})  # fmt: skip
"""The keys of a model file that DeepSpeed writes for itself. All others are passed on."""

Shapes = Mapping[str, Sequence[int]]


def is_of_deepspeed(names: Iterable[str]) -> bool:
    """Return True if these are the files of a DeepSpeed tag."""
    return any(map(_MODEL.fullmatch, names))


def tag_folder(folder: str, step: int | None = None) -> str | None:
    """Return the folder of the step's tag, or of the newest.

    Returns None if this is not a DeepSpeed folder.
    """
    names = os.listdir(folder)
    if is_of_deepspeed(names):
        return folder
    if _LATEST not in names or not os.path.isfile(os.path.join(folder, _LATEST)):
        return None
    newest = (
        read_bytes(member(folder, _LATEST, named_by=folder), 4096).decode(errors="replace").strip()
    )
    tag = newest if step is None else f"global_step{step}"
    place = member(folder, tag, named_by=os.path.join(folder, _LATEST))
    if not os.path.isdir(place):
        others = sorted(name for name in names if os.path.isdir(os.path.join(folder, name)))
        raise NoCheckpoint(
            f"{folder}: there is no {tag!r}; there are {', '.join(others[:20]) or 'none'}"
        )
    return place


def read_deepspeed(
    folder: str, *, lazy: bool = False
) -> tuple[dict[str, Any], int | None, list[str]]:
    """Return the state, step and notes of one tag.

    If it has master weights, all weights are float32. With `lazy`, tensors are deferred.

    Raises Refused for tensor or pipeline parallelism, and Damaged if a rank's file is missing.
    """
    models, parts = _files(folder)
    told = read_torch_file(models[0], pass_over=True)
    if not isinstance(told, dict) or not isinstance(told.get("module"), dict):
        raise Damaged(models[0], "has no weights under 'module'")
    notes: list[str] = []
    if parts:
        try:
            model, optimizer = _joined(models, told, parts, notes)
        except (KeyError, IndexError, TypeError, ValueError, AttributeError, RuntimeError) as error:
            raise Damaged(
                folder,
                f"is not a DeepSpeed checkpoint ({type(error).__name__}: {str(error)[:200]})",
            ) from error
    else:
        model, optimizer = told["module"], told.get("optimizer")
    state = {"model": model} | ({"optimizer": optimizer} if optimizer else {})
    state |= {
        name: value for name, value in told.items() if name not in _ITS_OWN and value is not None
    }
    step = told.get("global_steps")
    return (
        state if lazy else loaded(state),
        step if type(step) is int and step >= 0 else None,
        notes,
    )


def _files(folder: str) -> tuple[list[str], list[str]]:
    """Files of the model's and of the optimizer's state, each in the order of ranks."""
    names = os.listdir(folder)
    found = []
    for pattern in (_MODEL, _OPTIM):
        matches = [match for name in names if (match := pattern.fullmatch(name))]
        if any(int(match[2]) for match in matches) or any(
            name.startswith(("layer_", "expert_")) for name in names
        ):
            raise Refused(
                f"{folder}: its model is split by tensor, pipeline or expert parallelism; merge "
                "it first with DeepSpeed's ds_to_universal.py or the model's own script, and "
                "import that"
            )
        ranks = sorted((int(match[1] or 0), match[0]) for match in matches)
        if [rank for rank, _ in ranks] != list(range(len(ranks))):
            raise Damaged(
                folder,
                f"has files for the ranks {[rank for rank, _ in ranks][:20]}, so at least one is "
                "missing",
            )
        found.append([member(folder, name, named_by=folder) for _, name in ranks])
    return found[0], found[1]


@dataclass(frozen=True, kw_only=True)
class _Group:
    """A parameter group's members in order, and how to assemble its tensors from the ranks'
    partitions.

    `numbers` are the indices of its flat tensors in each rank's file. `paddings` are the elements
    after each parameter, up to ZeRO 2.
    """

    stage: int
    shapes: Shapes
    paddings: Sequence[int]
    numbers: Sequence[int]
    file: str

    def whole(self, ranks: Sequence[Any]) -> dict[str, torch.Tensor]:
        """Return the group's deferred tensors by name, given all ranks' flat tensors."""
        cuts = [[flats[number].reshape(-1) for number in self.numbers] for flats in ranks]
        # ZeRO 3 splits each parameter evenly, so each rank's vector has a slice of it. Up to
        # ZeRO 2, the ranks' partitions together form one vector.
        vectors = cuts if self.stage == 3 else [[flat for cut in cuts for flat in cut]]
        offset, out = 0, {}
        for (name, shape), padding in zip(self.shapes.items(), self.paddings, strict=True):
            size = -(-math.prod(shape) // len(vectors))
            out[name] = _tensor(
                [
                    part
                    for vector in vectors
                    for part in _cut(vector, offset, size, name, self.file)
                ],
                shape,
            )
            offset += size + (0 if self.stage == 3 else padding)
        return out


def _joined(
    models: list[str], told: dict[str, Any], files: list[str], notes: list[str]
) -> tuple[dict[str, Any], dict[str, Any] | None]:
    """Return the weights and the optimizer state, joined from all ranks' partitions."""
    ranks = [_partition(file) for file in files]
    stage, count = ranks[0]["zero_stage"], ranks[0]["partition_count"]
    stage = int(_STAGES.get(stage, stage))
    if max(count if isinstance(count, list) else [count]) != len(ranks):
        raise Damaged(
            os.path.dirname(files[0]),
            f"was written by {count} ranks, and has the optimizer files of {len(ranks)}",
        )
    shapes: list[Shapes] = told["param_shapes"]
    base_optimizers = [
        rank["optimizer_state_dict" if stage == 3 else "base_optimizer_state"] for rank in ranks
    ]
    saved_groups = (
        base_optimizers[0]["param_groups"] if isinstance(base_optimizers[0], dict) else []
    )
    numbers = (
        [group["params"] for group in saved_groups]
        if stage == 3
        else [[number] for number in range(len(shapes))]
    )
    # ZeRO 3 may list the shapes by sub-group. Merge them into the optimizer's groups.
    if stage == 3 and saved_groups and len(shapes) == sum(map(len, numbers)):
        shapes = [
            {name: shape for number in group for name, shape in shapes[number].items()}
            for group in numbers
        ]
    paddings = ranks[0].get("param_alignment_paddings") or [[0] * len(group) for group in shapes]
    groups = [
        _Group(stage=stage, shapes=shape, paddings=padding, numbers=number, file=files[0])
        for shape, padding, number in zip(shapes, paddings, numbers, strict=True)
    ]
    model: dict[str, Any] = dict(told["module"]) if stage < 3 else _untrained(models, told)
    for group in groups:
        model |= group.whole(
            [
                rank["fp32_flat_groups" if stage == 3 else "single_partition_of_fp32_groups"]
                for rank in ranks
            ]
        )
    model |= {name: model[other] for name, other in told["shared_params"].items() if other in model}
    model = {
        name: _as_float32(value) if value.is_floating_point() else value
        for name, value in model.items()
    }
    if not saved_groups:
        notes.append("its optimizer state has an unknown format, and is left out")
        return model, None
    return model, _optimizer(groups, saved_groups, [base["state"] for base in base_optimizers])


def _optimizer(
    groups: list[_Group], saved: list[dict[str, Any]], states: list[Any]
) -> dict[str, Any]:
    """Return the state in torch's layout: by parameter index, with each group's indices
    and names.
    """
    state: dict[int, dict[str, Any]] = {}
    param_groups = []
    for group, options in zip(groups, saved, strict=True):
        numbers = range(len(state), len(state) + len(group.shapes))
        state |= {number: {} for number in numbers}
        param_groups.append(options | {"params": list(numbers), "param_names": list(group.shapes)})
        if not group.numbers:
            continue
        for key, value in states[0].get(group.numbers[0], {}).items():
            is_flat = torch.is_tensor(value) and value.dim() > 0
            flats = [{n: rank[n][key] for n in group.numbers} for rank in states] if is_flat else []
            values = group.whole(flats) if is_flat else dict.fromkeys(group.shapes, value)
            for number, name in zip(numbers, group.shapes, strict=True):
                state[number][key] = values[name]
    return {"state": state, "param_groups": param_groups}


def _partition(file: str) -> dict[str, Any]:
    """Read one rank's optimizer partition."""
    state = read_torch_file(file, pass_over=True)
    inner = state.get("optimizer_state_dict") if isinstance(state, dict) else None
    if not isinstance(inner, dict) or "zero_stage" not in inner:
        raise Refused(
            f"{file}: holds no ZeRO partition in a known format; save_16bit_model() writes "
            "weights that can be imported"
        )
    return inner


def _cut(
    vector: Sequence[torch.Tensor], offset: int, size: int, name: str = "", file: str = ""
) -> list[torch.Tensor]:
    """Return views of `size` elements at `offset` of a vector that is given in parts."""
    found, at = [], 0
    for part in vector:
        if max(offset, at) < min(offset + size, at + len(part)):
            found.append(part[max(0, offset - at) : offset + size - at])
        at += len(part)
    if offset + size > at:
        raise Damaged(file, f"has {at} elements where {name} ends at {offset + size}")
    return found or [vector[0][:0]]


def _tensor(vector: Sequence[torch.Tensor], shape: Sequence[int]) -> torch.Tensor:
    """Return the tensor at the start of a vector. Reading a box copies only its rows."""
    row = math.prod(shape[1:])

    def read(box: Box) -> torch.Tensor:
        rows = Box((*box.offsets[:1], *whole(shape).offsets[1:]), (*box.shape[:1], *shape[1:]))
        return torch.cat(_cut(vector, sum(rows.offsets) * row, rows.volume)).reshape(rows.shape)[
            box.slices(rows)
        ]

    return DeferredTensor(shape, vector[0].dtype, read)


def _as_float32(value: torch.Tensor) -> torch.Tensor:
    if value.dtype is torch.float32:
        return value
    return DeferredTensor(
        value.shape, torch.float32, lambda box: value[box.slices(whole(value.shape))].float()
    )


def _untrained(models: list[str], told: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Return the buffers, which ZeRO 3 stores in every rank's file, and the frozen parameters,
    which it partitions.
    """
    out = {name: told["module"][name] for name in told["buffer_names"]}
    shapes = told.get("frozen_param_shapes") or {}
    parts = [told, *(read_torch_file(file, pass_over=True) for file in models[1:] if shapes)]
    for name, shape in shapes.items():
        vector = [part["frozen_param_fragments"][name].reshape(-1) for part in parts]
        out[name] = _tensor(_cut(vector, 0, math.prod(shape), name, models[0]), shape)
    return out
