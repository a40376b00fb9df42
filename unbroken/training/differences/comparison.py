"""Find the state that differs between ranks on purpose, so that each rank saves its own.

A script may give each rank its own classifier shard, or keep its own BatchNorm statistics.
If only rank 0's copy were saved, a restart would overwrite the others with it. The pieces are
sorted into *groups* (`groups.py`), and a group is saved per rank once its copies have differed.
`state.per_rank` has the stored form.

A piece is *trusted* if DDP, a device mesh or `Run` keeps it equal, so that a difference is a fault.
Any other piece is saved once for as long as it is equal. The ranks compare its *fingerprint*, a
hash of its value, at these times:

- At the start, after the first step of a script's own loop, and before a snapshot that they wait
  for, they compare the live state (`compare_live`).
- One step after any other snapshot, `IntegrityMonitor` compares that snapshot. If a group differs
  for the first time, the snapshot is taken again.

No collective is added to an ordinary boundary, because one rank may evaluate there for longer than
any timeout.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec
import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch.nn.parallel import DistributedDataParallel
from xxhash import xxh3_64_intdigest

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.records import Piece
from unbroken.core.log import logger
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state.flatten import Item
from unbroken.state.per_rank import Distrust, record_items
from unbroken.state.training_state import HELD, TrainingState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.differences.groups import Classifier, Member, classifier_of, reduced_by

_MAX_NAMED = 3
_LEVELS: tuple[Distrust, ...] = ("", "optimizer", "all")

_Summand = tuple[Piece, str, bytes, int]
"""A piece, its group, its pointer, dtype and shape as text, and the factor of its hash."""


class Differences:
    """Tracks which groups differ between the ranks, and marks their pieces to be saved per rank.

    Each rank's `LiveState` has one. Until a recovery calls `begin`, nothing is compared.

    Attributes:
        separate: The groups that have been seen to differ. The set only grows within a generation.
        compared: The pieces of the newest comparison between the ranks.
    """

    def __init__(self, state: TrainingState) -> None:
        self.separate: set[str] = set()
        self.compared: Container[Piece] = ()
        self._state = state
        self._members: dict[str, Member] = {}  # the pieces that may differ, by pointer
        self._distrust: Distrust = ""
        self._reduced: list[torch.Tensor] | None = None  # what DDP keeps equal; None under `Run`
        self._rank = 0
        self._ranks: Sequence[int] = ()
        self._has_told = False
        # The inputs and the result of the last `_summands`.
        self._summed: tuple[object, dict[str, int], list[_Summand]] = None, {}, []

    @property
    def is_active(self) -> bool:
        """True if this job can save state per rank."""
        return bool(self._ranks)

    @property
    def is_reduced_by_script(self) -> bool:
        """True if all weights are equal so far, although no wrapper or mesh is known to keep any of
        them equal.
        """
        weights = [member for member in self._members.values() if member.content == "weights"]
        is_explained = any(
            member.is_replicated or member.group in self.separate for member in weights
        )
        return bool(weights) and not is_explained and not self._distrust

    def begin(
        self,
        exchange: Exchange,
        wrappers: Iterable[DistributedDataParallel] | None,
        distrust: Distrust = "",
    ) -> None:
        """Begin a generation. Call on all ranks, and `compare_live` next.

        Args:
            exchange: All ranks.
            wrappers: The DDP wrappers of an external loop, or None under `Run`.
            distrust: The level that this rank's restored snapshot has stored. See `distrust`.
        """
        stages = self._state.parts.stages
        self._rank = exchange.rank
        self.separate = set()
        self.compared = ()
        self._ranks = range(exchange.world_size)
        self._members = {}
        if stages is not None:  # only the ranks of one stage are compared
            self._ranks = [
                rank
                for rank, prefix in enumerate(exchange.share(stages.prefix, str))
                if prefix == stages.prefix
            ]
        self._peers = exchange if stages is None else exchange.part(list(self._ranks))
        self._all = exchange
        self._reduced = None if wrappers is None else reduced_by(wrappers, len(self._ranks))
        self._distrust = _LEVELS[max(exchange.share(_LEVELS.index(distrust), int))]

    def distrust(self, level: Distrust) -> bool:
        """Compare the optimizer's state, or all state, although a wrapper such as DDP should keep
        it equal.

        Call on all ranks. Returns False if that changes nothing.
        """
        is_new = self.is_active and _LEVELS.index(level) > _LEVELS.index(self._distrust)
        if is_new:
            self._distrust = level
        return is_new

    def watch(self, items: Sequence[Item]) -> None:
        """Learn the groups of this rank's current state, which the other methods then apply to its
        fingerprints.
        """
        if self.is_active:
            self._members = self.classifier()(items)

    def classifier(self) -> Classifier:
        """Return a function that sorts items into groups, given the models as they are now."""
        return (
            classifier_of(self._state, self._reduced, len(self._ranks))
            if self.is_active
            else lambda items: {}
        )

    def as_stored(
        self, items: list[Item], *, cautious: bool = False, members: dict[str, Member] | None = None
    ) -> list[Item]:
        """Return the items as a snapshot holds them. Uses no collective.

        With `cautious`, the pieces that may have begun to differ are also saved per rank. That is
        for a snapshot which could not be repeated. `members` is what a `classifier` returns for the
        items, if the caller has that.
        """
        self._members = self.classifier()(items) if members is None else members
        return self._stored(items, cautious=cautious)

    def as_stored_by(self, rank: int, items: list[Item], classify: Classifier) -> list[Item]:
        """Like a cautious `as_stored`, but for `rank`, which may be a replica of this rank.

        A rescue uses it. Safe in any thread.
        """
        other = copy.copy(self)
        other._rank, other._members = rank, classify(items)
        return other._stored(items, cautious=True)

    def _stored(self, items: list[Item], *, cautious: bool) -> list[Item]:
        if not (self.separate or self._distrust or cautious) or len(self._ranks) < 2:
            return items
        stored = []
        for item in items:
            member = self._members.get(item.piece.pointer)
            is_own = member is not None and (
                member.group in self.separate or (cautious and self._may_differ(item.piece, member))
            )
            stored.append(self._as_own(item, member) if member is not None and is_own else item)
        record = record_items(
            stored,
            self._trained_names(),
            self._distrust,
            is_partitioned=any(item.is_partial for item in items),
        )
        return stored + self._state.as_stored(record)

    def _may_differ(self, piece: Piece, member: Member) -> bool:
        """Return True if a piece may have begun to differ since the last comparison.

        A held tensor joins the state when it first changes, and perhaps on one rank only.
        """
        is_new = piece.pointer.startswith(HELD) and not member.mesh and piece not in self.compared
        return member.is_minor or is_new

    @property
    def trust(self) -> object:
        """A value that stays equal for as long as the answers of `is_replicated` do."""
        return self._members, set(self.separate), self._distrust

    def is_replicated(self, piece: Piece) -> bool:
        """Return True if a difference in this piece would be a fault."""
        member = self._members.get(piece.pointer)
        return member is None or (self._is_trusted(member) and member.group not in self.separate)

    def is_shared(self, piece: Piece) -> bool:
        """Return True unless this piece has been seen to differ."""
        member = self._members.get(piece.pointer)
        return member is None or member.group not in self.separate

    def term(self, found: Mapping[Piece, bytes]) -> int:
        """Return this rank's term of a sum that is 0 modulo `MODULUS` unless a further group
        differs in these fingerprints.
        """
        return sum(self._terms(found).values()) % MODULUS

    def compare_live(self, items: Sequence[Item] | None) -> bool:
        """Like `compare`, for the live state.

        A rank whose state cannot be stored passes None, and nothing is compared then.
        """
        if not self.is_active:
            return False
        self.watch(items or ())
        watched = [
            (item, member)
            for item in items or ()
            if (member := self._members.get(item.piece.pointer))
        ]
        found = dict.fromkeys((item.piece for item, _ in watched), b"")
        untrusted = [
            item
            for item, member in watched
            if not self._is_trusted(member) and member.group not in self.separate
        ]
        found |= fingerprints(untrusted)
        total, num_failed = _add(self._all, [self.term(found), items is None])
        if not num_failed:
            self.compared = found
        return not num_failed and total % MODULUS != 0 and self.compare(found)

    def compare(self, found: Mapping[Piece, bytes]) -> bool:
        """Add the groups whose fingerprints differ to `separate`.

        Call on all ranks. Returns True if any rank has added one.
        """
        if not self.is_active:
            return False
        terms = self._terms(found)
        groups = _from_first(self._peers, sorted(terms))
        # A group that only some ranks have separated, as after an interrupted comparison, does not
        # cancel either.
        sums = _add(self._peers, [terms.pop(group, 0) for group in groups])
        # What remains in `terms` are the groups that the first rank lacks.
        new = {
            group for group, total in zip(groups, sums, strict=True) if total % MODULUS
        } | terms.keys()
        self.separate |= new
        self._tell()
        return bool(_add(self._all, [bool(new)])[0])

    def _is_trusted(self, member: Member) -> bool:
        return member.is_replicated and self._distrust not in ("all", member.content)

    def _terms(self, found: Mapping[Piece, bytes]) -> dict[str, int]:
        """Return this rank's term for each group. The terms of all ranks cancel unless the group
        differs.

        With three replicas whose hashes are a, b and c, the ranks contribute -2a, b and c. One
        all-reduce then gives 0 if the replicas are equal, and no rank needs the others' hashes.
        """
        constants, summands = self._summands(list(found))
        terms = dict(constants)
        for piece, group, form, factor in summands:
            terms[group] += factor * xxh3_64_intdigest(form + found[piece])
        return {group: term % MODULUS for group, term in terms.items()}

    def _summands(self, pieces: list[Piece]) -> tuple[dict[str, int], list[_Summand]]:
        """Return each group's constant, and the pieces whose values enter `_terms`.

        Both are reused from snapshot to snapshot.
        """
        inputs = pieces, self.trust, self._rank, self._ranks
        summed = self._summed  # another thread may replace it
        if inputs == summed[0]:
            # The next pieces are probably these very objects, which compare faster.
            self._summed = inputs, *summed[1:]
            return summed[1:]
        constants: dict[str, int] = defaultdict(int)
        summands = []
        for piece in pieces:
            member = self._members.get(piece.pointer)
            if (
                member is None
                or member.group in self.separate
                or (member.content == "weights" and self._is_trusted(member))
            ):
                continue
            form = f"{piece.pointer} {piece.dtype} {piece.shape} {piece.offsets}".encode()
            copies = len(self._ranks) // max(len(member.mesh), 1)
            factor = 1 - copies if self._is_in_first_copy(member) else 1
            # Of trusted optimizer state, only the names and shapes are compared. That finds an
            # optimizer such as Muon, which keeps each weight's state on one rank.
            constants[member.group] += (
                factor * xxh3_64_intdigest(form) if self._is_trusted(member) else 0
            )
            if factor and not self._is_trusted(member):  # a shard without a copy adds nothing
                summands.append((piece, member.group, form, factor))
        self._summed = inputs, constants, summands
        return constants, summands

    def _is_in_first_copy(self, member: Member) -> bool:
        """Return True if this rank is the first one, or shards the piece together with that one."""
        return self._ranks[0] in (member.mesh or [self._rank])

    def _as_own(self, item: Item, member: Member) -> Item:
        """Mark an item as saved per rank.

        The first copy stays a logical piece, which ranks that join later get. It is marked as
        partial, because the other ranks no longer list it.
        """
        if self._is_in_first_copy(member):
            return Item(item.piece, item.data, is_partial=True)
        return Item(replace(item.piece, scope="rank", offsets=UNSET, global_shape=UNSET), item.data)

    def _trained_names(self) -> tuple[str, ...]:
        groups = {
            member.group for member in self._members.values() if member.content != "other"
        } & self.separate
        return tuple(sorted(groups)[:_MAX_NAMED])

    def _tell(self) -> None:
        names = self._trained_names()
        if self._has_told or not names or self._peers.rank != 0:
            return
        self._has_told = True
        is_unreduced = (
            self._reduced == [] and not self._state.is_sharded and not self._state.parts.engines
        )
        if is_unreduced and any(
            member.content == "weights" and member.group in self.separate
            for member in self._members.values()
        ):
            logger.warning(
                "weights differ between the ranks, so each rank saves its own. If they "
                "should be equal, seed all ranks alike before building the model, and reduce the "
                "gradients"
            )
        else:
            logger.info(
                f"each rank saves its own {', '.join(names)} and any other state that differs "
                "between the ranks"
            )


def _add(exchange: Exchange, values: Sequence[int]) -> list[int]:
    sums = torch.tensor([*values, 0], dtype=torch.int64, device=exchange.device)  # never empty
    exchange.all_reduce(sums, torch.distributed.ReduceOp.SUM)
    exchange.confirm()
    return sums.tolist()[:-1]


def _from_first(exchange: Exchange, names: list[str]) -> list[str]:
    """Return the first rank's list.

    A gather would grow with the number of ranks times the number of groups.
    """
    data = msgspec.msgpack.encode(names) if exchange.rank == 0 else b""
    (size,) = _add(exchange, [len(data)])
    received = exchange.broadcast(
        torch.frombuffer(bytearray(data.ljust(size)), dtype=torch.uint8).to(exchange.device)
    )
    return msgspec.msgpack.decode(received.cpu().numpy().tobytes(), type=list[str])
