"""At start-up, restore a newer checkpoint from the run's copy or repair a damaged one.

All data is verified as it is read. The log entry follows the data and run.json comes last, so an
interrupted restore is never mistaken for a run and is repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from unbroken.core.errors import (
    CheckFailed,
    Damaged,
    Fenced,
    NoCheckpoint,
    Permanent,
    Refused,
    UnbrokenError,
    describe,
)
from unbroken.core.journal.records import CommitEntry, LogState, RunFacts, Writer
from unbroken.core.ports import Clock, Tier
from unbroken.store import paths
from unbroken.store.copies.archived import (
    Archived,
    ArchiveReader,
    adopt_milestones,
    commit_in,
    describe_archived,
    only_archived,
)
from unbroken.store.copies.copying import (
    Carrier,
    Passed,
    candidates,
    check_histories,
    facts_at,
    is_plausible,
    require_same_run,
)
from unbroken.store.copies.failover import check_not_promoted
from unbroken.store.copies.launch_files import has_launch_files, require_launch_files
from unbroken.store.copies.ownership import (
    Guest,
    has_other_owner,
    is_handed_over,
    mark_guest,
    read_guest,
    require_writer_gone,
)
from unbroken.store.copies.repair import Repair
from unbroken.store.logs.log import Log, reach, visible
from unbroken.store.repository import Repository
from unbroken.store.sealed import read_sealed
from unbroken.store.tiers.choose import is_object, name_of, tier_at

RETRY_S = 5.0
"""Retry time beyond the client's own, kept short so that a dead server does not delay start-up."""

PROBE_S = 5.0
"""Timeout for the copy's first response when the folder has a checkpoint.

Without one, the normal timeouts apply.
"""


FENCED = "WARNING: this folder trains on without a copy, because another has taken over: {reason}"


@dataclass
class Found:
    """The result of a restore.

    `lacking` is added to the error if the folder has no checkpoint either. `has_new_record` means
    that the folder had no run, and has now got one with a launch record.
    """

    notes: list[str] = field(default_factory=list)
    lacking: str = ""
    written_bytes: int = 0
    has_new_record: bool = False


class Folder(Protocol):
    """The local folder to resume in, before its lease is taken."""

    directory: str
    lineage: str
    writer: Writer
    clock: Clock

    def take_lease(self) -> None:
        """Take the lease unless it is already held. Raise Fenced naming another holder."""


@dataclass
class _Local:
    facts: RunFacts | None
    log: Log
    newest: CommitEntry | None


def bring_back(
    folder: Folder,
    url: str,
    say: Callable[[str], None],
    *,
    reports_wait: bool = True,
    will_train: bool = True,
) -> Found:
    """Restore the copy's newest intact checkpoint if the folder is behind.

    Takes the folder's lease only then, and writes nothing to the copy. `say` reports progress.
    Without `will_train`, the caller may only want to read, which it can beside the copy's writer.

    Raises:
        Refused: The copy belongs to another run, or the folder is new and the copy's writer alive.
        NoCheckpoint: The copy is unusable, and the folder has no checkpoint either. Starting fresh
            could lose the run.
    """
    local = _look(folder)
    if reports_wait:
        say(f"waiting for an answer from the copy in {url}")
    try:
        if local.newest is not None:
            _require_answer(url)
        found = _bring(folder, url, local, say, will_train=will_train)
        found.notes += _archived_elsewhere(local.log, url)
        return found
    except (OSError, UnbrokenError) as error:
        if local.newest is not None and isinstance(error, Fenced):
            return Found([FENCED.format(reason=error)])
        if local.newest is not None and not isinstance(error, Refused):
            return Found(
                [
                    f"the copy in {url} could not be checked, step {local.newest.step} is here: "
                    f"{describe(error)}"
                ]
            )
        if isinstance(error, Refused):
            raise
        raise NoCheckpoint(
            f"{folder.directory}: no usable checkpoint here, and the copy in {url} cannot be "
            f"used: {describe(error)}\n"
            "Fix that and start again; a fresh start needs another folder and another copy_to"
        ) from error


