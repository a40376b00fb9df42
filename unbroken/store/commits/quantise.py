"""Replace old checkpoints with smaller ones of lower precision, each in one log entry.

`unbroken quantise` and the archiver of milestones call `choose`, and then a `Quantiser`. Only the
weights and the optimizer's *moments* lose precision. In Adam, `exp_avg` is a first moment and
`exp_avg_sq` a second one.

Suppose that steps 100, 200 and 300 are quantised. Step 100 keeps exact weights, and starts a
*chain*. Step 200 stores the rounded difference from them, and step 300 that from step 200's decoded
weights. Errors therefore do not add up. The commit records the measured error as its `Loss`.

Digests and roots cover the decoded values, so verification, copying and garbage collection need no
special case. The exact checkpoint remains until its replacement is durable, read back and
committed. Garbage collection then removes its files.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

from msgspec import UNSET
from msgspec.structs import replace

from unbroken.core.codec.lossy import Meter, Quantised, encode
from unbroken.core.codec.planes import NEEDS_BASE
from unbroken.core.codec.quantised import DTYPES, SECOND_MOMENTS, Scheme, domain_of
from unbroken.core.journal.records import (
    CommitEntry,
    Deviation,
    LogState,
    Loss,
    Manifest,
    ManifestRef,
    Piece,
    StoredPiece,
)
from unbroken.core.limits import CHUNK_BYTES, KEEP_NEWEST
from unbroken.core.ports import Buffer, Tier, failpoint
from unbroken.store.commits.catalog import Catalog, Index
from unbroken.store.commits.writing import Rewriter
from unbroken.store.logs.fence import Share
from unbroken.store.logs.holds import Hold
from unbroken.store.logs.log import Key, is_exact, key_of, visible
from unbroken.store.packs.chains import Located
from unbroken.store.packs.deltas import Encoder, Encoding
from unbroken.store.packs.index import pack_ends, reindexed
from unbroken.store.packs.layout import is_large
from unbroken.store.packs.loading import read_pieces
from unbroken.store.packs.manifests import check_cut, is_cut_at_leaves, load_manifests
from unbroken.store.packs.packs import Chunk, ChunkPosition
from unbroken.store.packs.parts import AnyPart, LatePart, Part
from unbroken.store.packs.shard_reader import ShardReader
from unbroken.store.packs.shards import is_dcp_index, tensor_of, tensor_pointer

LINKS = 24
"""The longest delta chain of quantised weights.

Loading the last weights reads the whole chain. The first are exact, and four times as large.
"""

FIRST_MOMENTS = frozenset({"exp_avg", "exp_avg_diff", "grad_avg", "momentum_buffer"})
"""Names of the gradient averages in torch's optimizers."""

_STATE_DICTS = frozenset({"py:state_dict", "py:OrderedDict"})
"""The types that hold weights in a Store's state: a module, or the result of its `state_dict()`."""

Group = Literal["weights", "moments"]
_Class = tuple[Group, bool]
"""A tensor's group, and whether it is a second moment."""


@dataclass(frozen=True)
class Rules:
    """Which checkpoints are quantised, and to which number formats.

    The newest `keep_exact` checkpoints stay exact. So do milestones, unless `milestones` is True.
    """

    weights: Scheme = "int7"
    moments: Scheme = "int4"
    keep_exact: int = KEEP_NEWEST
    milestones: bool = False

    def __post_init__(self) -> None:
        for name in ("weights", "moments"):
            if getattr(self, name) not in get_args(Scheme):
                raise ValueError(
                    f"{name}={getattr(self, name)!r}: give one of {', '.join(get_args(Scheme))}"
                )
        if type(self.keep_exact) is not int or self.keep_exact < 1:
            raise ValueError(
                f"keep_exact={self.keep_exact!r}: give a whole number of at least 1; the newest "
                "checkpoint is always exact"
            )


class Fate(NamedTuple):
    """Whether a checkpoint will be quantised (`goes`) and, if not, why."""

    commit: CommitEntry
    goes: bool
    reason: str


