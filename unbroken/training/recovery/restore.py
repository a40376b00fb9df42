"""Restore a run: connect to the agent, agree on a plan, load, verify and open a generation.

Every rank reads the planned step, and a damaged source leads to a new plan. After loading, the live state is hashed and compared with
what was saved (I3, I5).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec import Struct

from unbroken.core import os as host
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import CheckFailed, Damaged, Fenced, NoCheckpoint, Unreadable
from unbroken.core.limits import TASK_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.messages import Bad, Begin, FindSlots, Hello, Opened, Plan, Rules, Wait
from unbroken.core.ports import Clock, Tier, environment
from unbroken.core.records import MAIN_LINEAGE, Piece
from unbroken.core.slots import Hashes
from unbroken.state.flatten import view
from unbroken.state.training_state import Pieces, TrainingState
from unbroken.state.tree import Item, flatten, rebuild
from unbroken.training.recovery.agent_client import AgentClient
from unbroken.training.recovery.attempts import attempt, must_find, opened_so_far
from unbroken.training.recovery.collective import together
from unbroken.training.recovery.memory import check_copied, from_memory, loaders_in, mismatched, require_sound
from unbroken.training.recovery.nodes import RELATIVE, Nodes
from unbroken.training.recovery.once import Once
from unbroken.training.recovery.sources import Loaded, from_disk, is_loaders, loaders
from unbroken.training.step.anomalies import Watch
from unbroken.training.step.exchange import Exchange
from unbroken.training.step.global_digests import whole_digests

MAX_DIFFERENCES = 64
"""Limit on the differences that are logged, journalled and certified, so that they fit in one message. The rest are counted."""

MAX_DIFFERENCE_CHARS = 300
MAX_REASON_CHARS = 4000
MAX_OBJECTS = 16
"""Named in one report of damage; what is not named is met again, or found by `verify`."""


class _Found(Struct, frozen=True):
    """What one rank read: the root of the state, or the object that is bad (`path`) and why, and on which ranks if not on all."""

    root: str = ""
    path: str = ""
    reason: str = ""
    where: str = ""
    is_unreadable: bool = False


@dataclass
class Counters:
    """What a run has counted, and what its rules about anomalies remember; part of the state root."""

    step: int = 0
    samples: int = 0
    applied: int = 0
    skipped: int = 0
    watch: Watch = field(default_factory=Watch)
    resizes: list[list[int]] = field(default_factory=list)  # [step, units after it] under `batch_scaling`

    def as_dict(self) -> dict[str, Any]:
        """By name."""
        counted: dict[str, Any] = {"step": self.step, "samples": self.samples, "applied": self.applied, "skipped": self.skipped}
        if resizes := [resize for resize in self.resizes if resize[0] < self.step]:  # a resumed step keeps its state root
            counted["resizes"] = resizes
        kept = self.watch.as_dict()
        return counted | {"watch": kept} if kept else counted

    @classmethod
    def restored(cls, kept: dict[str, Any]) -> Counters:
        """From what `as_dict` gave."""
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
    counters: Counters = field(default_factory=Counters)
    differences: tuple[str, ...] = ()
    moments: dict[str, float] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    loader_state: dict[str, Any] = field(default_factory=dict)
    once: Once = field(default_factory=Once)
    stored: Mapping[str, tuple[Piece, bytes]] = field(default_factory=dict)
    root: str = ""
    origin: dict[str, Any] = field(default_factory=dict)
    _hashes: dict[str, Hashes] = field(default_factory=dict)
    _verified: set[str] = field(default_factory=set)
    _forms: dict[str, tuple[str, tuple[int, ...]]] = field(default_factory=dict)
    _digests: dict[str, str] = field(default_factory=dict)
    _own: bool = False

    def __post_init__(self) -> None:
        self.nodes = Nodes(self.exchange, self.directory, self.lineage, self.clock)
        self.generation = -1
        """The newest generation that this process has tried to open."""

    def connect(self) -> AgentClient:
        """Find the job's nodes, and connect to this node's agent."""
        exchange = self.exchange
        self.nodes.discover(is_sharded=self.stack.is_sharded)
        hello = Hello(
            role="worker",
            pid=host.current_pid(),
            rank=exchange.rank,
            world_size=exchange.world_size,
            stays=self.can_stay(),
            keeper_pid=int(environment("UNBROKEN_KEEPER_PID", "0")) or (host.parent_pid() if environment("TORCHELASTIC_RUN_ID") else 0),
        )
        return self.nodes.connect(hello)

    def plan(self, link: AgentClient, at_most: int | None = None, *, from_followers: bool = True) -> Plan:
        """Rank 0 asks where to start, at step `at_most` or before; all learn the answer, or its refusal."""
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
        )
        plan = self._from_rank_0(link, question, elsewhere)
        self.nodes.join_agents(link)
        return plan

    def load(self, link: AgentClient, plan: Plan, adopt: Callable[[Plan], None]) -> Plan:
        """Restore the planned step, planning again after damage. Returns the final plan, whose notes list the skipped sources.

        `adopt` checks the run's stored options before any state is changed.
        """
        is_modified = False
        while plan.source != "fresh":
            loaded, found = together(self.exchange, lambda plan=plan: self._read(link, plan))  # type: ignore[misc]
            told = self.exchange.share(found, _Found)
            faults = self._faults(loaded, told)
            if not faults:
                assert loaded is not None
                is_modified, faults = True, self._restore(plan, loaded, adopt)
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
            plan = self._from_rank_0(link, bad)
        if is_modified:
            raise NoCheckpoint(f"{self.directory}: the memory snapshot is damaged, and no checkpoint is left to replace it")
        adopt(plan)
        return plan

    def open(self, link: AgentClient, plan: Plan, items: list[Item]) -> str:
        """Prove that all ranks hold what was stored, then open the generation; the state root."""
        items = [item for item in items if _is_checked(item.piece)]
        is_known = plan.source == "memory" and bool(plan.state_root)  # the agent computed the root from bytes with the same checksums
        live = {} if is_known else {item.piece.pointer: (item.piece, digest(view(item))) for item in items}
        together(self.exchange, lambda: self._check_loaded(items, live))
        root = plan.state_root if is_known else self._agree_on_root([*self._wholes(live, items).values()])
        if plan.state_root and plan.state_root != root:
            raise CheckFailed(f"the state loaded at step {plan.step} has root {root[:16]}, stored was {plan.state_root[:16]}")
        self.root = root
        self._digests = {pointer: found for pointer, (_, found) in live.items()}
        opened = Opened(generation=plan.generation, step=plan.step, loaded_root=root, differences=self.differences, origin=self.origin)
        self._open_generation(link, plan, opened)
        return root

    def changed(self, items: list[Item]) -> list[str]:
        """Return the pointers of the items whose bytes differ from those that the generation was opened with."""
        if self._hashes:
            return mismatched(items, self._hashes)
        return [pointer for pointer, found in digests(items).items() if self._digests.get(pointer) != found]

    def continue_from(self, link: AgentClient, plan: Plan) -> Plan:
        """Open a generation on a plan without loading it: the live state descends from it. Raises Fenced if it does not."""
        if 0 <= self.generation < plan.stored_generation:
            link.fenced = f"{self.directory}: another job has continued this run meanwhile, so this one can commit nothing. Restart it"
            raise Fenced(link.fenced)
        opened = Opened(generation=plan.generation, step=plan.step, loaded_root=plan.state_root or self.root, origin=self.origin)
        self._open_generation(link, plan, opened)
        return plan

    def compare(self, stored: Pieces, items: list[Item]) -> None:
        """Note the compared facts that are not what they were, the first of them by name; all ranks' differences are joined."""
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

    def _ask_for_plan(self, link: AgentClient, question: Begin | Bad, elsewhere: str, *, is_asked: bool) -> Plan | Wait:
        try:
            answers: tuple[type[Plan], type[Wait]] = Plan, Wait
            found = link.expect(answers) if is_asked else link.ask(question, answers)
            return found[0]  # type: ignore[return-value]  # mypy joins the two
        except NoCheckpoint as error:
            moved = f"; the attempt before trained in {elsewhere}" if elsewhere else ""
            hint = f"{moved}. {RELATIVE}" if isinstance(question, Begin) and question.restart_count else ""
            named = str(error).removeprefix(f"{self.directory}: ")  # most of what the agent says names the folder already
            raise NoCheckpoint(f"{self.directory}: {named}{hint}") from None

    def _read(self, link: AgentClient, plan: Plan) -> tuple[Loaded | None, _Found]:
        """What this rank needs, or what is wrong with it. Damage can be planned around; any other error ends the start on all ranks."""
        rank, loaded = self.exchange.rank, None
        try:
            is_stored = plan.source == "disk"
            shares = self.stack.shares
            if not is_stored and self.nodes.first_rank:  # the plan names the coordinator's slots
                slots = link.ask(FindSlots(generation=plan.stored_generation, step=plan.step), FindSlots)[0].slots
                if all(source.rank != rank for source in slots):
                    raise Damaged(f"memory slot of rank {rank}", f"no longer holds step {plan.step}")
                plan = msgspec.structs.replace(plan, slots=slots)
            if is_stored:
                loaded = from_disk(self.tier, plan, rank, self.lineage, shares)
            else:
                loaded = from_memory(link, plan, rank, shares, copy_first=bool(plan.state_root))
            if "stripes" in plan.options.get("data", {}):  # this rank's may have been another's
                loaded.loaders = loaders(self.tier, plan, self.lineage) if loaded.snapshot is None else loaders_in(loaded.snapshot)
            if not is_stored and not self.rules.allow_nonfinite:
                require_sound(loaded, plan, rank)
            return loaded, _Found(root=loaded.root if is_stored or not self.stack.is_sharded else "")
        except Damaged as error:
            if loaded is not None:
                loaded.close()
            # another node's view of the shared folder may be stale, so only the writer's node can condemn a checkpoint
            is_unreadable = isinstance(error, Unreadable) or self.nodes.first_rank != 0
            return None, _Found(path=error.path, reason=error.reason, is_unreadable=is_unreadable)

    def _wholes(self, live: Mapping[str, tuple[Piece, str]], items: list[Item]) -> dict[str, tuple[Piece, str]]:
        """Return `live` with shards replaced by their full tensors' digests, which are equal on all ranks."""
        if not self.stack.is_sharded:
            return dict(live)
        return {**live, **whole_digests(self.exchange, ((i.piece, i.data) for i in items if i.piece.pointer in live))}

    def _faults(self, loaded: Loaded | None, found: list[_Found]) -> list[_Found]:
        """Return the faults found by any rank, including memory snapshots that are readable but differ between ranks."""
        bad = [rank for rank, f in enumerate(found) if f.path]
        where = f" (on rank {', '.join(map(str, bad))} only)" if len(bad) < len(found) else ""
        faults = [msgspec.structs.replace(found[rank], where=where) for rank in bad]
        if faults or len({f.root for f in found}) == 1:
            return faults
        assert loaded is not None
        logical = {p: d for p, d in loaded.digests.items() if loaded.pieces[p][0].scope == "logical"}
        wrong = self._differing({p: loaded.wholes[p][1] if p in loaded.wholes else d for p, d in logical.items()})
        return [_Found(path="memory slots", reason=f"{len(wrong)} pieces are not the same on all ranks, first {wrong[:3]}")]

    def _restore(self, plan: Plan, loaded: Loaded, adopt: Callable[[Plan], None]) -> list[_Found]:
        """Load the live objects. Returns the damage that any rank found while verifying the copies."""

        def put_back() -> _Found:
            adopt(plan)
            self.stack.restore(loaded.pieces, own_streams=loaded.own)
            self.counters = Counters.restored(rebuild(loaded.pieces, "/counters"))
            found = loaded.loaders or [loaded.pieces] * loaded.own
            self.loader_state = {k: v for pieces in found if "/loader" in pieces for k, v in rebuild(pieces, "/loader").items()}
            self.once.restore(loaded.pieces)
            if not loaded.own:
                self.stack.streams.start_anew(plan.generation, self.exchange.rank)
            try:
                self._verified = check_copied(loaded, self.stack.collect({}, {}, {})) if loaded.unverified else set()
            except Damaged as error:
                return _Found(path=error.path, reason=error.reason)
            return _Found()

        if faults := self._faults(loaded, self.exchange.share(together(self.exchange, put_back), _Found)):
            return faults
        self._hashes = loaded.hashes
        self._forms = {pointer: (piece.dtype, piece.shape) for pointer, (piece, _) in loaded.pieces.items() if _is_checked(piece)}
        self._own = loaded.own
        self._digests = {p: value for p, value in loaded.digests.items() if _is_checked(loaded.pieces[p][0])}
        self.stored = {p: (piece, bytes(data)) for p, (piece, data) in loaded.pieces.items() if piece.role == "compared"}
        if plan.stored_world_size > self.exchange.world_size:
            gone = f"{self.exchange.world_size}..{plan.stored_world_size - 1}"
            self.notes += (f"random streams of ranks {gone} of the checkpoint are not continued: there are fewer ranks now",)
        if not all(self.exchange.share(loaded.own, bool)):
            self.notes += (f"ranks beyond the {plan.stored_world_size} of the checkpoint start random streams of their own",)
        return []

    def _from_rank_0(self, link: AgentClient, question: Begin | Bad, elsewhere: str = "") -> Plan:
        """Broadcast the agent's plan from rank 0. During a long download the ranks synchronize periodically, so no collective times out."""
        rank, told = self.exchange.rank, ""
        deadline_s = self.clock.monotonic() + TASK_TIMEOUT_S
        while True:
            ask = lambda is_asked=bool(told): self._ask_for_plan(link, question, elsewhere, is_asked=is_asked)  # noqa: E731
            answer = self.exchange.share(together(self.exchange, ask if rank == 0 else lambda: None), Plan | Wait | None)[0]
            if isinstance(answer, Plan):
                return answer
            assert isinstance(answer, Wait)
            if rank == 0 and answer.text != told:
                logger.info(answer.text)
            told = answer.text
            if self.clock.monotonic() >= deadline_s:
                raise TimeoutError(f"no plan after {TASK_TIMEOUT_S:g} s: {told}")

    def _check_loaded(self, items: list[Item], live: Mapping[str, tuple[Piece, str]]) -> None:
        """Raise CheckFailed unless every live piece equals the stored one. `live` has their digests, if they came from disk."""
        items = [item for item in items if self._forms and (self._own or item.piece.scope == "logical")]
        forms = {item.piece.pointer: (item.piece.dtype, item.piece.shape) for item in items}
        if self._hashes:
            changed = self.changed([item for item in items if item.piece.pointer not in self._verified])
        else:
            changed = [pointer for pointer in forms if live[pointer][1] != self._digests.get(pointer)]
        wrong = sorted({*changed, *(pointer for pointer, _ in forms.items() ^ self._forms.items())})
        if wrong:
            raise CheckFailed(
                f"{len(wrong)} pieces are not what was stored, first {wrong[:3]}: an object changed its state while being loaded "
                "(a load_state_dict that casts or re-initialises)"
            )

    def _agree_on_root(self, digests: list[tuple[Piece, str]]) -> str:
        root = state_root(digests)
        if len(set(self.exchange.share(root, str))) > 1:
            own = {p.pointer: d for p, d in digests if p.scope == "logical"}
            wrong = self._differing(own)
            has_all = all(self.exchange.share(all(pointer in own for pointer in wrong), bool))
            raise ValueError(
                f"the ranks do not start from one state; {len(wrong)} pieces differ, first {wrong[:3]}. {_SEED if has_all else _STAGES}"
            )
        return root

    def _differing(self, digests: dict[str, str]) -> list[str]:
        """Names of the pieces that are not the same on all ranks; every rank calls it."""
        tables = self.exchange.share(digests, dict[str, str])
        wrong = sorted(p for p in tables[0] if any(t.get(p) != tables[0][p] for t in tables))
        return wrong + sorted({p for t in tables for p in t} - set(tables[0]))


