"""Detect a checkpoint's format from its content, never from its name alone, and read it."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from typing import Any

import torch

from unbroken.checkpoint.importing import native, safetensors_files
from unbroken.checkpoint.importing.dcp import METADATA, read_dcp
from unbroken.checkpoint.importing.deepspeed import is_of_deepspeed, read_deepspeed, tag_folder
from unbroken.checkpoint.importing.files import member, read_json, size_of
from unbroken.checkpoint.importing.torch_file import is_torch_file, read_torch_file
from unbroken.core.errors import Damaged, NoCheckpoint, Refused

ACCEPTED = (
    "a file of torch.save, a Lightning .ckpt, a safetensors file or folder, a folder of "
    "torch.distributed.checkpoint, a Hugging Face Trainer checkpoint-N, a folder of DeepSpeed, or "
    "a folder of unbroken (DIR, DIR@STEP)"
)

_TRAINER_STATE = "trainer_state.json"
_CHECKPOINT = re.compile(r"checkpoint-(\d{1,12})")
_RNG = re.compile(r"rng_state(?:_(\d{1,6}))?\.pth")


@dataclass(frozen=True, kw_only=True)
class Foreign:
    """The contents of a source: its `state` with tensors on the CPU, the `step` that it records,
    and the `rng` states by rank.
    """

    path: str
    format: str
    state: Any
    step: int | None = None
    root: str = ""
    notes: tuple[str, ...] = ()
    lost: str = ""  # the quantisation error in words, or "" for an exact source
    # It is the newest checkpoint of an unbroken folder, so an older one may serve if it is damaged.
    is_newest: bool = False
    rng: dict[int, Any] = field(default_factory=dict)


def open_source(
    source: str | os.PathLike[str],
    step: int | None = None,
    *,
    lossy: bool = False,
    lazy: bool = False,
    below: int | None = None,
) -> Foreign:
    """Read a whole checkpoint of any supported format.

    Nothing in it is executed, and nothing outside it is read.

    torch and safetensors files are memory-mapped. Other formats are read into memory, unless `lazy`
    is set.

    Args:
        source: The file or folder.
        step: The checkpoint to read, if the source has several.
        lossy: Accept a quantised checkpoint.
        lazy: Return `DeferredTensor`s, which are read and verified when they are used.
        below: Take the newest checkpoint of an unbroken folder before this step.

    Raises:
        Refused: The format is unknown, or reading it would execute code.
        Damaged: The source is truncated or corrupt.
        NoCheckpoint: The source or the step does not exist.
        MissingExtra: A required package is not installed.
    """
    text = os.fspath(source).removeprefix("file://")
    if "://" in text:
        raise Refused(f"{text}: checkpoints are read from a disk only: copy it there first")
    path = os.path.abspath(text)
    found = native.read_own(path, step, lossy=lossy, lazy=lazy, below=below)
    if found is not None:
        state, at, root, notes, lost, is_newest = found
        return Foreign(
            path=path,
            format="unbroken",
            state=state,
            step=at,
            root=root,
            notes=tuple(notes),
            lost=lost,
            is_newest=is_newest,
        )
    if not os.path.lexists(path):
        raise NoCheckpoint(f"{path}: no such file or folder")
    if os.path.isdir(path) and not _is_known(path):
        path = tag_folder(path, step) or _trainer_checkpoint(path, step)
    opened = _from_folder(path, lazy) if os.path.isdir(path) else _from_file(path)
    if step is not None and opened.step is not None and opened.step != step:
        raise NoCheckpoint(f"{path}: holds step {opened.step} only, not step {step}")
    return opened


def _from_file(path: str) -> Foreign:
    size_of(path)
    if safetensors_files.is_safetensors(path):
        return Foreign(
            path=path,
            format="safetensors",
            state={"model": safetensors_files.read_safetensors(path)},
        )
    if not is_torch_file(path):
        raise Refused(f"{path}: has no known format. The supported sources are {ACCEPTED}")
    state = read_torch_file(path)
    is_lightning = (
        isinstance(state, dict) and "pytorch-lightning_version" in state and "state_dict" in state
    )
    return Foreign(
        path=path, format="lightning" if is_lightning else "torch", state=state, step=step_of(state)
    )


def _is_known(folder: str) -> bool:
    names = os.listdir(folder)
    if METADATA in names or _TRAINER_STATE in names or is_of_deepspeed(names):
        return True
    return any(name.endswith((".safetensors", ".safetensors.index.json")) for name in names)


def _from_folder(folder: str, lazy: bool) -> Foreign:
    names = os.listdir(folder)
    if METADATA in names:
        state = read_dcp(folder, lazy=lazy)
        return Foreign(path=folder, format="dcp", state=state, step=step_of(state))
    if _TRAINER_STATE in names:
        return _from_trainer(folder, names, lazy)
    if is_of_deepspeed(names):
        state, step, notes = read_deepspeed(folder, lazy=lazy)
        return Foreign(path=folder, format="deepspeed", state=state, step=step, notes=tuple(notes))
    if any(name.endswith(".distcp") for name in names):
        raise Damaged(
            folder,
            f"holds files of torch.distributed.checkpoint, but no {METADATA}: that save was never "
            "finished",
        )
    weights = safetensors_files.weights_of(folder)
    if weights is None:
        raise Refused(f"{folder}: has no known format. The supported sources are {ACCEPTED}")
    return Foreign(path=folder, format="safetensors", state={"model": weights})


def _trainer_checkpoint(folder: str, step: int | None) -> str:
    """Return the requested checkpoint-N if the folder is a Trainer's output directory, and
    otherwise the folder itself.
    """
    found = {
        int(match[1]): name for name in os.listdir(folder) if (match := _CHECKPOINT.fullmatch(name))
    }
    if not found:
        return folder
    if step is not None and step not in found:
        raise NoCheckpoint(
            f"{folder}: there is no checkpoint-{step}; there are "
            f"{', '.join(map(str, sorted(found)))}"
        )
    name = found[max(found) if step is None else step]
    place = member(folder, name, named_by=folder)
    if not _is_known(place):
        raise Refused(
            f"{place}: has no known format, or was never finished. The supported sources are "
            f"{ACCEPTED}"
        )
    return place


def _from_trainer(folder: str, names: list[str], lazy: bool) -> Foreign:
    """Read a Hugging Face Trainer's checkpoint-N.

    It has the weights, and files for the optimizer, scheduler, scaler and random states. Under
    DeepSpeed, it contains a DeepSpeed checkpoint.
    """
    trainer = read_json(member(folder, _TRAINER_STATE, named_by=folder))
    if not isinstance(trainer, dict):
        raise Damaged(os.path.join(folder, _TRAINER_STATE), "is not a JSON object")
    place = tag_folder(folder)
    state: dict[str, Any] = {} if place is None else read_deepspeed(place, lazy=lazy)[0]
    weights: Any = state.get("model") or safetensors_files.weights_of(folder)
    if weights is None and "pytorch_model.bin" in names:
        weights = read_torch_file(member(folder, "pytorch_model.bin", named_by=folder))
    state |= {} if weights is None else {"model": weights}
    for part in ("optimizer", "scheduler", "scaler"):
        if f"{part}.pt" in names:
            state[part] = read_torch_file(member(folder, f"{part}.pt", named_by=folder))
    rng = {}
    for name in names:
        if match := _RNG.fullmatch(name):
            rng[int(match[1] or 0)] = read_torch_file(member(folder, name, named_by=folder))
    step = trainer.get("global_step")
    state["trainer_state"] = trainer
    if rng:
        state["rng_state"] = rng
    notes = (
        ()
        if weights is not None
        else (f"{folder}: holds no weights (model.safetensors or pytorch_model.bin)",)
    )
    return Foreign(
        path=folder,
        format="huggingface",
        state=state,
        step=step if type(step) is int and step >= 0 else None,
        notes=notes,
        rng=rng,
    )


def trainer_state(source: str, step: int | None = None) -> dict[str, Any]:
    """Return the trainer state of the checkpoint that `open_source` would read, or {} if it is not
    a Trainer's.
    """
    folder = _trainer_checkpoint(source, step) if os.path.isdir(source) else source
    place = os.path.join(folder, _TRAINER_STATE)
    found = (
        read_json(member(folder, _TRAINER_STATE, named_by=folder)) if os.path.isfile(place) else {}
    )
    return found if isinstance(found, dict) else {}


def step_of(state: Any) -> int | None:
    """Return the step recorded in a state, if any."""
    for name in ("global_step", "step", "iteration", "iter", "iter_num"):
        value = state.get(name) if isinstance(state, dict) else None
        if (
            isinstance(value, torch.Tensor)
            and value.numel() == 1
            and not value.is_floating_point()
            and not value.is_complex()
        ):
            value = int(value)
        if type(value) is int and 0 <= value < 10**12:
            return value
    return None
