"""The coordinator's access to one lineage of a run folder: its lease, its repository, and the
choice of the step from which a start continues.

    begin                         choose the newest usable step, such as 90, and take the lease
    replan_after_failed_restore   a rank could not verify step 90, so choose again: 80
    opened                        all ranks have loaded it, so log the new generation

No checkpoint is deleted between `begin` and `opened`, because the start may still need it.

- The *lease* is the right to write the run. One agent has it at a time.
- To *withdraw* a checkpoint is to log that it is no longer kept. `Remover` then deletes its files.
- The *history* is the older checkpoints, one per recent hour and day, that stay only while the disk
  has room (`store/commits/history.py`).
- `copy_to` is a second place for the checkpoints. An *archived* milestone may be only there.
- A *note* is a sentence for the user, which the plan carries to rank 0.
- The *ballast* is a small file that reserves disk space. It is dropped before a deletion, whose log
  entry must fit even on a full disk (`disk_space.py`).

Three different things are *taken over*:

    the lease     from another writer: `take_lease`, `take_over`, `is_taken_over`
    the journal   from a lost coordinator, by the follower that stands in: `take_over_journal`
    `copy_to`     from the run folder that has written it so far: `completes_takeover`
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec import UNSET

from unbroken.agent.disk_space import DiskSpace
from unbroken.agent.first_attempt import FirstAttempt
from unbroken.agent.remover import Remover
from unbroken.checkpoint import restore_plan
from unbroken.checkpoint.committer import Committer, LiveJournal
from unbroken.checkpoint.restore_plan import Choice, Key, MemoryCut, choose
from unbroken.core.errors import Fenced, NoCheckpoint, Refused, StoreError, UnbrokenError
from unbroken.core.host.hosts import is_first_round
from unbroken.core.journal.events import LOADED
from unbroken.core.journal.records import (
    FIRST_STEP,
    CommitEntry,
    EventRecord,
    Generation,
    Keep,
    LogState,
    Loss,
    RunFacts,
    StepRecord,
    first_step_of,
)
from unbroken.core.limits import MAX_HANG_FILES, REMOVAL_WAIT_S
from unbroken.core.ports import Clock, Nonces
from unbroken.core.protocol.messages import Bad, Begin, Opened, Plan, Rules
from unbroken.store import paths
from unbroken.store.commits.lineages import require_log
from unbroken.store.commits.logged import born_with
from unbroken.store.commits.quantise import in_words, why_not
from unbroken.store.copies.archived import ArchivedMilestone, only_archived
from unbroken.store.copies.archiver import RemovableMilestones
from unbroken.store.copies.fetch import FetchResult, fetch_archived
from unbroken.store.copies.ownership import (
    PendingTakeover,
    complete_takeover,
    read_pending_takeover,
)
from unbroken.store.logs.journal import read_ends
from unbroken.store.logs.lease import BucketLease, LeaseRecord, WriterLease, own_writer, read_lease
from unbroken.store.logs.log import is_exact, key_of, newest_generation, visible
from unbroken.store.repository import Repository, first_unused_generation, naming
from unbroken.store.tiers.choose import is_object, tier_at
from unbroken.store.tiers.probe import settled

MAX_NOTES = 16
MAX_NOTE_CHARS = 1000


def not_used(commits: Sequence[CommitEntry]) -> str:
    """Explain why quantised checkpoints were not used, or return "" if there are none."""
    found = [commit for commit in commits if not is_exact(commit)]
    return f"not used: {why_not(found[-1])}" if found else ""


def quantisation_notes(choice: Choice, state: LogState | None, at_most: int | None) -> list[str]:
    """Return a note if the run resumes from a quantised checkpoint, or skips a newer one because it
    is quantised.
    """
    # `Loss` is the error that the quantisation has made.
    error = (
        choice.commit.loss if choice.commit is not None and not is_exact(choice.commit) else UNSET
    )
    if isinstance(error, Loss):
        return [f"step {choice.step} is quantised: {in_words(error)}; what follows is not exact"]
    commits = () if state is None else visible(state, lossy=True)
    newer = [c for c in commits if choice.step < c.step and (at_most is None or c.step <= at_most)]
    return [text] if (text := not_used(newer)) else []


@dataclass
class _Start:
    """The start in progress, from `begin` to `opened`. `exclude` has the snapshots and checkpoints
    that it has failed to restore, each with the reason.
    """

    request: Begin
    choice: Choice
    plan: Plan
    witnessed: bool
    exclude: dict[Key, str] = field(default_factory=dict)


class RunFolder:
    """Plans starts, opens generations and deletes old checkpoints, in one lineage of a run folder.

    Nothing is created in the folder before a start needs it.
    """

    def __init__(
        self, directory: str, clock: Clock, nonces: Nonces, lineage: str = paths.MAIN
    ) -> None:
        self.directory = directory
        self.lineage = lineage
        self.clock = clock
        self.writer = own_writer(clock)
        self._nonces = nonces
        self._tier = tier_at(directory)
        self._lease: WriterLease | BucketLease | None = None
        self._repository: Repository | None = None
        self._facts_raw = b""
        self._start: _Start | None = None
        self._live_journal: LiveJournal | None = None
        self._notes: list[str] = []
        """The notes of the start in progress. Each of its plans has them."""
        self._news: list[str] = []
        """The notes that have come up between two starts. The next `begin` makes them `_notes`."""
        self._lacking = ""
        self.rules = Rules()
        self.events_of_followers: Callable[[int], list[EventRecord]] = lambda generation: []
        self.remover = Remover()
        self.removable_milestones = RemovableMilestones()
        self._pending_takeover: PendingTakeover | None = None
        self.space = DiskSpace(directory)
        self.num_kept: int | None = None
        """How many of the newest checkpoints are left, while that is fewer than the rules
        ask for.
        """
        self.is_after_outage = False
        self.is_untried = False
        """True while a launch's first attempt opens the run: the folder is not known to work."""
        self._turn = threading.Lock()
        """Guards `_may_delete`, so that no withdrawal is under way once a start has cleared it."""
        self._may_delete = True

    @property
    def repository(self) -> Repository:
        """The run's repository. It exists after the first call of `opened`."""
        assert self._repository is not None, "no run has been opened"
        return self._repository

    @property
    def is_open(self) -> bool:
        """True once this agent has opened or created the run."""
        return self._repository is not None

    @property
    def may_copy(self) -> bool:
        """True if checkpoints may be written to `copy_to`.

        False until a generation is open, because a refused launch must not write there (I35).
        """
        return (
            bool(self.rules.copy_to)
            and self._live_journal is not None
            and self._pending_takeover is None
        )

    @property
    def newest_generation(self) -> Generation:
        """The newest generation in the commit log."""
        return max(self.repository.log.state.generations, key=lambda one: one.number)

    def changed(self) -> bool:
        """Return True, and forget the run, if it was removed, replaced or reverted to an earlier
        copy since it was opened.
        """
        if self._repository is None or (
            self._read_facts() == self._facts_raw
            and self._repository.is_there()
            and not self.is_taken_over
        ):
            return False
        self._news.append(
            "the folder was removed, replaced or reverted to an earlier copy, so its memory "
            "snapshots are discarded"
        )
        self._forget()
        return True

    def release(self) -> None:
        """Leave the folder to another writer. The next `begin` opens it again."""
        self._sync_journal()
        self._forget()

    def _forget(self) -> None:
        self._repository = None
        self._facts_raw = b""
        self._start = None
        self._live_journal = None
        self.close(wait_s=0)

    def looks_at_copy(self, request: Begin) -> bool:
        """Return True if startup should check `copy_to`.

        If this agent has been writing that copy, the folder has its newest checkpoint.
        """
        return (
            request.from_copy
            and bool(request.rules.copy_to)
            and request.resume != "never"
            and not (self.may_copy and request.rules.copy_to == self.rules.copy_to)
        )

    def archived_for(self, request: Begin) -> ArchivedMilestone | None:
        """Return the archived milestone that a rollback should go to, if the folder has no newer
        checkpoint for it.
        """
        if request.at_most is None or self._repository is None:
            return None
        archived = {key_of(one.commit): one for one in only_archived(self._repository.log)}
        commits = [one.commit for one in archived.values()]
        usable = [
            key_of(commit)
            for commit in (*commits, *self._repository.visible(lossy=True))
            if commit.step <= request.at_most and (is_exact(commit) or request.rules.allow_lossy)
        ]
        return archived.get(max(usable)) if usable else None

    def fetch(self, archived: ArchivedMilestone, say: Callable[[str], None]) -> FetchResult:
        """Bring an archived milestone back for a start. It takes long, so call it in a thread."""
        with self._turn:
            self._may_delete = False
        self.remover.wait(REMOVAL_WAIT_S)  # it may be deleting that milestone's files
        return fetch_archived(self, archived, say)

    def note_copy_check(self, notes: Sequence[str], lacking: str = "") -> None:
        """Record the result of checking `copy_to`: `notes` for the next plan, `lacking` for a
        NoCheckpoint error.
        """
        # Keep the notes about the lease too, because the check may have taken the lease over.
        self._news += [*self._notes, *notes]
        self._lacking = lacking

    def begin(
        self,
        request: Begin,
        memory: Sequence[MemoryCut],
        *,
        witnessed: bool,
        last_applied: int | None,
    ) -> Plan:
        """Take the lease, and choose the step from which a start continues.

        Raises NoCheckpoint, Refused, or an error of the store.

        Args:
            memory: The memory snapshots that the start can restore.
            witnessed: This agent saw the job's earlier attempts, and none opened a generation.
            last_applied: The last step of the generation that ended, or None if this agent did not
                see it.
        """
        self._pending_takeover = read_pending_takeover(self.directory, request.rules.copy_to)
        self.rules = request.rules
        self.is_untried = is_first_round() and not request.restart_count and not self._live_journal
        if request.world_size < 1:
            raise ValueError(f"world_size {request.world_size}: must be at least 1")
        with self._turn:
            # No checkpoint is deleted until `opened`, because this start may load it (I2).
            self._may_delete = False
        self._notes = self._news
        self._start = None
        self._news = []
        exists = self._open()
        if not exists:
            # A start that is refused must not create the lease.
            self._choose(request, memory, witnessed, {}, 0)
            self.take_lease()
            self._open()  # another process may have created the run before we had the lease
        last_step = self._last_step_on_disk() if last_applied is None else last_applied
        self._sync_journal()  # the plan reads its end
        choice, plan = self._decide(request, memory, witnessed, {}, last_step)
        self._start = _Start(request=request, choice=choice, plan=plan, witnessed=witnessed)
        return plan

    def replan_after_failed_restore(
        self,
        message: Bad,
        memory: Sequence[MemoryCut],
        *,
        note: str = "",
        is_repaired: bool = False,
    ) -> Plan:
        """Choose again, because a rank could not verify the planned snapshot or checkpoint.

        A damaged checkpoint is *condemned*: the log marks it as unusable. With `is_repaired`, its
        files were restored from `copy_to`, and the plan stays the same.
        """
        start = self._started()
        if is_repaired:
            start.plan = msgspec.structs.replace(start.plan, notes=(*start.plan.notes, note))
            return start.plan
        if note:
            self._notes.append(note)
        if (message.step, message.stored_generation) != (
            start.choice.step,
            start.choice.generation,
        ):
            raise UnbrokenError(
                f"step {message.step} was reported bad, but step {start.choice.step} was planned: "
                "start the job again"
            )
        start.exclude[start.choice.key] = message.reason[:MAX_NOTE_CHARS]
        if start.choice.commit is not None and not message.is_unreadable:
            self._condemn(start.choice, message)
        return self.replan(memory)

    def replan(self, memory: Sequence[MemoryCut]) -> Plan:
        """Choose again, now that the candidates have changed."""
        start = self._started()
        start.choice, start.plan = self._decide(
            start.request, memory, start.witnessed, start.exclude, start.plan.last_step
        )
        return start.plan

    def take_over(self, expired: LeaseRecord) -> None:
        """Open the run for a follower that commits in a lost coordinator's place (`StandIn`).
        Raises Fenced unless the run's lease is still the `expired` one.

        Nothing is withdrawn afterwards, because the job's retention rules are not known here.
        """
        with self._turn:
            self._may_delete = False
        if read_lease(self.directory, self.lineage) != expired:
            raise Fenced(f"{self.directory} has had another writer meanwhile")
        self.take_lease(expired)
        if not self._open():
            raise NoCheckpoint(f"{self.directory}: the run has been removed")

    def take_over_journal(self) -> LiveJournal:
        """Continue the newest generation's journal, which another agent has written.

        Raises Damaged or StoreError if that is impossible.
        """
        return LiveJournal.taken_over(self.repository.tier, self.lineage, self.newest_generation)

    def planned(self) -> Choice | None:
        """Return the snapshot or checkpoint that the start in progress loads, or None."""
        return self._start.choice if self._start is not None else None

    def opened(self, message: Opened) -> LiveJournal:
        """Open the planned generation once every rank has loaded the planned step.

        This writes run.json if the run is new, then logs the generation, and then begins its
        journal.
        """
        start = self._started()
        plan, choice = start.plan, start.choice
        if self._repository is None and message.step:
            # The ranks learn the step of a `start_from` only when they load it.
            options = plan.options | {FIRST_STEP: message.step}
            plan = msgspec.structs.replace(plan, step=message.step, options=options)
        if (message.generation, message.step) != (plan.generation, plan.step):
            raise UnbrokenError(
                f"generation {message.generation} opened at {message.step}; planned was "
                f"{plan.generation} at {plan.step}"
            )
        if self._repository is None:
            options = plan.options | ({"started_from": message.origin} if message.origin else {})
            facts = RunFacts(
                run_id=plan.run_id,
                created=self.clock.utc(),
                options=options,
                recorded_program=message.recorded_program or msgspec.UNSET,
            )
            self._repository = Repository.create(self._tier, facts)
            self._facts_raw = self._read_facts()
        elif choice.source == "fresh" and plan.options.get("started_from", {}) != message.origin:
            created_from = plan.options.get("started_from", {}).get("source", "nothing")
            now = message.origin.get("source", "nothing")
            raise Refused(
                f"this run was created with another start_from: start_from={created_from} then, "
                f"{now} now (or another step of it). Pass the original value, or use a new folder"
            )
        self._sync_journal()
        journal = Committer(self._repository, self.writer, self.clock).begin(
            step=plan.step,
            root=message.loaded_root,
            source=choice.source,
            nonce=self._nonces.nonce(),
            world_size=start.request.world_size,
            keep=self._keep(self._repository),
            loaded_root=message.loaded_root,
            base=choice.commit,
            differences=message.differences,
        )
        if choice.cut is not None and not message.loaded_root:
            journal.add([LOADED.record(choice.step, {"generation": choice.generation})])
        entry = journal.generation
        if entry.number != plan.generation:
            raise Refused(
                f"generation {plan.generation} was planned but {entry.number} opened: another "
                f"process wrote to {self.directory}"
            )
        self._start = None
        self._may_delete = True
        self._live_journal = journal
        self.is_untried = False
        return journal

    def completes_takeover(self) -> bool:
        """Return True once, at the moment when this folder may begin to write to `copy_to`.

        A folder that has read another folder's copy must first train a step, which shows that it
        runs the same training (see `PendingTakeover`).
        """
        journal = self._live_journal
        if self._pending_takeover is None or journal is None or not self._may_delete:
            return False
        if journal.last_applied <= journal.generation.base_step:
            return False
        with suppress(OSError, UnbrokenError):  # the next start is then compared once more
            complete_takeover(self.directory)
        self._pending_takeover = None
        return True

    def withdraw(self, repository: Repository) -> None:
        """Log that old checkpoints are no longer kept, and leave their files to `remover`.

        Called in the persist thread, and skipped during startup.
        """
        keep = self._keep(repository)
        if keep.history and not self.space.has_room_for_history():
            keep = msgspec.structs.replace(keep, history=False)
        self._withdraw(repository, keep)

    def make_room(self) -> None:
        """Delete checkpoints as the disk fills. Call in the persist thread, between two saves.

        1. Thin the history out if it exceeds its share of the disk.
        2. Once the next checkpoints may not fit (the disk is *short*), delete the whole history.
        3. While the disk is still short, lower `keep.newest` one by one, down to 1. Checkpoints
           that another rule retains, such as milestones, stay.

        Raises OSError or UnbrokenError.
        """
        repository = self._repository
        if repository is None or self._live_journal is None or not self._may_delete:
            return
        keep = self._keep(repository)
        if not self.space.has_room_for_history():
            self.delete_history()
        elif repository.history.exceeds_share():
            self._delete(repository, keep)
        if self.num_kept is None and not self.space.is_short():
            return
        self.delete_history()  # the disk may have become short just now
        num_stored = min(keep.newest, len(repository.visible()))
        if num_stored == keep.newest and not self.space.is_short():
            self.num_kept = None
        self.remover.wait(REMOVAL_WAIT_S)
        for newest in range(num_stored - 1, 0, -1):
            fewer = msgspec.structs.replace(keep, newest=newest, history=False)
            if not (self.space.is_short() and self._delete(repository, fewer)):
                return
            self.num_kept = newest
        self.space.is_over_quota = False

    def delete_history(self) -> bool:
        """Delete the checkpoints that only the history keeps. Return False if there are none.

        Call in the persist thread, between two saves. Raises OSError or UnbrokenError.
        """
        repository = self.repository
        keep = self._keep(repository)
        if not keep.history or repository.history.size_bytes == 0:
            return False
        num_stored = len(repository.log.state.commits)
        self._delete(repository, msgspec.structs.replace(keep, history=False))
        return len(repository.log.state.commits) < num_stored

    def _delete(self, repository: Repository, keep: Keep) -> bool:
        """Withdraw checkpoints, and wait until their files are gone. False during startup."""
        self.space.drop_ballast()
        is_withdrawn = self._withdraw(repository, keep)
        # The collection after the next commit tries again, and reports it.
        self.remover.start(lambda error: None)
        self.remover.wait(REMOVAL_WAIT_S)
        return is_withdrawn

    def _withdraw(self, repository: Repository, keep: Keep) -> bool:
        archived = self.removable_milestones.confirm(repository, keep)
        with self._turn:
            if self._may_delete:
                self.remover.expect(
                    repository.withdraw(
                        keep, writer=self.writer, clock=self.clock, archived=archived
                    )
                )
            return self._may_delete

    def keep_stacks(self, step: int, generation: int, text: str) -> str:
        """Save a hang's stack dump, delete the oldest dumps, and return the path.

        The library never reads these files.
        """
        taken = self._tier.list(paths.HANGS)
        for path in [path for path in taken if paths.is_stacks(path)][
            : max(0, len(taken) - MAX_HANG_FILES + 1)
        ]:
            self._tier.delete(path)
        number = next(
            n for n in itertools.count() if paths.stacks(step, generation, n) not in taken
        )
        path = paths.stacks(step, generation, number)
        self._tier.create(path, [text.encode(errors="replace")])
        return os.path.join(self.directory, path)

    def close(self, wait_s: float = REMOVAL_WAIT_S) -> None:
        """Release the lease. What is not deleted within `wait_s` is left to the next writer."""
        with self._turn:
            self._may_delete = False
        self.remover.wait(wait_s)
        self.remover.cancel()
        self.space.drop_ballast()
        if self._lease is not None:
            self._lease.release()
            self._lease = None

    def _keep(self, repository: Repository) -> Keep:
        return self.rules.keep or born_with(repository.facts)

    def _sync_journal(self) -> None:
        """Flush the previous journal, because the next generation entry anchors only the lines that
        are on disk.
        """
        if self._live_journal is not None:
            # Startup does not need it; the persist thread retries and reports errors.
            with suppress(OSError, UnbrokenError):
                self._live_journal.sync()

    def _started(self) -> _Start:
        if self._start is None:
            raise UnbrokenError("nothing has been planned: begin first")
        return self._start

    def _read_facts(self) -> bytes:
        try:
            return self._tier.read(paths.RUN)
        except FileNotFoundError:
            return b""

    def _open(self) -> bool:
        with naming(self.directory):
            if not Repository.exists(self._tier):
                if self.lineage != paths.MAIN:
                    raise NoCheckpoint(
                        f"no run here, so no lineage {self.lineage!r}: is this the right folder, "
                        "and is it mounted?"
                    )
                return False
            if self._repository is None and self.lineage != paths.MAIN:
                # One that was never begun must not get so much as a lock file.
                Repository.open(self._tier, self.lineage)
        self.take_lease()
        if self._repository is None:
            with naming(self.directory):
                self._repository = Repository.open(self._tier, self.lineage)
            self._facts_raw = self._read_facts()
        else:
            self._repository.refresh()
        return True

    def take_lease(self, expired: LeaseRecord | None = None) -> None:
        """Take the lease, if it is not held. Fenced names the holder."""
        if self._lease is None:
            if is_object(self.directory):
                self._tier, warning = settled(self._tier)
                self._notes += [warning] if warning else []
                self._lease = BucketLease.acquire(
                    self._tier, self.writer, self.lineage, expired=expired
                )
            else:
                self._lease = WriterLease.acquire(
                    self.directory, self.writer, self.lineage, expired=expired
                )
            if self._lease.took_over:
                self._notes.append(f"This node took the run over from {self._lease.took_over}.")

    def check_lease(self) -> None:
        """Raise Fenced if another writer has taken the lease over."""
        if (lease := self._lease) is not None:
            lease.check()

    @property
    def is_taken_over(self) -> bool:
        """True if this is still the same run, and another writer has taken its lease."""
        try:
            self.check_lease()
        except Fenced:
            with suppress(OSError, UnbrokenError):
                return self._read_facts() == self._facts_raw
        return False

    def publish(self, status: dict[str, Any]) -> None:
        """Show the run's progress to other hosts with the next renewal of the lease."""
        if self._lease is not None:
            self._lease.status = status

    def _log_state(self) -> LogState | None:
        return self._repository.log.state if self._repository is not None else None

    def _decide(
        self,
        request: Begin,
        memory: Sequence[MemoryCut],
        witnessed: bool,
        exclude: dict[Key, str],
        last_step: int,
    ) -> tuple[Choice, Plan]:
        """Choose the state to load, and find what the next step is compared with.

        Usually that state is the newest. It is an older one in three cases:

        - The start is a rollback, which sets `request.at_most`.
        - An earlier start has stopped on purpose (a `Halt`), and has asked to go back.
        - The run's first resume would have no training loss to compare (`first_attempt.py`). It
          then takes the snapshot before, but none from before the step `request.repeats_from`. If
          that is None, it does not go back.

        Args:
            witnessed: See `begin`.
            exclude: What this start has failed to restore, with the reasons.
            last_step: The last step of the generation that has ended.
        """
        if request.at_most is None and (step := self._step_without_loss(exclude)) is not None:
            request = msgspec.structs.replace(request, at_most=step)
        choice = self._choose(request, memory, witnessed, exclude, last_step)
        if choice.source == "fresh" or request.at_most is not None:
            return choice, self._plan(request, choice, last_step)

        unjournalled = self.events_of_followers(choice.generation)
        first_attempt = FirstAttempt.read(self.repository, choice.generation, unjournalled)
        if (halt := first_attempt.halt) is not None:
            commits = self.repository.visible()
            without = exclude | {choice.key: halt.finding.reason}
            if halt.discards and restore_plan.newest(memory, commits, without, None):
                return self._decide(request, memory, witnessed, without, last_step)
            plan = self._plan(request, choice, last_step)
            return choice, msgspec.structs.replace(plan, lost=halt.finding)

        is_first_resume = len(self.repository.log.state.generations) == 1
        # `choose_comparable` knows nothing of `exclude`, and could choose a snapshot that this
        # start has just failed to restore.
        if request.repeats_from is not None and is_first_resume and not exclude:
            # Going back gives up the checkpoints of later steps, and after a slow restart the
            # newest snapshot is one. The oldest checkpoint and all milestones must remain.
            commits = self.repository.visible()
            kept = [*commits[:1], *(one for one in commits if one.milestone)]
            # The initial state needs no restore, so it would prove nothing.
            trained = first_step_of(self.repository.facts.options) + 1
            oldest_step = max([trained, request.repeats_from, *(one.step for one in kept)])
            same_size = [cut for cut in memory if cut.world_size == request.world_size]
            choice = first_attempt.choose_comparable(choice, same_size, oldest_step)
        plan = self._plan(request, choice, last_step)
        if plan.stored_world_size != request.world_size:
            return choice, plan
        interrupted = first_attempt.interrupted_after(choice.step)
        return choice, msgspec.structs.replace(plan, interrupted=interrupted)

    def _step_without_loss(self, exclude: dict[Key, str]) -> int | None:
        """Return the step to which the last start has asked to go back, or None.

        That start has found state missing, and has named a step that still had it. The result is
        also None if no checkpoint up to that step is left.
        """
        if self._repository is None or not self._repository.log.state.generations:
            return None
        last = self.newest_generation.number
        halt = FirstAttempt.read(self._repository, last, self.events_of_followers(last)).halt
        if halt is None or halt.back_to is None:
            return None
        is_stored = restore_plan.newest((), self._repository.visible(), exclude, halt.back_to)
        return halt.back_to if is_stored else None

    def _choose(
        self,
        request: Begin,
        memory: Sequence[MemoryCut],
        witnessed: bool,
        exclude: dict[Key, str],
        last_step: int,
    ) -> Choice:
        state = self._log_state()
        lossy = visible(state, lossy=True) if state is not None else ()
        with naming(self.directory, self._lacking or not_used(lossy)):
            choice = choose(
                memory,
                lossy if request.rules.allow_lossy else [c for c in lossy if is_exact(c)],
                request.resume,
                exclude,
                state=state,
                restart_count=request.restart_count,
                witnessed=witnessed,
                at_most=request.at_most,
                last_step=last_step,
                is_after_outage=self.is_after_outage,
            )
            if choice.source == "fresh" and self._repository is not None:
                require_log(self._repository.log)
            return choice

    def _condemn(self, choice: Choice, message: Bad) -> None:
        assert choice.commit is not None
        objects = message.objects or tuple(ref.path for ref in choice.commit.manifests)
        reason = message.reason[:MAX_NOTE_CHARS]
        try:
            self.repository.condemn(
                choice.step,
                choice.generation,
                objects,
                reason,
                writer=self.writer,
                clock=self.clock,
            )
        except (OSError, UnbrokenError) as error:
            # Safe: this start passes the checkpoint over anyway, and the next one finds the same
            # damage.
            self._notes.append(
                f"step {choice.step} could not be condemned ({type(error).__name__}: {error})"
            )

    def _plan(self, request: Begin, choice: Choice, last_step: int) -> Plan:
        repository, state = self._repository, self._log_state()
        generations = {g.number: g for g in state.generations} if state is not None else {}
        notes = (
            *self._notes,
            *self._damage(),
            *choice.notes[:MAX_NOTES],
            *quantisation_notes(choice, state, request.at_most),
        )
        chosen = choice.cut or choice.commit
        stored_world_size = choice.cut.world_size if choice.cut is not None else 0
        if choice.commit is not None and choice.generation in generations:
            stored_world_size = generations[choice.generation].world_size
        options = repository.facts.options if repository is not None else request.options
        return Plan(
            generation=self._next_generation(generations),
            step=first_step_of(options) if choice.source == "fresh" else choice.step,
            source=choice.source,
            stored_generation=choice.generation,
            state_root=self._root(choice),
            slots=choice.cut.slots if choice.cut is not None else (),
            milestone=chosen is not None and chosen.milestone,
            early=choice.point.early,
            stored_world_size=stored_world_size,
            last_step=last_step,
            options=options,
            run_id=repository.facts.run_id if repository is not None else self._nonces.nonce(),
            notes=tuple(dict.fromkeys(note[:MAX_NOTE_CHARS] for note in notes)),
        )

    def _next_generation(self, known: Iterable[int]) -> int:
        """Return the number that the store will give the next generation."""
        after_log = 1 + max(known, default=-1)
        if self._repository is None:
            return after_log
        return max(after_log, first_unused_generation(self._tier, self._repository.lineage))

    def _root(self, choice: Choice) -> str:
        """Return the state root that the log has for the chosen state, or "" if it has none."""
        if choice.commit is not None:
            return choice.commit.state_root
        if self._repository is None or choice.cut is None:
            return ""
        for commit in self._repository.visible():
            is_retaken = choice.cut.milestone and not commit.milestone  # its state may differ
            if (commit.point, commit.generation) == (
                choice.point,
                choice.generation,
            ) and not is_retaken:
                return commit.state_root
        return ""

    def _last_step_on_disk(self) -> int:
        """Return the last step of the newest generation, from the tail of its journal."""
        state = self._log_state()
        newest = None if state is None else newest_generation(state)
        if newest is None:
            return 0
        with contextlib.suppress(StoreError):
            _, tail = read_ends(self._tier, self.repository.lineage, newest.number)
            for record in reversed(tail):
                if isinstance(record, StepRecord):
                    return record.step
        return newest.base_step

    def _damage(self) -> tuple[str, ...]:
        return tuple(self._repository.log.damage[:8]) if self._repository is not None else ()
