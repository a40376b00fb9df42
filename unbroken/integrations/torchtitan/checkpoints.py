"""A torchtitan checkpoint manager with atomic, verified checkpoints.

It takes torchtitan's own options.

config.checkpointer = Checkpointer.Config(interval=100)

In torchtitan 0.3, that field is `checkpoint`, and it needs `enable=True`.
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
from unbroken.integrations.torchtitan import UNTESTED
from unbroken.integrations.versions import require
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

require("torchtitan", UNTESTED, extra="torchtitan")

from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save, save  # noqa: E402

# Import torchtitan only after its version has been checked.
from torchtitan.components.checkpointer import MODEL, AsyncMode  # noqa: E402
from torchtitan.components.checkpointer import CheckpointManager as TorchtitanManager  # noqa: E402
from torchtitan.tools import filesystem  # noqa: E402

__all__ = ["Checkpointer"]


class Checkpointer(TorchtitanManager):  # type: ignore[misc]
    """torchtitan's checkpoint manager with all steps in one folder.

    Keeps `keep_latest_k` checkpoints, or all if that is 0.

    Without `load_step`, loads the newest intact checkpoint and warns about skipped ones.
    `initial_load_path` and the final export use torchtitan's formats. Raises as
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
        self.run_folder: str = _run_folder(self.folder) if getattr(self, "enable", True) else ""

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
        if options.get("to_hf") or checkpoint_id.startswith(
            filesystem.join(self.folder, "exports")
        ):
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
    def load(self, step: int = -1) -> bool:
        """Load a step, or the newest one. Return False if there is nothing to load."""
        if not self.run_folder:
            return False
        newest = dcp_memory.latest(self.run_folder) if self._memory else latest(self.run_folder)
        if newest is None or self._prefers_torchtitans(step, newest):
            return bool(super().load(step))  # a `step-N` folder or `initial_load_path`, if any

        self._load_frozen_base()
        names = [MODEL] if (newest if step == -1 else step) == 0 else self.states
        chosen = {
            name: self.states[name] for name in names if name not in self.exclude_from_loading
        }
        states = self._flattened_model_states_sd(chosen)
        wanted = None if step == -1 else step
        if not self._memory:
            load(states, storage_reader=StorageReader(self.run_folder, wanted))
        elif dcp_memory.load(states, self.run_folder, wanted) is None:
            # The only snapshot was corrupt.
            return bool(super().load(step))
        self.states[MODEL].load_state_dict(states)
        if "ema" in self.states.keys() - chosen.keys():
            self.states["ema"].load_state_dict({})  # the averages start at the loaded weights
        return True

    def _load_frozen_base(self) -> None:
        """Load the weights that `model_param_checkpoint_type_map` leaves out of each checkpoint."""
        if (base := getattr(self, "_resume_base_model_view", None)) is not None:
            path, is_hf = self._resolve_base()
            is_quantized = is_hf and self.initial_load_in_hf_quantized
            self._load_checkpoint({MODEL: base}, path, from_hf=is_hf, from_quantized=is_quantized)

    def _prefers_torchtitans(self, step: int, newest: int) -> bool:
        """Return True if the requested step, or else a step after `newest`, is in one of
        torchtitan's own `step-N` folders.
        """
        if self.run_folder == self.folder:
            return False
        wanted = self._find_load_step() if step == -1 else step
        # A `step-N` folder without `.metadata`, such as a Hugging Face export, does not count.
        is_saved = filesystem.isfile(
            filesystem.join(self._create_checkpoint_id(wanted), ".metadata")
        )
        return bool(is_saved) and (step != -1 or wanted > newest)

    def _purge_stale_checkpoints(self, **_: Any) -> None:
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