def choose(state: LogState, rules: Rules, bases: Mapping[Key, str]) -> tuple[Fate, ...]:
    """Decide for each visible checkpoint, in step order, whether it is quantised.

    `bases` maps the checkpoints at which branches start to the branches' names. They stay exact.
    """
    exact = [key_of(commit) for commit in visible(state)]
    newest = set(exact[-rules.keep_exact :])
    found = []
    for commit in visible(state, lossy=True):
        key = key_of(commit)
        reason = (
            "quantised already" if commit.kind == "quantised"
            else f"among the newest {rules.keep_exact} exact ones" if key in newest
            else f"branch {bases[key]} begins here" if key in bases
            else "milestone" if commit.milestone and not rules.milestones
            else ""
        )  # fmt: skip
        found.append(Fate(commit, not reason, reason))
    return tuple(found)


def group_of(piece: Piece, parent: str) -> Group | None:
    """Classify a piece as weights or moments, or None to keep it exact.

    `parent` is its container's dtype.

    A run's pieces record their kind. For a Store it is inferred from names and containers.
    """
    if (
        piece.dtype not in DTYPES
        or piece.scope != "logical"
        or piece.role != "restored"
        or piece.offsets is not UNSET
    ):
        return None
    if piece.kind == "parameter":
        return "weights"
    if piece.kind not in ("optimizer_state", "value"):
        return None
    if piece.pointer.rpartition("/")[2] in FIRST_MOMENTS | SECOND_MOMENTS:
        return "moments"
    return "weights" if piece.kind == "value" and parent in _STATE_DICTS else None


def _classify(manifests: Sequence[Manifest]) -> dict[str, _Class]:
    """Return the tensors to quantise, by pointer."""
    pieces = {
        piece.pointer: piece
        for m in manifests
        for piece in (tensor_of(s.piece) for s in m.pieces if s.rank is None)
    }
    is_dcp = any(map(is_dcp_index, pieces.values()))
    found = {}
    for pointer, stored in pieces.items():
        piece = _from_flat_name(stored) if is_dcp else stored
        parent = pieces.get(pointer.rpartition("/")[0])
        if group := group_of(piece, "" if parent is None else parent.dtype):
            found[pointer] = group, domain_of(piece) != "plain"
    return found


def _from_flat_name(piece: Piece) -> Piece:
    """Infer the kind of a DCP tensor from its dotted name, such as "model.0.weight" or
    "optim.state.0.weight.exp_avg".
    """
    words = piece.pointer.rpartition("/")[2].split(".")
    if moment := next((word for word in words if word in FIRST_MOMENTS | SECOND_MOMENTS), None):
        return replace(piece, pointer=f"/{moment}", kind="optimizer_state")
    is_weight = words[0] in ("model", "module") or words[-1] in ("weight", "bias")
    return (
        replace(piece, kind="parameter")
        if is_weight and not any(word.startswith("optim") for word in words)
        else piece
    )


def in_words(loss: Loss) -> str:
    """Describe a checkpoint's quantisation error for the user."""
    return "; ".join(
        f"{name} {_deviation(found)}"
        for name, found in (("weights", loss.weights), ("moments", loss.moments))
    )


def notes_after_loading(commit: CommitEntry, place: str) -> list[str]:
    """Return the notes to show after loading a quantised checkpoint."""
    if not isinstance(commit.loss, Loss) or is_exact(commit):
        return []
    return [f"step {commit.step} of {place} is quantised: {in_words(commit.loss)}"]


def why_not(commit: CommitEntry) -> str:
    """Explain why a quantised checkpoint is not loaded by default, and how to allow it."""
    what = in_words(commit.loss) if isinstance(commit.loss, Loss) else "its error is not recorded"
    return (
        f"step {commit.step} is quantised, not what was saved ({what}). Pass allow_lossy=True, or "
        "--allow-lossy, to use it, or recompute it from an older exact checkpoint with `unbroken "
        "materialize`"
    )


def _deviation(found: Deviation) -> str:
    if not found.num:
        return "exact"
    return (
        f"{found.scheme}: error {found.rms:.2%} (root mean square), at most {found.largest:.2%} "
        "of a tensor's largest element"
    )


