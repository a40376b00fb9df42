"""Every kind of journal event, with the facts that it carries.

Names and keys are stored, so they never change: see docs/format.md.

An event's *facts* are the dict of its details. A writer calls `ROLLBACK.record(step, {...})`, and
mypy checks the facts. A reader compares `record.name` with `ROLLBACK.name`. It must tolerate
missing and malformed facts, because any version may have written the journal.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypedDict, TypeVar

from unbroken.core.journal.records import EventRecord
from unbroken.core.redaction import hide_in_values

Facts = TypeVar("Facts", bound=Mapping[str, Any])

Open = Mapping[str, Any]
"""Facts whose keys vary, or that a struct of a higher layer defines.

The event's docstring says which.
"""


@dataclass(frozen=True)
class EventType(Generic[Facts]):
    """One kind of event."""

    name: str

    def record(self, step: int, facts: Facts, at: dict[str, float] | None = None) -> EventRecord:
        """Return an event of this kind. `at` has named moments on the host's monotonic clock."""
        return EventRecord(
            name=self.name, step=step, at=at or {}, facts=hide_in_values(dict(facts))
        )


class Nothing(TypedDict):
    """The event has no facts."""


class Reason(TypedDict):
    """Why it happened, for a person to read."""

    reason: str


# The course of a generation


class StartedFrom(TypedDict):
    """The checkpoint that a run was created from. `taken` lists what was loaded."""

    taken: str
    source: str
    format: str
    source_step: str
    root: str


class Branched(TypedDict):
    """The lineage, step and generation that a branch begins at, and the settings that
    it changes.
    """

    parent: str
    step: int
    generation: int
    changes: list[str]


class Continued(TypedDict):
    """How many steps after the base checkpoint are repeated from the previous journal."""

    steps: int


class CaughtUp(TypedDict):
    """The step that was in flight at the failure."""

    lost_step: int


class Loaded(TypedDict):
    """The generation that has taken the snapshot."""

    generation: int


class Duration(TypedDict):
    """How long it took."""

    seconds: float


class Closed(TypedDict, total=False):
    """The time between the last step and the end of the loop."""

    evaluation_s: float


class OnceKey(TypedDict):
    """A key of `run.once`."""

    key: str


START = EventType[Open]("start")
"""The first event of a generation: its `source`, `attempt`, `nodes`, `total_steps` and the
scheduler's job. `at` has the phases.
"""
STARTED_FROM = EventType[StartedFrom]("started_from")
BRANCHED = EventType[Branched]("branched")
RESTORED = EventType[Mapping[str, int]]("restored")
"""The bytes that a restore has read, as `<origin>_bytes`."""
LOADED = EventType[Loaded]("loaded")
"""The live state has the checksums of a memory snapshot whose root the agent has yet to compute."""
CONTINUED = EventType[Continued]("continued")
"""The generation keeps the live state of the one before, so no step is lost."""
CAUGHT_UP = EventType[CaughtUp]("caught_up")
METRICS = EventType[Open]("metrics")
"""What the loop has logged for the step. See `core.codec.metrics`."""
EVALUATION = EventType[Duration]("evaluation")
ONCE = EventType[OnceKey]("once")
"""Written by JAX runs only."""
STOPPED = EventType[Mapping[str, str]]("stopped")
"""A stop on request: the `signal`, Slurm's `cause`, why the launcher wants a `restart`, or what the
script was `paused_by`.
"""
PAUSED = EventType[Open]("paused")
"""The `exits` through which a pause has left a script's own loops, and the id of its `launch`."""
CLOSED = EventType[Closed]("closed")


# Snapshots and storage


class _Stall(TypedDict):
    stall_s: float


class Captured(_Stall, total=False):
    """How long a snapshot held up training, how long its copy took, and its size."""

    capture_s: float
    size_bytes: int


class DamagedFile(TypedDict):
    """A stored file that failed its check, and the checkpoints that need it."""

    path: str
    reason: str
    steps: list[int]


class _Copy(TypedDict):
    to: str
    bytes: int
    seconds: float


class Copied(_Copy, total=False):
    """A checkpoint has reached `copy_to`.

    `failed_for_s` is the length of the outage that this ends.
    """

    failed_for_s: float


class CopyProblem(TypedDict):
    """What is wrong with the copy."""

    to: str
    reason: str


class Overhead(TypedDict):
    """How much of the generation's time so far rank 0's training thread has lost to unbroken.

    The `early` values are those of the generation's first such event.
    """

    seconds: float
    of_s: float
    early_seconds: float
    early_of_s: float


