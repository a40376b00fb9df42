"""Look into a run folder before the run can be opened, to tell a trainer how to start.

An adapter can open the run only when the model and the optimizer exist. But a trainer has by then
read its own checkpoint and created its loader. For example, `train(resume_from_checkpoint=True)`
must not load `checkpoint-500` if the run has reached step 730.

A *branch* is another history in the same folder. `Heads` records the branches that launches have
gone back to, and the checkpoint that was named last.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist
from msgspec import structs

from unbroken.agent.client import ask_agent
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.checkpoint.reader import read_commit
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE, first_step_of
from unbroken.core.log import logger
from unbroken.data.kept_batch import KEPT_BATCH, StepSplit
from unbroken.integrations.named_checkpoints import NamedCheckpoint
from unbroken.state.rebuild import rebuild
from unbroken.store.heads import Head, Heads, free_name, holds_run, read_heads, write_heads
from unbroken.store.logs.ending import steps_behind_trainer
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import absolute, tier_at
from unbroken.training.config import Options, RunConfig, configure
from unbroken.training.launches.attempts import opened_so_far
from unbroken.training.launches.going_back import current_head, may_go_back, on_branch, switch_to
from unbroken.training.launches.moved_folder import earlier_folder
from unbroken.training.launches.relaunch import begin_anew_if_untrained
from unbroken.worker.start_reason import attempt

_BATCH_SIZES = "/loader/split/batch", "/options/data/batch"
"""Where a checkpoint holds the batch size: once it has changed, and when the run was created."""

_NO_PLAN = StepSplit(0, 0, 0)


class ExistingRun:
    """Answers an adapter's questions about a run folder, which may still be empty.

    Call the methods on all ranks. Only rank 0 reads, and all get its answer.

    A damaged or unreadable folder counts as empty here. Opening the run reports what is wrong.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        options: Mapping[str, Any],
        device: torch.device | None = None,
    ) -> None:
        others = {
            name: value for name, value in options.items() if name not in ("lose_at_most", "resume")
        }
        self._config = configure(
            options.get("lose_at_most"), options.get("resume"), cast(Options, others)
        )
        trial = self._config.trial
        self._directory = absolute(directory) if trial is None else trial.directory
        self._device = device

    @property
    def start_from(self) -> StartFrom | None:
        """The run's `start_from` option."""
        return self._config.start_from

    def go_back_to(self, find_named: Callable[[], NamedCheckpoint | None]) -> None:
        """Continue on a new, empty branch if this launch asks to go back or to begin anew.

        It does if it names an older checkpoint of the framework's, which the last launch has not
        named. The framework then loads that checkpoint, as for any new run. It also does if the run
        has made no step, and has another command.

        Call this first, also if nothing is named. It needs no collective, because the other ranks
        learn the branch from rank 0.
        """
        is_first_rank = not dist.is_initialized() or dist.get_rank() == 0
        if not is_first_rank or not may_go_back(self._directory, self._config):
            return
        named = find_named()
        heads = self._without_unused_branch(
            read_heads(self._directory, self._config.copy_to), named
        )
        begin_anew_if_untrained(self._directory, self._config)
        if named is None or (repository := next(self._repositories(), None)) is None:
            return
        is_new = _is_newly_named(named, heads, repository)
        updated = structs.replace(heads or Heads(), named_step=named.step)
        if named.is_older and is_new and not _is_ahead(named, repository):
            branch = Head(run=free_name(self._directory, updated, named.step))
            switch_to(self._directory, self._config, updated, branch, named.path)
        elif updated != heads:
            write_heads(
                self._directory, updated, self._config.copy_to if updated.branches else None
            )

    def _without_unused_branch(
        self, heads: Heads | None, named: NamedCheckpoint | None
    ) -> Heads | None:
        """Forget a branch whose launch ended before it had a run, unless this launch asks for it
        again. It would start from scratch.
        """
        if heads is None or not heads.branches:
            return heads
        last = heads.branches[-1]
        is_wanted = named is not None and named.step == heads.named_step
        places = filter(None, (self._directory, self._config.copy_to))
        if is_wanted or any(holds_run(last.folder_in(place)) for place in places):
            return heads
        heads = structs.replace(heads, branches=heads.branches[:-1], named_step=None)
        write_heads(self._directory, heads, self._config.copy_to)
        return heads

    def takes_precedence(self, checkpoint: Any) -> bool:
        """Return True if the run can resume, so that the framework must not read its own
        `checkpoint`, which a kill may have torn.
        """

        def decide() -> bool:
            # Memory comes first: an agent exits only after it has committed its snapshot.
            can_resume = self._has_snapshot() or self._find_checkpoints() is not None
            if can_resume:
                logger.info(
                    f"Not loading {checkpoint}: the run in {self._directory} takes precedence. "
                    f"To go back, use `unbroken rollback {self._directory} STEP`."
                )
            return can_resume

        return self._config.resume != "never" and bool(self._on_rank_0(decide))

    def batch_size(self) -> int:
        """Return the batch size per process at the newest checkpoint, or 0 if it is unknown."""
        return self._on_rank_0(self._read_batch_size)

    def planned_split(self, given: StepSplit) -> StepSplit | None:
        """Return the batch size, accumulation and number of ranks whose global batch the run keeps,
        or None if it keeps none. `given` has the script's values. See `data/kept_batch.py`.
        """
        if self._config.batch_scaling != "keep" or self._config.resume == "never":
            return None

        def read() -> tuple[int, ...]:
            return structs.astuple(self._read_plan(given) or _NO_PLAN)

        plan = StepSplit(*self._numbers_of_rank_0(read, 3))
        return None if plan == _NO_PLAN else plan

    def _on_rank_0(self, read: Callable[[], int]) -> int:
        return self._numbers_of_rank_0(lambda: [int(read())], 1)[0]

    def _numbers_of_rank_0(self, read: Callable[[], Sequence[int]], count: int) -> Sequence[int]:
        if not dist.is_initialized():
            return read()
        shared = torch.tensor(read() if dist.get_rank() == 0 else [0] * count, device=self._device)
        dist.broadcast(shared, 0)
        return shared.tolist()

    def _branch(self, head: Head | None = None) -> tuple[list[str], RunConfig]:
        """Return the folders that may hold a branch, and its options.

        The default is the branch on which the run continues.
        """
        earlier = earlier_folder(self._directory, attempt(), opened_so_far() or ())
        directory, config = on_branch(
            self._directory, self._config, head or current_head(self._directory, self._config)
        )
        return [folder for folder in (directory, earlier) if folder], config

    def _has_snapshot(self) -> bool:
        folders, config = self._branch()
        replies = (ask_agent((folder, config.lineage, 0)) for folder in folders)
        return any(
            reply is not None and reply.facts.get("last_ready") is not None for reply in replies
        )

    def _find_checkpoints(self, head: Head | None = None) -> Repository | None:
        return next(
            (
                repository
                for repository in self._repositories(head)
                if repository.visible(lossy=self._config.allow_lossy)
            ),
            None,
        )

    def _repositories(self, head: Head | None = None) -> Iterator[Repository]:
        folders, config = self._branch(head)
        places = [(folder, config.lineage) for folder in folders]
        if config.copies_to:
            places.append((config.copies_to, MAIN_LINEAGE))
        for place, lineage in places:
            try:
                repository = Repository.open(tier_at(place), lineage)
            except (UnbrokenError, OSError):
                continue
            yield repository

    def _head_with_batch(self) -> Head | None:
        """Return the branch whose batch the run keeps, or None for the current one.

        A branch from a trainer's checkpoint is empty at first, and takes over the batch of the last
        one that has trained.
        """
        if next(self._repositories(), None) is not None:
            return None
        heads = read_heads(self._directory, self._config.copy_to) or Heads()
        for head in reversed((Head(), *heads.branches)[:-1]):
            for repository in self._repositories(head):
                first = first_step_of(repository.facts.options)
                if any(commit.step > first for commit in repository.visible(lossy=True)):
                    return head
        return None

    def _read_batch_size(self) -> int:
        return int(self._read_newest(self._head_with_batch(), *_BATCH_SIZES) or 0)

    def _read_plan(self, given: StepSplit) -> StepSplit | None:
        head = self._head_with_batch()
        repository = next(self._repositories(head), None)
        if repository is None or KEPT_BATCH not in repository.facts.options:
            return None
        try:
            created = msgspec.convert(repository.facts.options[KEPT_BATCH], StepSplit)
            if created == given:  # an ordinary restart reads no checkpoint for this
                return created
            changed = self._read_newest(head, f"/loader/{KEPT_BATCH}")
            return msgspec.convert(changed or created, StepSplit)
        except msgspec.ValidationError:
            return None

    def _read_newest(self, head: Head | None, *pointers: str) -> Any:
        """Return the first of these values that a branch's newest checkpoint has, or None."""
        repository = self._find_checkpoints(head)
        if repository is None:
            return None
        prefixes = tuple(f"{pointer}/" for pointer in pointers)
        try:
            newest = repository.visible(lossy=True)[-1]
            pieces = read_commit(
                repository, newest, lambda stored: f"{stored.piece.pointer}/".startswith(prefixes)
            )
        except (UnbrokenError, OSError):
            return None
        return next((rebuild(pieces, pointer) for pointer in pointers if pointer in pieces), None)