class Quantiser(Rewriter):
    """Quantises checkpoints, oldest first.

    Unchanged chunks are shared with the previous quantised checkpoint. Nothing is shared with exact
    checkpoints, because a few shared bytes would keep their packs alive.
    """

    def run(
        self, commit: CommitEntry, rules: Rules, pause: Callable[[], None] = lambda: None
    ) -> CommitEntry:
        """Replace a checkpoint with its quantised form, and return the new commit.

        `pause` is called before each large tensor. Raises Damaged, with nothing changed, if the
        checkpoint is damaged.
        """
        manifests = load_manifests(self._tier, commit)
        previous = next(
            (
                c
                for c in reversed(visible(self._log.state, lossy=True))
                if c.step < commit.step and c.kind == "quantised"
            ),
            None,
        )
        bases = [] if previous is None else load_manifests(self._tier, previous)
        key = (-1, -1) if previous is None else key_of(previous)
        # A view of the log in which only that checkpoint offers chunks for reuse.
        state = replace(self._log.state, commits=() if previous is None else (previous,))
        encoder = _Quantising(rules, self._tier, key, bases, _classify(manifests))
        encoder.pause = pause
        written: list[tuple[Manifest, ManifestRef]] = []
        for exact in manifests:
            done = [manifest for manifest, _ in written]
            # Only the last manifest can have an index. It lists the digests of sharded tensors,
            # which quantising the other manifests has changed.
            digests = (
                None
                if exact.index is UNSET
                else ShardReader(self._tier, [*done, exact].__getitem__).sharded_digests(
                    exact.index
                )
            )
            known = Catalog(self._tier).index(state, node=exact.node, lossy=True)
            written.append(self._write(reindexed(exact, done, digests), encoder, known))
        root = check_cut([manifest for manifest, _ in written])
        for manifest, _ in written:
            # Read the new checkpoint back, which verifies it, before it replaces the exact one.
            for _ in read_pieces(self._tier, manifest, manifest.pieces):
                pause()
        failpoint("quantise.written")
        weights, moments = (encoder.meters[group].measured() for group in get_args(Group))
        entry = replace(
            commit,
            kind="quantised",
            manifests=tuple(ref for _, ref in written),
            state_root=root,
            loss=Loss(exact_root=commit.state_root, weights=weights, moments=moments),
        )
        self._replace(commit, entry, pack_ends(manifests))
        failpoint("quantise.committed")
        return entry

    def _write(
        self, manifest: Manifest, encoder: _Quantising, index: Index
    ) -> tuple[Manifest, ManifestRef]:
        share = Share(
            manifest.step, manifest.generation, manifest.nonce, manifest.node, manifest.world_size
        )
        hold = Hold(manifest.step, manifest.generation)
        self._holds.begin(hold)
        parts = encoder.parts(manifest, index)
        per_rank = {
            rank: [part for owner, part in parts if owner == rank] for rank in manifest.ranks
        }
        logical = [part for owner, part in parts if owner is None]
        return self._writing.write(
            share,
            logical,
            per_rank,
            index=index,
            hold=hold,
            origin=self._origin,
            encoder=encoder,
            partial=manifest.partial is not UNSET,
            summary=manifest.index,
        )


