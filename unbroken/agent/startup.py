"""The coordinator's side of startup: plan the restore, plan again if a source is damaged, and fetch
from `copy_to` if needed.

    Begin    rank 0 asks which step to load, and gets a `Plan`
    Replan   that plan was *provisional*: all nodes have joined now, and may have a later step
    Bad      a rank could not restore the planned step, so rank 0 asks for another

`RunFolder` chooses the step. This module first gathers the candidates, which may mean waiting for a
write, downloading from `copy_to` (the run's second storage), or asking the other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import structs

from unbroken.agent.background import BackgroundTasks
from unbroken.agent.folder import RunFolder
from unbroken.agent.local_tier import LocalTier
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.server import Client
from unbroken.checkpoint.committer import LiveJournal
from unbroken.checkpoint.restore_plan import Key, MemoryCut
from unbroken.core.errors import Refused, UnbrokenError, describe
from unbroken.core.journal.records import EventRecord
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.protocol.messages import Bad, Begin, LocalSearch, Plan, Replan
from unbroken.core.protocol.vector_clock import why_mixed
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.store.copies.fetch import FetchResult, repair_checkpoint, restore_from_copy

INVENTORY_WAIT_S = 2.0
"""A follower reports its snapshots as it joins, so they arrive within a round trip."""

LATE_RECORD = (
    "the run has been restored from {url} only after the job's set-up, which needs its launch "
    "record to draw the same seeds and names. Start the same command again"
)


class StartHandler:
    """Answers rank 0's requests during a start: which step to load, and from where.

    What takes long is done by `tasks`; `say` writes one line of the agent's log.

    Attributes:
        search: What the nodes should look for on their local disks, if anything.
    """

    def __init__(
        self,
        folder: RunFolder,
        registry: SnapshotRegistry,
        tasks: BackgroundTasks,
        local: LocalTier,
        say: Callable[[str], None],
    ) -> None:
        self._folder = folder
        folder.events_of_followers = self._interrupted_on_followers
        self._registry = registry
        self._tasks = tasks
        self._local = local
        self._say = say
        self.search: LocalSearch | None = None
        self._tried: set[Key] = set()
        self._request = Begin(world_size=1, resume="auto")
        self._followers: frozenset[str] = frozenset()

    def begin(self, client: Client, message: Begin, followers: Iterable[str] = ()) -> None:
        """Send the restore plan, first downloading a newer checkpoint if only `copy_to` has it."""
        if self._folder.changed():
            self._say(
                "the run folder was removed or replaced, so its memory snapshots are discarded"
            )
            self._registry.forget()
        self._tried.clear()
        self._request = message
        self._followers = frozenset(followers)
        # If this job cannot restore the newest snapshot from memory, stop postponing its write.
        if self._cuts()[:1] != self._registry.cuts()[:1]:
            self._registry.end_restart()
        writing = self._registry.persisting
        if writing is not None and self._needs_on_disk(writing):
            self._tasks.ask(
                client,
                message,
                self._wait_for_commit,
                lambda client, message, _: self._plan(client, message),
            )
            return
        if (archived := self._folder.archived_for(message)) is not None:
            self._tasks.ask(
                client, message, lambda say: self._folder.fetch(archived, say), self._on_restored
            )
            return
        if not self._folder.looks_at_copy(message):
            self._plan(client, message)
            return
        url = message.rules.copy_to
        self._tasks.ask(
            client,
            message,
            lambda say: restore_from_copy(self._folder, url, say),
            self._on_restored,
        )

    def replan(self, client: Client, message: Replan) -> None:
        """Plan again, with the snapshots that a lost coordinator has left on the followers, and
        those on the local disks.
        """
        self._tasks.ask(client, message, self._inherit, self._inherited)

    def replan_after_failed_restore(self, client: Client, message: Bad) -> None:
        """Plan again after a failed restore.

        Try to repair a disk checkpoint from `copy_to` before abandoning it.
        """
        choice = self._folder.planned()
        is_planned = choice is not None and (choice.step, choice.generation) == (
            message.step,
            message.stored_generation,
        )
        if choice is not None and is_planned and choice.cut is not None:
            self._registry.drop(choice.cut)
        url, commit = self._folder.rules.copy_to, choice.commit if choice is not None else None
        if (
            choice is None
            or not is_planned
            or commit is None
            or not url
            or choice.key in self._tried
        ):
            client.send(
                self._located(self._folder.replan_after_failed_restore(message, self._cuts()))
            )
            return
        self._tried.add(choice.key)
        self._tasks.ask(
            client,
            message,
            lambda say: repair_checkpoint(self._folder, url, commit, say),
            self._on_repaired,
        )

    def _needs_on_disk(self, cut: MemoryCut) -> bool:
        """Return True if the start must wait for the write of `cut`, because the job needs the
        slots' memory, or cannot restore that snapshot from it.
        """
        has_several_nodes = bool(self._request.followers) or len(cut.slots) < cut.world_size
        return self._registry.is_vacating or (has_several_nodes and cut not in self._cuts())

    def _cuts(self) -> list[MemoryCut]:
        """Return the memory snapshots that the starting job can restore."""
        return [
            cut
            for cut in self._registry.cuts()
            if self._request.from_peers or len(cut.slots) == cut.world_size
        ]

    def _wait_for_commit(self, say: Callable[[str], None]) -> None:
        """Wait for a snapshot that this job cannot restore from memory, because a node was
        replaced, to reach the disk.
        """
        say("waiting until the newest snapshot is on disk")
        clock = self._folder.clock
        deadline_s = clock.monotonic() + PERSIST_TIMEOUT_S
        while self._registry.persisting is not None and clock.monotonic() < deadline_s:
            clock.sleep(0.01)

    def _plan(self, client: Client, message: Begin) -> None:
        self._registry.is_vacating = False
        if message.repeats_from is not None:
            oldest_step = max(message.repeats_from, self._registry.newest_checkpoint_step)
            message = structs.replace(message, repeats_from=oldest_step)
        plan = self._folder.begin(
            message,
            self._cuts(),
            witnessed=self._registry.witnessed,
            last_applied=self._registry.last_applied,
        )
        self._registry.witnessed |= message.restart_count == 0
        clock = self._registry.table.clock()  # the step of each rank's newest snapshot
        if (
            message.at_most is None
            and any(entry.step > plan.step for entry in clock)
            and (mixed := why_mixed(clock))
        ):
            self._say(f"the newest memory snapshots are of different steps: {mixed}")
            plan = structs.replace(
                plan,
                notes=(
                    *plan.notes,
                    "A later snapshot cannot be used, because some ranks' parts are missing.",
                ),
            )
        is_new_coordinator = (
            self._registry.last_applied is None and bool(self._followers) and message.from_peers
        )
        is_behind = plan.source != "memory" and plan.last_step > plan.step
        self.search = None
        if is_behind and self._local.is_on:
            self.search = LocalSearch(self._folder.newest_generation.nonce, plan.step)
            self._local.offer(self.search)
        # The plan is provisional if the local disks, or for a new coordinator the followers'
        # memory, may have a later step. Rank 0 then sends `Replan` once all followers have joined.
        may_catch_up = self.search is not None or (is_new_coordinator and plan.source == "disk")
        client.send(structs.replace(self._located(plan), is_provisional=is_behind and may_catch_up))

    def _located(self, plan: Plan) -> Plan:
        """Add to a plan whether a node has found its snapshot on the local disk."""
        choice = self._folder.planned()
        snapshot = None if choice is None or choice.cut is None else SnapshotId.of(choice.cut)
        is_local = any(snapshot in state.offered for state in self._registry.local.states())
        return structs.replace(plan, is_on_local_disks=is_local)

    def _have_all_answered(self) -> bool:
        known = self._registry.table.inventories.by_agent.copy()
        return all(
            agent in known and self.search in (None, known[agent].local.searched)
            for agent in self._followers
        )

    def _inherit(self, say: Callable[[str], None]) -> LiveJournal | None:
        """Return the lost coordinator's journal, if any node has a snapshot for which it is
        needed.
        """
        if self._followers:
            say("looking for memory snapshots on the other nodes")
        clock, inventories = self._folder.clock, self._registry.table.inventories
        deadline_s = clock.monotonic() + INVENTORY_WAIT_S
        while not self._have_all_answered() and clock.monotonic() < deadline_s:
            clock.sleep(0.005)
        has_snapshots = bool(inventories.snapshots or self._local.state.offered)
        if not has_snapshots or self._registry.last_applied is not None:
            return None
        try:
            return self._folder.take_over_journal()
        except (OSError, UnbrokenError) as error:
            self._say(
                "the last journal cannot be continued, so the run resumes from a checkpoint: "
                f"{describe(error)}"
            )
            return None

    def _inherited(self, client: Client, message: Replan, journal: LiveJournal | None) -> None:
        newest = max((one.step for one in self._registry.table.inventories.snapshots), default=0)
        if journal is not None:
            commits = self._folder.repository.log.state.commits
            committed = (
                commit.step for commit in commits if commit.generation == journal.generation.number
            )
            self._registry.inherit(
                journal, after_step=max(committed, default=journal.generation.base_step)
            )
        self._registry.settle()
        plan = self._located(self._folder.replan(self._cuts()))
        client.send(structs.replace(plan, notes=(*plan.notes, *self._why_no_later(plan, newest))))

    def _interrupted_on_followers(self, generation: int) -> list[EventRecord]:
        inventories = self._registry.table.inventories.by_agent.values()
        return [one.interrupted[generation] for one in inventories if generation in one.interrupted]

    def _why_no_later(self, plan: Plan, newest: int) -> list[str]:
        """Explain the steps that were lost with the coordinator, whose journal cannot say why."""
        if newest > plan.last_step:
            return [
                f"The snapshot of step {newest} cannot be used, because node 0 was lost when it "
                f"had only recorded step {plan.last_step}."
            ]
        inventories = self._registry.table.inventories.by_agent.values()
        reasons = [one.not_rescued for one in inventories if one.not_rescued]
        return reasons[:1] if plan.step < plan.last_step else []

    def _on_restored(self, client: Client, message: Begin, found: FetchResult) -> None:
        for note in found.notes:
            self._say(note)
        if found.has_new_record and message.lacks_record:
            raise Refused(LATE_RECORD.format(url=message.rules.copy_to))
        self._folder.note_copy_check(found.notes, found.lacking)
        self._plan(client, message)

    def _on_repaired(self, client: Client, message: Bad, found: FetchResult) -> None:
        self._say(" ".join(found.notes) or found.lacking)
        text = " ".join(found.notes) or found.lacking
        client.send(
            self._folder.replan_after_failed_restore(
                message, self._cuts(), note=text, is_repaired=bool(found.notes)
            )
        )
