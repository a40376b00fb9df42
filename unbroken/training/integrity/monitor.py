"""Act on silent data corruption: journal it, report the device, and roll back to the last verified
step.

The rollback opens a new generation at that step, so no later snapshot can be restored again, from
any node or from storage.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

import torch
from msgspec import Struct, field
from msgspec.structs import replace

from unbroken.core.codec.digest import MODULUS
from unbroken.core.errors import GaveUp, NoCheckpoint, StepLost
from unbroken.core.host.hosts import own_node_name
from unbroken.core.journal.corruption import Corruption
from unbroken.core.journal.events import CORRUPTION_TRACED, IRREPRODUCIBLE, ROLLBACK, Rollback
from unbroken.core.journal.records import EventRecord, Piece
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import Plan
from unbroken.health.files import job_directory, read_json, write_json
from unbroken.health.records import MAX_MESSAGE_CHARS, Finding
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state.flatten import Item
from unbroken.store.tiers.choose import absolute, local_folder
from unbroken.training.collectives.flags import Flags
from unbroken.training.collectives.together import as_step_lost, together
from unbroken.training.connections import Connections
from unbroken.training.integrity.digests import balanced_term, is_compared, parts_of
from unbroken.training.integrity.replicas import Dispute, Mismatch, ReplicaComparison
from unbroken.training.integrity.suspicion import Suspicion
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Counters
from unbroken.training.settings import RunSettings
from unbroken.worker.link import Ask, Fault, tell

MAX_STRIKES = 3
"""A fault is persistent after this many detections on one device without getting past the step of
the previous one.
"""

RECORD_FILE = "corruption.json"

MAX_REPAIRS = 3
_REPAIRS_KEPT = 64


class FaultRecord(Struct, frozen=True, kw_only=True):
    """What must survive a restart. Rank 0 stores it beside the health reports.

    Attributes:
        last: The latest corruption.
        strikes: The devices of the corruptions since training last got past one. "" stands for an
            unidentified device.
        repairs: The devices of the latest corruptions that a repeat has undone.
        dispute: The evidence for `last`, while a replay has yet to name the rank.
        evicted: The devices that were found persistently faulty.
        suspicion: What `OperatorCheck` has found so far. It changes this in place.
    """

    run_id: str = ""
    last: Corruption | None = None
    strikes: tuple[str, ...] = ()
    repairs: tuple[str, ...] = ()
    dispute: Dispute | None = None
    evicted: tuple[str, ...] = ()
    suspicion: Suspicion = field(default_factory=Suspicion)


class IntegrityMonitor:
    """Watches one generation, under any loop driver.

    All ranks make the same calls and reach the same decisions.

    Attributes:
        corruption: What has been detected. The driver must call `Session.leave_corruption` before
            it takes another snapshot.
        record: See `FaultRecord`.
        folder: Where it is stored.
    """

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        live: LiveState,
        plan: Plan,
        counters: Counters,
        *,
        journal: Callable[[EventRecord], None],
    ) -> None:
        self.corruption: Corruption | None = None
        self.record = FaultRecord(run_id=plan.run_id)
        self._settings = settings
        self._connections = connections
        self._live = live
        self._exchange = connections.exchange
        self._counters = counters
        self._journal = journal
        self.folder = job_directory(
            local_folder(absolute(settings.directory), plan.run_id), settings.config.lineage
        )
        self._path = self.folder / RECORD_FILE
        self._replicas = ReplicaComparison(connections.exchange)
        self._is_comparing = settings.compares_replicas(self._exchange.world_size)
        self._differences = live.differences
        self._agreed_step = self._compared_step = plan.step
        self._checked_step = -1
        self._awaits_first_step = settings.is_followed
        self._wants_snapshot = False
        self._snapshot: tuple[int, Mapping[Piece, bytes]] = (-1, {})
        self._parts: tuple[object, list[list[Piece]]] = None, []
        self._retired: object = None
        self._prepared: tuple[object, object, int] = None, None, 0
        self._terms = (balanced_term(-1, self._exchange.rank, range(self._exchange.world_size)), 0)

    def load(self) -> None:
        """Read the record of earlier generations. Call on all ranks."""
        config = self._settings.config
        if (
            config.verify
            and config.reduce == "ring"
            and not self._settings.is_followed
            and self._exchange.rank == 0
        ):
            logger.warning(
                "WARNING: verify= only compares the replicas here. Recomputing units needs the "
                "default reduce"
            )
        stored = read_json(self._path, FaultRecord) if self._exchange.rank == 0 else None
        self.record = self._exchange.share(
            stored if stored and stored.run_id == self.record.run_id else self.record, FaultRecord
        )[0]

    def prepare(self, found: Mapping[Piece, bytes]) -> None:
        """Do the work of `terms` for these fingerprints in advance.

        For the thread that has taken the snapshot.
        """
        if self._is_comparing or self._differences.is_active:
            # Read first, so that a change during the work voids the result.
            assumptions = self._assumptions()
            self._prepared = found, assumptions, self._term_of(found)
            # So that the next call frees these fingerprints, and not the training thread.
            self._retired = self._snapshot

    def terms(self, snapshot: tuple[int, Mapping[Piece, bytes]]) -> tuple[int, int]:
        """Return `Flags.snapshot_sum` and `Flags.replica_sum`, given the step and the fingerprints
        of this rank's newest snapshot.
        """
        if not (self._is_comparing or self._differences.is_active):
            return 0, 0
        if snapshot[0] != self._snapshot[0]:
            self._snapshot = snapshot
            self._terms = (
                balanced_term(snapshot[0], self._exchange.rank, range(self._exchange.world_size)),
                self._term(),
            )
        return self._terms

    def check(self, flags: Flags) -> bool:
        """Evaluate the combined flags of a step.

        Returns True if a rollback is needed. Raises ExchangeFailed if a collective fails.
        """
        if self.corruption is not None or not (self._is_comparing or self._differences.is_active):
            return self.corruption is not None
        self._settle_dispute()
        step, found = self._snapshot
        # Else a rank has skipped this snapshot, or is still copying it.
        is_complete = flags.snapshot_sum % MODULUS == 0
        if is_complete and step > self._checked_step:
            if flags.replica_sum % MODULUS and self._explain(step, found):
                return True
            self._agreed_step = max(step, self._agreed_step)
            self._checked_step = step
            self._differences.compared = found
        if self._awaits_first_step:  # experts that start equal differ from now on
            self._awaits_first_step = False
            self._compare_live()
        return False

    @property
    def is_compared(self) -> bool:
        """True if the ranks have compared their state at this boundary."""
        return self._compared_step == self._counters.step

    def is_suspect(self, step: int) -> bool:
        """Return True if this rank's state may be corrupt: its device has been blamed, or training
        has not got past a corruption.
        """
        last = self.record.last
        return self.corruption is not None or (
            last is not None and (step <= last.step or self.device() in last.devices)
        )

    def compare_at_boundary(self) -> None:
        """Find the state that differs on purpose, right before a snapshot. Call on all ranks."""
        self._compare_live(is_at_boundary=True)
        self._compared_step = self._counters.step

    def expect_differences(self) -> None:
        """From now on, also after a restart, take no weight or optimizer state for replicated.

        Call on all ranks.
        """
        if self._differences.distrust("all"):
            self._compare_live()

    def take_snapshot_request(self) -> bool:
        """Return True, once and on all ranks, if the newest snapshot was unusable because it held a
        new difference.
        """
        is_wanted = self._wants_snapshot
        self._wants_snapshot = False
        return is_wanted

    def inspect(self) -> bool:
        """Compare the live state now, at the cost of a pass over it. Otherwise like `check`."""
        if self.corruption is not None or not self._is_comparing:
            return self.corruption is not None
        self._settle_dispute()
        return self._examine(self._counters.step, fingerprints(self._items()))

    def found(self, corruption: Corruption) -> None:
        """Schedule the rollback for a corruption. Its `devices` are filled in here."""
        self.corruption = self._attribute(corruption, is_new=True)

    def repaired(self, corruption: Corruption) -> None:
        """Record a corruption that a repeat has already undone, and report its devices
        as suspect.

        One that keeps needing repeats is replaced if there is a spare. Otherwise they cost less
        than the end of the job.
        """
        corruption = self._attribute(corruption, is_new=False)
        repairs = (*self.record.repairs, *corruption.devices)[-_REPAIRS_KEPT:]
        self.record = replace(self.record, repairs=repairs)
        recurs = any(repairs.count(device) == MAX_REPAIRS for device in corruption.devices)
        if recurs and self._has_spare(corruption.ranks):
            self.found(replace(corruption, persistent=True))
        else:
            self._journal(corruption.event())
        self.store()

    def _has_spare(self, ranks: tuple[int, ...]) -> bool:
        launch = tell(Ask()) if self._exchange.rank in ranks else None
        return any(self._exchange.share(launch is not None and launch.has_spares, bool))

    def irreproducible(self, step: int, text: str) -> None:
        """Journal and log a mismatch for which no device is to blame."""
        self._journal(IRREPRODUCIBLE.record(step, {"reason": text}))
        if self._exchange.rank == 0:
            logger.warning(f"WARNING: step {step}: {text}")

    def device(self) -> str:
        """Return the name of this rank's device, which identifies it across restarts."""
        device = self._settings.device
        if device.type == "cpu":
            return f"{own_node_name()} cpu of rank {self._exchange.rank}"
        properties = getattr(
            torch.get_device_module(device), "get_device_properties", lambda _: None
        )(device)
        return f"{own_node_name()} {device} {getattr(properties, 'uuid', '')}".rstrip()

    def roll_back(self, recover: Callable[[int], Plan]) -> None:
        """Return to the last verified step with `recover`, which takes the newest acceptable step.

        Call on all ranks.

        Raises:
            StepLost: A device is persistently faulty. The launcher may replace its node.
            GaveUp: That device was not replaced, the fault keeps recurring and cannot be located,
                or no verified snapshot is left.
        """
        corruption, record = self.corruption, self.record
        assert corruption is not None
        self._journal(corruption.event())
        facts: Rollback = {"reason": str(corruption), "at_most": str(corruption.verified_step)}
        self._journal(ROLLBACK.record(corruption.step, facts))
        if corruption.persistent:
            self.record = replace(
                record, evicted=(*record.evicted, *corruption.devices), strikes=()
            )
        self.store()
        try:
            with as_step_lost(f"{corruption}. The rollback failed"):
                step = recover(corruption.verified_step).step
        except NoCheckpoint as error:
            raise GaveUp(
                f"{corruption}. No verified checkpoint is left: {error}. Do not resume this run "
                "from a later step"
            ) from error
        link = self._connections.link
        link.failures = [failure for failure in link.failures if failure.step <= step]
        text = f"{corruption}. Rolled back to step {step}"
        if corruption.persistent and not corruption.ranks:
            raise GaveUp(
                f"{text}. It recurs: test the devices, and check that the script treats the "
                "weights alike on all ranks"
            )
        if corruption.persistent and set(corruption.devices) & set(record.evicted):
            raise GaveUp(
                f"{text}. The device is still in the job: replace it, and start the run again"
            )
        if corruption.persistent:
            raise StepLost(f"{text}. Exiting, so that the device can be replaced")
        if self._exchange.rank == 0:
            logger.warning(f"WARNING: {text}")

    def _items(self) -> list[Item]:
        """Return the compared pieces.

        Call on all ranks: if a user's `state_dict` raises on one, all get its error.
        """
        items = together(self._exchange, lambda: self._live.pieces(self._counters))
        self._differences.watch(items)
        return [item for item in items if is_compared(item.piece)]

    def _compare_live(self, *, is_at_boundary: bool = False) -> None:
        if not self._differences.is_active:
            return
        try:
            if is_at_boundary:  # this finds the held tensors that have changed for the first time
                self._live.source.state()
            items = [*self._live.state.collect({}, {}, {}), *self._live.facts()]
        except Exception:  # noqa: BLE001
            # The other ranks are waiting, and the next snapshot raises or reports it.
            items = None
        self._differences.compare_live(items)

    def _term(self) -> int:
        found, assumptions, term = self._prepared
        if found is self._snapshot[1] and assumptions == self._assumptions():
            return term
        return self._term_of(self._snapshot[1])

    def _assumptions(self) -> object:
        """Return what a term depends on besides the fingerprints."""
        return self._is_comparing, self._differences.trust, list(self._replicas.groups)

    def _term_of(self, found: Mapping[Piece, bytes]) -> int:
        replicated = 0
        if self._is_comparing:
            replicated = self._replicas.term(self._compared_parts(found), found)
        return (replicated + self._differences.term(found)) % MODULUS

    def _compared_parts(self, found: Mapping[Piece, bytes]) -> list[list[Piece]]:
        """The result is reused, because the training thread would spend 10 us on each parameter
        after each snapshot.
        """
        inputs = list(found), self._differences.trust
        known, parts = self._parts
        if inputs != known:
            parts = parts_of(filter(self._differences.is_replicated, found))
        self._parts = inputs, parts
        return parts

    def _explain(self, step: int, found: Mapping[Piece, bytes]) -> bool:
        """Find out why the terms of a snapshot do not cancel. Returns True for a corruption."""
        if self._is_comparing and step > self._agreed_step and self._examine(step, found):
            return True
        had_agreed = self._has_equal_weights()
        if self._differences.compare(found):
            self._wants_snapshot = True
            self._connections.link.retake(step)
        if had_agreed and not self._has_equal_weights():
            outlook = (
                "Each rank saves its own from now on. If they should be equal, pass their DDP "
                "wrapper, so that this counts as a fault"
            )
            self.irreproducible(step, f"weights that were equal on all ranks now differ. {outlook}")
        return False

    def _has_equal_weights(self) -> bool:
        """Return True if the script has been seen to reduce its own gradients."""
        return not self._awaits_first_step and self._differences.is_reduced_by_script

    def _find_mismatch(self, found: Mapping[Piece, bytes]) -> Mismatch | None:
        # That is weaker evidence than a wrapper, so it takes a majority to call a rank wrong.
        if self._has_equal_weights():
            mismatch = self._replicas.examine(_only(found, self._differences.is_shared))
            if mismatch is not None and mismatch.ranks:
                return mismatch
        return self._replicas.examine(_only(found, self._differences.is_replicated))

    def _stop_trusting(self, mismatch: Mismatch) -> bool:
        """Have each rank save its own copy of state that has never agreed.

        Returns False if that is not possible.
        """
        if all("/optimizer/" in pointer for pointer in mismatch.pointers):
            return self._differences.distrust("optimizer")
        return self._settings.is_followed and self._differences.distrust("all")

    def _examine(self, step: int, found: Mapping[Piece, bytes]) -> bool:
        mismatch = self._find_mismatch(found)
        if mismatch is None:
            self._terms = self._terms[0], self._term()  # the groups may have changed
            return False
        reason = f"replicas differ in {', '.join(mismatch.pointers)}"
        if (
            not mismatch.ranks
            and (mismatch.is_widespread or mismatch.num_replicas > 2)
            and not self._agreed_step
        ):
            if self._stop_trusting(mismatch):
                self.irreproducible(
                    step,
                    f"{reason}, and have never agreed. No device is blamed, and each rank saves "
                    "its own",
                )
                return self._examine(step, found)
            self._is_comparing = False
            cause = (
                "Gradients are not reduced, or the optimizer is nondeterministic. No device is "
                "blamed, but such a state is not saved"
            )
            self.irreproducible(step, f"{reason}, and have never agreed. {cause}")
            return False
        verified_step = min(self._agreed_step, max(step - 1, 0))
        corruption = Corruption(step=step, kind="state", reason=reason, verified_step=verified_step)
        self.found(
            replace(corruption, ranks=mismatch.ranks, evidence="majority")
            if mismatch.ranks
            else corruption
        )
        if not mismatch.ranks and mismatch.num_replicas == 2:
            self.record = replace(
                self.record,
                dispute=self._replicas.sample(mismatch, self._items(), self._counters.step),
            )
        return True

    def _settle_dispute(self) -> None:
        """Name the rank of the last corruption, if the replay has reached the step at which two
        replicas differed.
        """
        dispute, last = self.record.dispute, self.record.last
        if dispute is None or last is None or dispute.step != self._counters.step:
            return
        rank = self._replicas.settle(dispute, self._items())
        self.record = replace(self.record, dispute=None)
        if rank is not None:
            traced = self._attribute(replace(last, ranks=(rank,), evidence="replay"), is_new=False)
            self._journal(traced.event(CORRUPTION_TRACED))
            if self._exchange.rank == 0:
                logger.warning(f"WARNING: {traced}")
        self.store()

    def _attribute(self, corruption: Corruption, *, is_new: bool) -> Corruption:
        """Look up the devices of the named ranks, count the strike and report them to the health
        monitor.
        """
        names = self._exchange.share(
            self.device() if self._exchange.rank in corruption.ranks else "", str
        )
        devices, record = tuple(names[rank] for rank in corruption.ranks), self.record
        if is_new:
            got_past = record.last is None or corruption.verified_step >= record.last.step
            record = replace(
                record,
                strikes=(*(() if got_past else record.strikes), *(devices or [""])),
                dispute=None,
            )
            recurs = any(record.strikes.count(device) >= MAX_STRIKES for device in devices or [""])
            corruption = replace(corruption, persistent=corruption.persistent or recurs)
        corruption = replace(corruption, devices=devices)
        self.record = replace(record, last=corruption)
        if self._exchange.rank in corruption.ranks:
            remedy = "Drain the node and run the vendor's diagnostics."
            reason = str(corruption)[:MAX_MESSAGE_CHARS]
            finding = Finding(
                str(self._settings.device),
                "failing" if corruption.persistent else "suspect",
                "corruption",
                reason,
                remedy,
            )
            tell(Fault(finding, int(environment("RANK", "0"))))
        return corruption

    def store(self) -> None:
        """Keep `record` for later generations."""
        if self._exchange.rank == 0:
            # Without it a recurring fault is left to the launcher's restart limit.
            with contextlib.suppress(OSError):
                self._path.parent.mkdir(parents=True, exist_ok=True)
                write_json(self._path, self.record)


def _only(found: Mapping[Piece, bytes], is_wanted: Callable[[Piece], bool]) -> dict[Piece, bytes]:
    return {piece: fingerprint for piece, fingerprint in found.items() if is_wanted(piece)}
