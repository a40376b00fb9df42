"""The milestones that a run keeps only in a copy, and how a reader finds them.

The folder lists them in `.archive/LINEAGE.jsonl`, so that `ls` and `status` need no network. The
list only says where to look. People empty buckets and start other jobs on them, so a reader opens
the copy anew, and accepts only the listed state root.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.errors import Damaged, NoCheckpoint, UnbrokenError
from unbroken.core.journal.records import CommitEntry, Loss
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.commits.audit import CommitVerifier, VerifyReport
from unbroken.store.copies.copying import require_same_run
from unbroken.store.logs.log import Key, Log, is_exact, key_of, visible
from unbroken.store.packs.manifests import load_manifests
from unbroken.store.packs.packs import PackParts
from unbroken.store.pipeline import side_by_side
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import RETRY_S, TIMEOUT_S, name_of, tier_at

_PROBES_AT_ONCE = 16


class Archived(Struct, frozen=True):
    """A milestone that has been verified in the copy at `url`. It is stored: see docs/format.md."""

    url: str
    commit: CommitEntry


def read_archived(tier: Tier, lineage: str) -> dict[Key, Archived]:
    """Return the last entry for each milestone, also for those that are still in the folder."""
    return {key_of(one.commit): one for one in _entries(tier, lineage)}


def add_archived(tier: Tier, lineage: str, *entries: Archived) -> None:
    """Durably list milestones. Call before they are withdrawn from the folder."""
    if entries:
        lines = b"".join(b"\n%s\n" % msgspec.json.encode(one) for one in entries)
        tier.append(paths.archive(lineage), lines)


def only_archived(log: Log) -> list[Archived]:
    """Return the milestones of the run's present history that have left its folder, by step."""
    listed = read_archived(log.tier, log.lineage)
    here = {commit.step for commit in visible(log.state, lossy=True)}
    state = replace(log.state, commits=tuple(one.commit for one in listed.values()), pruned=())
    return [listed[key_of(one)] for one in visible(state, lossy=True) if one.step not in here]


def adopt_milestones(folder: Log, copy: Log, url: str) -> None:
    """List in a folder what it has not downloaded: the copy's milestones, and the copy's list."""
    found = read_archived(copy.tier, copy.lineage)
    milestones = (commit for commit in visible(copy.state, lossy=True) if commit.milestone)
    found |= {key_of(commit): Archived(url, commit) for commit in milestones}
    known = {*read_archived(folder.tier, folder.lineage), *map(key_of, folder.state.commits)}
    add_archived(folder.tier, folder.lineage, *(found[key] for key in sorted(found.keys() - known)))


class ArchiveReader:
    """Opens the copies that a run's list names, each once. Create one for each task.

    Args:
        log: The run's own.
        retry_s, timeout_s: As for `tier_at`.
    """

    def __init__(
        self, log: Log, run_id: str, retry_s: float = RETRY_S, timeout_s: float = TIMEOUT_S
    ) -> None:
        self._log = log
        self._run_id = run_id
        self._timeouts_s = retry_s, timeout_s
        self._copies: dict[str, Repository | str] = {}
        self._urls: dict[Key, list[str]] = defaultdict(list)
        for one in _entries(log.tier, log.lineage):
            self._urls[key_of(one.commit)].insert(0, one.url)

    def holder_of(self, archived: Archived) -> Repository:
        """Return a copy whose only visible checkpoint is this milestone.

        A milestone that has moved to a new URL is also looked for at its earlier ones. Raises
        NoCheckpoint if none has it.
        """
        reasons = []
        for url in dict.fromkeys([archived.url, *self._urls[key_of(archived.commit)]]):
            try:
                return self.holder_at(url, archived.commit)
            except NoCheckpoint as error:
                reasons.append(str(error))
        raise NoCheckpoint("; ".join(reasons))

    def holder_at(self, url: str, milestone: CommitEntry) -> Repository:
        """Like `holder_of`, for one URL."""
        copy = self._open(url)
        where = f"step {milestone.step} is archived in {url}"
        if isinstance(copy, str):
            raise NoCheckpoint(f"{where}, which cannot be read: {copy}")
        same = tuple(one for one in copy.log.state.commits if is_same_state(one, milestone))
        if not same:
            raise NoCheckpoint(f"{where}, which no longer has it")
        # Another site's generations may hide the milestone there. It is this history that counts.
        view = Log(copy.tier, copy.lineage)
        view.state = replace(copy.log.state, commits=same, generations=self._log.state.generations)
        view.head = copy.log.head
        return Repository(copy.tier, copy.facts, view)

    def why_unreadable(self, archived: Archived) -> str:
        """Say why a new reader could not restore a milestone from its copy, or return "".

        Reads the manifests, and both ends of each pack. That finds a pack that is gone, cut short
        or frozen by a lifecycle rule, but not a flipped bit.
        """
        try:
            holder = self.holder_at(archived.url, archived.commit)
            manifests = load_manifests(holder.tier, commit_in(holder))
            packs = sorted({chunk.pack for one in manifests for chunk in one.chunks})
            for _ in side_by_side(
                packs, lambda pack: PackParts(holder.tier, pack), _PROBES_AT_ONCE
            ):
                pass
        except (OSError, UnbrokenError) as error:
            return str(error)
        return ""

    def _open(self, url: str) -> Repository | str:
        """Return the copy, or why it cannot be opened."""
        if url not in self._copies:
            try:
                copy = Repository.open(tier_at(url, *self._timeouts_s), self._log.lineage)
                require_same_run(copy.facts, self._run_id, url)
                self._copies[url] = copy
            except (OSError, UnbrokenError) as error:
                self._copies[url] = str(error)
        return self._copies[url]


