"""Restore a run: connect to the agent, agree on a plan, load, verify and open a generation.

Every rank reads the planned step, and a damaged source leads to a new plan. After loading, the live state is hashed and compared with
what was saved (I3, I5).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import CheckFailed, Damaged, Fenced, NoCheckpoint, Unreadable
from unbroken.core.messages import Bad, Begin, Note, Opened, Plan, Rules
from unbroken.core.ports import Clock, Tier
from unbroken.core.records import MAIN_LINEAGE, OPAQUE, Piece
from unbroken.core.slots import Hashes, checksum
from unbroken.state.flatten import view
from unbroken.state.per_rank import Distrust, read_record, require_same_ranks
from unbroken.state.rewind import RestoreSource
from unbroken.state.training_state import Pieces, TrainingState
from unbroken.state.tree import Item, flatten, rebuild
from unbroken.training.recovery.agent_client import AgentClient
from unbroken.training.recovery.attempts import attempt, must_find, opened_so_far
from unbroken.training.recovery.collective import together
from unbroken.training.recovery.heap import keep_heap
from unbroken.training.recovery.memory import check_copied, mismatched, require_sound
from unbroken.training.recovery.nodes import Nodes
from unbroken.training.recovery.once import Once
from unbroken.training.recovery.pretrained import PretrainedWeights
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.resident import Resident
from unbroken.training.recovery.sources import InMemory, Loaded, is_loaders
from unbroken.training.step.anomalies import Watch
from unbroken.training.step.exchange import Exchange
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


@dataclass
class Counters:
    """A run's counters and the history that its anomaly rules keep. They are part of the state root."""

    step: int = 0
    samples: int = 0
    applied: int = 0
    skipped: int = 0
    watch: Watch = field(default_factory=Watch)
    resizes: list[list[int]] = field(default_factory=list)  # [step, units after it] under `batch_scaling`

    def as_dict(self) -> dict[str, Any]:
        """Return the fields by name."""
        counted: dict[str, Any] = {"step": self.step, "samples": self.samples, "applied": self.applied, "skipped": self.skipped}
        if resizes := [resize for resize in self.resizes if resize[0] < self.step]:  # a resumed step keeps its state root
            counted["resizes"] = resizes
        kept = self.watch.as_dict()
        return counted | {"watch": kept} if kept else counted

    @classmethod
    def restored(cls, kept: dict[str, Any]) -> Counters:
        """Rebuild the object from the result of `as_dict`."""
        return cls(**kept | {"watch": Watch.restored(kept.get("watch", {}))})