class _Quantising(Encoder):
    """Yields a checkpoint's parts with their quantised values, and keeps their encoded chunks until
    the writer asks for them.
    """

    is_parallel = False  # reading the next piece discards the chunks of this one

    def __init__(
        self,
        rules: Rules,
        tier: Tier,
        key: Key,
        bases: Sequence[Manifest],
        classes: Mapping[str, _Class],
    ) -> None:
        super().__init__(Encoding(max_depth=LINKS), tier, key, bases)
        schemes: dict[Group, Scheme] = {"weights": rules.weights, "moments": rules.moments}
        self.meters = {group: Meter(scheme) for group, scheme in schemes.items()}
        self._schemes = schemes
        self.pause: Callable[[], None] = lambda: None
        self._classes = classes
        self._tier = tier
        self._made: dict[tuple[str, int], tuple[Quantised, Located | None]] = {}

    def parts(self, manifest: Manifest, index: Index) -> list[tuple[int | None, AnyPart]]:
        """Return each piece of a checkpoint with its rank.

        Large pieces are read and quantised only when the writer asks for their bytes.
        """
        small = [stored for stored in manifest.pieces if not is_large(stored.size_bytes)]
        parts: list[tuple[int | None, AnyPart]] = [
            (stored.rank, Part(stored.piece, memoryview(data)))
            for stored, data in read_pieces(self._tier, manifest, small)
        ]
        for stored in manifest.pieces:
            if is_large(stored.size_bytes):
                found = (
                    self._classes.get(tensor_pointer(stored.piece)) if stored.rank is None else None
                )
                group = None if found is None else found[0]
                is_known = is_cut_at_leaves(stored, manifest.chunks) and all(
                    index.get(manifest.chunks[e.chunk].id) for e in stored.extents
                )
                # Quantising saves nothing if the chunks can be reused, or if the piece is derived
                # from another and so has no chunks.
                if is_known or stored.derived_from is not UNSET:
                    group = None
                read = lambda stored=stored, group=group: self._read(manifest, stored, group)  # noqa: E731
                parts.append((stored.rank, LatePart(stored.piece, stored.size_bytes, read)))
        return parts

    def __call__(self, chunk: Chunk) -> tuple[Chunk, Located | None]:
        """Return the encoded chunk and its delta base."""
        place = chunk.place
        made = (
            self._made.get((place.piece.pointer, place.nth))
            if place is not None and place.rank is None
            else None
        )
        if made is None:
            return super().__call__(chunk)
        stored, base = made
        return chunk._replace(
            codec=stored.codec, stored=stored.data
        ), base if stored.codec in NEEDS_BASE else None

    def _read(self, manifest: Manifest, stored: StoredPiece, group: Group | None) -> memoryview:
        """Return a piece's bytes as a reader will decode them. With no `group`, they stay exact.

        The writer hashes those bytes, and `__call__` then gives it their quantised form.
        """
        self.pause()
        ((_, data),) = read_pieces(self._tier, manifest, [stored])
        exact = memoryview(data).cast("B")
        if group is None:
            return exact
        self._made.clear()
        piece, restored = stored.piece, bytearray()
        is_first_moment = group == "moments" and not self._classes[tensor_pointer(piece)][1]
        for nth in range(-(-len(exact) // CHUNK_BYTES)):
            part = exact[nth * CHUNK_BYTES : (nth + 1) * CHUNK_BYTES]
            located, base = (
                (None, None) if is_first_moment else self.base(ChunkPosition(None, piece, nth))
            )
            if group == "weights" and base is None:  # the first of a chain
                restored += part
                continue
            made = self._encode(group, part, piece, base)
            self._made[piece.pointer, nth] = made, located
            self.meters[group].add(tensor_pointer(piece), piece.dtype, part, made.restored)
            restored += made.restored
        return memoryview(bytes(restored))

    def _encode(
        self, group: Group, part: memoryview, piece: Piece, base: Buffer | None
    ) -> Quantised:
        """Quantise one chunk. `base` has the same chunk of the previous quantised checkpoint.

        Weights are stored as differences, and first moments as they are. Second moments are stored
        as square roots or as differences of those, whichever gives the smaller error.
        """
        scheme = self._schemes[group]
        if group == "weights":
            return encode(part, piece.dtype, scheme, "difference", base)
        if not self._classes[tensor_pointer(piece)][1]:
            return encode(part, piece.dtype, scheme, "plain")
        if base is None:  # this starts a chain, and later deltas begin with its error
            return encode(part, piece.dtype, "int8" if scheme == "int4" else scheme, "root")
        as_difference = encode(
            part, piece.dtype, "int3" if scheme == "int4" else scheme, "root_difference", base
        )
        as_root = encode(part, piece.dtype, scheme, "root")  # better for values far from the base
        return min(as_difference, as_root, key=lambda made: made.bound)
