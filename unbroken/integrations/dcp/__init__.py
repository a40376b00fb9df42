"""Storage plug-ins for `torch.distributed.checkpoint` (DCP): `save`, `async_save` and `load`, with
resharding to any mesh.

    dcp.save(state, storage_writer=StorageWriter("checkpoints", step=100))
    dcp.load(state, storage_reader=StorageReader("checkpoints"))        # or "s3://bucket/run"

Each rank writes its share, and the coordinator commits them atomically. Values that DCP would
pickle are stored with their types, or refused by name.

A save makes these calls of `StorageWriter`:

    prepare_global_plan   the coordinator plans the checkpoint, and sends each rank a `Ticket`
    write_data            each rank writes its share, and returns a `Receipt`
    finish                the coordinator commits the receipts
"""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, TypeVar

from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner, SavePlan, SavePlanner
from torch.distributed.checkpoint.storage import StorageReader as TorchStorageReader
from torch.distributed.checkpoint.storage import StorageWriter as TorchStorageWriter
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from unbroken.checkpoint import reader as reading
from unbroken.checkpoint import scratch
from unbroken.checkpoint.dcp_folder import Loaded, Shared, shared
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.protocol import Receipt, Ticket
from unbroken.core.errors import CheckpointWarning, NoCheckpoint
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.options.intervals import Interval, parse_interval
from unbroken.core.options.values import as_int
from unbroken.core.ports import failpoint
from unbroken.integrations.dcp.items import parts_of, planned_holdings
from unbroken.integrations.dcp.load import fill
from unbroken.integrations.dcp.location import CheckpointLocation, Url, checked_step, place_of
from unbroken.integrations.dcp.metadata import index_part, metadata_of
from unbroken.integrations.dcp.optimizers import match_by_name
from unbroken.integrations.dcp.peers import Peers
from unbroken.integrations.dcp.select import Choice, Chooser, agreed
from unbroken.store.commits.quantise import notes_after_loading
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.paths import check_lineage
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import named, tier_at

__all__ = ["StorageReader", "StorageWriter", "latest"]

T = TypeVar("T")


def latest(url: Url, lineage: str = MAIN_LINEAGE) -> int | None:
    """Find the newest checkpoint whose files exist at full size. Reads no tensor data.

    Args:
        url: Folder or object store URL.
        lineage: "main" or the name of a branch.

    Returns:
        Its step, or None if nothing was ever committed there.

    Raises:
        NoCheckpoint: Checkpoints existed, but none is usable or their log is lost.
    """
    url, lineage = scratch.redirected(url, check_lineage(lineage))
    return reading.latest_step(tier_at(url), lineage)


def warn_all(notes: Sequence[str]) -> None:
    """Issue a CheckpointWarning for each note."""
    for note in notes:
        warnings.warn(note, CheckpointWarning, stacklevel=3)


def done(result: T) -> Future[T]:
    """Return a finished future, which DCP expects of a write or a read."""
    future: Future[T] = Future()
    future.set_result(result)
    return future


