"""When a job starts, download a newer checkpoint from the run's copy, or repair a damaged one.

All data is verified as it is read. The log entry follows the data, and run.json comes last. An
interrupted download is therefore never mistaken for a run, and the next start repeats it.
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
from unbroken.core.readable.amounts import abbreviate
from unbroken.store import paths
from unbroken.store.copies.archived import (
    ArchivedMilestone,
    ArchiveReader,
    describe_archived,
    list_milestones_of_copy,
    milestone_commit,
    only_archived,
)
from unbroken.store.copies.copying import (
    CheckpointCopier,
    CopyNotNeeded,
    is_plausible,
    read_run_facts,
    require_same_history,
    require_same_run,
    resumable_from_copy,
)
from unbroken.store.copies.failover import require_not_promoted
from unbroken.store.copies.launch_files import has_launch_files, require_launch_files
from unbroken.store.copies.ownership import (
    PendingTakeover,
    has_other_owner,
    is_handed_over,
    mark_pending_takeover,
    read_pending_takeover,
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
"""The timeout for the copy's first response, if the folder has a checkpoint to fall back on.

A folder without a checkpoint waits for the normal timeouts.
"""


FENCED_WARNING = (
    "WARNING: this folder trains on without a copy, because another has taken over: {reason}"
)


@dataclass
class FetchResult:
    """The result of a download or a repair.

    Attributes:
        notes: What to tell the user.
        lacking: Why the copy gave no checkpoint. The caller adds this text to its error if the
            folder has no checkpoint either.
        written_bytes: The bytes written to the folder.
        has_new_record: The folder had no run, and has now got one with a launch record. A set-up
            that has already run did not see that record's seeds and names.
    """

    notes: list[str] = field(default_factory=list)
    lacking: str = ""
    written_bytes: int = 0
    has_new_record: bool = False


class Folder(Protocol):
    """The local run folder in which the job will resume. Its lease need not be held yet."""

    directory: str
    lineage: str
    writer: Writer
    clock: Clock

    def take_lease(self) -> None:
        """Become the folder's only writer. Idempotent. Raises Fenced if it has another."""


@dataclass
class _LocalRun:
    """What the folder holds before the download.

    Attributes:
        facts: The contents of run.json, or None if that file is missing or damaged.
        newest: The newest checkpoint whose files are present, or None.
    """

    facts: RunFacts | None
    log: Log
    newest: CommitEntry | None