def fetch_archived(folder: Folder, archived: Archived, say: Callable[[str], None]) -> Found:
    """Commit an archived milestone in the folder again. A failure is only reported."""
    step, url = archived.commit.step, archived.url
    say(f"fetching step {step} from the archive in {url}")
    try:
        here = Repository.open(tier_at(folder.directory), folder.lineage)
        holder = ArchiveReader(here.log, here.facts.run_id, RETRY_S).holder_of(archived)
        with suppress(Passed):
            carrier = Carrier(holder.log, here.log, folder.writer, folder.clock, is_back=True)
            carrier.carry(commit_in(holder))
    except (OSError, UnbrokenError) as error:
        text = f"step {step} could not be fetched from the archive in {url}: {describe(error)}"
        return Found([text], lacking=text)
    return Found([f"Fetched step {step} from the archive in {url}."])


def mend(folder: Folder, url: str, commit: CommitEntry, say: Callable[[str], None]) -> Found:
    """Repair one corrupt checkpoint from the backup.

    The result has no notes if that is impossible.
    """
    say(f"step {commit.step} is damaged and is being repaired from the copy in {url}")
    work = Repair(
        tier_at(folder.directory),
        tier_at(url, RETRY_S),
        folder.lineage,
        folder.writer,
        folder.clock,
    )
    try:
        is_whole = work.mend(commit)
    except (OSError, UnbrokenError) as error:
        # The checkpoint is then skipped, condemned and reported.
        return Found(
            lacking=f"step {commit.step} could not be repaired from {url}: {describe(error)}"
        )
    if not is_whole:
        why = next(
            (f"{fault.path}: {fault.why}" for fault in work.faults.values() if fault.why), ""
        )
        return Found(lacking=f"step {commit.step} could not be repaired from {url}: {why}")
    if not work.faults:
        return Found(lacking=f"step {commit.step}: nothing to repair was found")
    named = ", ".join(sorted(work.faults)[:4]) + (" and more" if len(work.faults) > 4 else "")
    return Found(
        [f"step {commit.step} was damaged and has been repaired from {url}: {named}"],
        written_bytes=work.written_bytes,
    )


def _look(folder: Folder) -> _Local:
    """Inspect the folder. Raises ForeignFolder or NewerFormat, as any start does."""
    tier: Tier = tier_at(folder.directory)
    facts: RunFacts | None = None
    # run.json is bad or missing, and its checkpoints are there: it can be brought back, too.
    with suppress(Damaged):
        if not Repository.exists(tier):
            return _Local(None, Log(tier, folder.lineage), None)
        facts = read_sealed(tier, paths.RUN, "run", RunFacts)[0]
    log = Log.open(tier, folder.lineage)
    newest = (
        next((c for c in reversed(visible(log.state)) if is_plausible(tier, c)), None)
        if facts is not None
        else None
    )
    return _Local(facts, log, newest)


def _require_answer(url: str) -> None:
    """Transient if an object store says nothing at all for PROBE_S."""
    if is_object(url):
        with suppress(FileNotFoundError, Permanent):  # both are answers
            tier_at(url, 0, PROBE_S).size(paths.RUN)


def _bring(
    folder: Folder, url: str, local: _Local, say: Callable[[str], None], *, will_train: bool
) -> Found:
    tier = tier_at(url, RETRY_S)
    facts = facts_at(tier)
    if facts is None:
        return Found(lacking=f"its copy in {url} holds no run either")
    if local.facts is not None:
        require_same_run(facts, local.facts.run_id, url)
    elif will_train:
        require_writer_gone(tier, folder.writer, folder.clock)
    copy = Log.open(tier, folder.lineage)
    guest = read_guest(folder.directory, url)
    # A restart at the old site must not take a promoted copy back.
    if local.newest is not None and not (guest and guest.is_download):
        check_not_promoted(copy, local.log)
    check_histories(copy.state, local.log.state, url)
    if local.facts is None:
        if local.log.state.generations and not _share_a_generation(local.log, copy):
            raise Refused(
                f"{folder.directory} holds remains of another run than the one in {url}: choose "
                "an empty folder"
            )
        require_launch_files(tier)
    elif local.newest is not None:
        _require_own_milestones(local.log, copy)
    if will_train:
        _mark_if_guest(folder, url, local, copy, guest)
    return _download(folder, url, local, copy, say)


