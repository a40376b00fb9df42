"""Atomic, verified checkpoints without pickle for Megatron-Core.

    save(sharded_state_dict, "checkpoints", step=100)        # replaces dist_checkpointing.save(...)
    state_dict = load(sharded_state_dict, "checkpoints")     # replaces dist_checkpointing.load(...)

Megatron-Core still describes, validates and merges the shards. The DCP integration stores them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.state_dict_loader import load as torch_load
from torch.distributed.checkpoint.state_dict_saver import save as torch_save

from unbroken.core.errors import NoCheckpoint
from unbroken.core.limits import KEEP_NEWEST
from unbroken.integrations.dcp import StorageReader, StorageWriter
from unbroken.integrations.dcp import memory as dcp_memory
from unbroken.integrations.dcp.location import Url, checked_step
from unbroken.integrations.versions import require

UNTESTED = (0, 22)
"""The first version that is not tested."""

require("megatron-core", UNTESTED, extra="megatron")

# Import Megatron-Core only after its version has been checked.
from megatron.core.dist_checkpointing import mapping, state_dict_utils, utils, validation  # noqa: E402
from megatron.core.dist_checkpointing.dict_utils import merge, nested_values  # noqa: E402
from megatron.core.dist_checkpointing.mapping import ShardedObject, ShardedTensor  # noqa: E402
from megatron.core.dist_checkpointing.strategies import torch as by_torch  # noqa: E402

__all__ = ["load", "save"]

_COMMON = "common state"
"""Key of the replicated state: everything that is neither a ShardedTensor nor a ShardedObject."""


def save(
    sharded_state_dict: dict[str, Any],
    url: Url,
    *,
    step: int,
    keep: int = KEEP_NEWEST,
    milestone: bool = False,
    memory: bool = False,
) -> None:
    """Replace `dist_checkpointing.save`.

    Call on all ranks; without `memory`, the checkpoint is durable on return.

    Args:
        sharded_state_dict: The state. Megatron-Core raises its own errors for missing or
            overlapping shards.
        url: Folder or URL for all steps.
        step: Step of this checkpoint.
        keep: Number of recent checkpoints to keep, in addition to milestones.
        milestone: Never remove this checkpoint.
        memory: Return after a memory snapshot, and write in the background. See
            `unbroken.integrations.dcp.memory.save`.

    Raises:
        CheckpointException: See `unbroken.integrations.dcp.StorageWriter`.
    """
    sharded, common = state_dict_utils.save_preprocess(sharded_state_dict)
    shards, _, _ = by_torch._replace_state_dict_keys_with_sharded_keys(
        sharded, keep_only_main_replica=True
    )
    state = {_COMMON: common, **_for_torch(shards, is_loading=False)}
    planner = DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    if memory:
        dcp_memory.save(state, url, step=step, keep=keep, milestone=milestone, planner=planner)
    else:
        torch_save(
            state,
            storage_writer=StorageWriter(url, step=step, keep=keep, milestone=milestone),
            planner=planner,
        )


def load(
    sharded_state_dict: dict[str, Any], url: Url, step: int | None = None, *, memory: bool = False
) -> dict[str, Any]:
    """Replace `dist_checkpointing.load`. Call on all ranks, in any parallel layout.

    Args:
        sharded_state_dict: The shards to load.
        url: Folder or URL for all steps.
        step: Step to load. Default: the newest intact checkpoint.
        memory: Prefer memory snapshots. Pass it if the job saves with `memory=True`.

    Returns:
        The loaded state dict.

    Raises:
        CheckpointException: See `unbroken.integrations.dcp.StorageReader`.
        NoCheckpoint: With `memory`, there is nothing to load. Check with `dcp.memory.latest` first.
    """
    step = checked_step(step)
    utils.force_all_tensors_to_non_fp8(sharded_state_dict)
    sharded, unsaved, factories = state_dict_utils.load_preprocess(sharded_state_dict)
    sharded, _ = utils.extract_sharded_base(sharded)
    validation.validate_sharding_integrity(validation.determine_global_metadata(sharded)[1])
    state = merge(unsaved, _read(sharded, url, step, memory=memory))
    found: dict[str, Any] = mapping.apply_factory_merges(state, factories)
    return found


def _read(wanted: dict[str, Any], url: Url, step: int | None, *, memory: bool) -> dict[str, Any]:
    """Load the shards and the common state at once, so that both come from one checkpoint."""
    shards, paths, names = by_torch._replace_state_dict_keys_with_sharded_keys(wanted)
    state = {_COMMON: None, **_for_torch(shards, is_loading=True)}
    tensors = [one for one in nested_values(wanted) if isinstance(one, ShardedTensor)]
    planner = by_torch.MCoreLoadPlanner(
        flatten_state_dict=False,
        flatten_sharded_tensors=False,
        shapes_validation_sharded_tensors=[one for one in tensors if not one.allow_shape_mismatch],
        allow_shape_mismatch_sharded_tensors={
            one.key: one for one in tensors if one.allow_shape_mismatch
        },
    )
    if not memory:
        torch_load(state, storage_reader=StorageReader(url, step), planner=planner)
    elif dcp_memory.load(state, url, step, planner=planner) is None:
        raise NoCheckpoint(
            f"nothing was ever saved in {url}. Check with dcp.memory.latest() before loading"
        )
    common: Any = state.pop(_COMMON)
    parts = {key: by_torch._unwrap_pyt_sharded_tensor(value) for key, value in state.items()}
    found = by_torch._replace_sharded_keys_with_state_dict_keys(parts, paths, names)
    by_torch._restore_dict_types(found, wanted)
    merged: dict[str, Any] = merge(common, found)
    return merged


def _for_torch(shards: Mapping[str, list[Any]], *, is_loading: bool) -> dict[str, Any]:
    """Convert shards for DCP. Objects stay as they are, where Megatron-Core would pickle them."""
    objects = {
        key: [one.data for one in parts]
        for key, parts in shards.items()
        if isinstance(parts[0], ShardedObject)
    }
    tensors = {key: parts for key, parts in shards.items() if key not in objects}
    return {**by_torch.mcore_to_pyt_state_dict(tensors, is_loading), **objects}
