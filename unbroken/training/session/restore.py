"""Load a planned step into the live objects, and verify them.

Every rank reads the planned step, and a damaged source leads to a new plan. After loading, the live state is hashed and compared with
what was saved (I3, I5).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from unbroken.agent.client import AgentClient
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import CheckFailed, Damaged, NoCheckpoint, Unreadable
from unbroken.core.events import RESTORED
from unbroken.core.messages import Bad, Note, Plan
from unbroken.core.records import OPAQUE, CommitEntry, Piece
from unbroken.snapshot.slots import Hashes, checksum
from unbroken.state.flatten import view
from unbroken.state.per_rank import Distrust, read_record, require_same_ranks
from unbroken.state.training_state import Pieces
from unbroken.state.tree import Item, rebuild
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.context import Counters, RunContext
from unbroken.training.recovery.collective import together
from unbroken.training.recovery.heap import keep_heap
from unbroken.training.recovery.memory import check_copied, mismatched, require_sound
from unbroken.training.recovery.pretrained import PretrainedWeights
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.replica_reads import Replicas, broadcast_commit
from unbroken.training.recovery.resident import Resident
from unbroken.training.recovery.sources import InMemory, Loaded, is_loaders, planned_commit
from unbroken.training.rewind import RestoreSource
from unbroken.training.step.global_digests import global_root

MAX_DIFFERENCES = 64
"""Limit on the differences that are logged, journalled and certified, so that they fit in one message. The rest are counted."""

MAX_DIFFERENCE_CHARS = 300
MAX_REASON_CHARS = 4000
MAX_OBJECTS = 16
"""Corrupt objects to list in one report. A later read or `verify` finds the rest."""


class _Found(Struct, frozen=True):
    """The result of one rank's read: `root` and `bytes_from` as in `Loaded`, or the damaged object (`path`), why, and on which ranks."""

    root: str = ""
    bytes_from: dict[str, int] = {}
    path: str = ""
    reason: str = ""
    where: str = ""
    is_unreadable: bool = False


