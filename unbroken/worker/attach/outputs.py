"""Keep the files that a stack writes itself whole, although its start-up code runs again at each restart."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from unbroken.core.attachment import attachment_in_force
from unbroken.core.ports import environment
from unbroken.worker.attach.trainings import is_continued, next_directory

MARKER = ".unbroken-run"
"""In one of ms-swift's version folders, the run that it belongs to. Other jobs may add folders beside it at any time."""

STEP_KEYS = {"trainer_log.jsonl": "current_steps", "logging.jsonl": "global_step/max_steps"}
"""The logs of LLaMA-Factory and ms-swift, and where their lines have the step."""


def patch_llamafactory(module: ModuleType) -> None:
    """With `overwrite_output_dir`, its callback deletes the log at each start. Allow that at the first only."""
    delete_log = module.LogCallback.on_init_end

    @functools.wraps(delete_log)
    def on_init_end(*args: Any, **kwargs: Any) -> Any:
        attachment = attachment_in_force()
        if attachment is not None and is_continued(next_directory(attachment)):
            return None
        return delete_log(*args, **kwargs)

    module.LogCallback.on_init_end = on_init_end


def give_way_to(kind: type | ModuleType, *names: str) -> None:
    """Pause the writing of our checkpoints while one of these methods runs."""

    def pausing(save: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(save)
        def save_first(*args: Any, **kwargs: Any) -> Any:
            gate = sys.modules.get("unbroken.agent.write_gate")  # a process that has opened no run need not import it
            with contextlib.nullcontext() if gate is None else gate.own_save():
                return save(*args, **kwargs)

        return save_first

    for name in names:
        if hasattr(kind, name):
            setattr(kind, name, pausing(getattr(kind, name)))


def patch_swift(module: ModuleType) -> None:
    """ms-swift opens a new `v1-<time>` folder at each start. Make a run stay in its first."""
    new_version = module.add_version_to_work_dir

    @functools.wraps(new_version)
    def add_version_to_work_dir(work_dir: str) -> str:
        folder: str = new_version(work_dir)
        attachment = attachment_in_force()
        if attachment is None:
            return folder
        return _as_rank_0_decides(lambda: version_folder(work_dir, folder, next_directory(attachment)))

    vars(module)["add_version_to_work_dir"] = add_version_to_work_dir


def version_folder(work_dir: str, new: str, run: str) -> str:
    """Return the folder in `work_dir` that `run` has used so far, or else mark `new` as its folder."""
    name = os.fsencode(run)
    markers = [path for path in Path(work_dir).glob(f"*/{MARKER}") if path.read_bytes() == name]
    if markers and is_continued(run):
        folder = max(markers, key=lambda path: path.stat().st_mtime_ns).parent  # an older one is from a run that was deleted
        Path(folder, "val_dataset.jsonl").unlink(missing_ok=True)  # each start appends all of it
        return os.path.join(work_dir, folder.name)
    os.makedirs(new, exist_ok=True)
    Path(new, MARKER).write_bytes(name)
    return new


def forget_later_steps(output_dir: str, step: int) -> None:
    """Cut the stacks' logs after `step`, from which training resumes. Otherwise the repeated steps would be there twice."""
    for name, key in STEP_KEYS.items():
        with contextlib.suppress(OSError), open(os.path.join(output_dir, name), "rb+") as file:
            lines = file.readlines()
            while lines and _is_after(lines[-1], key, step):
                lines.pop()
            file.truncate(sum(map(len, lines)))


def _is_after(line: bytes, key: str, step: int) -> bool:
    if not line.endswith(b"\n"):  # torn by the kill
        return True
    try:
        return int(str(json.loads(line)[key]).partition("/")[0]) > step
    except (ValueError, LookupError, TypeError):
        return False


def _as_rank_0_decides(decide: Callable[[], str]) -> str:
    """The folder may be on a disk of rank 0's node only."""
    import torch.distributed as dist

    if not dist.is_initialized():
        return decide()
    decided = [decide() if environment("RANK", "0") == "0" else ""]
    dist.broadcast_object_list(decided)  # as ms-swift has just done itself
    return decided[0]
