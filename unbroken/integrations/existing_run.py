"""Look at a run before it can be opened, to tell a framework how to start."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any, cast

import torch
import torch.distributed as dist

from unbroken.agent.client import ask_agent
from unbroken.checkpoint.reader import read_commit
from unbroken.core.errors import UnbrokenError
from unbroken.core.log import logger
from unbroken.core.records import MAIN_LINEAGE
from unbroken.state.rebuild import rebuild
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import absolute, tier_at
from unbroken.training.config import Options, configure
from unbroken.training.recovery.attempts import attempt, opened_so_far
from unbroken.training.recovery.moved_folder import earlier_folder

_BATCH_SIZES = "/loader/split/batch", "/options/data/batch"
"""Where a checkpoint holds the batch size: once it has changed, and when the run was created."""


class ExistingRun:
    """What a callback's folder holds. Call the methods on all ranks. Only rank 0 reads, and all get its answer.

    A damaged or unreadable folder counts as empty here. Opening the run reports what is wrong.
    """

    def __init__(self, directory: str | os.PathLike[str], options: Mapping[str, Any], device: torch.device) -> None:
        others = {name: value for name, value in options.items() if name not in ("lose_at_most", "resume")}
        self._config = configure(options["lose_at_most"], options["resume"], cast(Options, others))
        trial = self._config.trial
        self._directory = absolute(directory) if trial is None else trial.directory
        self._device = device

    def takes_precedence(self, checkpoint: Any) -> bool:
        """Return True if the run can resume, so that the framework must not read its own `checkpoint`, which a kill may have torn."""

        def decide() -> bool:
            # Memory comes first: an agent exits only after it has committed its snapshot.
            can_resume = self._has_snapshot() or self._find_checkpoints() is not None
            if can_resume:
                logger.info(f"Not loading {checkpoint}: the run in {self._directory} takes precedence.")
            return can_resume

        return self._config.resume != "never" and bool(self._on_rank_0(decide))

    def batch_size(self) -> int:
        """Return the batch size per process at the newest checkpoint, or 0 if it is unknown."""
        return self._on_rank_0(self._read_batch_size)

    def _on_rank_0(self, read: Callable[[], int]) -> int:
        if not dist.is_initialized():
            return read()
        answer = int(read()) if dist.get_rank() == 0 else 0
        shared = torch.tensor([answer], device=self._device)
        dist.broadcast(shared, 0)
        return int(shared)

    def _folders(self) -> list[str]:
        earlier = earlier_folder(self._directory, attempt(), opened_so_far() or ())
        return [folder for folder in (self._directory, earlier) if folder]

    def _has_snapshot(self) -> bool:
        replies = (ask_agent((folder, self._config.lineage, 0)) for folder in self._folders())
        return any(reply is not None and reply.facts.get("last_ready") is not None for reply in replies)

    def _find_checkpoints(self) -> Repository | None:
        config = self._config
        places = [(folder, config.lineage) for folder in self._folders()]
        if config.copies_to:
            places.append((config.copies_to, MAIN_LINEAGE))
        for place, lineage in places:
            try:
                repository = Repository.open(tier_at(place), lineage)
            except (UnbrokenError, OSError):
                continue
            if repository.visible(lossy=config.allow_lossy):
                return repository
        return None

    def _read_batch_size(self) -> int:
        repository = self._find_checkpoints()
        if repository is None:
            return 0
        try:
            newest = repository.visible(lossy=True)[-1]
            pieces = read_commit(repository, newest, lambda stored: stored.piece.pointer in _BATCH_SIZES)
        except (UnbrokenError, OSError):
            return 0
        for pointer in _BATCH_SIZES:
            if pointer in pieces:
                return int(rebuild(pieces, pointer))
        return 0


def must_resume(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for a run that has replaced the framework's checkpoint. A fresh start would silently lose both."""
    return {**options, "resume": "must"}