def restore_from_copy(
    folder: Folder,
    url: str,
    say: Callable[[str], None],
    *,
    reports_wait: bool = True,
    will_train: bool = True,
) -> FetchResult:
    """Download the copy's newest intact checkpoint, if the folder is behind the copy.

    The folder's lease is taken only to write there, and nothing is written to the copy. If the
    folder has a checkpoint, a copy that is unreachable or fenced only gives a note.

    Args:
        say: Reports progress.
        reports_wait: Also report the wait for the copy's first answer.
        will_train: Pass False for a caller that may only read. A reader is allowed while the copy's
            writer is alive.

    Raises:
        Refused: The copy belongs to another run, or the folder is new and the copy's writer alive.
        NoCheckpoint: The copy is unusable, and the folder has no checkpoint either. Starting fresh
            could lose the run.
    """
    local = _inspect_folder(folder)
    if reports_wait:
        say(f"waiting for an answer from the copy in {url}")
    try:
        if local.newest is not None:
            _require_answer(url)
        result = _check_and_download(folder, url, local, say, will_train=will_train)
        result.notes += _notes_on_earlier_urls(local.log, url)
        return result
    except (OSError, UnbrokenError) as error:
        if local.newest is not None and isinstance(error, Fenced):
            return FetchResult([FENCED_WARNING.format(reason=error)])
        if local.newest is not None and not isinstance(error, Refused):
            return FetchResult(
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


def fetch_archived(
    folder: Folder, archived: ArchivedMilestone, say: Callable[[str], None]
) -> FetchResult:
    """Download a milestone that only a copy has, and commit it in the folder again.

    A failure is reported in the result, and not raised.
    """
    step, url = archived.commit.step, archived.url
    say(f"fetching step {step} from the archive in {url}")
    try:
        here = Repository.open(tier_at(folder.directory), folder.lineage)
        holder = ArchiveReader(here.log, here.facts.run_id, RETRY_S).open_milestone(archived)
        with suppress(CopyNotNeeded):
            copier = CheckpointCopier(
                holder.log, here.log, folder.writer, folder.clock, is_restore=True
            )
            copier.copy_checkpoint(milestone_commit(holder))
    except (OSError, UnbrokenError) as error:
        text = f"step {step} could not be fetched from the archive in {url}: {describe(error)}"
        return FetchResult([text], lacking=text)
    return FetchResult([f"Fetched step {step} from the archive in {url}."])


def repair_checkpoint(
    folder: Folder, url: str, commit: CommitEntry, say: Callable[[str], None]
) -> FetchResult:
    """Replace the damaged files of one checkpoint in the folder with the files in the copy.

    If that is impossible, the result has no `notes`, and `lacking` says why.
    """
    say(f"step {commit.step} is damaged and is being repaired from the copy in {url}")
    repair = Repair(
        tier_at(folder.directory),
        tier_at(url, RETRY_S),
        folder.lineage,
        folder.writer,
        folder.clock,
    )
    try:
        is_intact = repair.repair_checkpoint(commit)
    except (OSError, UnbrokenError) as error:
        # The caller then skips the checkpoint, marks it as damaged, and reports it.
        return FetchResult(
            lacking=f"step {commit.step} could not be repaired from {url}: {describe(error)}"
        )
    if not is_intact:
        why = next(
            (f"{fault.path}: {fault.why}" for fault in repair.faults.values() if fault.why), ""
        )
        return FetchResult(lacking=f"step {commit.step} could not be repaired from {url}: {why}")
    if not repair.faults:
        return FetchResult(lacking=f"step {commit.step}: nothing to repair was found")
    named = abbreviate(sorted(repair.faults))
    return FetchResult(
        [f"step {commit.step} was damaged and has been repaired from {url}: {named}"],
        written_bytes=repair.written_bytes,
    )


def _inspect_folder(folder: Folder) -> _LocalRun:
    """Read what the folder holds. Raises ForeignFolder or NewerFormat, as any start does."""
    tier: Tier = tier_at(folder.directory)
    facts: RunFacts | None = None
    # If run.json is bad or missing although the checkpoints are there, the download restores it
    # too.
    with suppress(Damaged):
        if not Repository.exists(tier):
            return _LocalRun(None, Log(tier, folder.lineage), None)
        facts = read_sealed(tier, paths.RUN, "run", RunFacts)[0]
    log = Log.open(tier, folder.lineage)
    newest = (
        next((c for c in reversed(visible(log.state)) if is_plausible(tier, c)), None)
        if facts is not None
        else None
    )
    return _LocalRun(facts, log, newest)


def _require_answer(url: str) -> None:
    """Raise Transient if an object store gives no answer at all for `PROBE_S`."""
    if is_object(url):
        with suppress(FileNotFoundError, Permanent):  # an error is an answer too
            tier_at(url, 0, PROBE_S).size(paths.RUN)


def _check_and_download(
    folder: Folder, url: str, local: _LocalRun, say: Callable[[str], None], *, will_train: bool
) -> FetchResult:
    """Check that the folder may continue the copy's history, and download what is newer."""
    tier = tier_at(url, RETRY_S)
    facts = read_run_facts(tier)
    if facts is None:
        return FetchResult(lacking=f"its copy in {url} holds no run either")
    if local.facts is not None:
        require_same_run(facts, local.facts.run_id, url)
    elif will_train:
        require_writer_gone(tier, folder.writer, folder.clock)
    copy = Log.open(tier, folder.lineage)
    takeover = read_pending_takeover(folder.directory, url)
    # A restart at the old site must not take a promoted copy back. A download is no old site.
    if local.newest is not None and not (takeover and takeover.is_download):
        require_not_promoted(copy, local.log)
    require_same_history(copy.state, local.log.state, url)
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
        _note_takeover(folder, url, local, copy, takeover)
    return _download(folder, url, local, copy, say)


def _require_own_milestones(folder: Log, copy: Log) -> None:
    """Raise Fenced if following the copy's history would cost the folder a milestone.

    For example, the folder has a milestone at step 20. Another site has resumed from step 10, which
    abandons that milestone, and has not saved a milestone at step 20 again.
    """
    generations = {one.number: one for one in (*copy.state.generations, *folder.state.generations)}
    limits = reach(LogState(generations=tuple(generations.values())))
    steps_in_copy = {commit.step for commit in visible(copy.state, lossy=True) if commit.milestone}
    archived = (one.commit for one in only_archived(folder))
    for commit in (*visible(folder.state, lossy=True), *archived):
        is_hidden = commit.step > limits.get(commit.generation, -1)
        if commit.milestone and is_hidden and commit.step not in steps_in_copy:
            raise Fenced(
                f"{name_of(copy.tier)} has gone on without the milestone of step {commit.step}"
            )


def _note_takeover(
    folder: Folder, url: str, local: _LocalRun, copy: Log, known: PendingTakeover | None
) -> None:
    """Mark the folder with a `PendingTakeover` if the copy is another folder's.

    `known` is the mark that an earlier launch has left.
    """
    # A folder without a log has had no run. A folder that has only lost its run.json still has its
    # log.
    is_download = known.is_download if known else not local.log.state.generations
    if not is_download and not has_other_owner(copy.tier, folder.directory):
        return
    takeover = PendingTakeover(url, is_download, is_handed_over(copy))
    if takeover != known:
        folder.take_lease()
        # An earlier launch was refused, and the user has run `unbroken failover` since. The folder
        # needs the generation of that promotion.
        if known is not None:
            CheckpointCopier(
                copy, local.log, folder.writer, folder.clock, is_restore=True
            ).copy_generations()
        mark_pending_takeover(folder.directory, takeover)


def _notes_on_earlier_urls(log: Log, url: str) -> list[str]:
    """Tell the user of archived milestones that are still at an earlier `copy_to`."""
    elsewhere = [one for one in only_archived(log) if one.url != url]
    if not elsewhere:
        return []
    return [
        f"The archived {describe_archived(elsewhere)} will be copied to {url} in the background. "
        "Keep the old place for as long as `unbroken ls` names it."
    ]


def _download(
    folder: Folder, url: str, local: _LocalRun, copy: Log, say: Callable[[str], None]
) -> FetchResult:
    """Download the copy's newest intact checkpoint that is newer than the folder's.

    Raises NoCheckpoint if neither side has a usable checkpoint, unless the folder holds the run and
    the copy has never had a checkpoint.
    """
    copier = CheckpointCopier(
        source=copy,
        destination=local.log,
        writer=folder.writer,
        clock=folder.clock,
        is_restore=True,
    )
    newest = local.newest.step if local.newest is not None else -1
    result = FetchResult(lacking=f"its copy in {url} has no usable checkpoint either")
    for commit in [
        commit
        for commit in resumable_from_copy(local.log.state, copy.state)
        if commit.step > newest
    ]:
        folder.take_lease()
        say(f"restoring a checkpoint from the copy: step {commit.step} of {url}")
        try:
            copier.copy_checkpoint(commit)
        except (CheckFailed, FileNotFoundError) as error:
            result.notes.append(f"step {commit.step} in {url} was passed over: {error}")
            continue
        list_milestones_of_copy(local.log, copy, url)
        copier.copy_run_facts()
        result.notes.append(
            f"step {commit.step} from {url}: restored into the folder, {copier.sent_bytes} bytes"
        )
        result.notes += copier.notes
        result.written_bytes = copier.sent_bytes
        result.has_new_record = local.facts is None and has_launch_files(copy.tier)
        return result
    state = copy.state
    if local.newest is None and (
        local.facts is None or state.commits or state.condemned or state.pruned or copy.damage
    ):
        tried = "".join(f"\n  {text}" for text in (*result.notes, *copy.damage[:8]))
        raise NoCheckpoint(f"it holds a run without a usable checkpoint{tried}")
    return result


def _share_a_generation(a: Log, b: Log) -> bool:
    """Return True if two logs have a generation in common, and so belong to one run."""
    return bool(
        {(g.number, g.nonce) for g in a.state.generations}
        & {(g.number, g.nonce) for g in b.state.generations}
    )