def _is_checked(piece: Piece) -> bool:
    """Return True if the piece is restored before the generation opens. Loader state is restored only when the loop begins."""
    return piece.role == "restored" and not is_loaders(piece)


_SEED = "Seed before the model is built (torch.manual_seed(...) with the same number on every rank)"
_STAGES = (
    "Some ranks lack some of them: a Run trains one model, whole on every rank or sharded. For stages of a pipeline keep your loop, and "
    "save by unbroken.integrations.dcp"
)

_CONTAINER = object()


def _short(name: str, before: Any, now: Any) -> str:
    """Both values in full where they fit, else the beginning of each."""
    name = name[: MAX_DIFFERENCE_CHARS // 2]
    room = (MAX_DIFFERENCE_CHARS - len(name) - len(" -> ")) // 2
    return name + " -> ".join(text if len(text) <= room else text[: room - 1] + "…" for text in (f"{before}", f"{now}"))


def _value(stored: tuple[Piece, Any]) -> Any:
    piece, data = stored
    if piece.kind == "container" or piece.dtype in ("py:dict", "py:list", "py:tuple"):
        return _CONTAINER
    return rebuild({piece.pointer: (piece, data)}, piece.pointer)


def digests(items: Iterable[Item]) -> dict[str, str]:
    """Digest by pointer of live pieces."""
    return {item.piece.pointer: digest(view(item)) for item in items}


def fact_items(facts: Mapping[str, Any]) -> list[Item]:
    """Pieces for `{pointer: (value, role, scope, layer)}`: captured once, at the start."""
    items: list[Item] = []
    for pointer, (value, role, scope, layer) in facts.items():
        items += flatten(value, pointer, role=role, scope=scope, layer=layer, kind=pointer.strip("/").split("/")[0], captured="start")
    return items