class Restorer:
    """Performs one restore, into `resident` if given. `Generation` describes the results."""

    def __init__(self, context: RunContext, resident: Resident | None = None) -> None:
        self._context, self._resident = context, resident
        self.exchange, self.state, self.nodes = context.exchange, context.state, context.nodes
        self.counters = Counters()
        self.root = ""
        self.hashes: dict[str, Hashes] = {}
        self.origin: dict[str, Any] = {}
        self.loader_state: dict[str, Any] = {}
        self.notes: tuple[str, ...] = ()
        self.source: RestoreSource | None = None
        self.stored: Mapping[str, tuple[Piece, bytes]] = {}
        self.distrust: Distrust = ""
        self._verified: set[str] = set()
        self._forms: dict[str, tuple[str, tuple[int, ...]]] = {}
        self._own = False
        self._pretrained: PretrainedWeights | None = None

    def load(self, link: AgentClient, plan: Plan, adopt: Callable[[Plan], None]) -> Plan:
        """Restore the planned step, planning again after damage. Returns the final plan, whose notes list the skipped sources.

        `adopt` checks the run's stored options before any state is changed.
        """
        is_modified = self._resident is not None and self._resident.commit is not None
        while plan.source != "fresh":
            loaded, faults = self._read_together(link, plan, self.nodes.locate(link, plan))
            if not faults:
                assert loaded is not None
                is_modified, faults = True, self._restore(link, plan, loaded, adopt)
            if loaded is not None:
                loaded.close()
            if not faults:
                return plan
            is_unreadable = all(f.is_unreadable for f in faults)
            bad = Bad(
                step=plan.step,
                stored_generation=plan.stored_generation,
                objects=tuple(sorted({f.path for f in faults if is_unreadable or not f.is_unreadable}))[:MAX_OBJECTS],
                is_unreadable=is_unreadable,
                reason="; ".join(sorted({f"{f.path}: {f.reason}{f.where}" for f in faults}))[:MAX_REASON_CHARS],
            )
            plan = self.nodes.request_plan(link, bad)
        if is_modified:
            raise NoCheckpoint(f"{self._context.directory}: the memory snapshot is damaged, and no checkpoint is left to replace it")
        self.source = None  # of a step that another rank could not read
        adopt(plan)
        return plan

    def verify(self, plan: Plan, items: list[Item]) -> str:
        """Check that all ranks hold what was read, and return the state root."""
        items = [item for item in items if _is_checked(item.piece)]
        if plan.source == "fresh":
            self.root = self._initial_root(items)
        else:
            together(self.exchange, lambda: self._check_loaded(items))
        keep_heap(items)
        if plan.state_root and plan.state_root != self.root:
            raise CheckFailed(_other_root(plan, self.root))
        return self.root

    def compare(self, stored: Pieces, items: list[Item]) -> tuple[str, ...]:
        """Return which environment values differ from the stored ones, naming the first few. The differences of all ranks are merged."""
        live = {i.piece.pointer: i for i in items if i.piece.role == "compared"}
        own = [p for p, (piece, _) in stored.items() if piece.role == "compared"]
        found = []
        for pointer in sorted(set(own) | set(live)):
            before = _value(stored[pointer]) if pointer in stored else None
            now = _value((live[pointer].piece, view(live[pointer]))) if pointer in live else None
            if before != now and before is not _CONTAINER and now is not _CONTAINER:
                found.append(_short(f"{pointer[1:]}: ", before, now))
        joined = sorted({d for part in self.exchange.share(found, list[str]) for d in part})
        more = [f"and {len(joined) - MAX_DIFFERENCES} more"] if len(joined) > MAX_DIFFERENCES else []
        return (*joined[:MAX_DIFFERENCES], *more)

    def _read_together(self, link: AgentClient, plan: Plan, memory: InMemory) -> tuple[Loaded | None, list[_Found]]:
        """Read on all ranks, and establish the root of what was read. Returns this rank's state and the faults of all."""
        if plan.source == "disk" and self.exchange.world_size > 1:
            loaded, own = self._read_with_replicas(link, plan, memory)
        else:
            loaded, own = together(self.exchange, lambda: self._read(link, plan, memory))
        found = self.exchange.share(own, _Found)
        if (faults := _faults(found)) or loaded is None:
            return loaded, faults
        loaded.bytes_from = sum((Counter(one.bytes_from) for one in found), Counter())
        try:
            if not all(one.root for one in found):
                held = ((*loaded.pieces[pointer], hashes.checksum.hex()) for pointer, hashes in loaded.hashes.items())
                loaded.root = global_root(self.exchange, held)
            reason = _other_root(plan, loaded.root) if plan.state_root not in ("", loaded.root) else ""
        except CheckFailed as error:
            reason = str(error)
        if reason and plan.source == "memory":
            return loaded, [_Found(path="memory slots", reason=reason)]
        if reason and loaded.bytes_from.keys() - {"storage", "replica"}:  # a node's memory holds another history of this step
            loaded.close()
            return self._read_together(link, plan, InMemory())
        return loaded, []  # `verify` refuses a checkpoint with another root, unless loading explains the mismatch first

    def _read_with_replicas(self, link: AgentClient, plan: Plan, memory: InMemory) -> tuple[Loaded | None, _Found]:
        """Read a checkpoint on all ranks. Only rank 0 reads the log, and ranks that need the same pieces read a part each."""
        context = self._context
        commit = broadcast_commit(self.exchange, lambda: planned_commit(tier_at(context.directory), plan, context.config.lineage))

        def read() -> tuple[Loaded | None, _Found]:
            try:
                return self._read(link, plan, memory, commit, replicas)
            finally:
                replicas.decline()

        with Replicas(self.exchange) as replicas:
            return together(self.exchange, read)

    def _read(
        self, link: AgentClient, plan: Plan, memory: InMemory, commit: CommitEntry | None = None, replicas: Replicas | None = None
    ) -> tuple[Loaded | None, _Found]:
        """Read this rank's state. Damage is returned, so that another plan can be made. Other errors end the start on all ranks."""
        rank, state, loaded = self.exchange.rank, self.state, None
        tier, config = tier_at(self._context.directory), self._context.config
        wants = state.wants if state.is_staged else None
        self._pretrained = None if self._resident else PretrainedWeights(state)
        substitute = self._pretrained.substitute if self._pretrained else None
        try:
            reader = RankReader(
                link, tier, rank, self.exchange.world_size, config.lineage, state.shares, wants, substitute, commit, replicas
            )
            loaded = self._resident.read(reader, plan, memory) if self._resident else reader.read(plan, memory)
            if config.anomalies.nan != "ignore":
                require_sound(loaded, plan, rank)
            self.source = RestoreSource(loaded.hashes, partial(reader.read_again, plan, memory))
            return loaded, _Found(root=loaded.root, bytes_from=loaded.bytes_from)
        except Damaged as error:
            if loaded is not None:
                loaded.close()
            if commit is not None:  # raises if this rank cannot see the folder at all, which says nothing about the checkpoint
                Repository.open(tier, config.lineage)
            # another node's view of the shared folder may be stale, so only the writer's node can condemn a checkpoint
            is_unreadable = isinstance(error, Unreadable) or self.nodes.first_rank != 0
            return None, _Found(path=error.path, reason=error.reason, is_unreadable=is_unreadable)

    def _restore(self, link: AgentClient, plan: Plan, loaded: Loaded, adopt: Callable[[Plan], None]) -> list[_Found]:
        """Load the live objects. Returns the damage that any rank found while verifying the copies."""

        def put_back() -> _Found:
            adopt(plan)
            record = read_record(loaded.pieces.values())
            require_same_ranks(record, plan.stored_world_size, self.exchange.world_size)
            self.distrust = "" if record is None else record.distrust
            resident, self._resident = self._resident, None
            if (kept := resident.restore(self.state, plan, loaded) if resident else None) is None:
                self._restore_objects(loaded)
            loaded.unverified = {pointer: staged for pointer, staged in loaded.unverified.items() if pointer not in (kept or ())}
            self.counters = Counters.restored(rebuild(loaded.pieces, "/counters"))
            found = loaded.loaders or [loaded.pieces] * loaded.own
            self.loader_state = {k: v for pieces in found if "/loader" in pieces for k, v in rebuild(pieces, "/loader").items()}
            self._context.done.restore(loaded.pieces)
            if not loaded.own:
                self.state.streams.start_anew(plan.generation, self.exchange.rank)
            try:
                self._verified = check_copied(loaded, self.state.collect({}, {}, {})) if loaded.unverified else set()
                self._verified |= kept or set()
            except Damaged as error:
                return _Found(path=error.path, reason=error.reason)
            return _Found()

        if faults := _faults(self.exchange.share(together(self.exchange, put_back), _Found)):
            return faults
        self.root, self.hashes = loaded.root, loaded.hashes
        if self.nodes.followers or "peer" in loaded.bytes_from:
            self._report_sources(link, loaded.bytes_from)
        self._forms = {pointer: (piece.dtype, piece.shape) for pointer, (piece, _) in loaded.pieces.items() if _is_checked(piece)}
        self._own = loaded.own
        self.stored = {p: (piece, bytes(data)) for p, (piece, data) in loaded.pieces.items() if piece.role == "compared"}
        if plan.stored_world_size > self.exchange.world_size:
            gone = f"{self.exchange.world_size}..{plan.stored_world_size - 1}"
            self.notes += (f"random streams of ranks {gone} of the checkpoint are not continued: there are fewer ranks now",)
        if not all(self.exchange.share(loaded.own, bool)):
            self.notes += (f"ranks beyond the {plan.stored_world_size} of the checkpoint start random streams of their own",)
        return []

    def _restore_objects(self, loaded: Loaded) -> None:
        self.state.restore(loaded.pieces, own_streams=loaded.own)
        pretrained, source = self._pretrained, self.source
        if pretrained and source and (overwritten := pretrained.overwritten(loaded.hashes)):
            with source.read(overwritten) as pieces:
                self.state.restore({**loaded.pieces, **pieces}, own_streams=loaded.own)

    def _report_sources(self, link: AgentClient, bytes_from: Mapping[str, int]) -> None:
        if self.exchange.rank == 0:
            link.send(Note(name=RESTORED.name, at={}, facts={f"{origin}_bytes": size for origin, size in bytes_from.items()}))
        if "peer" in bytes_from:
            self.notes += ("read " + ", ".join(f"{size:,} bytes from {origin}" for origin, size in sorted(bytes_from.items())),)

    def _check_loaded(self, items: list[Item]) -> None:
        """Raise CheckFailed unless every live piece equals the stored one."""
        items = [item for item in items if self._own or item.piece.scope == "logical"]
        forms = {item.piece.pointer: (item.piece.dtype, item.piece.shape) for item in items}
        changed = mismatched([item for item in items if item.piece.pointer not in self._verified], self.hashes)
        wrong = sorted({*changed, *(pointer for pointer, _ in forms.items() ^ self._forms.items())})
        if wrong:
            volatile, vacant = self._volatile(items), tuple(f"{pointer}/" for pointer in self.state.vacant)
            wrong = [pointer for pointer in wrong if pointer not in volatile and not f"{pointer}/".startswith(vacant)]
        if wrong:
            raise CheckFailed(
                f"{len(wrong)} pieces differ from the checkpoint, first {wrong[:3]}: an object changed its state while being loaded "
                "(a load_state_dict that casts or re-initialises)"
            )

    def _volatile(self, items: list[Item]) -> set[str]:
        """Return the pointers of the pieces that an object serialises itself, to other bytes each time. They were verified when read."""
        serialised = [item for item in items if item.piece.kind in ("module_state", "extra", OPAQUE)]
        first = {item.piece.pointer: Hashes(found := checksum(view(item)), found) for item in serialised}
        again = [item for item in self.state.collect({}, {}, {}) if item.piece.pointer in first]
        return {*mismatched(again, first), *(item.piece.pointer for item in serialised if _is_opaque(item.piece))}

    def _initial_root(self, items: list[Item]) -> str:
        """Return the root of a new run's state. Raises ValueError unless the ranks agree on it."""
        self.hashes = {item.piece.pointer: Hashes(found := checksum(view(item)), found) for item in items}
        try:
            return global_root(self.exchange, ((i.piece, i.data, self.hashes[i.piece.pointer].checksum.hex()) for i in items))
        except CheckFailed as error:
            same_names = len(set(self.exchange.share(_names(items), str))) == 1 or self.state.is_staged
            raise ValueError(f"the ranks do not start from the same state; {error}. {_SEED if same_names else _STAGES}") from None