class StorageWriter(TorchStorageWriter):
    """A DCP writer that keeps all steps in one folder.

    Create one per save, or reuse one with `checkpoint_id="folder/step-100"`.

    DCP wraps errors in `CheckpointException.failures`: Fenced if another process is writing,
    Refused for a step out of order, and TypeError for a value that would need pickle. A failed save
    commits nothing and leaves older checkpoints intact.

    Args:
        url: Folder visible to all ranks, or an s3://, gs:// or az:// URL. Optional with
            `checkpoint_id`.
        step: Step of this checkpoint. Steps must increase.
        keep: Number of recent checkpoints to keep, in addition to milestones.
        milestone: Never remove this checkpoint.
        full_every: Store lossless deltas, with a full checkpoint at least this often, such as "100
            steps" or "6h".
        lineage: "main", or a branch made with `unbroken branch`.
    """

    def __init__(
        self,
        url: Url | None = None,
        *,
        step: int | None = None,
        keep: int = KEEP_NEWEST,
        milestone: bool = False,
        full_every: str | timedelta | None = None,
        lineage: str = MAIN_LINEAGE,
    ) -> None:
        keep = as_int(keep)
        if type(keep) is not int or keep < 1:
            raise ValueError(f"keep={keep!r}: keep at least 1 checkpoint")
        self._url = None if url is None else named(url)
        self._step = checked_step(step)
        self._keep = keep
        self._milestone = bool(milestone) or scratch.is_redirected()
        full = (
            Interval()
            if full_every is None
            else parse_interval(full_every, "full_every", or_both=True)
        )
        self._full_every = FullEvery(full.steps, full.seconds)
        self._lineage = check_lineage(lineage)
        self._place: CheckpointLocation | None = None
        self._travelled: Loaded | None = None
        """What the parent had loaded, if this writer was pickled to an asynchronous saver process.
        """

    def reset(self, checkpoint_id: Url | None = None) -> None:
        self._place = (
            None if checkpoint_id is None else place_of(self._url, checkpoint_id, self._step)
        )

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise ValueError(
                "use_collectives=False is not supported, because all ranks commit a checkpoint "
                "together: leave it out"
            )
        _ = self._step_now  # raises if there is no step, before anything is planned

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        if len(plans) == 1:
            return plans  # `write_data` plans the save, once it knows that all can be stored
        ticket = self._plan(plans)
        return [
            dataclasses.replace(plan, storage_data=(ticket, rank))
            for rank, plan in enumerate(plans)
        ]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        parts, folder = parts_of(plan, planner), self._folder()

        def write(ticket: Ticket, rank: int) -> Receipt:
            peers = Peers(folder.tier, ticket, rank)
            receipt = folder.writer.write(
                ticket,
                rank,
                NodeState(parts, {rank: ()}),
                fetch=peers.fetch,
                announce=peers.announce,
            )
            failpoint("sharing.share_written")
            return receipt

        if isinstance(plan.storage_data, tuple):
            receipt = write(*plan.storage_data)
        else:
            # A single rank saves. Its threads may save at the same time, so hold the folder's lock
            # until `finish` has ended.
            folder.wait_alone()
            try:
                receipt = write(self._plan([plan]), 0)
            except BaseException:  # raised again: whatever it was, others must not wait for it
                self._let_go(folder)
                folder.alone.release()
                raise
        own = WriteResult(MetadataIndex(""), 0, receipt)  # even a rank without items has one
        return done(
            [
                own,
                *(
                    WriteResult(item.index, item.tensor_storage_size() or 0, None)
                    for item in plan.items
                ),
            ]
        )

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        folder = self._folder()
        receipts: list[Receipt] = [of_rank[0].storage_data for of_rank in results]
        try:
            notes = folder.commit(
                self._step_now, receipts, index_part(self._step_now, metadata), keep=self._keep
            )
        finally:
            self._let_go(folder)
            if len(results) == 1:
                folder.alone.release()
        warn_all(notes)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Url) -> bool:
        try:
            place_of(None, checkpoint_id, None)
        except ValueError:
            return False
        return True

    def close(self) -> None:
        """Release the folder for another writer. Process exit also releases it."""
        self._folder().leave()

    @property
    def _step_now(self) -> int:
        step = self._target().step
        if step is None:
            raise ValueError(
                "no step: give StorageWriter(..., step=100), or checkpoint_id='folder/step-100'"
            )
        return step

    def _let_go(self, folder: Shared) -> None:
        """In an asynchronous saver process, release the folder after each save so that the parent
        can save too.
        """
        if self._travelled is not None:
            folder.leave()

    def _plan(self, plans: Sequence[SavePlan]) -> Ticket:
        return self._folder().plan(
            self._step_now,
            planned_holdings(plans),
            milestone=self._milestone,
            full_every=self._full_every,
        )

    def _target(self) -> CheckpointLocation:
        return self._place or place_of(self._url, None, self._step)

    def _folder(self) -> Shared:
        folder = shared(*scratch.redirected(self._target().folder, self._lineage))
        if self._travelled is not None and folder.loaded == Loaded():
            folder.loaded = self._travelled
        return folder

    def __getstate__(self) -> dict[str, Any]:
        """Hand the folder, and the record of what was loaded, to an asynchronous saver process."""
        loaded = Loaded()
        if self._url is not None or self._place is not None:
            folder = self._folder()
            folder.take_from_agent()
            folder.leave()
            loaded = folder.loaded
        return self.__dict__ | {"_travelled": loaded}