def _require_own_milestones(folder: Log, copy: Log) -> None:
    """Raise Fenced if following the copy's history would cost the folder a milestone.

    That happens if another site has gone on from an earlier step, and has not saved this one again.
    """
    generations = {one.number: one for one in (*copy.state.generations, *folder.state.generations)}
    limits = reach(LogState(generations=tuple(generations.values())))
    there = {commit.step for commit in visible(copy.state, lossy=True) if commit.milestone}
    archived = (one.commit for one in only_archived(folder))
    for commit in (*visible(folder.state, lossy=True), *archived):
        is_hidden = commit.step > limits.get(commit.generation, -1)
        if commit.milestone and is_hidden and commit.step not in there:
            raise Fenced(
                f"{name_of(copy.tier)} has gone on without the milestone of step {commit.step}"
            )


def _mark_if_guest(folder: Folder, url: str, local: _Local, copy: Log, known: Guest | None) -> None:
    # A folder that has only lost its run.json still has its log.
    is_download = known.is_download if known else not local.log.state.generations
    if not is_download and not has_other_owner(copy.tier, folder.directory):
        return
    guest = Guest(url, is_download, is_handed_over(copy))
    if guest != known:
        folder.take_lease()
        if known is not None:  # a launch was refused, and the person has run `failover`
            Carrier(copy, local.log, folder.writer, folder.clock, is_back=True).follow()
        mark_guest(folder.directory, guest)


def _archived_elsewhere(log: Log, url: str) -> list[str]:
    elsewhere = [one for one in only_archived(log) if one.url != url]
    if not elsewhere:
        return []
    return [
        f"The archived {describe_archived(elsewhere)} will be copied to {url} in the background. "
        "Keep the old place for as long as `unbroken ls` names it."
    ]


def _download(
    folder: Folder, url: str, local: _Local, copy: Log, say: Callable[[str], None]
) -> Found:
    carrier = Carrier(
        source=copy, there=local.log, writer=folder.writer, clock=folder.clock, is_back=True
    )
    newest = local.newest.step if local.newest is not None else -1
    found = Found(lacking=f"its copy in {url} has no usable checkpoint either")
    for commit in [
        commit for commit in candidates(local.log.state, copy.state) if commit.step > newest
    ]:
        folder.take_lease()
        say(f"restoring a checkpoint from the copy: step {commit.step} of {url}")
        try:
            carrier.carry(commit)
        except (CheckFailed, FileNotFoundError) as error:
            found.notes.append(f"step {commit.step} in {url} was passed over: {error}")
            continue
        adopt_milestones(local.log, copy, url)
        carrier.put_facts()
        found.notes.append(
            f"step {commit.step} from {url}: restored into the folder, {carrier.sent_bytes} bytes"
        )
        found.notes += carrier.notes
        found.written_bytes = carrier.sent_bytes
        found.has_new_record = local.facts is None and has_launch_files(copy.tier)
        return found
    state = copy.state
    if local.newest is None and (
        local.facts is None or state.commits or state.condemned or state.pruned or copy.damage
    ):
        tried = "".join(f"\n  {text}" for text in (*found.notes, *copy.damage[:8]))
        raise NoCheckpoint(f"it holds a run without a usable checkpoint{tried}")
    return found


def _share_a_generation(a: Log, b: Log) -> bool:
    return bool(
        {(g.number, g.nonce) for g in a.state.generations}
        & {(g.number, g.nonce) for g in b.state.generations}
    )