def _is_ahead(named: NamedCheckpoint, repository: Repository) -> bool:
    """Return True if the run has not reached the step of this checkpoint of the trainer's.

    The run then starts no branch. It resumes exactly, from its own earlier step.
    """
    options = repository.facts.options
    steps = (commit.step for commit in repository.visible(lossy=True))
    newest = max(steps, default=first_step_of(options))
    return named.counts_updates and named.step > newest + steps_behind_trainer(options)


def _is_newly_named(named: NamedCheckpoint, heads: Heads | None, repository: Repository) -> bool:
    """Return False if the last launch that named a checkpoint may have named this one."""
    if heads is not None and heads.named_step is not None:
        return named.step != heads.named_step
    if named.step == repository.facts.options.get("started_from", {}).get("step"):
        return False
    # Earlier releases kept no record, and ignored what any start but the first one named.
    return heads is not None or len(repository.log.state.generations) == 1


def start_record(directory: str) -> None:
    """Create the record of which trainer checkpoint each launch names (`store/heads.py`).

    Call on rank 0, once the run is open.
    """
    # If this fails, `_is_newly_named` takes the run for one of a release without that record.
    with contextlib.suppress(UnbrokenError, OSError):
        if read_heads(directory) is None and holds_run(directory):
            write_heads(directory, Heads())


def must_resume(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for a run that `takes_precedence` over the trainer's checkpoint.

    If the run then started afresh, the job would silently lose the state of both.
    """
    return {**options, "resume": "must"}
