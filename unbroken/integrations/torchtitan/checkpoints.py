"""A torchtitan checkpoint manager with atomic, verified checkpoints.

It takes torchtitan's own options.

config.checkpoint = Checkpointer.Config(enable=True, interval=100)
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict_loader import load

from unbroken.core.errors import ForeignFolder
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.log import logger
from unbroken.integrations.dcp import StorageReader, StorageWriter, latest
from unbroken.integrations.dcp import memory as dcp_memory
from unbroken.integrations.dcp.location import place_of
from unbroken.integrations.versions import require
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

UNTESTED = (0, 4)
"""The first version that is not tested."""

require("torchtitan", UNTESTED, extra="torchtitan")

from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save, save  # noqa: E402

# Not before its version is known to fit.
from torchtitan.components.checkpointer import MODEL, AsyncMode  # noqa: E402
from torchtitan.components.checkpointer import CheckpointManager as TorchtitanManager  # noqa: E402
from torchtitan.tools import filesystem  # noqa: E402

__all__ = ["Checkpointer"]


class Checkpointer(TorchtitanManager):  # type: ignore[misc]
    """torchtitan's checkpoint manager with all steps in one folder.

    Keeps `keep_latest_k` checkpoints, or all if that is 0.

    Without `load_step`, loads the newest intact checkpoint and warns about skipped ones.
    `initial_load_path` and the final Hugging Face export use torchtitan's formats. Raises as
    `unbroken.integrations.dcp` does.

    A job that has saved with torchtitan's own manager continues from its newest `step-N` folder.
    Those folders stay, and the new checkpoints go into the subfolder `unbroken`.

    Attributes:
        run_folder: Where the checkpoints go.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(TorchtitanManager.Config):  # type: ignore[misc]
        """torchtitan's options.

        A subclass is needed because a Config builds the class that declares it.
        """

        memory: bool = False
        """Take memory snapshots, which the node agent writes in the background and a restart loads.

        Replaces `async_mode`.
        """

    def __init__(self, config: Any, **parts: Any) -> None:
        self._memory = config.memory
        super().__init__(
            replace(config, async_mode="disabled") if config.memory else config, **parts
        )
        self.run_folder: str = _run_folder(self.folder) if self.enable else ""

    def dcp_save(
        self,
        state_dict: dict[str, Any],
        checkpoint_id: str,
        async_mode: AsyncMode,
        *args: Any,
        **options: Any,
    ) -> Any:
        """Save a checkpoint from all ranks.

        In asynchronous mode, return a future that completes when it is durable.
        """
        if options.get("to_hf"):
            return super().dcp_save(state_dict, checkpoint_id, async_mode, *args, **options)
        keep = self.keep_latest_k or KEEP_NEWEST
        milestone = not self.keep_latest_k
        step = place_of(self.folder, checkpoint_id, None).step
        if self._memory and step is not None:
            dcp_memory.save(state_dict, self.run_folder, step=step, keep=keep, milestone=milestone)
            return None
        checkpoint_id = (
            self.run_folder if step is None else self._create_checkpoint_id(step, self.run_folder)
        )
        writer = StorageWriter(keep=keep, milestone=milestone)
        if async_mode == AsyncMode.DISABLED:
            save(state_dict, checkpoint_id=checkpoint_id, storage_writer=writer)
            return None
        pinned: dict[str, Any] = {}
        if async_mode == AsyncMode.ASYNC_WITH_PINNED_MEM:
            pinned = {
                "async_checkpointer_type": AsyncCheckpointerType.PROCESS,
                "async_stager": self.stager,
            }
        return async_save(
            state_dict,
            checkpoint_id=checkpoint_id,
            storage_writer=writer,
            process_group=self.pg,
            **pinned,
        )

    def _save_last_step(self, curr_step: int) -> None:
        super()._save_last_step(curr_step)
        if self._memory:
            dcp_memory.wait(self.run_folder)

    @torch.no_grad()
    def _load(self, step: int = -1) -> bool:
        newest = dcp_memory.latest(self.run_folder) if self._memory else latest(self.run_folder)
        if newest is None or self._prefers_torchtitans(step, newest):
            return bool(super()._load(step))  # a `step-N` folder or `initial_load_path`, if any
        states = self._states_to_load(model_only=(newest if step == -1 else step) == 0)
        wanted = None if step == -1 else step
        if not self._memory:
            load(states, storage_reader=StorageReader(self.run_folder, wanted))
        elif dcp_memory.load(states, self.run_folder, wanted) is None:
            # The only snapshot was corrupt.
            return bool(super()._load(step))
        self.states[MODEL].load_state_dict(states)
        return True

    def _prefers_torchtitans(self, step: int, newest: int) -> bool:
        """Return True if the requested step, or else a step after `newest`, is in one of
        torchtitan's own `step-N` folders.
        """
        if self.run_folder == self.folder:
            return False
        wanted = self._find_load_step() if step == -1 else step
        # Not a Hugging Face export.
        is_saved = filesystem.isfile(
            filesystem.join(self._create_checkpoint_id(wanted), ".metadata")
        )
        return bool(is_saved) and (step != -1 or wanted > newest)

    def _purge_stale_checkpoints(self) -> None:
        """Do nothing: each save applies retention."""


def _run_folder(folder: str) -> str:
    """Return `folder`, or its subfolder if it has files but no run."""
    try:
        Repository.exists(tier_at(folder))
    except ForeignFolder:
        folder = filesystem.join(folder, "unbroken")
        if not dist.is_initialized() or dist.get_rank() == 0:
            logger.info(f"checkpoints are saved in {folder}, beside those that the job already has")
    return folder
