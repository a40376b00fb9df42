"""Load a planned step into the live objects, and verify them.

`Stages.load` and `Stages.verify` call this during a recovery. Every rank reads the step that the
coordinator has planned, and a damaged source leads to a new plan. After loading, the live state is
hashed and compared with what was saved (I3, I5).

For a memory snapshot, the live tensors are hashed instead of the slot. One pass then finds both
corrupt memory and load code that changes a tensor. These checksums prove that the live state equals
the snapshot. The state root is needed only to identify that state, so the agent may compute it
later, from its slots.

A *fault* is a rank's `_Found` that names a damaged object. A rank's *own* pieces are those that it
does not share, such as its generators. A rank that a larger job has added has none stored.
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
from unbroken.core.interpreter.restore_parts import run_part
from unbroken.core.journal.events import RESTORED
from unbroken.core.journal.records import OPAQUE, CommitEntry, Piece
from unbroken.core.protocol.messages import Bad, Note, Plan
from unbroken.core.readable.amounts import size
from unbroken.core.restarts.step_down import StepDown
from unbroken.diagnosis.ranks import name_ranks
from unbroken.snapshot.capture.copying import checksums
from unbroken.snapshot.slots import Hashes
from unbroken.state.per_rank import Distrust, read_record, require_same_ranks
from unbroken.state.tree import Item, rebuild
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.global_digests import global_root, require_one_state
from unbroken.training.collectives.together import together
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Counters
from unbroken.training.recovery.memory import check_copied, mismatched, require_sound
from unbroken.training.recovery.pretrained import PretrainedWeights
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.replica_reads import Replicas, broadcast_commit
from unbroken.training.recovery.resident import Resident
from unbroken.training.recovery.sources import InMemory, Loaded, is_loaders, planned_commit
from unbroken.training.rewind import RestoreSource
from unbroken.training.session.heap import keep_heap
from unbroken.training.settings import RunSettings

MAX_REASON_CHARS = 4000
MAX_OBJECTS = 16
"""Corrupt objects to list in one report. A later read or `verify` finds the rest."""

_BESIDE_WEIGHTS = ("/scheduler", "/scaler", "/extras", "/rank_extras", "/held", "/rank_held")

_SEED = "Seed before the model is built (torch.manual_seed(...) with the same number on every rank)"
_STAGES = (
    "Some ranks lack some of them. For pipeline stages, pass the PipelineStage as model= to "
    "unbroken.follow"
)


class _Found(Struct, frozen=True):
    """The result of one rank's read: the fields of `Loaded`, or the damaged object
    (`path`), why, and on which ranks.
    """

    root: str = ""
    is_as_captured: bool = False
    bytes_from: dict[str, int] = {}
    path: str = ""
    reason: str = ""
    where: str = ""
    is_unreadable: bool = False


class Restorer:
    """Performs one restore. Its results are attributes, which `Generation` describes.

    `resident` has the large tensors that this process holds from before, as a survivor of a failure
    or a hot standby. Those that already equal the step are not read again.

    Call `load`, then `verify`, on all ranks. The ranks share what they find before each decision,
    so all take the same branch.
    """

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        live: LiveState,
        resident: Resident | None = None,
    ) -> None:
        self._settings = settings
        self._connections = connections
        self._live = live
        self._resident = resident
        self._verifies_first = False
        self.exchange = connections.exchange
        self.state = live.state
        self.nodes = connections.nodes

        # The results
        self.counters = Counters()
        self.root = ""
        self.hashes: dict[str, Hashes] = {}
        self.origin: dict[str, Any] = {}
        self.loader_state: dict[str, Any] = {}
        self.notes: tuple[str, ...] = ()
        self.source: RestoreSource | None = None
        self.stored: Mapping[str, tuple[Piece, bytes]] = {}
        self.distrust: Distrust = ""

        # What `load` leaves for `verify`
        self._verified: set[str] = set()
        self._forms: dict[str, tuple[str, tuple[int, ...]]] = {}
        self._has_own_pieces = False
        self._pretrained: PretrainedWeights | None = None

    def load(self, link: AgentClient, plan: Plan, adopt: Callable[[Plan], None]) -> Plan:
        """Restore the planned step, planning again after damage.

        Returns the final plan, whose notes list the skipped sources.

        `adopt` checks the run's stored options before any state is changed.
        """
        # A hot standby has already loaded a checkpoint over the script's initial state.
        is_modified = self._resident is not None and self._resident.commit is not None

        while plan.source != "fresh":
            memory = self.nodes.locate(link, plan)
            loaded, faults = self._read_together(link, plan, memory)
            if not faults:
                assert loaded is not None
                is_modified = True
                faults = self._restore(link, plan, loaded, adopt)
            if loaded is not None:
                loaded.close()
            if not faults:
                return plan
            if self._may_heal_from_peers(plan, memory):
                self._verifies_first = True
                continue
            plan = self.nodes.request_plan(link, _report_of(plan, faults))

        # A new run must start from the script's own initial state.
        if is_modified:
            raise NoCheckpoint(
                f"{self._settings.directory}: the memory snapshot is damaged, and no checkpoint is "
                "left to replace it"
            )
        self.source = None  # of a step that another rank could not read
        adopt(plan)
        return plan

    def verify(self, plan: Plan, items: list[Item]) -> str:
        """Check that all ranks hold what was read, and return the state root if it is known."""
        items = [item for item in items if _is_checked(item.piece)]
        if plan.source == "fresh":
            self.root = self._initial_root(items)
        else:
            together(self.exchange, lambda: self._check_loaded(items))
        keep_heap(items)

        # The root comes last, because the errors above name the piece and the remedy.
        if _contradicts(plan, self.root):
            raise CheckFailed(_other_root(plan, self.root))
        return self.root

    def _may_heal_from_peers(self, plan: Plan, memory: InMemory) -> bool:
        """Return True if a damaged memory snapshot is worth a second read.

        In that read, each rank verifies its slot first, and takes corrupt pieces from a peer.
        """
        if plan.source != "memory" or self._verifies_first:
            return False
        return any(self.exchange.share(bool(memory.peers), bool))

    # Reading. No live object changes here.

    def _read_together(
        self, link: AgentClient, plan: Plan, memory: InMemory
    ) -> tuple[Loaded | None, list[_Found]]:
        """Read on all ranks, and establish the root of what was read.

        Returns this rank's state and the faults of all.
        """
        if plan.source == "disk" and self.exchange.world_size > 1:
            loaded, own = self._read_with_replicas(link, plan, memory)
        else:
            loaded, own = together(self.exchange, lambda: self._read(link, plan, memory))

        found = self.exchange.share(own, _Found)
        faults = _faults(found)
        if faults or loaded is None:
            return loaded, faults
        loaded.bytes_from = sum((Counter(one.bytes_from) for one in found), Counter())

        mismatch = self._establish_root(plan, loaded, found)
        if not mismatch:
            return loaded, []
        if plan.source == "memory":
            return loaded, [_Found(path="memory slots", reason=mismatch)]

        # A node's memory may hold another history of this step, so read again from storage alone.
        has_used_memory = bool(loaded.bytes_from.keys() - {"storage", "replica"})
        if has_used_memory:
            loaded.close()
            return self._read_together(link, plan, InMemory())

        # `verify` refuses a checkpoint with another root, unless loading explains the mismatch
        # first.
        return loaded, []

    def _establish_root(self, plan: Plan, loaded: Loaded, found: list[_Found]) -> str:
        """Set `loaded.root`, and return why it is not the planned root, or "".

        If each rank's source has come with a root, nothing is computed. Otherwise the ranks compute
        it together, unless they can leave that to the agent.
        """
        if not all(one.root for one in found):
            held = (
                (*loaded.pieces[pointer], hashes.checksum.hex())
                for pointer, hashes in loaded.hashes.items()
            )
            try:
                if not self._leaves_root_to_agent(plan, found):
                    loaded.root = global_root(self.exchange, held)
                else:
                    loaded.root = plan.state_root
                    if len(self.nodes.groups) > 1:  # one node's replicas were compared in the read
                        require_one_state(self.exchange, held)
            except CheckFailed as error:
                return str(error)
        if _contradicts(plan, loaded.root):
            return _other_root(plan, loaded.root)
        return ""

    def _leaves_root_to_agent(self, plan: Plan, found: list[_Found]) -> bool:
        """Return True if the ranks have read a memory snapshot exactly as it was taken."""
        # A step and a generation must identify the snapshot. That rules out a milestone, which may
        # be the second snapshot of its step.
        is_named = plan.source == "memory" and plan.is_trained and not plan.milestone
        has_same_ranks = plan.stored_world_size == self.exchange.world_size
        return is_named and has_same_ranks and all(one.is_as_captured for one in found)

    def _read_with_replicas(
        self, link: AgentClient, plan: Plan, memory: InMemory
    ) -> tuple[Loaded | None, _Found]:
        """Read a checkpoint on all ranks.

        Only rank 0 reads the log, and ranks that need the same pieces read a part each.
        """
        commit = broadcast_commit(
            self.exchange,
            lambda: planned_commit(
                tier_at(self._settings.directory), plan, self._settings.config.lineage
            ),
        )

        def read() -> tuple[Loaded | None, _Found]:
            try:
                return self._read(link, plan, memory, commit, replicas)
            finally:
                # The others wait for this rank's offer, even if it has read from memory or failed.
                replicas.decline()

        with Replicas(self.exchange) as replicas:
            return together(self.exchange, read)

    def _read(
        self,
        link: AgentClient,
        plan: Plan,
        memory: InMemory,
        commit: CommitEntry | None = None,
        replicas: Replicas | None = None,
    ) -> tuple[Loaded | None, _Found]:
        """Read this rank's state.

        Damage is returned, so that another plan can be made. Other errors end the start on all
        ranks.
        """
        config = self._settings.config
        tier = tier_at(self._settings.directory)
        rank = self.exchange.rank
        wants = self.state.wants if self.state.is_staged else None

        # A resident state is filled in place, so it needs no stand-ins for frozen weights.
        self._pretrained = None if self._resident else PretrainedWeights(self.state)
        substitute = self._pretrained.substitute if self._pretrained else None

        loaded = None
        try:
            reader = RankReader(
                link,
                tier,
                rank,
                self.exchange.world_size,
                config.lineage,
                self.state.shares,
                wants,
                substitute,
                commit,
                replicas,
                self._verifies_first,
            )
            loaded = (
                self._resident.read(reader, plan, memory)
                if self._resident
                else reader.read(plan, memory)
            )
            if config.anomalies.nan != "ignore":
                require_sound(loaded, plan, rank)
        except Damaged as error:
            if loaded is not None:
                loaded.close()
            # This raises if the rank cannot see the folder at all, which says nothing about the
            # checkpoint.
            if commit is not None:
                Repository.open(tier, config.lineage)
            # Another node's view of the shared folder may be stale, so only the writer's node can
            # condemn a checkpoint.
            is_unreadable = isinstance(error, Unreadable) or self.nodes.first_rank != 0
            return None, _Found(path=error.path, reason=error.reason, is_unreadable=is_unreadable)

        self.source = RestoreSource(loaded.hashes, partial(reader.read_again, plan, memory))
        return loaded, _Found(
            root=loaded.root, is_as_captured=loaded.is_as_captured, bytes_from=loaded.bytes_from
        )

    # Loading into the live objects

    def _restore(
        self, link: AgentClient, plan: Plan, loaded: Loaded, adopt: Callable[[Plan], None]
    ) -> list[_Found]:
        """Load the live objects on all ranks.

        Returns the damage that any rank found while verifying the copies.
        """
        own = together(self.exchange, lambda: self._restore_rank(plan, loaded, adopt))
        faults = _faults(self.exchange.share(own, _Found))
        if faults:
            return faults

        # The caller unmaps the slots next, so copy what later stages need.
        self.root = loaded.root
        self.hashes = loaded.hashes
        self._has_own_pieces = loaded.own
        self._forms = {
            pointer: _form(piece)
            for pointer, (piece, _) in loaded.pieces.items()
            if _is_checked(piece)
        }
        self.stored = {
            pointer: (piece, bytes(data))
            for pointer, (piece, data) in loaded.pieces.items()
            if piece.role == "compared"
        }

        if self.nodes.followers or "peer" in loaded.bytes_from:
            self._report_sources(link, loaded.bytes_from)
        self._note_resize(plan, loaded)
        return []

    def _restore_rank(self, plan: Plan, loaded: Loaded, adopt: Callable[[Plan], None]) -> _Found:
        """Load this rank's live objects, and verify the pieces that were read without a check."""
        # Both checks may refuse the start, so they come before any object changes.
        adopt(plan)
        record = read_record(loaded.pieces.values())
        require_same_ranks(record, plan.stored_world_size, self.exchange.world_size)
        self.distrust = "" if record is None else record.distrust

        verified = self._restore_resident(plan, loaded)
        if verified is None:
            whole = StepDown("snapshots", self._settings.directory)
            run_part(whole, partial(self._restore_objects, loaded))
            verified = set()
        loaded.unverified = {
            pointer: staged
            for pointer, staged in loaded.unverified.items()
            if pointer not in verified
        }

        self.counters = Counters.restored(rebuild(loaded.pieces, "/counters"))
        self.loader_state = _loader_state(loaded)
        self._live.done.restore(loaded.pieces)
        if not loaded.own:
            self.state.streams.start_anew(plan.generation, self.exchange.rank)

        # Hash the live tensors instead of the slot. One pass then finds both corrupt memory and
        # load code that changes a tensor.
        if loaded.unverified:
            try:
                verified = verified | check_copied(loaded, self.state.collect({}, {}, {}))
            except Damaged as error:
                return _Found(path=error.path, reason=error.reason)
        self._verified = verified
        return _Found()

    def _restore_resident(self, plan: Plan, loaded: Loaded) -> set[str] | None:
        """See `Resident.restore`.

        It is tried only once, because afterwards the tensors no longer hold the step that it knows.
        """
        resident = self._resident
        self._resident = None
        if resident is None:
            return None
        return resident.restore(self.state, plan, loaded)

    def _restore_objects(self, loaded: Loaded) -> None:
        self.state.restore(loaded.pieces, own_streams=loaded.own)
        if self._pretrained is None or self.source is None:
            return

        # Frozen weights that the script had loaded were not collected. Read those that the restore
        # has overwritten after all.
        overwritten = self._pretrained.overwritten(loaded.hashes)
        if overwritten:
            with self.source.read(overwritten) as pieces:
                self.state.restore({**loaded.pieces, **pieces}, own_streams=loaded.own)

    def _report_sources(self, link: AgentClient, bytes_from: Mapping[str, int]) -> None:
        if self.exchange.rank == 0:
            facts = {f"{origin}_bytes": amount for origin, amount in bytes_from.items()}
            link.send(Note(name=RESTORED.name, at={}, facts=facts))
        if "peer" in bytes_from:
            self.notes += (f"Read {size(bytes_from['peer'])} from the memory of other nodes.",)

    def _note_resize(self, plan: Plan, loaded: Loaded) -> None:
        """Say which random streams end or begin because the number of ranks has changed.

        Call on all ranks. Only `Run` promises the same bits on other ranks, so only it has notes.
        """
        has_new_ranks = not all(self.exchange.share(loaded.own, bool))
        if self._settings.is_followed:
            return
        if gone := range(self.exchange.world_size, plan.stored_world_size):
            self.notes += (
                f"random streams of {name_ranks(gone)} of the checkpoint are not continued: there "
                "are fewer ranks now",
            )
        if has_new_ranks:
            self.notes += (
                f"ranks beyond the {plan.stored_world_size} of the checkpoint start random "
                "streams of their own",
            )

    # Verifying the live objects

    def _check_loaded(self, items: list[Item]) -> None:
        """Raise CheckFailed unless every live piece equals the stored one."""
        # The pieces were verified before they were converted.
        if self.state.other_precision or self.state.upgrade is not None:
            return
        # A rank that has no stored pieces of its own checks only the shared ("logical") ones.
        if not self._has_own_pieces:
            items = [item for item in items if item.piece.scope == "logical"]

        unverified = [item for item in items if item.piece.pointer not in self._verified]
        changed = mismatched(unverified, self.hashes)
        forms = {item.piece.pointer: _form(item.piece) for item in items}
        # These pieces have another dtype or shape, or exist on only one side.
        reshaped = [pointer for pointer, _ in forms.items() ^ self._forms.items()]
        wrong = sorted({*changed, *reshaped})
        if not wrong:
            return

        # Only now look for pieces that are allowed to differ, because that collects the state a
        # second time.
        volatile = self._volatile(items)
        vacant = tuple(f"{pointer}/" for pointer in self.state.vacant)
        wrong = [
            pointer
            for pointer in wrong
            if pointer not in volatile and not f"{pointer}/".startswith(vacant)
        ]

        def refuse() -> None:
            raise CheckFailed(
                f"{len(wrong)} pieces differ from the checkpoint, first {wrong[:3]}: an object "
                "changed its state while being loaded (a load_state_dict that casts or "
                "re-initialises)"
            )

        # In an external loop, the user may allow a failed check of small values, such as a
        # scheduler's. Wrong weights or optimizer state always end the start.
        if any(not pointer.startswith(_BESIDE_WEIGHTS) for pointer in wrong):
            run_part(StepDown("snapshots", self._settings.directory), refuse)
        elif wrong:
            run_part(StepDown("check", "the values beside the weights and the optimizer"), refuse)

    def _volatile(self, items: list[Item]) -> set[str]:
        """Return the pointers of the pieces that an object serialises itself, to other bytes each
        time. They were verified when read.
        """
        serialised = [
            item for item in items if item.piece.kind in ("module_state", "extra", OPAQUE)
        ]
        first = _hashes_of(serialised)
        again = [item for item in self.state.collect({}, {}, {}) if item.piece.pointer in first]
        opaque = [item.piece.pointer for item in serialised if _is_opaque(item.piece)]
        return {*mismatched(again, first), *opaque}

    def _initial_root(self, items: list[Item]) -> str:
        """Return the root of a new run's state. Raises ValueError unless the ranks agree on it."""
        self.hashes = _hashes_of(items)
        held = (
            (item.piece, item.data, self.hashes[item.piece.pointer].checksum.hex())
            for item in items
        )
        try:
            return global_root(self.exchange, held)
        except CheckFailed as error:
            have_same_names = len(set(self.exchange.share(_names(items), str))) == 1
            remedy = _SEED if have_same_names or self.state.is_staged else _STAGES
            raise ValueError(
                f"the ranks do not start from the same state; {error}. {remedy}"
            ) from None


