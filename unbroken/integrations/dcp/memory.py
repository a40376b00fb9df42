"""Memory snapshots for `torch.distributed.checkpoint` (DCP).

    memory.load(state, "checkpoints")            # for dcp.load; returns None in a new folder
    memory.save(state, "checkpoints", step=100)  # for dcp.save; returns before it is durable

A save copies each rank's share into the memory of its node agent, which outlives the workers and
writes an ordinary DCP checkpoint in the background. Call every function on all ranks of the default
process group.

This is not a storage plug-in, so that a returned `dcp.save` always means durable. A collective
inside a plug-in would also hang if one rank failed before it.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import (
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    SavePlan,
    SavePlanner,
)
from torch.distributed.checkpoint.state_dict_loader import load as torch_load
from torch.distributed.checkpoint.state_dict_saver import save as torch_save
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from unbroken.checkpoint.dcp_state import DcpState
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import KEEP_NEWEST
from unbroken.integrations.dcp import StorageReader, StorageWriter, done, warn_all
from unbroken.integrations.dcp.items import items_of
from unbroken.integrations.dcp.load import fill
from unbroken.integrations.dcp.location import Url, checked_step
from unbroken.integrations.dcp.metadata import index_part, metadata_of
from unbroken.integrations.dcp.optimizers import match_by_name
from unbroken.integrations.dcp.select import region_of
from unbroken.integrations.dcp.session import session_of
from unbroken.integrations.dcp.snapshot import DcpSnapshot
from unbroken.state.tree import Item

__all__ = ["latest", "load", "load_with", "save", "wait"]

T = TypeVar("T")


def save(
    state_dict: dict[str, Any],
    folder: Url,
    *,
    step: int,
    keep: int = KEEP_NEWEST,
    milestone: bool = False,
    full_every: str | timedelta | None = None,
    lineage: str = MAIN_LINEAGE,
    planner: SavePlanner | None = None,
) -> None:
    """Take a memory snapshot.

    On return it survives the death of any worker, and the state may change.

    If the background write fails, the next call issues a SaveWarning. A process that exits normally
    waits for its last checkpoint.

    Args:
        state_dict: As for `dcp.save`.
        folder: A folder for all steps, visible to all nodes.
        step: Step of this checkpoint. Steps must increase, and saving the last one again replaces
            it.
        keep: Number of recent checkpoints to keep, in addition to milestones.
        milestone: Never remove this checkpoint.
        full_every: Store lossless deltas, with a full checkpoint at least this often, such as "100
            steps" or "6h".
        lineage: "main", or a branch made with `unbroken branch`.
        planner: As for `dcp.save`.

    Raises:
        CheckpointException: A value cannot be stored, or the planner failed.
        Refused: The step is out of order, or the folder is not a DCP folder.
        Fenced: Another job writes to the folder.
        SaveFailed: A rank could not stage its share. Older checkpoints are intact.
    """
    writer = _SlotWriter(
        folder, step=step, keep=keep, milestone=milestone, full_every=full_every, lineage=lineage
    )
    torch_save(state_dict, storage_writer=writer, planner=planner)
    writer.stage()


def load(
    state_dict: dict[str, Any],
    folder: Url,
    step: int | None = None,
    *,
    cast: bool = False,
    lineage: str = MAIN_LINEAGE,
    planner: LoadPlanner | None = None,
) -> int | None:
    """Load from the memory of this or another node, or else from the folder, on any mesh.

    All data is verified before a tensor changes.

    This takes the folder for writing. To read while another job trains, use
    `unbroken.integrations.dcp.StorageReader`.

    Args:
        state_dict: As for `dcp.load`.
        folder: The folder of all steps.
        step: Step to load. Default: the newest intact one, with a CheckpointWarning if others were
            skipped.
        cast: Convert tensors whose dtype differs, instead of raising.
        lineage: "main" or the name of a branch.
        planner: As for `dcp.load`.

    Returns:
        The loaded step, or None if nothing was ever saved there.

    Raises:
        NoCheckpoint: `step` does not exist, or no checkpoint is intact.
        CheckpointException: The state dict does not fit the checkpoint.
    """

    def read(reader: StorageReader) -> int | None:
        torch_load(state_dict, storage_reader=reader, planner=planner)
        return reader.loaded_step

    return load_with(read, folder, step, cast=cast, lineage=lineage)


def load_with(
    read: Callable[[StorageReader], T],
    folder: Url,
    step: int | None = None,
    *,
    cast: bool = False,
    lineage: str = MAIN_LINEAGE,
) -> T | None:
    """Like `load`, for a state dict whose keys depend on the checkpoint.

    Args:
        read: Passes the given reader to `dcp.load`. It is called again with the next source if one
            is corrupt.
        folder: As for `load`.
        step: As for `load`.
        cast: As for `load`.
        lineage: As for `load`.

    Returns:
        The result of `read`, or None if nothing was ever saved there.
    """

    def read_source(source: DcpSnapshot | DcpState, found: int) -> T:
        try:
            return read(_SourceReader(source, found, cast=cast))
        except CheckpointException as error:
            damage = {
                rank: cause
                for rank, (cause, _) in error.failures.items()
                if isinstance(cause, Damaged)
            }
            if not damage:
                raise
            raise session.as_seen_by(min(damage), damage[min(damage)]) from None

    step, session = checked_step(step), session_of(folder, lineage)
    return session.restore(read_source, step)


def latest(folder: Url, lineage: str = MAIN_LINEAGE) -> int | None:
    """Find the newest step in memory or in the folder. Reads no tensor data.

    Args:
        folder: The folder of all steps.
        lineage: "main" or the name of a branch.

    Returns:
        The step, or None if nothing was ever saved there.
    """
    return session_of(folder, lineage).latest()


def wait(folder: Url, lineage: str = MAIN_LINEAGE) -> None:
    """Wait until the last snapshot is durable.

    Args:
        folder: The folder of all steps.
        lineage: "main" or the name of a branch.

    Raises:
        SaveFailed: It could not be written.
    """
    session_of(folder, lineage).wait()


class _SlotWriter(StorageWriter):
    """Collects this rank's share during `dcp.save`.

    It is staged afterwards, because DCP gives a writer the metadata last.
    """

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        return plans

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        self._items = items_of(plan, planner)
        return done([])

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        index = index_part(self._step_now, metadata)
        self._items.append(Item(index.piece, bytes(index.data)))

    def stage(self) -> None:
        """Copy the collected share into a slot."""
        session = session_of(self._target().folder, self._lineage)
        session.stage(
            self._items,
            self._step_now,
            milestone=self._milestone,
            keep=self._keep,
            full_every=self._full_every,
        )


class _SourceReader(StorageReader):
    """Reads the one source that the agent has chosen."""

    def __init__(self, source: DcpSnapshot | DcpState, step: int, *, cast: bool) -> None:
        super().__init__(step=step, cast=cast)
        self._source = source

    def read_metadata(self, *args: Any, **others: Any) -> Metadata:
        return metadata_of(self._source.entries)

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        pass

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        """Verify this rank's data.

        If that fails, DCP stops all ranks before any has changed a tensor.
        """
        for item in plan.items:
            if item.type == LoadItemType.BYTE_IO:
                self._source.value(item.storage_index.fqn)
        self._source.preload(
            [
                (item.storage_index.fqn, region_of(item))
                for item in plan.items
                if item.type != LoadItemType.BYTE_IO
            ]
        )
        return plan

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        plan, notes = match_by_name(self._source, plan, planner)
        warn_all(notes)
        fill(self._source, plan, planner, cast=self._cast)
        self.loaded_step = self._step
        return done(None)
