"""Immutable records that packages exchange and files store. Decoding validates types and bounds.

A *piece* is one part of the state, named by a JSON pointer (RFC 6901). A *logical* piece, such as a
weight, belongs to the whole job and enters the state root. A *rank* piece, such as a random
generator's state, belongs to one rank and enters its rank root.

On disk, the bytes of pieces are cut into *chunks*, which are stored in files called *packs*. An
*extent* is a byte range of a chunk. A *manifest* lists one node's pieces and their extents, and a
`CommitEntry` in the log names a checkpoint's manifests. Digests are lower-case hex BLAKE3-256.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import KEEP_NEWEST, MAX_COUNT, MAX_POINTER_CHARS

Digest = Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
Pointer = Annotated[str, Meta(max_length=MAX_POINTER_CHARS)]
Path = Annotated[str, Meta(min_length=1, max_length=MAX_POINTER_CHARS)]
Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
Ratio = Annotated[float, Meta(ge=0)]

Role = Literal["restored", "compared", "recorded"]
Layer = Literal["hardware", "framework", "scheduling"]
Scope = Literal["logical", "rank"]


OPAQUE = "opaque"
"""The `kind` of a piece whose bytes differ each time the same state is serialised.

It is restored, but enters no root.
"""

T = TypeVar("T")
MAIN_LINEAGE = "main"
"""The lineage that a run starts with."""

CONSTANT = "constant"
"""The kind of a rank's large tensor that has stayed the same between steps."""

STAGED_ONCE = ("frozen", CONSTANT)
"""The kinds of pieces that later snapshots refer to instead of copying them."""


# A model can have 100,000s of pieces. Their records form no cycles, so `gc=False` hides them from
# the garbage collector.
class Piece(Struct, frozen=True, kw_only=True, cache_hash=True, gc=False):
    """The description of a piece, without its bytes.

    `dtype` is a torch dtype name ("float32") or a tag for a scalar or container ("py:int",
    "py:dict", "alias"). The bytes are little-endian, contiguous and in logical order. A piece with
    `offsets` is a shard: the box of `shape` that starts there in a tensor of `global_shape`. `role`
    says what a resume does with the piece: it is "restored", "compared" with the live value (as
    torch's version is), or only "recorded".
    """

    pointer: Pointer
    dtype: str
    shape: tuple[Count, ...] = ()
    scope: Scope = "logical"
    role: Role = "restored"
    layer: Layer = "framework"
    kind: str = "value"
    captured: str = "boundary"
    global_shape: tuple[Count, ...] | UnsetType = UNSET
    offsets: tuple[Count, ...] | UnsetType = UNSET


