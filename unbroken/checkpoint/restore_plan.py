"""The restore planner: choose the memory snapshot or committed checkpoint to load.

`newest` ranks the candidates. The caller loads the best one, and excludes it and asks again if it
does not verify. `read_newest` runs that loop in one process, for `Store`, DCP and the commands. For
a training run, the agent calls `choose` once for each attempt of the ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Generic, Literal, TypeVar

from msgspec import Struct, structs

from unbroken.core.errors import Damaged, NoCheckpoint, Refused, Unreadable
from unbroken.core.journal.records import CommitEntry, LogState
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.protocol.messages import SlotSource
from unbroken.store.logs.log import reach
from unbroken.store.repository import Repository

T = TypeVar("T")
Source = Literal["fresh", "memory", "disk"]
Resume = Literal["auto", "must", "never"]
Key = tuple[Source, int, int]
"""(source, step, generation) of a candidate."""

MAX_TRIES = 16
"""Attempts when retention removes a checkpoint during a read.

Each starts at the newest, which is removed last.
"""


class Unsuitable(Damaged):
    """An intact checkpoint that the reader cannot use.

    It is skipped, but never *condemned*, which means marked as damaged in the log.
    """


@dataclass(frozen=True, slots=True)
class PassedOver:
    """A skipped checkpoint, its damaged objects and the reason.

    `generation` is None if the log does not list it.

    `is_unreadable` means that the bytes could not be read. They may be intact, so the checkpoint
    must not be condemned.
    """

    step: int
    generation: int | None
    objects: tuple[str, ...]
    reason: str
    is_unreadable: bool = False

    def __str__(self) -> str:
        return f"step {self.step}: {self.reason}"


@dataclass(frozen=True, slots=True)
class Found(Generic[T]):
    """The verified result of reading a checkpoint, and the newer checkpoints that were skipped."""

    commit: CommitEntry
    value: T
    passed_over: tuple[PassedOver, ...] = ()


class MemoryCut(Struct, frozen=True, kw_only=True):
    """Complete memory snapshots of all ranks, of one generation and step (I5).

    `slots` are those on this node, in rank order.
    """

    generation: int
    step: int
    world_size: int
    slots: tuple[SlotSource, ...]
    milestone: bool = False
    early: bool = False

    @property
    def point(self) -> StepPoint:
        return StepPoint.of(self.step, early=self.early)

    @property
    def key(self) -> Key:
        return "memory", self.step, self.generation


Stored = TypeVar("Stored", MemoryCut, CommitEntry)


class Choice(Struct, frozen=True, kw_only=True):
    """The state to load: nothing, a memory cut or a commit. `notes` must be shown to the user."""

    source: Source
    step: int = 0
    generation: int = 0
    cut: MemoryCut | None = None
    commit: CommitEntry | None = None
    notes: tuple[str, ...] = ()

    @property
    def key(self) -> Key:
        return self.source, self.step, self.generation

    @property
    def point(self) -> StepPoint:
        chosen = self.cut or self.commit
        return StepPoint(self.step) if chosen is None else chosen.point


def newest(
    memory: Sequence[MemoryCut],
    commits: Sequence[CommitEntry],
    exclude: Container[Key],
    at_most: int | None,
) -> Choice | None:
    """Return the newest candidate up to step `at_most` that is not excluded, or None.

    Within a step, the state at the boundary beats an early snapshot. After that, memory beats disk.

    `commits` must be in ascending order.
    """

    def is_allowed(choice: Choice) -> bool:
        return choice.key not in exclude and (at_most is None or choice.step <= at_most)

    in_memory = (
        Choice(source="memory", step=cut.step, generation=cut.generation, cut=cut) for cut in memory
    )
    on_disk = (
        Choice(source="disk", step=commit.step, generation=commit.generation, commit=commit)
        for commit in reversed(commits)
    )
    return max(
        [*filter(is_allowed, in_memory), *islice(filter(is_allowed, on_disk), 1)],
        key=lambda choice: choice.point,
        default=None,
    )


def read_newest(
    repository: Repository,
    use: Callable[[CommitEntry], T],
    *,
    lossy: bool = False,
    below: int | None = None,
) -> tuple[Found[T] | None, tuple[PassedOver, ...]]:
    """Try checkpoints from the newest back, or from before step `below`, until `use` does not raise
    Damaged.

    Returns the result, or None if all failed, and the checkpoints that were skipped. One that
    retention withdrew during the read is not damaged: the search then starts again from the current
    log.
    """
    passed: dict[Key, PassedOver] = {}
    commits, tries = repository.visible(lossy=lossy), 1
    while (choice := newest((), commits, passed, None if below is None else below - 1)) and (
        commit := choice.commit
    ):
        try:
            return Found(commit, use(commit)), tuple(passed.values())
        except Damaged as error:
            generation = None if isinstance(error, Unsuitable) else commit.generation
            passed[choice.key] = PassedOver(
                commit.step, generation, (error.path,), str(error), isinstance(error, Unreadable)
            )
        if not is_withdrawn(repository, commit):
            commits = commits[: commits.index(commit)]
        elif tries < MAX_TRIES:
            passed = {}
            commits = repository.visible(lossy=lossy)
            tries = tries + 1
        else:
            break
    return None, tuple(passed.values())


def is_withdrawn(repository: Repository, commit: CommitEntry) -> bool:
    """Read the log again, and return True if it no longer lists this commit.

    Its files may then be deleted at any time.
    """
    repository.refresh()
    return commit not in repository.log.state.commits


def choose(
    memory: Sequence[MemoryCut],
    commits: Sequence[CommitEntry],
    resume: Resume,
    exclude: Mapping[Key, str],
    *,
    state: LogState | None = None,
    restart_count: int = 0,
    witnessed: bool = False,
    at_most: int | None = None,
    last_step: int = 0,
    is_after_outage: bool = False,
) -> Choice:
    """Return the step that a run resumes from. The function is pure.

    Args:
        memory: The complete memory snapshots.
        commits: The visible commits, in ascending order.
        resume: The run's `resume` option.
        exclude: The candidates that have just failed verification, with the reasons.
        state: The whole log, or None if no run exists.
        restart_count: How often the launcher has restarted the job.
        witnessed: The caller saw the job's earlier attempts, and none opened a generation.
        at_most: The newest acceptable step.
        last_step: The newest step in the journal of the newest generation.
        is_after_outage: The last attempt has failed for a reason that has nothing to do with its
            snapshot.

    Raises:
        NoCheckpoint: A checkpoint is required and none is usable (I10).
        Refused: `resume="never"`, but a run exists.
    """
    if resume == "never":
        if state is not None:
            raise Refused(
                'resume="never", but a run exists here: choose another folder, or resume="auto"'
            )
        return Choice(source="fresh")
    passed: dict[Key, str] = dict(exclude) | dict(_condemned(state))
    for cut in memory:
        if (at_most is None or cut.step <= at_most) and (reason := _off_lineage(cut, state)):
            passed.setdefault(cut.key, reason)
    if best := newest(memory, commits, passed, at_most):
        # If resuming from an early snapshot has just failed, fall back to a step's boundary.
        older = newest(_at_boundaries(memory), _at_boundaries(commits), passed, at_most)
        if older is not None and not is_after_outage and _has_failed_early(best, state, last_step):
            passed[best.key] = (
                "the last restart from it did not get past that step's evaluation or save"
            )
            best = older
        notes = tuple(
            f"Cannot resume from {text}"
            for text in _listing({k: v for k, v in passed.items() if k[1] >= best.step})
        )
        return structs.replace(best, notes=notes)
    if at_most is not None:
        raise NoCheckpoint(
            f"no checkpoint of step {at_most} or an earlier one is left to go back to"
        )
    return _nothing_usable(resume, state, passed, restart_count, witnessed)


def _at_boundaries(candidates: Sequence[Stored]) -> list[Stored]:
    return [candidate for candidate in candidates if candidate.point.at_boundary]


def _has_failed_early(choice: Choice, state: LogState | None, last_step: int) -> bool:
    """Return True if the last start has resumed from this early snapshot in vain.

    An evaluation may need something that only a training step of the same process leaves behind,
    such as its last batch.
    """
    if not choice.point.early or state is None:
        return False
    last = max(state.generations, key=lambda generation: generation.number)
    return last.number > choice.generation and last.base_step == choice.step >= last_step


def _nothing_usable(
    resume: Resume,
    state: LogState | None,
    passed: Mapping[Key, str],
    restart_count: int,
    witnessed: bool,
) -> Choice:
    has_had_checkpoints = state is not None and bool(
        state.commits or state.condemned or state.pruned
    )
    if has_had_checkpoints:
        tried = "\n".join(f"  {text}" for text in _listing(passed)) or "  (none is left in the log)"
        remedy = (
            "A fresh start needs another folder; a branch can be removed (unbroken branch "
            "--remove) and created again."
        )
        raise NoCheckpoint(f"this run has made checkpoints, but none is usable:\n{tried}\n{remedy}")
    if resume == "must":
        raise NoCheckpoint(
            'resume="must", but no checkpoint was ever made here: is this the right folder, and '
            "is it mounted?"
        )
    if state is None and restart_count > 0 and not witnessed:
        raise NoCheckpoint(
            f"this is restart {restart_count} of a job, but no run is here: is this the right "
            "folder, and is it mounted?"
        )
    notes = [f"Cannot resume from {text}" for text in _listing(passed)]
    if state is not None:
        notes.insert(0, "the run here never made a checkpoint: starting fresh")
    return Choice(source="fresh", notes=tuple(notes))


def _off_lineage(cut: MemoryCut, state: LogState | None) -> str:
    limit = None if state is None else reach(state).get(cut.generation)
    if limit is None:
        return "it is not in this run's history"
    return f"a later start resumed from step {limit}" if cut.step > limit else ""


def _condemned(state: LogState | None) -> Iterator[tuple[Key, str]]:
    if state is None:
        return
    for entry in state.condemned:
        yield ("disk", entry.step, entry.generation), f"found damaged: {entry.reason}"


def _listing(passed: Mapping[Key, str]) -> list[str]:
    return [
        f"step {step} ({'memory snapshot' if source == 'memory' else 'checkpoint'}): {reason}"
        for (source, step, _), reason in sorted(passed.items())
    ]
