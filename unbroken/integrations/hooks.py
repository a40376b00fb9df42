"""What the callbacks for the Hugging Face Trainer and for Lightning share."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Unpack

import torch
import torch.distributed as dist

from unbroken.core.errors import UnbrokenError
from unbroken.core.log import logger
from unbroken.core.records import MAIN_LINEAGE
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import absolute, tier_at
from unbroken.training.config import Options, configure
from unbroken.training.recovery.attempts import attempt, opened_so_far
from unbroken.training.recovery.moved_folder import earlier_folder

_FRAMEWORKS = ("lightning.", "transformers.", "unbroken.")


class CallbackOptions:
    """The constructor of both callbacks, which document its arguments."""

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        extras: dict[str, Any] | None = None,
        milestones: bool = False,
        lose_at_most: str | None = None,
        resume: str | None = None,
        **options: Unpack[Options],
    ) -> None:
        self._directory = directory
        self._extras = {} if extras is None else {"own": extras}
        self._milestones = milestones
        self._options: dict[str, Any] = {"lose_at_most": lose_at_most, "resume": resume, **options}

    def _takes_precedence(self, checkpoint: Any, device: torch.device) -> bool:
        """Return True if the run has a checkpoint, so that the framework must not read its own, which a kill may have torn.

        Call on all ranks. Rank 0 decides, because loading a sharded checkpoint is a collective.
        """
        is_first = not dist.is_initialized() or dist.get_rank() == 0
        exists = agree(is_first and self._newest_checkpoint() is not None, device)
        if exists and is_first:
            logger.info(f"Not loading {checkpoint}: the run in {self._directory} takes precedence.")
        return bool(exists)

    def _newest_checkpoint(self) -> tuple[str, str] | None:
        """Return the location and lineage of the run's checkpoints or of their backup, or None if there are none."""
        options = dict(self._options)
        config = configure(options.pop("lose_at_most"), options.pop("resume"), Options(**options))  # type: ignore[typeddict-item]
        if config.resume == "never":
            return None
        directory = absolute(self._directory) if config.trial is None else config.trial.directory
        earlier = earlier_folder(directory, attempt(), opened_so_far() or ())
        for place, lineage in ((directory, config.lineage), (earlier, config.lineage), (config.copies_to, MAIN_LINEAGE)):
            try:
                if place and Repository.open(tier_at(place), lineage).visible(lossy=config.allow_lossy):
                    return place, lineage
            except (UnbrokenError, OSError):  # opening the run reports what is wrong
                continue
        return None


def must_resume(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options for a run that has replaced the framework's checkpoint. A fresh start would silently lose both."""
    return options | {"resume": "must"}


def agree(value: int, device: torch.device) -> int:
    """Return rank 0's number on all ranks."""
    if not dist.is_initialized():
        return int(value)
    shared = torch.tensor([int(value)], device=device)
    dist.broadcast(shared, 0)
    return int(shared)


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute of one object for the duration of the block."""
    attributes = vars(owner)
    own = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        attributes.pop(name, None)
        attributes.update(own)


def has_user_hooks(owners: Iterable[Any], names: Sequence[str]) -> bool:
    """Return whether user code implements any of the named methods. If not, a restart needs no copy of the state to undo them."""
    hooks = (getattr(owner, name) for owner in owners for name in names)
    return any(not str(getattr(hook, "__module__", "")).startswith(_FRAMEWORKS) for hook in hooks)
