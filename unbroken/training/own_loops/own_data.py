"""Describe the data and the options of a loop that belongs to the script or a trainer.

A `Session` expects a data source. Such a loop reads its data itself, so `OwnLoopData` stands in for
one. It yields no batches, but collects what each rank saves for itself, such as its data position.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from msgspec import structs
from torch.nn.parallel import DistributedDataParallel

from unbroken.core.errors import Refused
from unbroken.core.journal.inexact import Finding
from unbroken.core.log import logger
from unbroken.core.options.permissions import Permission
from unbroken.core.options.policy_options import WITHOUT_RUN, policy_in_force
from unbroken.core.order.scaling import RULES
from unbroken.data.kept_batch import KEPT_BATCH, KeptBatch
from unbroken.data.source import Grade, Unit
from unbroken.data.split import SplitChange, split_of
from unbroken.state import sharded
from unbroken.state.parts import Parts
from unbroken.training.config import Options, RunConfig, configure
from unbroken.training.own_loops.ddp_buckets import BucketOrder, unsynced
from unbroken.training.own_loops.findings import ResumeFindings
from unbroken.training.own_loops.identity.job import JobCheck
from unbroken.training.own_loops.patience import OUT_OF_PATIENCE, Patience, exhausted
from unbroken.training.own_loops.upgrade import IS_UPGRADED
from unbroken.worker.link import Fits, tell

_NOT_OURS = ("total_steps", "reduce", "units")
"""Options that only `Run` supports."""


class HeldRecord(Protocol):
    """The part of `HeldState` that is saved with the rank's state."""

    def scan(self, rank_state: dict[str, Any], /) -> None: ...

    def record(self) -> bytes: ...


