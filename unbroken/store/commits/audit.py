"""Verify a run for `unbroken verify` and `repair`, and report each damaged file.

Every digest and state root is recomputed from the stored bytes.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct

from unbroken.core.codec.digest import join_leaves
from unbroken.core.codec.planes import IDENTITY
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry, Generation, LogState, Manifest, RunFacts
from unbroken.core.ports import Tier
from unbroken.core.readable import progress
from unbroken.store import paths
from unbroken.store.commits.catalog import condemned_objects
from unbroken.store.commits.lineages import unlogged
from unbroken.store.logs.journal import first_chain, read_journal
from unbroken.store.logs.log import Heads, Key, Log, is_exact, key_of, visible
from unbroken.store.packs.loading import read_pieces
from unbroken.store.packs.manifests import check_cut, is_cut_at_leaves, load_manifest
from unbroken.store.packs.packs import Packed, audit_pack, packed
from unbroken.store.packs.shard_reader import ShardReader
from unbroken.store.sealed import read_sealed
from unbroken.store.tiers.traits import size_of


class VerifyReport(Struct, frozen=True, kw_only=True):
    """The result of `verify`. `bad` lists (path, problem).

    `condemned` lists (step, generation, reason) of commits already known to be corrupt, which are
    not checked. `num_chunks` counts the distinct chunks that verified. `num_quantised` counts the
    checkpoints that only approximate the saved state. `num_archived` counts the milestones that
    were looked for in the run's archive. `num_checkpoints` includes them.
    """

    ok: bool
    num_checkpoints: int
    num_chunks: int
    bad: list[tuple[str, str]]
    condemned: list[tuple[int, int, str]]
    num_quantised: int = 0
    num_archived: int = 0


def verify(tier: Tier, *lineages: str) -> VerifyReport:
    """Verify all log entries, journals and objects of uncondemned commits in `lineages`.

    Shared objects are read once. The run may keep training meanwhile.
    """
    read = _Read()
    reports = [_verify(tier, lineage, read) for lineage in lineages]
    bad = sorted({path: reason for one in reports for path, reason in one.bad}.items())
    return VerifyReport(
        ok=not bad,
        num_checkpoints=sum(one.num_checkpoints for one in reports),
        num_chunks=len(read.chunks),
        bad=bad,
        condemned=[line for one in reports for line in one.condemned],
        num_quantised=sum(one.num_quantised for one in reports),
    )


class CommitVerifier:
    """Verifies chosen checkpoints of one run or copy. Files that they share are read once."""

    def __init__(self, tier: Tier, lineage: str) -> None:
        self._read = _Read()
        self._audit = _Audit(tier, lineage, self._read)

    @property
    def num_chunks(self) -> int:
        return len(self._read.chunks)

    def faults(self, commit: CommitEntry) -> dict[str, str]:
        """Return the problem of each bad object."""
        self._audit.commit(commit, f"Verifying step {commit.step}")
        return self._audit.by_commit.get(key_of(commit), (commit, {}))[1]


class _Read:
    """What has been verified so far, so that files which checkpoints share are read once.

    Attributes:
        packs: For each pack, the hashes of its chunks' 1 MiB leaves, or None if it is damaged.
        reasons: What is wrong with each damaged pack.
        chunks, pieces: The chunks and pieces that have been checked, by their place in the packs.
    """

    def __init__(self) -> None:
        self.packs: dict[str, dict[Packed, list[bytes]] | None] = {}
        self.reasons: dict[str, str] = {}
        self.chunks: set[tuple[str, int]] = set()
        self.pieces: set[tuple[object, ...]] = set()


def _verify(tier: Tier, lineage: str, read: _Read) -> VerifyReport:
    audit = _Audit(tier, lineage, read)
    audit.facts()
    log = audit.log()
    progress.begin("Verifying the journals")
    audit.journals(log.state)
    for number, commit in enumerate(log.state.commits, 1):
        audit.commit(commit, f"Verifying checkpoint {number} of {len(log.state.commits)}")
    now = Log.open(tier, lineage).state if audit.by_commit else log.state
    bad, seen = audit.result(now), visible(now, lossy=True)
    return VerifyReport(
        ok=not bad,
        num_checkpoints=len(seen),
        num_chunks=len(read.chunks),
        bad=bad,
        condemned=[(c.step, c.generation, c.reason) for c in now.condemned],
        num_quantised=sum(not is_exact(commit) for commit in seen),
    )


class _Audit:
    """The verification of one lineage, with its findings so far.

    A finding about a commit counts only if that commit is still in the log at the end, because a
    running job may prune it meanwhile. Findings about run.json, the log and the journals
    (`_lasting`) do not depend on a commit.
    """

    def __init__(self, tier: Tier, lineage: str, read: _Read) -> None:
        self.by_commit: dict[Key, tuple[CommitEntry, dict[str, str]]] = {}
        self._tier = tier
        self._lineage = lineage
        self._lasting: dict[str, str] = {}
        self._known_bad: set[str] = set()
        self._condemned: set[Key] = set()
        self._may_lack_prunes = False
        self._heads: dict[int, str] = {}
        self._read = read

    def facts(self) -> None:
        try:
            read_sealed(self._tier, paths.RUN, "run", RunFacts)
        except FileNotFoundError:
            self._lasting[paths.RUN] = "missing"
        except Damaged as e:
            self._lasting[e.path] = e.reason

    def log(self) -> Log:
        log = Log.open(self._tier, self._lineage)
        heads = Heads()
        damage = dict(log.audit(heads.see))
        self._heads = heads.by_generation(log.state)
        self._lasting |= damage
        if path := unlogged(log):
            self._lasting[paths.log_folder(self._lineage)] = (
                f"entries are missing: it does not know the generation that wrote {path}"
            )
        self._may_lack_prunes = bool(damage)
        self._known_bad = condemned_objects(log.state)
        self._condemned = {key_of(c) for c in log.state.condemned}
        return log

    def journals(self, state: LogState) -> None:
        """Check each journal's hash chain, every commit's position in it, and the end that the next
        generation recorded.
        """
        for generation in state.generations:
            commits = [
                c
                for c in state.commits
                if c.generation == generation.number and key_of(c) not in self._condemned
            ]
            try:
                self._journal(generation, commits)
            except Damaged as e:
                self._lasting[e.path] = e.reason

    def commit(self, commit: CommitEntry, label: str) -> None:
        """Check one commit's manifests, packs, pieces and roots, and report the progress under
        `label`.
        """
        if key_of(commit) in self._condemned or self._was_pruned(commit):
            return
        found: dict[str, str] = {}
        manifests: list[Manifest] = []
        for ref in commit.manifests:
            try:
                manifests.append(load_manifest(self._tier, ref, commit))
            except Damaged as e:
                found[e.path] = e.reason
        unread = (
            chunk
            for manifest in manifests
            for chunk in manifest.chunks
            if chunk.pack not in self._read.packs
        )
        progress.begin(label, sum(chunk.stored_bytes for chunk in unread), "bytes")
        for manifest in manifests:
            found |= self._manifest(manifest)
        if not found:
            try:
                if check_cut(manifests) != commit.state_root:
                    found[commit.manifests[0].path] = (
                        "with the other manifests it does not give the state root of their commit"
                    )
                self._sharded_tensors(commit, manifests)
            except Damaged as e:
                found[e.path] = e.reason
        if found:
            self.by_commit[key_of(commit)] = commit, found

    def result(self, now: LogState) -> list[tuple[str, str]]:
        """Return the sorted (path, problem) pairs, except those that the log `now` condemns."""
        condemned = {key_of(c) for c in now.condemned}
        bad = {
            path: reason
            for path, reason in self._lasting.items()
            if path not in condemned_objects(now)
        }
        for key, (commit, found) in self.by_commit.items():
            if key not in condemned and commit in now.commits:
                bad |= found
        return sorted(bad.items())

    def _sharded_tensors(self, commit: CommitEntry, manifests: list[Manifest]) -> None:
        """Check the index's digests of sharded tensors, which reads those tensors a second time."""
        if (index := manifests[-1].index) is not UNSET:
            digests = ShardReader(self._tier, manifests.__getitem__).sharded_digests(index)
            for one in index.pieces:
                if digests.get(one.piece.pointer, one.digest) != one.digest:
                    raise Damaged(
                        commit.manifests[-1].path,
                        f"tensor {one.piece.pointer} does not match its digest",
                    )

    def _was_pruned(self, commit: CommitEntry) -> bool:
        """Return whether an unreadable log entry may have pruned this commit.

        That is assumed if the log is damaged and all manifests of the commit are gone.
        """
        return self._may_lack_prunes and all(
            size_of(self._tier, ref.path) is None for ref in commit.manifests
        )

    def _journal(self, generation: Generation, commits: Iterable[CommitEntry]) -> None:
        """Raise Damaged unless the hash chain has each value that the log records for it."""
        path = paths.journal(self._lineage, generation.number)
        commits_by_line: dict[int, list[CommitEntry]] = {}
        for c in commits:
            commits_by_line.setdefault(c.journal_lines, []).append(c)
        chain, count = first_chain(generation.number, generation.nonce), 0
        recorded_end = self._heads.get(generation.number, "")
        has_end = not recorded_end
        lines = read_journal(self._tier, self._lineage, generation.number, generation.nonce)
        while True:
            has_end = has_end or chain == recorded_end
            for commit in commits_by_line.pop(count, ()):
                if commit.journal_head != chain:
                    raise Damaged(
                        path,
                        f"after {count} lines the chain is not the one that the commit of step "
                        f"{commit.step} names",
                    )
            line = next(lines, None)
            if line is None:
                break
            chain, count = line.chain, count + 1
        if commits_by_line:
            raise Damaged(
                path, f"ends after {count} lines where a commit counts {max(commits_by_line)}"
            )
        if not has_end:
            raise Damaged(
                path,
                f"{f'ends after {count} lines' if count else 'missing'}, without the last one "
                "that the next generation found",
            )

    def _manifest(self, manifest: Manifest) -> dict[str, str]:
        found: dict[str, str] = {}
        for chunk in manifest.chunks:
            table = self._pack(chunk.pack)
            if table is not None and packed(chunk) not in table:
                found[chunk.pack] = (
                    f"holds no chunk {chunk.id[:16]} at {chunk.offset}, where a manifest expects it"
                )
            elif table is None and chunk.pack not in self._known_bad:
                found[chunk.pack] = self._read.reasons[chunk.pack]
            self._read.chunks.add((chunk.pack, chunk.offset))
        if found:
            return found
        try:
            self._pieces(manifest)
        except Damaged as e:
            found[e.path] = e.reason
        return found

    def _pieces(self, manifest: Manifest) -> None:
        """Check each piece against its digest.

        A piece of whole, raw chunks needs no second read, because its digest follows from the leaf
        hashes that `_pack` has computed. Any other piece is read: one that shares a chunk, is
        encoded, is in a condemned pack, or is *derived* (recomputed from its float32 *master*).
        """
        to_read, new = [], set()
        masters = {
            (stored.rank, stored.piece.pointer): stored
            for stored in manifest.pieces
            if stored.derived_from is UNSET
        }
        for stored in manifest.pieces:
            source = stored.derived_from
            master = None if source is UNSET else masters[stored.rank, source.master]
            extents = stored.extents if master is None else master.extents
            chunks = [manifest.chunks[e.chunk] for e in extents]
            rule = "" if source is UNSET else source.rule
            place = (
                stored.digest,
                rule,
                *(
                    (c.pack, c.offset, e.offset, e.length)
                    for c, e in zip(chunks, extents, strict=True)
                ),
            )
            if place in self._read.pieces or place in new:
                continue
            new.add(place)
            tables = [table for c in chunks if (table := self._pack(c.pack)) is not None]
            is_encoded = any(c.codec != IDENTITY for c in chunks)
            if (
                is_encoded
                or len(tables) < len(chunks)
                or not is_cut_at_leaves(stored, manifest.chunks)
            ):
                to_read.append(stored)
            elif (
                join_leaves(
                    [
                        leaf
                        for c, table in zip(chunks, tables, strict=True)
                        for leaf in table[packed(c)]
                    ]
                )
                != stored.digest
            ):
                raise Damaged(
                    chunks[0].pack, f"piece {stored.piece.pointer} does not match its digest"
                )
        for _ in read_pieces(self._tier, manifest, to_read):
            pass
        self._read.pieces |= new

    def _pack(self, path: str) -> dict[Packed, list[bytes]] | None:
        """Verify every byte of a pack and return its chunks, or None if it is corrupt."""
        read = self._read
        if path not in read.packs:
            try:
                read.packs[path] = audit_pack(self._tier, path)
            except Damaged as e:
                read.packs[path] = None
                read.reasons[path] = e.reason
        return read.packs[path]