def _faults(found: list[_Found]) -> list[_Found]:
    """Return the faults that any rank found, naming the ranks unless all did."""
    bad = [rank for rank, one in enumerate(found) if one.path]
    where = f" (on rank {', '.join(map(str, bad))} only)" if len(bad) < len(found) else ""
    return [msgspec.structs.replace(found[rank], where=where) for rank in bad]


def _report_of(plan: Plan, faults: list[_Found]) -> Bad:
    """Describe the damage to the agent, within the size of one message."""
    # An object that could not be read may be intact. It is listed only if nothing is known to be
    # corrupt.
    corrupt = [fault for fault in faults if not fault.is_unreadable]
    objects = sorted({fault.path for fault in corrupt or faults})
    reasons = sorted({f"{fault.path}: {fault.reason}{fault.where}" for fault in faults})
    return Bad(
        step=plan.step,
        stored_generation=plan.stored_generation,
        objects=tuple(objects[:MAX_OBJECTS]),
        is_unreadable=not corrupt,
        reason="; ".join(reasons)[:MAX_REASON_CHARS],
    )


def _loader_state(loaded: Loaded) -> dict[str, Any]:
    """Merge the loader states that this rank may take over: those of all ranks if they were read,
    or else its own.
    """
    sources = loaded.loaders
    if not sources and loaded.own:
        sources = [loaded.pieces]
    merged: dict[str, Any] = {}
    for pieces in sources:
        if "/loader" in pieces:
            merged.update(rebuild(pieces, "/loader"))
    return merged