@dataclass
class OwnLoopData:
    """The data source that an adapter passes to `OwnLoop`, which fills in most later fields.

    Attributes:
        given: JSON-serializable metadata, fixed when the run is created and compared at each start.
        per_step: Micro-batches per step over all ranks.
        rank_state: Returns what this rank needs to restore its data position. Called at boundaries.
        inexact: Why the data cannot be reproduced exactly, or "".
        resplit: Converts a saved `rank_state` in place to another batch split. Returns the value
            for `SplitChange.converted`.
        loader_change: Given a saved `rank_state`, returns the loader's batch size and length then
            and now, or None if they are equal. It is for a loader that `given` does not describe.
        mismatch: Returns the findings about this rank's data. Called after the steps of a resume.
    """

    given: Mapping[str, Any]
    per_step: int
    rank_state: Callable[[], dict[str, Any]] = dict
    inexact: str = ""
    resplit: Callable[[dict[str, Any], SplitChange], int | None] | None = None
    loader_change: Callable[[Mapping[str, Any]], SplitChange | None] | None = None
    mismatch: Callable[[], list[Finding]] = list
    findings: ResumeFindings = dataclasses.field(default_factory=ResumeFindings)
    """The evidence that this resume is not exact."""
    is_resplit: bool = False
    """Whether the batch split has changed since the run was created.

    Snapshots then record the current one.
    """
    buckets: Mapping[str, BucketOrder] = dataclasses.field(default_factory=dict)
    """The bucket layouts of DDP wrappers, which are saved with the rank's state."""
    wrappers: Mapping[str, DistributedDataParallel] = dataclasses.field(default_factory=dict)
    """The DDP wrappers whose next broadcast of buffers is saved with the rank's state."""
    reducers: tuple[DistributedDataParallel, ...] = ()
    """All DDP wrappers of the loop."""
    origin: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The source of the initial state, if the loop has loaded one itself."""
    first_step: int = 0
    """The step of that state, if the loop counts on from it."""
    max_steps: int | None = None
    """The step at which the loop ends at the latest, as it counts them. It is only reported."""
    is_upgraded: bool = False
    """Whether release 0.1.0 has created the run, which continues under today's rules."""
    held: HeldRecord | None = None
    job: JobCheck | None = None
    pause: dict[str, str] = dataclasses.field(default_factory=dict)
    """What has paused the training, and in which launch."""
    early_stopping: Mapping[str, Patience] = dataclasses.field(default_factory=dict)
    has_more_patience: bool = False
    """Whether the restored training has stopped early, and this launch lets it go on."""
    log_lengths: Callable[[], bytes] = bytes
    named_state: Callable[[], dict[str, Any]] = dict
    kept_batch: KeptBatch | None = None
    """How the loop keeps its steps on another number of ranks.

    None if it cannot, or if the run was created without that.
    """

    @property
    def is_state_guessed(self) -> bool:
        """True under `--loops`, where neither a trainer nor the script says what the state is."""
        return self.given.get("loader") == "loops"

    @property
    def grade(self) -> Grade:
        """The exactness that this data allows."""
        return "order-only" if self.inexact else "equal-world-size"

    @property
    def limit(self) -> str:
        """The limitation shown in the startup banner."""
        return self.inexact or (
            "the loop reduces its own gradients, so it resumes to the same bits on the same "
            "number of ranks only"
        )

    def facts(self) -> dict[str, Any]:
        """Return the metadata.

        Sample ids are unknown, so the journal records digests of the batch contents.
        """
        return {"kind": "foreign", "ids": "content", **self.given}

    def recorded(self) -> dict[str, Any]:
        return {}

    def default_units(self, world_size: int) -> int:
        return self.per_step

    def num_steps(self) -> int | None:
        return None

    def bind(self, *, units: int, block: range, rank: int, world_size: int) -> None:
        """Do nothing, because the loop reads its own data.

        The same holds for the other reading methods.
        """

    def seek(self, step: int) -> None: ...

    def units(self) -> Iterator[Unit]:
        return iter(())

    def state(self) -> dict[str, Any]:
        """Return this rank's part of a snapshot. Empty entries are left out."""
        state: dict[str, Any] = {}
        if self.buckets:
            state["buckets"] = {key: order.state() for key, order in self.buckets.items()}
        if skipping := unsynced(self.wrappers):
            state["unsynced"] = skipping
        state |= self.rank_state()
        if self.is_resplit:
            state["split"] = split_of(self.given)
        if self.is_resplit and self.kept_batch is not None:
            state[KEPT_BATCH] = structs.asdict(self.kept_batch.plan)
        if self.held is not None:
            self.held.scan(state)  # it leaves out the tensors that are in `state` already
            if record := self.held.record():
                state["held"] = record
        if named := self.named_state():
            state["named"] = named
        if self.job is not None and self.job.stored:
            state["job"] = self.job.stored
        if lengths := self.log_lengths():
            state["log_lengths"] = lengths
        if self.is_upgraded:
            state[IS_UPGRADED] = True
        if self.pause:
            state["pause"] = self.pause
        if self.early_stopping and (waited := exhausted(self.early_stopping)):
            state[OUT_OF_PATIENCE] = waited
        return state

    def load_state(self, state: Mapping[str, Any], step: int) -> None: ...

    def close(self) -> None: ...

    def announce_batch(
        self, change: SplitChange | None, config: RunConfig, world_size: int
    ) -> None:
        """Tell the user whether the global batch has changed since the checkpoint.

        Also tell the launcher at which world sizes the job keeps that batch. Call on rank 0.
        """
        kept, keeps_batch = self.kept_batch, config.batch_scaling == "keep"
        sizes = kept.world_sizes(world_size) if kept is not None and keeps_batch else ()
        # Only the present size will do if another would lose the data position or change the global
        # batch. Empty `sizes` mean that any size fits.
        keeps_position = not self.inexact or Permission.DATA in config.permissions
        if not keeps_position or (keeps_batch and kept is None):
            tell(Fits((world_size,), is_required=True))
        else:
            tell(Fits(sizes and tuple(sorted({*sizes, world_size})), is_required=bool(sizes)))
        if kept is not None and kept.is_resized:
            logger.info(str(kept))
        if change is None or (kept is not None and kept.is_global):
            return
        if keeps_batch:
            self.findings.add(change.lost_batch())
        if sizes:
            logger.info(
                f"The global batch fits {', '.join(map(str, sizes))} processes. An elastic job "
                "takes the largest that it can."
            )
        # Not a Python warning, which many scripts turn off.
        if config.batch_scaling not in RULES and (warning := change.batch_warning()):
            logger.warning(warning)


def config_of(
    lose_at_most: str | None, resume: str | None, options: Options, *, goes_on: bool
) -> RunConfig:
    """Return the options of an external loop. Raises TypeError for those that need `Run`."""
    for name in _NOT_OURS:
        if name in options:
            raise TypeError(
                f"{name}= belongs to unbroken.Run. It has no effect on a loop that reduces its "
                "own gradients: remove it"
            )
    config = configure(lose_at_most, resume, Options(**options, reduce="ring"))
    # The environment or unbroken.toml may set these options of `Run` for another script.
    config = dataclasses.replace(config, total_steps=None, units=None, grad_norm=None)
    if config.replay is not None:
        raise Refused(
            "unbroken materialize recomputes steps of unbroken.Run only, not of a script's own loop"
        )
    if (policy := policy_in_force()).continues:
        raise Refused(
            f"--policy {policy.name} moves micro-batches between ranks, which needs "
            f"unbroken.Run. {WITHOUT_RUN}"
        )
    if config.start_from is not None and goes_on:
        config = dataclasses.replace(
            config, start_from=structs.replace(config.start_from, goes_on=True)
        )
    return config


def ranks_per_batch(parts: Parts) -> int:
    """Return how many ranks compute each batch together, through tensor and
    pipeline parallelism.
    """
    if parts.divider is not None:
        return parts.divider.ranks_per_batch
    world_size = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
    depth = 1 if parts.stages is None else parts.stages.num_ranks
    return depth * sharded.ranks_per_batch(parts.models, world_size // depth)
