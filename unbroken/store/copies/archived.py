"""Find and read the archived milestones: the checkpoints that a run keeps only in a copy.

The run folder lists them in `.archive/LINEAGE.jsonl`, so that `ls` and `status` need no network.
The list only says where to look. People empty buckets and start other jobs on them, so a reader
opens the copy anew, and accepts only a checkpoint with the listed state root, which is the hash of
the whole state.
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


class ArchivedMilestone(Struct, frozen=True):
    """One line of the list: a milestone that has been verified in the copy at `url`.

    The fields' names are stored: see docs/format.md.
    """

    url: str
    commit: CommitEntry


def read_archived(tier: Tier, lineage: str) -> dict[Key, ArchivedMilestone]:
    """Return the list's last entry for each milestone, also if the folder still has its files."""
    return {key_of(one.commit): one for one in _entries(tier, lineage)}


def add_archived(tier: Tier, lineage: str, *entries: ArchivedMilestone) -> None:
    """Append milestones to the list, durably. Call before the folder deletes their files."""
    if entries:
        # The leading line break ends a line that a kill has torn.
        lines = b"".join(b"\n%s\n" % msgspec.json.encode(one) for one in entries)
        tier.append(paths.archive(lineage), lines)


def only_archived(log: Log) -> list[ArchivedMilestone]:
    """Return the listed milestones that have left the run's folder, in the order of their steps.

    Milestones that a rollback has abandoned are left out.
    """
    listed = read_archived(log.tier, log.lineage)
    local_steps = {commit.step for commit in visible(log.state, lossy=True)}
    state = replace(log.state, commits=tuple(one.commit for one in listed.values()), pruned=())
    return [
        listed[key_of(one)] for one in visible(state, lossy=True) if one.step not in local_steps
    ]


def list_milestones_of_copy(folder: Log, copy: Log, url: str) -> None:
    """After a download, add the milestones that were not downloaded to the folder's list.

    Those are the copy's own milestones, and the milestones that the copy lists at other URLs.
    """
    entries = read_archived(copy.tier, copy.lineage)
    milestones = (commit for commit in visible(copy.state, lossy=True) if commit.milestone)
    entries |= {key_of(commit): ArchivedMilestone(url, commit) for commit in milestones}
    known = {*read_archived(folder.tier, folder.lineage), *map(key_of, folder.state.commits)}
    add_archived(
        folder.tier, folder.lineage, *(entries[key] for key in sorted(entries.keys() - known))
    )


class ArchiveReader:
    """Opens archived milestones in the copies that a run's list names.

    Each copy is opened once, and a failure is remembered too. So create a new reader for each task.

    Args:
        log: The log of the run's own folder.
        run_id: A copy of any other run is refused.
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

    def open_milestone(self, archived: ArchivedMilestone) -> Repository:
        """Return a view of the copy in which this milestone is the only visible checkpoint.

        A milestone that has moved to a new URL is also looked for at its earlier URLs. Raises
        NoCheckpoint if no copy has the milestone.
        """
        reasons = []
        for url in dict.fromkeys([archived.url, *self._urls[key_of(archived.commit)]]):
            try:
                return self.open_milestone_at(url, archived.commit)
            except NoCheckpoint as error:
                reasons.append(str(error))
        raise NoCheckpoint("; ".join(reasons))

    def open_milestone_at(self, url: str, milestone: CommitEntry) -> Repository:
        """Like `open_milestone`, but look only in the copy at `url`."""
        copy = self._open(url)
        where = f"step {milestone.step} is archived in {url}"
        if isinstance(copy, str):
            raise NoCheckpoint(f"{where}, which cannot be read: {copy}")
        same = tuple(one for one in copy.log.state.commits if is_same_state(one, milestone))
        if not same:
            raise NoCheckpoint(f"{where}, which no longer has it")
        # Another site may have rolled the copy back, which hides the milestone there. The view
        # therefore gets this run's generations.
        view = Log(copy.tier, copy.lineage)
        view.state = replace(copy.log.state, commits=same, generations=self._log.state.generations)
        view.head = copy.log.head
        return Repository(copy.tier, copy.facts, view)

    def why_unreadable(self, archived: ArchivedMilestone) -> str:
        """Return why the milestone could not be restored from its copy, or "".

        Reads the manifests, and both ends of each pack. That finds a pack that is gone, cut short
        or moved to cold storage by a lifecycle rule, but not a flipped bit.
        """
        try:
            holder = self.open_milestone_at(archived.url, archived.commit)
            manifests = load_manifests(holder.tier, milestone_commit(holder))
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


def repository_with_step(repository: Repository, step: int | None) -> Repository:
    """Return the repository from which to read a step: the run's own, or the copy that has it.

    Raises NoCheckpoint if the step is archived, and its copy cannot be opened or has lost the step.
    """
    archived = [] if step is None else only_archived(repository.log)
    found = next((one for one in archived if one.commit.step == step), None)
    if found is None:
        return repository
    return ArchiveReader(repository.log, repository.facts.run_id).open_milestone(found)


def verify_archive(repository: Repository, report: VerifyReport) -> VerifyReport:
    """Verify the milestones that only a copy has, and return `report` with the results added."""
    reader = ArchiveReader(repository.log, repository.facts.run_id)
    verifiers: dict[str, CommitVerifier] = {}
    archived, bad, num_quantised = only_archived(repository.log), [], 0
    for one in archived:
        try:
            holder = reader.open_milestone(one)
            commit, location = milestone_commit(holder), name_of(holder.tier)
            verifier = verifiers.setdefault(location, CommitVerifier(holder.tier, holder.lineage))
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


def milestone_commit(holder: Repository) -> CommitEntry:
    """Return the one commit in a result of `ArchiveReader.open_milestone`.

    The commit may be a quantised form of the listed one. Raises Damaged if the copy has marked it
    so.
    """
    if not (commits := holder.visible(lossy=True)):
        raise Damaged(f"step {holder.log.state.commits[0].step}", "is marked as damaged there")
    return commits[0]


def is_same_state(a: CommitEntry, b: CommitEntry) -> bool:
    """Return True for two commits of one saved state, of which either may be quantised."""
    return key_of(a) == key_of(b) and _saved_root(a) == _saved_root(b)


def describe_archived(entries: Iterable[ArchivedMilestone]) -> str:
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
    """Return the hash of the state as it was saved, before any quantisation."""
    return commit.loss.exact_root if isinstance(commit.loss, Loss) else commit.state_root


def _entries(tier: Tier, lineage: str) -> Iterator[ArchivedMilestone]:
    """Yield the list's entries, oldest first."""
    with suppress(FileNotFoundError):
        for line in tier.read(paths.archive(lineage)).split(b"\n"):
            with suppress(msgspec.MsgspecError, UnicodeError):  # empty, or torn by a kill
                yield msgspec.json.decode(line, type=ArchivedMilestone)
