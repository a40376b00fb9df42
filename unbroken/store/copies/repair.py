"""Replace a run's damaged or missing checkpoint files with the files of the same name in a copy.

The files are packs, which hold tensor data, and manifests, which index the packs. Names are never
reused and replacements are verified first, so the original bytes are restored. Log entries and
journals are never modified.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.errors import Damaged, StoreError
from unbroken.core.journal.records import CommitEntry, Manifest, ManifestRef, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.commits.audit import verify
from unbroken.store.copies.archived import describe_archived, only_archived
from unbroken.store.copies.copying import (
    CheckpointCopier,
    find_pack_damage,
    read_run_facts,
    require_same_run,
)
from unbroken.store.logs.log import Log, key_of
from unbroken.store.packs.manifests import load_manifest
from unbroken.store.sealed import read_bounded
from unbroken.store.tiers.choose import name_of


class Fault(Struct, frozen=True, kw_only=True):
    """A corrupt or missing file.

    Attributes:
        path: The file's path in the run.
        reason: What is wrong with the file.
        why: Why the repair has failed, or "" if it has not.
    """

    path: str
    reason: str
    why: str = ""


class RepairReport(Struct, frozen=True, kw_only=True):
    """The result of `repair`.

    Attributes:
        ok: All live checkpoints are intact. In a dry run: they would be after the repair.
        dry_run: Nothing was written.
        faults: The corrupt or missing files that were found.
        bad: The remaining problems, as (path, problem) pairs.
        written_bytes: The size of the replaced files.
        left_out: Names the milestones that only an archive has. Repair that archive separately.
    """

    ok: bool
    dry_run: bool
    faults: list[Fault]
    bad: list[tuple[str, str]]
    written_bytes: int
    left_out: str = ""


class Repair:
    """Repairs checkpoints of the run in `tier` from `other`, which is a copy of the same run.

    The caller must keep other writers away from `tier`. With `dry_run`, the replacements are
    verified but not written.

    Attributes:
        faults: The corrupt or missing files that have been found so far, by path.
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
        self._intact_packs: set[str] = set()
        # The copier only copies files here, so neither log is read or written.
        source, destination = Log(other, lineage), Log(tier, lineage)
        self._copier = CheckpointCopier(
            source=source, destination=destination, writer=writer, clock=clock, is_restore=True
        )

    @property
    def written_bytes(self) -> int:
        """Bytes repaired so far."""
        return self._copier.sent_bytes

    def repair_checkpoint(self, commit: CommitEntry) -> bool:
        """Read one checkpoint, replace its damaged files, and return True if it is now intact."""
        found = [self._repair_manifest(ref, commit) for ref in commit.manifests]
        manifests = [manifest for manifest in found if manifest is not None]
        packs = sorted({chunk.pack for manifest in manifests for chunk in manifest.chunks})
        # A list, so that the other packs are still repaired after one has failed.
        are_intact = [self._repair_pack(pack, manifests) for pack in packs]
        return all(are_intact) and len(manifests) == len(found)

    def _repair_manifest(self, ref: ManifestRef, commit: CommitEntry) -> Manifest | None:
        """Return a manifest, after repairing it if needed. Returns None if both copies are bad."""
        try:
            return load_manifest(self._tier, ref, commit)
        except Damaged as error:
            reason = error.reason
        try:
            manifest = load_manifest(self._other, ref, commit)
            if not self._dry_run:
                self._copier.copy_file(ref.path, read_bounded(self._other, ref.path))
        except (Damaged, StoreError, OSError) as error:
            self._record_fault(ref.path, reason, error)
            return None
        self._record_fault(ref.path, reason)
        return manifest

    def _repair_pack(self, path: str, manifests: list[Manifest]) -> bool:
        """Read a pack, repair it if needed, and return True if it is now intact."""
        if path in self._intact_packs:
            return True
        reason = find_pack_damage(self._tier, path, manifests)
        if reason:
            try:
                fault = find_pack_damage(self._other, path, manifests) if self._dry_run else ""
                if fault:
                    raise Damaged(path, fault)
                if not self._dry_run:
                    self._copier.copy_pack(path, manifests)
            except (Damaged, StoreError, OSError) as error:
                self._record_fault(path, reason, error)
                return False
            self._record_fault(path, reason)
        self._intact_packs.add(path)
        return True

    def _record_fault(self, path: str, reason: str, error: Exception | None = None) -> None:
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
    """Repair the checkpoints of the run in `tier` from its copy `other`, and verify the result.

    Checkpoints that are already marked as damaged are skipped. The run is read twice, and the
    replacements once or twice. Raises Refused if `other` holds another run.
    """
    other_facts, own_facts = read_run_facts(other), read_run_facts(tier)
    if other_facts is None:
        raise Damaged(paths.RUN, f"{name_of(other)} holds no run to repair from")
    if own_facts is not None:
        require_same_run(other_facts, own_facts.run_id, name_of(other))
    work = Repair(tier, other, lineage, writer, clock, dry_run=dry_run)
    log = Log.open(tier, lineage)
    condemned = {key_of(entry) for entry in log.state.condemned}
    for commit in log.state.commits:
        if key_of(commit) not in condemned:
            work.repair_checkpoint(commit)
    faults = sorted(work.faults.values(), key=lambda fault: fault.path)
    repairable = {fault.path for fault in faults if not fault.why} if dry_run else set()
    bad = [(path, reason) for path, reason in verify(tier, lineage).bad if path not in repairable]
    return RepairReport(
        ok=not bad,
        dry_run=dry_run,
        faults=faults,
        bad=bad,
        written_bytes=work.written_bytes,
        left_out=describe_archived(only_archived(log)),
    )