OVERHEAD = EventType[Overhead]("overhead")
CAPTURED = EventType[Captured]("captured")
STAGED = EventType[Nothing]("staged")
"""A DCP save is in memory."""
SNAPSHOT_SKIPPED = EventType[Nothing]("snapshot_skipped")
MEMORY_ONLY = EventType[Reason]("memory_only")
"""A newer snapshot has overtaken this one before it was written."""
SAVE_FAILED = EventType[Reason]("save_failed")
MILESTONE_FAILED = EventType[Reason]("milestone_failed")
"""A milestone could not be stored at the first attempt. `verify` checks that it was later."""
POISONED = EventType[Reason]("poisoned")
"""The snapshot was rejected, because it holds values that are not finite."""
MEMORY_ALTERED = EventType[Reason]("memory_altered")
COLLECT_FAILED = EventType[Reason]("collect_failed")
"""Old checkpoints could not be deleted. The new one is committed all the same."""
PEER_COPY_FAILED = EventType[Reason]("peer_copy_failed")
UNPROTECTED = EventType[Open]("unprotected")
"""The fields of `core.protocol.unprotected.Unprotected`."""
DAMAGED = EventType[DamagedFile]("damaged")
RETENTION = EventType[Open]("retention")
"""The fields of `store.commits.retention.Keep`, and their description `told`."""
RETUNED = EventType[Open]("retuned")
"""A change of the checkpoint interval."""
COPIED = EventType[Copied]("copied")
COPY_FAILED = EventType[CopyProblem]("copy_failed")
COPY_REFUSED = EventType[CopyProblem]("copy_refused")
COPY_INCOMPLETE = EventType[CopyProblem]("copy_incomplete")
"""The copy has lost data, or lacks an archived milestone. New checkpoints still reach it."""
COPY_LEFT_FAILING = EventType[Open]("copy_left_failing")
"""The agent has exited while the copy was failing. The fields of `CopyFailure`."""
COPY_LOWER_LEVEL = EventType[CopyProblem]("copy_lower_level")
COPY_COLLECT_FAILED = EventType[CopyProblem]("copy_collect_failed")


# Failures and recovery


class Refusal(TypedDict):
    """A failed attempt at a step: the ranks' `reasons`, and whether and `why` it is retried in
    place.
    """

    attempt: int
    retry: bool
    why: str
    reasons: Any


class Rescued(Duration):
    """The ranks whose state came from a replica."""

    stood_in_for: list[int]


class NotRescued(Duration, Reason):
    """Why a node could not rescue its part of a step."""


class Regrouped(TypedDict):
    """The ranks that are missing and that have joined, and how many computed units were kept."""

    absent: list[int]
    joined: list[int]
    kept_units: int


class Approximated(TypedDict):
    """The units that a step has lost, and what stood in for them."""

    compensation: str
    units: list[int]


REFUSED = EventType[Refusal]("refused")
HANG = EventType[Open]("hang")
"""The diagnosis of the late rank, with the `ranks` that it names and the `reason`."""
RECOVERY = EventType[Open]("recovery")
"""The launcher's account of the failure before this generation: the `attempt`, `rank`, `node` and
`cause`.
"""
LINK_DOWN = EventType[Open]("link_down")
"""The fields of `core.restarts.silence.LinkDown`."""
GAVE_UP = EventType[Open]("gave_up")
"""The fields of `diagnosis.causes.GiveUpReport`."""
RESCUED = EventType[Rescued]("rescued")
"""A node has saved its part of this step after a failure."""
NOT_RESCUED = EventType[NotRescued]("not_rescued")
INTERRUPTED = EventType[Open]("interrupted")
"""What a node's live `ranks` had computed of this step. See `core.journal.interrupted`."""
REGROUPED = EventType[Regrouped]("regrouped")
APPROXIMATED = EventType[Approximated]("approximated")
HEALTH = EventType[Open]("health")
"""An alert of the health monitor, or an action that it has taken."""
STEERED = EventType[Open]("steered")
"""The fields of `planner.steering.Decision`."""


# Wrong results


class _Rollback(Reason):
    at_most: str


class Rollback(_Rollback, total=False):
    """The facts of a rollback to an earlier step.

    `at_most` is the newest step that the run may go back to, in decimal. If `discards` is "true",
    the later steps were wrong, so their repeats may differ.
    """

    discards: str


class Compared(TypedDict):
    """What a step after a resume has in common with its first attempt.

    Attributes:
        generation: The generation of the first attempt.
        equal: The results that are bit-identical: "batch", "loss", and under `--loops` the "state"
            after the step. A batch does not depend on the restored weights.
        close: The results that differ, but no more than nondeterministic kernels explain.
    """

    generation: int
    equal: list[str]
    close: list[str]


class Found(Reason, total=False):
    """A finding about a resume. Older releases did not store the `evidence`."""

    evidence: str


SPIKE = EventType[Open]("spike")
"""The `reason`, and outside `Run` the other fields of `core.journal.spikes.SpikeRecord`."""
ROLLBACK = EventType[Rollback]("rollback")
COMPARED = EventType[Compared]("compared")
"""A resume has passed a comparison. A later `DIVERGED` of the generation overrules it."""
DIVERGED = EventType[Found]("diverged")
"""A resume is not exact. The reason has the phrase of `core.journal.inexact`."""
UNCHECKED = EventType[Found]("unchecked")
"""A suspicion, which makes a resume "not verified". See `core.journal.inexact`."""
UNSAVED = EventType[Reason]("unsaved")
"""The `reason` lists objects that snapshots leave out, and on which training may not depend."""
HALTED = EventType[Open]("halted")
"""A start has ended because of a finding. See `core.journal.inexact.Halt`."""
NOISY = EventType[Nothing]("noisy")
"""Two starts from one snapshot have computed different results, so a difference proves nothing."""
ROUNDED = EventType[Nothing]("rounded")
"""The first recomputed step that differs, but no more than nondeterministic kernels explain."""
CORRUPTION = EventType[Open]("corruption")
"""The fields of `core.journal.corruption.Corruption`."""
CORRUPTION_TRACED = EventType[Open]("corruption_traced")
"""Completes the latest `CORRUPTION`, whose rank a replay has named."""
IRREPRODUCIBLE = EventType[Reason]("irreproducible")