class StorageReader(TorchStorageReader):
    """A DCP reader for checkpoints of `StorageWriter`, on any mesh.

    Each rank reads and verifies only what it needs.

    Without `step`, all ranks verify their data before any tensor changes, and each caches up to 2
    GiB. With `step`, data is verified as it is loaded. DCP wraps errors such as NoCheckpoint and
    Damaged in `CheckpointException`.

    Optimizer state is matched by parameter name if it comes from `get_state_dict()`, or from an
    optimizer built with `named_parameters()`. Otherwise it is matched by position, as in PyTorch.

    Args:
        url: Folder or URL. Optional with `checkpoint_id="folder/step-100"`.
        step: Step to load. Default: the newest intact checkpoint, with a CheckpointWarning if
            others were skipped.
        cast: Convert tensors whose dtype differs, instead of raising ValueError.
        lineage: "main" or the name of a branch.
        allow_lossy: Allow a quantised checkpoint, with a CheckpointWarning that states its error.
    """

    def __init__(
        self,
        url: Url | None = None,
        step: int | None = None,
        *,
        cast: bool = False,
        lineage: str = MAIN_LINEAGE,
        allow_lossy: bool = False,
    ) -> None:
        self._url = None if url is None else named(url)
        self._step = checked_step(step)
        self._cast = cast
        self._lineage = check_lineage(lineage)
        self._lossy = allow_lossy
        self._place: CheckpointLocation | None = None
        self._chooser: Chooser | None = None
        self._before: Chooser | None = None
        self.loaded_step: int | None = None

    def reset(self, checkpoint_id: Url | None = None) -> None:
        self._place = (
            None if checkpoint_id is None else place_of(self._url, checkpoint_id, self._step)
        )

    # If this had a parameter named "kwargs", torch would retry a failed read with `rank=`.
    def read_metadata(self, *args: Any, **others: Any) -> Metadata:
        """Return the metadata of the requested step, or of the newest checkpoint with an intact
        index.

        Raises NoCheckpoint, Damaged, Refused or ForeignFolder.
        """
        place = self._target()
        self._origin = folder, lineage = scratch.load_source(place.folder, self._lineage)
        with naming(place.folder):
            self._chooser = Chooser(
                Repository.open(tier_at(folder), lineage),
                place.step,
                self._before,
                lossy=self._lossy,
            )
        return metadata_of(self._chooser.first.entries)

    def older(self) -> StorageReader | None:
        """After a failed load, return a reader for the earlier checkpoints, or None.

        Use it when the keys depend on the checkpoint.
        """
        reader = StorageReader(
            self._target().folder, cast=self._cast, lineage=self._lineage, allow_lossy=self._lossy
        )
        reader._before = self._chooser
        try:
            reader.read_metadata()
        except NoCheckpoint:
            return None
        return reader

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        if self._chooser is None:
            self.read_metadata()

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return dataclasses.replace(plan, storage_data=self._chosen().choose(plan))

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        with naming(self._target().folder):
            choice = agreed([plan.storage_data for plan in plans])
        if choice.passed_over and choice.key is not None:
            reasons = "; ".join(map(str, choice.passed_over))
            warn_all(
                [
                    f"loaded step {choice.key[0]} from {self._target().folder}; passed over: "
                    f"{reasons}"
                ]
            )
        return [dataclasses.replace(plan, storage_data=choice) for plan in plans]

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        choice = plan.storage_data
        if not isinstance(choice, Choice) or choice.key is None:
            raise TypeError(
                "the plan has lost its storage_data: a planner must pass on what "
                "prepare_local_plan has put there"
            )
        state = self._chosen().get(choice.key)
        plan, notes = match_by_name(state, plan, planner)
        warn_all([*notes_after_loading(state.commit, self._target().folder), *notes])
        fill(state, plan, planner, cast=self._cast)
        shared(*self._origin).loaded = Loaded(state.commit, choice.passed_over)
        self.loaded_step = state.commit.step
        self._chooser = None
        return done(None)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Url) -> bool:
        return StorageWriter.validate_checkpoint_id(checkpoint_id)

    def _chosen(self) -> Chooser:
        assert self._chooser is not None, "read_metadata comes first"
        return self._chooser

    def _target(self) -> CheckpointLocation:
        return self._place or place_of(self._url, None, self._step)