class Placed(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A piece and the position of its bytes in a slot's data area.

    If `is_stored` is False, the bytes are in another slot.
    """

    piece: Piece
    offset: Count
    size_bytes: Count
    is_stored: bool = True


class SlotIndex(Struct, frozen=True, kw_only=True):
    """The directory of one rank's snapshot.

    Ranks of a node with the same `stage` must have the same unsharded logical pieces.
    """

    generation: Count
    step: Count
    rank: Count
    world_size: Count
    milestone: bool
    pieces: tuple[Placed, ...]
    stage: Count = 0
    early: bool = False


class ChunkRef(Struct, frozen=True, kw_only=True):
    """The location and encoding of a chunk.

    `id` is the digest of its raw bytes, and `sum` that of the stored bytes if they differ. `codec`
    identifies the decoder. For a delta, `base` is the index of its base, an earlier chunk of the
    same manifest.
    """

    id: Digest
    pack: Path
    offset: Count
    stored_bytes: Count
    raw_bytes: Count
    codec: Count = 0
    sum: Digest | UnsetType = UNSET
    base: Count | UnsetType = UNSET


class Extent(Struct, frozen=True, array_like=True, gc=False):
    """Bytes [offset, offset + length) of chunk number `chunk` of the same manifest."""

    chunk: Count
    offset: Count
    length: Count


class Derivation(Struct, frozen=True, array_like=True):
    """How to recompute a half-precision piece: apply a `rule` of `core.codec.halves` to the stored
    piece `master` of the same manifest and rank.
    """

    master: Pointer
    rule: str


class StoredPiece(Struct, frozen=True, kw_only=True, gc=False):
    """A piece with its digest and the extents that hold its bytes.

    `rank` is None for a logical piece.

    A piece with `derived_from` has no extents, because its bytes are computed from another piece.
    """

    piece: Piece
    rank: Count | None = None
    size_bytes: Count
    digest: Digest
    extents: tuple[Extent, ...]
    derived_from: Derivation | UnsetType = UNSET


class ShardRef(Struct, frozen=True, array_like=True):
    """A box of a tensor, and the node whose manifest stores it in one or more pieces.

    The node is -1 for an empty box.
    """

    offsets: tuple[Count, ...]
    shape: tuple[Count, ...]
    node: Annotated[int, Meta(ge=-1)]


class IndexedPiece(Struct, frozen=True, array_like=True):
    """A logical piece in the index.

    A sharded tensor has its global shape, size and digest. `layout` is a position in `layouts`.
    """

    piece: Piece
    size_bytes: Count
    digest: Digest
    layout: Count


class CheckpointIndex(Struct, frozen=True, kw_only=True):
    """The contents of a checkpoint with one manifest per node.

    Attributes:
        layouts: The distinct ways in which pieces are divided among the nodes.
        ranks: The ranks of each node.
        packs: The packs that the nodes' manifests need, each with its minimum size.
    """

    pieces: tuple[IndexedPiece, ...]
    layouts: tuple[tuple[ShardRef, ...], ...]
    ranks: tuple[tuple[Count, ...], ...]
    packs: dict[Path, Count]


def _require_marker(name: str, value: bool | UnsetType) -> None:
    """Reject False in a field that is true or absent. Older msgspec lacks `Literal[True]`."""
    if value is False:
        raise ValueError(f"`{name}` must be true or absent")


class Manifest(Struct, frozen=True, kw_only=True):
    """All pieces that one node contributes to a checkpoint.

    It never changes, and carries the `nonce` (the random id) of its generation.

    `state_root` covers the logical restored pieces, `rank_roots[i]` the restored rank pieces of
    global rank `ranks[i]`. With `partial`, it has only this node's share of the logical pieces, and
    the state is the union over all nodes. From format 7, the last of the partial manifests has the
    `index`.
    """

    step: Count
    generation: Count
    nonce: str
    node: Count
    world_size: Count
    ranks: tuple[Count, ...]
    state_root: Digest
    rank_roots: tuple[Digest, ...]
    chunks: tuple[ChunkRef, ...]
    pieces: tuple[StoredPiece, ...]
    partial: bool | UnsetType = UNSET
    index: CheckpointIndex | UnsetType = UNSET

    def __post_init__(self) -> None:
        _require_marker("partial", self.partial)


class TensorEntry(Struct, frozen=True, kw_only=True, tag="tensor"):
    """One tensor of a DCP checkpoint, by the flat name that torch's planner gave it; its pieces lie
    beneath `/state/<name>`.

    `path` are the keys and list indices that lead to it in the nested state, where that is known.
    The last four fields are torch's. Only format 3 stores `shards`.
    """

    name: Pointer
    path: tuple[str | int, ...] | None
    dtype: str
    shape: tuple[Count, ...]
    shards: tuple[ShardRef, ...] = ()
    layout: str = "strided"
    memory_format: str = "contiguous_format"
    requires_grad: bool = False
    pin_memory: bool = False


class ValueEntry(Struct, frozen=True, kw_only=True, tag="value"):
    """Anything else in a DCP checkpoint: the tree of pieces at `/state/<name>`.

    Only format 3 uses `node`.
    """

    name: Pointer
    path: tuple[str | int, ...] | None
    node: Count = 0


class StateIndex(Struct, frozen=True, kw_only=True):
    """The entries of a DCP checkpoint: the JSON in its piece `/index`."""

    step: Count
    entries: tuple[TensorEntry | ValueEntry, ...]


class ManifestRef(Struct, frozen=True, kw_only=True):
    """A manifest named by path and by the digest of the whole file."""

    path: Path
    digest: Digest
    size_bytes: Count


class Generation(Struct, frozen=True, kw_only=True):
    """One entry of the lineage table.

    Every start of the run opens a generation; the first has number 0 and no parent.

    `base_step` is the step that it resumes from, or the run's first step for a fresh start. An
    ancestor's commits after that step are invisible.
    """

    number: Count
    parent: Count | None
    base_step: Count
    nonce: str
    world_size: Annotated[int, Meta(ge=1)]


class Writer(Struct, frozen=True, kw_only=True):
    """The identity of the process that wrote an entry or holds a run.

    It is used in messages and to decide on a takeover.
    """

    host: str
    pid: Count
    boot_id: str
    since: str


class GenerationEntry(Struct, frozen=True, kw_only=True, tag="generation"):
    """Opens `generation` and fences older ones.

    `base_root` is the state root that it resumes from, or "" for a fresh start.

    `parent_head` is the chain value of the last durable journal line of the previously opened
    generation. It is "" if there was none, if it could not be read, and in entries of older
    versions.
    """

    generation: Generation
    base_root: str = ""
    source: str = "fresh"
    parent_head: str = ""


class Deviation(Struct, frozen=True, kw_only=True):
    """The relative error of quantised tensors, measured after reading them back.

    `scheme` is one of `codec.quantised`, and `num` counts the quantised elements. `largest` is the
    maximum error of an element divided by its tensor's largest element. `rms` is the RMS of all
    errors divided by that of all elements. NaN and infinities are stored exactly and are excluded
    from both.
    """

    scheme: str
    num: Count = 0
    largest: Ratio = 0.0
    rms: Ratio = 0.0


class Loss(Struct, frozen=True, kw_only=True):
    """The error of a quantised checkpoint relative to the state with `exact_root`, which is no
    longer stored.
    """

    exact_root: Digest
    weights: Deviation
    moments: Deviation


class CommitEntry(Struct, frozen=True, kw_only=True, tag="commit"):
    """Makes a checkpoint visible.

    Except for `time`, it is determined by the manifests and the journal.

    Attributes:
        kind: "full", "incremental" (contains deltas), "sharded" (full, from DCP) or "quantised"
            (inexact; only these have `loss`).
        time: UTC, informational; "" from older writers.
        journal_head: Chain value of the journal line of `step`.
        journal_lines: Number of lines up to and including it.
        indexed: The last manifest has an index.
        early: The state is from before the step's evaluation or save. See
            `core.journal.step_point`.
    """

    step: Count
    generation: Count
    kind: Literal["full", "incremental", "sharded", "quantised"] = "full"
    milestone: bool = False
    manifests: tuple[ManifestRef, ...]
    state_root: Digest
    size_bytes: Count
    journal_head: str
    journal_lines: Count
    time: str = ""
    loss: Loss | UnsetType = UNSET
    indexed: bool | UnsetType = UNSET
    early: bool | UnsetType = UNSET

    def __post_init__(self) -> None:
        _require_marker("indexed", self.indexed)
        _require_marker("early", self.early)

    @property
    def point(self) -> StepPoint:
        return StepPoint.of(self.step, early=self.early is True)


class CondemnEntry(Struct, frozen=True, kw_only=True, tag="condemn"):
    """Names damaged objects.

    The commit (step, generation) stops being visible; chunks of `objects` are never referenced
    again.
    """

    step: Count
    generation: Count
    objects: tuple[Path, ...]
    reason: str


class PruneEntry(Struct, frozen=True, kw_only=True, tag="prune"):
    """Withdraws commits before their objects are deleted (I2): `commits` are (step, generation)."""

    commits: tuple[tuple[int, int], ...]
    objects: tuple[Path, ...] = ()


class Change(Struct, frozen=True, kw_only=True):
    """A value that the user changed on purpose, in readable form."""

    pointer: Pointer
    before: str
    after: str


class BranchEntry(Struct, frozen=True, kw_only=True, tag="branch"):
    """First entry of a branch, whose base is the commit (step, generation) of `parent`.

    It makes nothing visible, but protects the parent's `manifests` and their packs until a commit
    follows. `state_root` is the parent's, and `changes` lists the edited values. `replay`, if set,
    is the one step of the parent that the branch recomputes.
    """

    parent: str
    step: Count
    generation: Count
    state_root: Digest
    manifests: tuple[ManifestRef, ...]
    changes: tuple[Change, ...] = ()
    replay: Count | UnsetType = UNSET


Entry = GenerationEntry | CommitEntry | CondemnEntry | PruneEntry | BranchEntry


class LogState(Struct, frozen=True, kw_only=True):
    """The result of applying all log entries so far.

    Every 256th entry stores it as a summary. `branch` is omitted if unset.
    """

    generations: tuple[Generation, ...] = ()
    commits: tuple[CommitEntry, ...] = ()
    condemned: tuple[CondemnEntry, ...] = ()
    pruned: tuple[tuple[int, int], ...] = ()
    branch: BranchEntry | UnsetType = UNSET


class LogEntry(Struct, frozen=True, kw_only=True):
    """Body of `log/<n>.json`.

    `previous` is the digest of the file of entry n-1 ("" for 0, or when that one is damaged).
    """

    n: Count
    previous: str
    time: str
    writer: Writer
    lineage: tuple[Generation, ...]
    entry: Entry
    summary: LogState | None = None


class Best(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Retention rule: keep the `num` checkpoints with the smallest values of a metric, or with the
    `largest`.
    """

    metric: str
    largest: bool = False
    num: Annotated[int, Meta(ge=1)] = 1


class Keep(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Retention rules. A checkpoint is kept if it is a milestone or any rule keeps it.

    Attributes:
        newest: Number of recent checkpoints.
        every_steps: Keep the first at or after each multiple.
        hours: Keep the last of each hour, for this many recent hours that have one.
        best: Keep the best by a metric.
        reach_back: Keep the newest that is at least this many steps behind the latest.
        history: Keep hourly and daily ones while there is room (`store/commits/history.py`).
    """

    newest: Annotated[int, Meta(ge=1)] = KEEP_NEWEST
    every_steps: Annotated[int, Meta(ge=1)] | None = None
    hours: Count = 0
    best: Best | None = None
    reach_back: Count = 0
    history: bool = False


class RunFacts(Struct, frozen=True, kw_only=True):
    """Body of `run.json`: metadata fixed at creation.

    `options` holds the trainer's units, seed, threads and sample order. `recorded_program` names
    the folder in `.launch` of the attached program that has created the run.
    """

    run_id: str
    created: str
    authority: str = "self"
    options: dict[str, Any] = msgspec.field(default_factory=dict)
    recorded_program: str | msgspec.UnsetType = msgspec.UNSET


FIRST_STEP = "first_step"


def first_step_of(options: Mapping[str, Any]) -> int:
    """Return the step of a run's initial state, given the options in its `RunFacts`.

    A run that continues a trainer's `checkpoint-500` begins at step 500, so both count alike.
    """
    return int(options.get(FIRST_STEP, 0))


class StepRecord(Struct, frozen=True, kw_only=True, tag="step"):
    """Journal record of one step that all ranks applied.

    `units` has, for each unit, the digest (32 hex digits) of the sample ids that the loader
    produced. `loss` is the float64 loss as 16 hex digits. `clock` has each rank's generation and
    step as [generation, step, count] runs. `root` is the state root if a snapshot was taken.
    `status` is "applied", or "skipped" if the data was consumed without an update. `reason`
    explains a step skipped for an anomaly, and is omitted otherwise.
    """

    step: Count
    attempt: Count = 0
    units: tuple[str, ...]
    num_samples: Count
    loss: str
    clock: tuple[tuple[int, int, int], ...]
    status: Literal["applied", "skipped"] = "applied"
    reason: str | UnsetType = UNSET
    time_s: float


class RootRecord(Struct, frozen=True, kw_only=True, tag="root"):
    """Journal: the roots of a snapshot, written when it has been hashed, before its commit entry.

    `early` is as in that entry.
    """

    step: Count
    state_root: Digest
    rank_roots: tuple[Digest, ...]
    early: bool | UnsetType = UNSET


class BeginRecord(Struct, frozen=True, kw_only=True, tag="begin"):
    """The first journal record of a generation: its starting step, the source of its state, and the
    verified state root.

    `loss` is set only if the state came from a quantised checkpoint.
    """

    generation: Count
    base_step: Count
    source: str
    loaded_root: str
    world_size: Count
    time_s: float
    differences: tuple[str, ...] = ()
    loss: Loss | UnsetType = UNSET


class EventRecord(Struct, frozen=True, kw_only=True, tag="event"):
    """Journal record of any other event, such as a recovery phase, a failed save, a retried step or
    a signal.

    `at` maps names to times on the host's monotonic clock, in seconds. `facts` holds the event's
    details.
    """

    name: str
    step: Count
    at: dict[str, float] = msgspec.field(default_factory=dict)
    facts: dict[str, Any] = msgspec.field(default_factory=dict)


Record = StepRecord | RootRecord | BeginRecord | EventRecord


class JournalLine(Struct, frozen=True, kw_only=True):
    """One line of `journal/<generation>.jsonl`: `chain` = BLAKE3(previous chain || encoded record).

    The first previous is the nonce.
    """

    chain: Digest
    record: Record


def parse(facts: object, kind: type[T]) -> T | None:
    """Convert the facts of an event or a status to a record. Return None if they do not fit."""
    try:
        return msgspec.convert(facts, kind)
    except msgspec.ValidationError:
        return None