def _contradicts(plan: Plan, root: str) -> bool:
    """Return True if the plan names another root. A plan for an uncommitted snapshot names none."""
    return bool(plan.state_root) and plan.state_root != root


def _other_root(plan: Plan, root: str) -> str:
    return (
        f"the state loaded at step {plan.step} has root {root[:16]}, stored was "
        f"{plan.state_root[:16]}"
    )


def _hashes_of(items: list[Item]) -> dict[str, Hashes]:
    return {piece.pointer: Hashes(found, found) for piece, found in checksums(items).items()}


def _names(items: list[Item]) -> str:
    whole = (item for item in items if item.piece.scope == "logical" and not item.is_partial)
    return text_digest(*sorted(item.piece.pointer for item in whole))


def _form(piece: Piece) -> tuple[str, tuple[int, ...]]:
    return piece.dtype, piece.shape


def _is_opaque(piece: Piece) -> bool:
    """Return True for bytes that need not come out the same after loading, even if two readings in
    one process agree.
    """
    is_bytes = piece.dtype in ("py:bytes", "py:bytearray") or (
        piece.dtype == "uint8" and len(piece.shape) == 1
    )
    return piece.kind == OPAQUE or (piece.kind == "module_state" and is_bytes)


def _is_checked(piece: Piece) -> bool:
    """Return True if the piece is restored before the generation opens.

    Loader state is restored only when the loop begins.
    """
    return piece.role == "restored" and not is_loaders(piece)