def holder_of(repository: Repository, step: int | None) -> Repository:
    """Return the run's copy if only that has this step, and otherwise the run itself.

    Raises NoCheckpoint if the copy cannot be opened, or has lost the step.
    """
    archived = [] if step is None else only_archived(repository.log)
    found = next((one for one in archived if one.commit.step == step), None)
    if found is None:
        return repository
    return ArchiveReader(repository.log, repository.facts.run_id).holder_of(found)


def verify_archive(repository: Repository, report: VerifyReport) -> VerifyReport:
    """Read the milestones that a lineage has only in its copies, and add them to its report."""
    reader = ArchiveReader(repository.log, repository.facts.run_id)
    verifiers: dict[str, CommitVerifier] = {}
    archived, bad, num_quantised = only_archived(repository.log), [], 0
    for one in archived:
        try:
            holder = reader.holder_of(one)
            commit, place = commit_in(holder), name_of(holder.tier)
            verifier = verifiers.setdefault(place, CommitVerifier(holder.tier, holder.lineage))
            faults = [f"{path}: {reason}" for path, reason in verifier.faults(commit).items()]
            num_quantised += not is_exact(commit)
        except (OSError, UnbrokenError) as error:
            faults = [str(error)]
        bad += [(f"{one.url}@{one.commit.step}", fault) for fault in faults]
    return replace(
        report,
        ok=report.ok and not bad,
        bad=[*report.bad, *bad],
        num_checkpoints=report.num_checkpoints + len(archived),
        num_chunks=report.num_chunks + sum(one.num_chunks for one in verifiers.values()),
        num_quantised=report.num_quantised + num_quantised,
        num_archived=report.num_archived + len(archived),
    )


def commit_in(holder: Repository) -> CommitEntry:
    """Return the milestone as the result of `ArchiveReader.holder_of` has it, perhaps quantised."""
    if not (commits := holder.visible(lossy=True)):
        raise Damaged(f"step {holder.log.state.commits[0].step}", "is marked as damaged there")
    return commits[0]


def is_same_state(a: CommitEntry, b: CommitEntry) -> bool:
    """Return True for two commits of one saved state, of which either may be quantised."""
    return key_of(a) == key_of(b) and _saved_root(a) == _saved_root(b)


def describe_archived(entries: Iterable[Archived]) -> str:
    """Return a text like "steps 10, 20 and 30 in s3://bucket/run"."""
    by_url = defaultdict(list)
    for one in entries:
        by_url[one.url].append(one.commit.step)
    return "; ".join(f"{_name_steps(steps)} in {url}" for url, steps in by_url.items())


def _name_steps(steps: list[int]) -> str:
    if len(steps) == 1:
        return f"step {steps[0]}"
    if len(steps) > 8:
        return f"{len(steps)} steps from {steps[0]} to {steps[-1]}"
    return f"steps {', '.join(map(str, steps[:-1]))} and {steps[-1]}"


def _saved_root(commit: CommitEntry) -> str:
    return commit.loss.exact_root if isinstance(commit.loss, Loss) else commit.state_root


def _entries(tier: Tier, lineage: str) -> Iterator[Archived]:
    with suppress(FileNotFoundError):
        for line in tier.read(paths.archive(lineage)).split(b"\n"):
            with suppress(msgspec.MsgspecError, UnicodeError):  # empty, or torn by a kill
                yield msgspec.json.decode(line, type=Archived)