@dataclass
class Restorer:
    """Performs one restore. `options` are stored if the run is new, and `origin` describes its `start_from`, if any."""

    directory: str
    tier: Tier
    exchange: Exchange
    stack: TrainingState
    clock: Clock
    resume: str
    options: dict[str, Any]
    lineage: str = MAIN_LINEAGE
    rules: Rules = field(default_factory=Rules)
    from_copy: bool = True
    can_stay: Callable[[], bool] = bool
    compares_replicas: bool = False
    resident: Resident | None = None
    counters: Counters = field(default_factory=Counters)
    differences: tuple[str, ...] = ()
    moments: dict[str, float] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    loader_state: dict[str, Any] = field(default_factory=dict)
    once: Once = field(default_factory=Once)
    stored: Mapping[str, tuple[Piece, bytes]] = field(default_factory=dict)
    root: str = ""
    origin: dict[str, Any] = field(default_factory=dict)
    distrust: Distrust = ""
    _hashes: dict[str, Hashes] = field(default_factory=dict)
    _verified: set[str] = field(default_factory=set)
    _forms: dict[str, tuple[str, tuple[int, ...]]] = field(default_factory=dict)
    _own: bool = False
    _pretrained: PretrainedWeights | None = None
    _source: tuple[int, RestoreSource] | None = None

    def __post_init__(self) -> None:
        self.nodes = Nodes(self.exchange, self.directory, self.lineage, self.clock)
        self.generation = -1
        """The newest generation that this process has tried to open."""

    def connect(self) -> AgentClient:
        """Find the job's nodes, and connect to this node's agent."""
        self.nodes.discover()
        link = self.nodes.connect(self.nodes.hello(stays=self.can_stay()))
        link.compares_replicas = self.compares_replicas
        return link

    def plan(self, link: AgentClient, at_most: int | None = None, *, from_followers: bool = True) -> Plan:
        """Ask the agent, from rank 0, for a restore plan at step `at_most` or earlier. All ranks get the plan or its error."""
        restarts, elsewhere = must_find(self.directory, attempt(), opened_so_far())
        question = Begin(
            world_size=self.exchange.world_size,
            resume=self.resume,  # type: ignore[arg-type]
            options=self.options,
            restart_count=restarts,
            at_most=at_most,
            from_copy=self.from_copy and bool(self.rules.copy_to),
            rules=self.rules,
            followers=self.nodes.followers if from_followers else {},
            from_peers=from_followers,
        )
        plan = self.nodes.request_plan(link, question, elsewhere)
        self.nodes.join_agents(link)
        return plan

    def load(self, link: AgentClient, plan: Plan, adopt: Callable[[Plan], None]) -> Plan:
        """Restore the planned step, planning again after damage. Returns the final plan, whose notes list the skipped sources.

        `adopt` checks the run's stored options before any state is changed.
        """
        is_modified = self.resident is not None and self.resident.commit is not None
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
            raise NoCheckpoint(f"{self.directory}: the memory snapshot is damaged, and no checkpoint is left to replace it")
        adopt(plan)
        return plan

    def open(self, link: AgentClient, plan: Plan, items: list[Item]) -> str:
        """Check that all ranks hold what was read, open the generation, and return the state root."""
        items = [item for item in items if _is_checked(item.piece)]
        if plan.source == "fresh":
            self.root = self._initial_root(items)
        else:
            together(self.exchange, lambda: self._check_loaded(items))
        keep_heap(items)
        if plan.state_root and plan.state_root != self.root:
            raise CheckFailed(_other_root(plan, self.root))
        opened = Opened(generation=plan.generation, step=plan.step, loaded_root=self.root, differences=self.differences, origin=self.origin)
        self._open_generation(link, plan, opened)
        return self.root

    def changed(self, items: list[Item]) -> list[str]:
        """Return the pointers of the items whose bytes differ from those that the generation was opened with."""
        return mismatched(items, self._hashes)

    def source(self) -> RestoreSource | None:
        """Return what the state was restored from. After the first step, newer snapshots may have replaced it, so the result is None."""
        if self._source is None:
            return None
        step, source = self._source
        return source if step == self.counters.step else None

    def continue_from(self, link: AgentClient, plan: Plan) -> Plan:
        """Open a generation on a plan without loading it: the live state descends from it. Raises Fenced if it does not."""
        if 0 <= self.generation < plan.stored_generation:
            link.fenced = f"{self.directory}: another job has continued this run meanwhile, so this one can commit nothing. Restart it"
            raise Fenced(link.fenced)
        self._source = None
        opened = Opened(generation=plan.generation, step=plan.step, loaded_root=plan.state_root or self.root, origin=self.origin)
        self._open_generation(link, plan, opened)
        return plan

    def compare(self, stored: Pieces, items: list[Item]) -> None:
        """Record which environment values differ from the stored ones, naming the first few. The differences of all ranks are merged."""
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
        self.differences = (*joined[:MAX_DIFFERENCES], *more)

    def _open_generation(self, link: AgentClient, plan: Plan, opened: Opened) -> None:
        self.generation = plan.generation
        together(self.exchange, (lambda: link.ask(opened, Opened)) if self.exchange.rank == 0 else (lambda: None))
        self.nodes.resumed(link, plan)

    def _read_together(self, link: AgentClient, plan: Plan, memory: InMemory) -> tuple[Loaded | None, list[_Found]]:
        """Read on all ranks, and establish the root of what was read. Returns this rank's state and the faults of all."""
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
        if reason and loaded.bytes_from.keys() - {"storage"}:  # a node's memory holds another history of this step
            loaded.close()
            return self._read_together(link, plan, InMemory())
        return loaded, []  # `open` refuses a checkpoint with another root, unless loading explains the mismatch first

    def _read(self, link: AgentClient, plan: Plan, memory: InMemory) -> tuple[Loaded | None, _Found]:
        """Read this rank's state. Damage is returned, so that another plan can be made. Other errors end the start on all ranks."""
        rank, stack, loaded = self.exchange.rank, self.stack, None
        wants = stack.wants if stack.is_staged else None
        self._pretrained = None if self.resident else PretrainedWeights(stack)
        substitute = self._pretrained.substitute if self._pretrained else None
        try:
            reader = RankReader(link, self.tier, rank, self.exchange.world_size, self.lineage, stack.shares, wants, substitute)
            loaded = self.resident.read(reader, plan, memory) if self.resident else reader.read(plan, memory)
            if not self.rules.allow_nonfinite:
                require_sound(loaded, plan, rank)
            self._source = plan.step, RestoreSource(loaded.hashes, partial(reader.read_again, plan, memory))
            return loaded, _Found(root=loaded.root, bytes_from=loaded.bytes_from)
        except Damaged as error:
            if loaded is not None:
                loaded.close()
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
            resident, self.resident = self.resident, None
            if (kept := resident.restore(self.stack, plan, loaded) if resident else None) is None:
                self._restore_objects(loaded)
            loaded.unverified = {pointer: staged for pointer, staged in loaded.unverified.items() if pointer not in (kept or ())}
            self.counters = Counters.restored(rebuild(loaded.pieces, "/counters"))
            found = loaded.loaders or [loaded.pieces] * loaded.own
            self.loader_state = {k: v for pieces in found if "/loader" in pieces for k, v in rebuild(pieces, "/loader").items()}
            self.once.restore(loaded.pieces)
            if not loaded.own:
                self.stack.streams.start_anew(plan.generation, self.exchange.rank)
            try:
                self._verified = check_copied(loaded, self.stack.collect({}, {}, {})) if loaded.unverified else set()
                self._verified |= kept or set()
            except Damaged as error:
                return _Found(path=error.path, reason=error.reason)
            return _Found()

        if faults := _faults(self.exchange.share(together(self.exchange, put_back), _Found)):
            return faults
        self.root, self._hashes = loaded.root, loaded.hashes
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
        self.stack.restore(loaded.pieces, own_streams=loaded.own)
        pretrained, source = self._pretrained, self._source
        if pretrained and source and (overwritten := pretrained.overwritten(loaded.hashes)):
            with source[1].read(overwritten) as pieces:
                self.stack.restore({**loaded.pieces, **pieces}, own_streams=loaded.own)

    def _report_sources(self, link: AgentClient, bytes_from: Mapping[str, int]) -> None:
        if self.exchange.rank == 0:
            link.send(Note(name="restored", at={}, facts={f"{origin}_bytes": size for origin, size in bytes_from.items()}))
        if "peer" in bytes_from:
            self.notes += ("read " + ", ".join(f"{size:,} bytes from {origin}" for origin, size in sorted(bytes_from.items())),)

    def _check_loaded(self, items: list[Item]) -> None:
        """Raise CheckFailed unless every live piece equals the stored one."""
        items = [item for item in items if self._own or item.piece.scope == "logical"]
        forms = {item.piece.pointer: (item.piece.dtype, item.piece.shape) for item in items}
        changed = self.changed([item for item in items if item.piece.pointer not in self._verified])
        wrong = sorted({*changed, *(pointer for pointer, _ in forms.items() ^ self._forms.items())})
        if wrong:
            volatile, vacant = self._volatile(items), tuple(f"{pointer}/" for pointer in self.stack.vacant)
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
        again = [item for item in self.stack.collect({}, {}, {}) if item.piece.pointer in first]
        return {*mismatched(again, first), *(item.piece.pointer for item in serialised if _is_opaque(item.piece))}

    def _initial_root(self, items: list[Item]) -> str:
        """Return the root of a new run's state. Raises ValueError unless the ranks agree on it."""
        self._hashes = {item.piece.pointer: Hashes(found := checksum(view(item)), found) for item in items}
        try:
            return global_root(self.exchange, ((i.piece, i.data, self._hashes[i.piece.pointer].checksum.hex()) for i in items))
        except CheckFailed as error:
            same_names = len(set(self.exchange.share(_names(items), str))) == 1 or self.stack.is_staged
            raise ValueError(f"the ranks do not start from one state; {error}. {_SEED if same_names else _STAGES}") from None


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


def fact_items(facts: Mapping[str, Any]) -> list[Item]:
    """Pieces for `{pointer: (value, role, scope, layer)}`: captured once, at the start."""
    items: list[Item] = []
    for pointer, (value, role, scope, layer) in facts.items():
        items += flatten(value, pointer, role=role, scope=scope, layer=layer, kind=pointer.strip("/").split("/")[0], captured="start")
    return items
