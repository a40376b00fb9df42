"""Replace damaged or missing packs and manifests with those of the same name in a copy of the run.

Names are never reused and replacements are verified first, so the original bytes are restored. Log
entries and journals are never modified.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.errors import Damaged, StoreError
from unbroken.core.journal.records import CommitEntry, Manifest, ManifestRef, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.commits.audit import verify
from unbroken.store.copies.archived import describe_archived, only_archived
from unbroken.store.copies.copying import Carrier, facts_at, fault_of_pack, require_same_run
from unbroken.store.logs.log import Log, key_of
from unbroken.store.packs.manifests import load_manifest
from unbroken.store.sealed import read_bounded
from unbroken.store.tiers.choose import name_of


class Fault(Struct, frozen=True, kw_only=True):
    """A corrupt or missing object and its problem.

    `why` explains a failed repair, and is "" otherwise.
    """

    path: str
    reason: str
    why: str = ""


class RepairReport(Struct, frozen=True, kw_only=True):
    """`ok` means that all live checkpoints are intact, or would be after a dry run.

    `bad` lists the remaining (path, problem) pairs. `left_out` names the milestones that the run
    has only in an archive, which is repaired by itself.
    """

    ok: bool
    dry_run: bool
    faults: list[Fault]
    bad: list[tuple[str, str]]
    written_bytes: int
    left_out: str = ""


class Repair:
    """Repairs `tier` from `other`, a copy of the same run.

    The caller must exclude other writers.
    """

    def __init__(
        self,
        tier: Tier,
        other: Tier,
        lineage: str,
        writer: Writer,
        clock: Clock,
        *,
        dry_run: bool = False,
    ) -> None:
        self.faults: dict[str, Fault] = {}
        self._tier = tier
        self._other = other
        self._dry_run = dry_run
        self._is_whole: set[str] = set()
        # Objects only: neither log is read or written.
        source, there = Log(other, lineage), Log(tier, lineage)
        self._carrier = Carrier(
            source=source, there=there, writer=writer, clock=clock, is_back=True
        )

    @property
    def written_bytes(self) -> int:
        """Bytes repaired so far."""
        return self._carrier.sent_bytes

    def mend(self, commit: CommitEntry) -> bool:
        """Read one checkpoint, replace its damaged objects, and return whether it is now intact."""
        found = [self._manifest(ref, commit) for ref in commit.manifests]
        manifests = [manifest for manifest in found if manifest is not None]
        packs = sorted({chunk.pack for manifest in manifests for chunk in manifest.chunks})
        return all([self._pack(pack, manifests) for pack in packs]) and len(manifests) == len(found)

    def _manifest(self, ref: ManifestRef, commit: CommitEntry) -> Manifest | None:
        """Return the repaired manifest, or None. A dry run uses the copy's."""
        try:
            return load_manifest(self._tier, ref, commit)
        except Damaged as error:
            reason = error.reason
        try:
            manifest = load_manifest(self._other, ref, commit)
            if not self._dry_run:
                self._carrier.carry_file(ref.path, read_bounded(self._other, ref.path))
        except (Damaged, StoreError, OSError) as error:
            self._note(ref.path, reason, error)
            return None
        self._note(ref.path, reason)
        return manifest

    def _pack(self, path: str, manifests: list[Manifest]) -> bool:
        if path in self._is_whole:
            return True
        reason = fault_of_pack(self._tier, path, manifests)
        if reason:
            try:
                fault = fault_of_pack(self._other, path, manifests) if self._dry_run else ""
                if fault:
                    raise Damaged(path, fault)
                if not self._dry_run:
                    self._carrier.carry_pack(path, manifests)
            except (Damaged, StoreError, OSError) as error:
                self._note(path, reason, error)
                return False
            self._note(path, reason)
        self._is_whole.add(path)
        return True

    def _note(self, path: str, reason: str, error: Exception | None = None) -> None:
        why = (
            ""
            if error is None
            else (
                f"in {name_of(self._other)}: "
                f"{error.reason if isinstance(error, Damaged) else error}"
            )
        )
        self.faults[path] = Fault(path=path, reason=reason, why=why)


def repair(
    tier: Tier, other: Tier, lineage: str, *, writer: Writer, clock: Clock, dry_run: bool = False
) -> RepairReport:
    """Repair all uncondemned checkpoints, then verify. Raises Refused if `other` holds another run.

    Cost: what `verify` costs, twice, and the bad objects once or twice from `other`.
    """
    facts, mine = facts_at(other), facts_at(tier)
    if facts is None:
        raise Damaged(paths.RUN, f"{name_of(other)} holds no run to repair from")
    if mine is not None:
        require_same_run(facts, mine.run_id, name_of(other))
    work = Repair(tier, other, lineage, writer, clock, dry_run=dry_run)
    log = Log.open(tier, lineage)
    condemned = {key_of(entry) for entry in log.state.condemned}
    for commit in log.state.commits:
        if key_of(commit) not in condemned:
            work.mend(commit)
    faults = sorted(work.faults.values(), key=lambda fault: fault.path)
    curable = {fault.path for fault in faults if not fault.why} if dry_run else set()
    bad = [(path, reason) for path, reason in verify(tier, lineage).bad if path not in curable]
    return RepairReport(
        ok=not bad,
        dry_run=dry_run,
        faults=faults,
        bad=bad,
        written_bytes=work.written_bytes,
        left_out=describe_archived(only_archived(log)),
    )
