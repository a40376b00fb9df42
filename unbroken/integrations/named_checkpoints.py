"""Tell whether a launch names one of a trainer's older checkpoints, or merely its newest.

A person who passes `checkpoint-500` while `checkpoint-900` exists wants to go back, so
`ExistingRun.go_back_to` starts a branch. A script that resumes by itself passes its newest
checkpoint at each start, and the run must simply continue. There is one `of_` function per trainer.

A checkpoint is older if a complete one beside it has a higher step and was written later. Scripts
find their newest checkpoint by either of the two, and these differ once a job has gone back and
writes over its earlier checkpoints.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from unbroken.checkpoint.importing.foreign import trainer_state
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.checkpoint.importing.torch_file import read_integer
from unbroken.core.errors import UnbrokenError
from unbroken.state.megatron.records import TRACKER_FILE


class NamedCheckpoint(NamedTuple):
    """A complete checkpoint in the trainer's own format that a launch asks to resume from."""

    path: str
    step: int
    is_older: bool
    counts_updates: bool = True
    """False if `step` may run ahead of the run's. Lightning counts the calls of each optimizer."""


class _Saved(NamedTuple):
    step: int
    written_ns: int


def of_trainer(checkpoint: Any, output_dir: str) -> NamedCheckpoint | None:
    """Describe a Hugging Face Trainer's `resume_from_checkpoint`, or the `start_from` of its
    callback.
    """
    if isinstance(checkpoint, StartFrom):
        numbered = Path(checkpoint.source, f"checkpoint-{checkpoint.step}")
        checkpoint = numbered if numbered.is_dir() else checkpoint.source
    if not isinstance(checkpoint, str | os.PathLike):
        return None
    path = Path(checkpoint)
    return _compare(path, _matching("checkpoint-*", path.parent, output_dir), _read_trainer)


def of_lightning(checkpoint: Any, trainer: Any) -> NamedCheckpoint | None:
    """Describe Lightning's `ckpt_path`."""
    if not checkpoint:
        return None
    path = Path(checkpoint)
    folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
    named = _compare(path, _matching("*.ckpt", path.parent, *folders), _read_lightning)
    return (
        None
        if named is None
        else named._replace(counts_updates=trainer.lightning_module.automatic_optimization)
    )


def lightning_step(path: str) -> int | None:
    """Return the step of one of Lightning's checkpoints, or None if it is incomplete."""
    saved = _if_complete(_read_lightning, Path(path))
    return None if saved is None else saved.step


def of_torchtitan(manager: Any, step: int) -> NamedCheckpoint | None:
    """Describe torchtitan's `--resume-step`, or `--checkpoint.load_step` in version 0.3."""
    if step == -1 or manager is None:
        return None
    read = partial(_read_numbered, "step-", (".metadata", "model.safetensors.index.json"))
    return _compare(Path(manager.folder, f"step-{step}"), _matching("step-*", manager.folder), read)


def of_megatron(args: Any) -> NamedCheckpoint | None:
    """Describe Megatron's `--ckpt-step`, or an iteration that a person has written into the tracker
    file of `--load`.
    """
    if not args.load or getattr(args, "finetune", False):
        return None
    read = partial(_read_numbered, "iter_", ("metadata.json", ".metadata", "mp_rank_*"))
    others = _matching("iter_*", args.load, args.save)
    if step := getattr(args, "ckpt_step", None):
        return _compare(Path(args.load, f"iter_{step:07d}"), others, read)
    tracker = Path(args.load, TRACKER_FILE)
    try:
        step = int(tracker.read_text())
        # Megatron writes the tracker last, so a kill can leave it behind a complete checkpoint too.
        others = [
            other for other in others if other.stat().st_mtime_ns < tracker.stat().st_mtime_ns
        ]
    except (OSError, ValueError):
        return None
    named = _compare(Path(args.load, f"iter_{step:07d}"), others, read)
    return named if named is not None and named.is_older else None


def _matching(pattern: str, *folders: str | Path | None) -> list[Path]:
    return [path for folder in folders if folder for path in Path(folder).glob(pattern)]


def _compare(
    path: Path, others: Iterable[Path], read: Callable[[Path], _Saved]
) -> NamedCheckpoint | None:
    named = _if_complete(read, path)
    if named is None:
        return None
    complete = filter(None, (_if_complete(read, other) for other in others))
    is_older = any(
        other.step > named.step and other.written_ns >= named.written_ns for other in complete
    )
    return NamedCheckpoint(str(path), named.step, is_older)


def _if_complete(read: Callable[[Path], _Saved], checkpoint: Path) -> _Saved | None:
    try:
        return read(checkpoint)
    except (OSError, ValueError, LookupError, UnbrokenError):
        return None


def _read_trainer(folder: Path) -> _Saved:
    written_ns = (folder / "trainer_state.json").stat().st_mtime_ns
    return _Saved(int(trainer_state(str(folder))["global_step"]), written_ns)


def _read_lightning(path: Path) -> _Saved:
    if path.is_dir():  # of FSDP or DeepSpeed
        files = [*path.glob("meta.pt"), *path.glob("*/*model_states.pt")]
        path = files[0]
    return _Saved(read_integer(str(path), "global_step"), path.stat().st_mtime_ns)


def _read_numbered(prefix: str, last_files: tuple[str, ...], folder: Path) -> _Saved:
    written_ns = max(
        path.stat().st_mtime_ns for pattern in last_files for path in folder.glob(pattern)
    )
    return _Saved(int(folder.name.removeprefix(prefix)), written_ns)
