"""The coordinator's side of startup: plan the restore, plan again if a source is damaged, and fetch from `copy_to` if needed."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import structs

from unbroken.agent.background import BackgroundTasks
from unbroken.agent.folder import RunFolder
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.server import Client
from unbroken.checkpoint.restore_plan import Key, MemoryCut
from unbroken.core.limits import DRAIN_TIMEOUT_S
from unbroken.core.messages import Bad, Begin
from unbroken.core.vector_clock import why_mixed
from unbroken.store.copies.fetch import Found, bring_back, mend


class StartHandler:
    """Answers rank 0. What takes long is done by `tasks`; `say` writes one line of the agent's log."""

    def __init__(self, folder: RunFolder, registry: SnapshotRegistry, tasks: BackgroundTasks, say: Callable[[str], None]) -> None:
        self._folder = folder
        self._registry = registry
        self._tasks = tasks
        self._say = say
        self._tried: set[Key] = set()
        self._request = Begin(world_size=1, resume="auto")

    def begin(self, client: Client, message: Begin) -> None:
        """Send the restore plan, first downloading a newer checkpoint if only `copy_to` has it."""
        if self._folder.changed():
            self._say("the run folder was removed or replaced, so its memory snapshots are discarded")
            self._registry.forget()
        self._tried.clear()
        self._request = message
        writing = self._registry.persisting
        if writing is not None and (message.followers or len(writing.slots) < writing.world_size) and writing not in self._cuts():
            self._tasks.ask(client, message, self._wait_for_commit, lambda client, message, _: self._plan(client, message))
            return
        if not self._folder.looks_at_copy(message):
            self._plan(client, message)
            return
        url = message.rules.copy_to
        self._tasks.ask(client, message, lambda say: bring_back(self._folder, url, say), self._brought)

    def bad(self, client: Client, message: Bad) -> None:
        """Plan again after a failed restore. Try to repair a disk checkpoint from `copy_to` before abandoning it."""
        choice = self._folder.planned()
        is_planned = choice is not None and (choice.step, choice.generation) == (message.step, message.stored_generation)
        if choice is not None and is_planned and choice.cut is not None:
            self._registry.drop(choice.cut)
        url, commit = self._folder.rules.copy_to, choice.commit if choice is not None else None
        if choice is None or not is_planned or commit is None or not url or choice.key in self._tried:
            client.send(self._folder.bad(message, self._cuts()))
            return
        self._tried.add(choice.key)
        self._tasks.ask(client, message, lambda say: mend(self._folder, url, commit, say), self._mended)

    def _cuts(self) -> list[MemoryCut]:
        """Return the memory snapshots that the starting job can restore."""
        return [cut for cut in self._registry.cuts() if self._request.from_peers or len(cut.slots) == cut.world_size]

    def _wait_for_commit(self, say: Callable[[str], None]) -> None:
        """Wait for a snapshot that this job cannot restore from memory, because a node was replaced, to reach the disk."""
        say("waiting until the newest snapshot is on disk")
        clock = self._folder.clock
        deadline_s = clock.monotonic() + DRAIN_TIMEOUT_S
        while self._registry.persisting is not None and clock.monotonic() < deadline_s:
            clock.sleep(0.01)

    def _plan(self, client: Client, message: Begin) -> None:
        plan = self._folder.begin(message, self._cuts(), witnessed=self._registry.witnessed, last_applied=self._registry.last_applied)
        self._registry.witnessed |= message.restart_count == 0
        clock = self._registry.table.clock()
        if message.at_most is None and any(entry.step > plan.step for entry in clock) and (mixed := why_mixed(clock)):
            plan = structs.replace(plan, notes=(*plan.notes, f"passed over: the newest memory snapshots are of different steps: {mixed}"))
        client.send(plan)

    def _brought(self, client: Client, message: Begin, found: Found) -> None:
        for note in found.notes:
            self._say(note)
        self._folder.tell(found.notes, found.lacking)
        self._plan(client, message)

    def _mended(self, client: Client, message: Bad, found: Found) -> None:
        self._say(" ".join(found.notes) or found.lacking)
        text = " ".join(found.notes) or found.lacking
        client.send(self._folder.bad(message, self._cuts(), note=text, is_repaired=bool(found.notes)))