def _names(items: list[Item]) -> str:
    return text_digest(*sorted(item.piece.pointer for item in items if item.piece.scope == "logical" and not item.is_partial))


def _faults(found: list[_Found]) -> list[_Found]:
    """Return the faults that any rank found, naming the ranks unless all did."""
    bad = [rank for rank, one in enumerate(found) if one.path]
    where = f" (on rank {', '.join(map(str, bad))} only)" if len(bad) < len(found) else ""
    return [msgspec.structs.replace(found[rank], where=where) for rank in bad]


def _other_root(plan: Plan, root: str) -> str:
    return f"the state loaded at step {plan.step} has root {root[:16]}, stored was {plan.state_root[:16]}"


def _is_opaque(piece: Piece) -> bool:
    """Return True for bytes that need not come out the same after loading, even if two readings in one process agree."""
    is_bytes = piece.dtype in ("py:bytes", "py:bytearray") or (piece.dtype == "uint8" and len(piece.shape) == 1)
    return piece.kind == OPAQUE or (piece.kind == "module_state" and is_bytes)


def _is_checked(piece: Piece) -> bool:
    """Return True if the piece is restored before the generation opens. Loader state is restored only when the loop begins."""
    return piece.role == "restored" and not is_loaders(piece)


_SEED = "Seed before the model is built (torch.manual_seed(...) with the same number on every rank)"
_STAGES = "Some ranks lack some of them. For pipeline stages, pass the PipelineStage as model= to unbroken.follow"

_CONTAINER = object()


def _short(name: str, before: Any, now: Any) -> str:
    """Format both values, shortened if they are too long."""
    name = name[: MAX_DIFFERENCE_CHARS // 2]
    room = (MAX_DIFFERENCE_CHARS - len(name) - len(" -> ")) // 2
    return name + " -> ".join(text if len(text) <= room else text[: room - 1] + "…" for text in (f"{before}", f"{now}"))


def _value(stored: tuple[Piece, Any]) -> Any:
    piece, data = stored
    if piece.kind == "container" or piece.dtype in ("py:dict", "py:list", "py:tuple"):
        return _CONTAINER
    return rebuild({piece.pointer: (piece, data)}, piece.pointer)
