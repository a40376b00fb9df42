"""Agree across ranks on the checkpoint that `StorageReader` loads.

A rank sees only the damage in its own data. Each proposes the newest checkpoint that is intact for
it, and all take the oldest proposal before any tensor changes. A requested step needs no agreement
and is read only once.

The data is verified while planning, because DCP's protocol has no later point at which the ranks
can agree on a fallback.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, ReadItem

from unbroken.checkpoint import reader
from unbroken.checkpoint.dcp_state import DcpState
from unbroken.checkpoint.restore_plan import PassedOver, Unsuitable, read_newest
from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.records import CommitEntry, TensorEntry
from unbroken.core.tensors.boxes import Box
from unbroken.store.logs.log import Key, key_of
from unbroken.store.repository import Repository

_MAX_REASONS = 20


class Choice(NamedTuple):
    """A rank's proposal: the (step, generation) of a checkpoint that it can load, or None, and the
    newer checkpoints that it has skipped.
    """

    key: Key | None
    passed_over: tuple[PassedOver, ...] = ()


class Chooser:
    """Finds the newest checkpoint in a folder that is intact for one rank."""

    def __init__(
        self,
        repository: Repository,
        step: int | None,
        before: Chooser | None = None,
        *,
        lossy: bool = False,
    ) -> None:
        """Open the checkpoint of `step`, or the newest with a readable index.

        Raises NoCheckpoint, Damaged or Refused.

        With `before`, a chooser that failed, only checkpoints older than its first are considered.
        """
        self._repository = repository
        self._step = step
        self._opened: dict[CommitEntry, DcpState] = {}
        self._lossy = lossy
        below = before.first.commit.step if before is not None else None
        found = reader.find(repository, step, self._open, lossy=lossy, below=below)
        self.first: DcpState = found.value
        self._passed = [bad for bad in found.passed_over if below is None or bad.step < below]
        if before is not None:
            self._passed += [bad for bad in before._passed if bad.step >= before.first.commit.step]

    def choose(self, plan: LoadPlan) -> Choice:
        """Propose a checkpoint.

        Unless a step was requested, this verifies and caches the data that the plan needs.
        """
        if self._step is not None:
            return Choice(key_of(self.first.commit))
        below = self.first.commit.step + 1
        found, passed = read_newest(
            self._repository,
            lambda commit: self._verify(commit, plan),
            lossy=self._lossy,
            below=below,
        )
        self._passed += passed
        return Choice(None if found is None else key_of(found.commit), tuple(self._passed))

    def get(self, key: Key) -> DcpState:
        """Return the checkpoint that all ranks agreed on."""
        for commit in self._repository.visible(lossy=self._lossy):
            if key_of(commit) == key:
                return self._open(commit)
        raise NoCheckpoint(
            f"the checkpoint of step {key[0]} of generation {key[1]} no longer exists"
        )

    def _open(self, commit: CommitEntry) -> DcpState:
        if commit not in self._opened:
            self._opened = {commit: DcpState.open(self._repository.tier, commit)}
        return self._opened[commit]

    def _verify(self, commit: CommitEntry, plan: LoadPlan) -> None:
        state, regions = self._open(commit), []
        for item in plan.items:
            name = item.storage_index.fqn
            if not _is_alike(self.first, state, name):
                raise Unsuitable(
                    commit.manifests[-1].path,
                    f"step {commit.step} has no {name!r} of the dtype and shape wanted",
                )
            if item.type == LoadItemType.BYTE_IO:
                state.value(name)
            else:
                regions.append((name, region_of(item)))
        state.preload(regions)


def agreed(choices: Sequence[Choice]) -> Choice:
    """Return the checkpoint that all ranks can load.

    Raises NoCheckpoint, with all reasons, if a rank can load none.
    """
    passed = {
        (bad.step, bad.generation, bad.reason): bad
        for choice in choices
        for bad in choice.passed_over
    }
    told = tuple(passed[name] for name in sorted(passed, key=lambda name: (-name[0], str(name))))
    if any(choice.key is None for choice in choices):
        raise NoCheckpoint("no usable checkpoint:\n  " + "\n  ".join(map(str, told[:_MAX_REASONS])))
    return Choice(min(choice.key for choice in choices if choice.key is not None), told)


def region_of(item: ReadItem) -> Box:
    """Return the box that a planner's item requests, in the full tensor's coordinates."""
    base = item.storage_index.offset or (0,) * len(item.lengths)
    return Box(
        tuple(a + b for a, b in zip(base, item.storage_offsets, strict=True)), tuple(item.lengths)
    )


def _is_alike(first: DcpState, other: DcpState, name: str) -> bool:
    a, b = first.entries.get(name), other.entries.get(name)
    if isinstance(a, TensorEntry) and isinstance(b, TensorEntry):
        return (a.dtype, a.shape) == (b.dtype, b.shape)
    return a is not None and type(a) is type(b)
