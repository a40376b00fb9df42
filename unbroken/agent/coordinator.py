"""The coordinator: the agent on the node of rank 0, and on a single node the only agent.

It chooses the restore step, writes the journal and commits checkpoints. Each node writes its own
share of a checkpoint, but only this agent writes the log. The event loop does only short disk work.
A second thread persists snapshots.

This class mostly passes messages on. A start goes to `StartHandler`, snapshots and the journal to
`SnapshotRegistry`, and all that concerns other nodes to `Followers`. `_turn` runs the periodic work
of these parts. *Facts* are the fields of the run's status, which clients and the lease show.
"""

from __future__ import annotations

import heapq
import itertools
import socket
from collections import deque
from typing import Any

from msgspec import structs, to_builtins

from unbroken.agent.arbiter import RetryArbiter
from unbroken.agent.background import BackgroundTasks
from unbroken.agent.copy_news import CopyNews
from unbroken.agent.folder import RunFolder
from unbroken.agent.followers import Followers
from unbroken.agent.hang_judge import HangJudge
from unbroken.agent.holders import LEASE_KEY, HolderIndex, Published
from unbroken.agent.lock import AgentLock
from unbroken.agent.peer_messages import Left
from unbroken.agent.persist import Outcome
from unbroken.agent.registry import SnapshotRegistry
from unbroken.agent.replication import Copier
from unbroken.agent.scrub import Scrub
from unbroken.agent.server import Client
from unbroken.agent.service import SHORT_TICK_S, Answer, NodeAgent, only_workers, say
from unbroken.agent.startup import StartHandler
from unbroken.agent.watchdog import Watchdog
from unbroken.core.errors import Fenced, UnbrokenError
from unbroken.core.host.hosts import own_node_name, require_job_size
from unbroken.core.host.os import hostname
from unbroken.core.journal.events import COPY_LEFT_FAILING, GAVE_UP, HEALTH, LINK_DOWN, UNPROTECTED
from unbroken.core.journal.inexact import FINDINGS
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.ports import SystemNonces
from unbroken.core.protocol import messages as m
from unbroken.core.protocol.copy_failure import NEWS_KEY
from unbroken.core.protocol.lag import LAG
from unbroken.core.protocol.vector_clock import ClockEntry

MAX_NOTES = 256
"""Events kept for the next generation's journal; the oldest go first."""

MAX_FAILURES = 16
MAX_FAILURE_CHARS = 1000

MAX_HOSTS_SHOWN = 256
MAX_CLOCK_ENTRIES = 128
"""Limits on the status, which must fit into the lease file."""

MAX_MEMBERS_SHOWN = 1024
"""Ranks listed in a status reply. Its `workers` counts them all."""


class Coordinator(NodeAgent):
    """Answers the local workers, the launcher and the followers."""

    def __init__(self, folder: RunFolder, lock: AgentLock, listener: socket.socket) -> None:
        super().__init__(folder, lock, listener, first_rank=0)
        server, clock = self._server, self._clock
        self._registry = SnapshotRegistry(folder, self._drained, self._tell, server.wake)
        self._slots_changed = self._registry.settle
        self._table = self._registry.table
        self._memory = self._registry.table.memory
        self._watchdog = Watchdog(self._registry, folder, clock)
        self._followers = Followers(server, self._registry, clock)
        self._registry.has_workers = self._has_workers
        self._judge = HangJudge(
            clock, lambda: itertools.chain([self._watchdog.stall], self._followers.stalls)
        )
        self._arbiter = RetryArbiter(server, self._followers, self._registry, clock)
        self._tasks = BackgroundTasks(server, clock, self._refusal)
        self._scrub = Scrub(clock, SystemNonces(), server.wake)
        self._copier = Copier(folder)
        self._copy_news = CopyNews(clock)
        self._notes: deque[m.Note] = deque(maxlen=MAX_NOTES)
        self._failures: deque[str] = deque(maxlen=MAX_FAILURES)
        self._outcomes: deque[Outcome] = deque()
        # The first remote rank that has left: later snapshots cannot become complete.
        self._absent: dict[int, str] = {}
        self._retained: set[str] = set()
        self._retained_by: Client | None = None
        self._clocks: dict[str, list[ClockEntry]] = {}
        self._clocks_due_s = 0.0
        self._holders: dict[str, Any] = {}
        self._shortages: dict[str, str] = {}
        self._add_services(self._registry)
        self._starts = StartHandler(folder, self._registry, self._tasks, self._local, say)
        self._answers |= {
            m.Retain: _only_rank_0(self._retain),
            m.Begin: _only_rank_0(self._begin),
            m.Replan: _only_rank_0(self._starts.replan),
            m.Bad: _only_rank_0(self._starts.replan_after_failed_restore),
            m.Listen: _only_rank_0(self._listen),
            m.Opened: _only_rank_0(self._opened),
            m.Release: _only_rank_0(self._release),
            m.Journal: _only_rank_0(self._journal),
            m.Ready: self._ready,
            m.Refuse: self._refuse,
            m.Status: self._status,
            m.Note: self._note,
            m.Fallback: self._fallback,
        }
        if self._local.is_on:
            self._registry.local.own_state = lambda: self._local.state
        self._registry.persister.start()

    def _turn(self) -> None:
        self._hear_followers()
        self._tasks.turn()
        while self._outcomes:
            self._registry.drained(self._outcomes.popleft())
            self._copier.go_on()
        if self._folder.completes_takeover():
            self._copier.go_on()
        self._hear_copier()
        self._registry.write_events(self._memory.take_events())
        if self._memory.take_news():
            self._registry.settle()
        while self._local.obey(self._registry.local.order):
            self._registry.settle()
        for found in self._scrub.take():
            self._registry.write_events([found.event(self._registry.last_applied or 0)])
            self._tell(m.DamageFound(text=str(found)[:MAX_FAILURE_CHARS]))
        self._registry.sync_if_due()
        self._registry.retry_if_due()
        self._registry.end_restart(
            only_if_late=bool(self._server.keepers) and self._ending_since is None
        )
        self._arbiter.turn()
        facts = self._registry.facts()
        stepped = facts["last_applied"] if facts["last_applied"] != facts["base"] else None
        self._diagnosis.call(lambda: self._judge.look(stepped))
        self._registry.write_events(self._judge.take_events())
        self._watchdog.obey(self._judge.alarm, is_default=True)
        self._followers.publish(self._judge)
        self._review_shortages()
        self._folder.publish(facts | self._node_facts() | self._judge.facts() | self._troubles())

    def _hear_copier(self) -> None:
        events = self._copier.take_events()
        self._registry.write_events(events)
        if events or self._copy_news.failure is not None:
            self._copy_news.hear(events, self._copier.facts())
        self._copy_news.tell(self._server)

    def _review_shortages(self) -> None:
        """Tell the user once that checkpoints were deleted early."""
        kept = self._folder.num_kept
        if kept is None:
            self._shortages.pop("disk", None)
            return
        which = "the newest checkpoint is" if kept == 1 else f"the newest {kept} checkpoints are"
        text = (
            f"the disk is nearly full, so only {which} kept, besides milestones. Memory snapshots "
            "are not affected"
        )
        if "disk" not in self._shortages:
            say(text)
            self._server.tell(m.Shortage(text=text), rank=0)
        self._shortages["disk"] = text

    def _troubles(self) -> dict[str, Any]:
        facts: dict[str, Any] = {}
        if self._shortages:
            facts["shortages"] = list(self._shortages.values())
        if (wear := self._folder.space.wear) is not None:
            facts["wear"] = to_builtins(wear)
        if self._copy_news.failure is not None:
            facts["copy_failure"] = to_builtins(self._copy_news.failure)
        if self._board.waiting is not None:
            facts["board"] = to_builtins(self._board)
        return facts

    def _need_slots(self, client: Client, message: m.NeedSlots) -> None:
        super()._need_slots(client, message)
        if any(slot.is_on_disk for slot in self._table.slots_of(client.rank)):
            self._shortages["memory"] = (
                "host memory is short, so snapshots are staged on disk. A lost node goes back to "
                "the newest checkpoint"
            )
        else:
            self._shortages.pop("memory", None)

    def _vacate(self) -> None:
        self._registry.is_vacating = True
        self._registry.end_restart()
        self._registry.settle()

    def _node_facts(self) -> dict[str, Any]:
        # The *clocks* list the step of each rank's newest snapshot and peer copy. That visits every
        # rank, so it is done only once per heartbeat.
        if (now_s := self._clock.monotonic()) >= self._clocks_due_s:
            clock = self._registry.table.clock
            self._clocks_due_s = now_s + self._followers.heartbeat_s
            self._clocks = {
                "memory": clock()[:MAX_CLOCK_ENTRIES],
                "peer": clock(of_copies=True)[:MAX_CLOCK_ENTRIES],
            }
            self._index_holders()
        nodes = self._followers.nodes
        shown = nodes[: MAX_HOSTS_SHOWN - 1]
        hosts = [hostname(), *(node.host for node in shown)]
        names = [own_node_name(), *(node.name or node.host for node in shown)]
        facts = {
            "workers": self._num_workers(),
            "nodes": 1 + len(nodes),
            "hosts": hosts,
            "clocks": self._clocks,
            **self._holders,
        }
        if (on_local_disks := self._registry.local.last_step) is not None:
            facts["last_on_local_disks"] = on_local_disks
        if names != hosts:
            facts["node_names"] = names
        return facts

    def _index_holders(self) -> None:
        """Note which agents a replacement of each node should ask for its state."""
        memory = self._memory
        if memory.peer_access is None:
            return
        own = list(map(memory.parts, sorted(memory.update(self._table))))
        inventories = self._registry.table.inventories.by_agent.values()
        others = (one.parts for node in inventories for one in reversed(node.snapshots))
        memory.holders.update(filter(None, itertools.chain(own, others)))
        if own:
            published = Published(memory.secret_file, own[-1][0], memory.holders.choose(0))
            self._holders = {LEASE_KEY: to_builtins(published)}

    def _num_workers(self) -> int:
        return len(self._server.ranks) + len(self._followers.ranks)

    def _has_workers(self) -> bool:
        """Return True if any node has workers. Once this agent is about to exit, only local workers
        count, because remote ones do not delay the exit.
        """
        return bool(self._server.ranks or (self._followers.ranks and not self._is_leaving))

    def _hear_followers(self) -> None:
        """Handle all messages from the followers, and then update the registry once."""
        if not self._followers.has_input:
            return
        gone: dict[int, str] = {}
        is_announced, generation = False, self._registry.generation
        for message in self._followers.receive():
            if message.generation != generation:
                continue
            if isinstance(message, Left):
                gone.setdefault(message.rank, message.why)
                self._absent = self._absent or {message.rank: message.why}
                self._arbiter.left(message.rank, message.why)
            elif isinstance(message, m.Ready):
                self._announce(message)
                is_announced = True
            elif isinstance(message, m.Refuse):
                self._arbiter.refuse(message)
            else:
                self._hear_events(
                    [record for record in message.records if isinstance(record, EventRecord)]
                )
        # If a follower has reconnected and all ranks are present, only its link had been down.
        if self._followers.take_returns() and self._num_workers() == self._registry.world_size:
            gone, self._absent = {}, {}
            self._arbiter.opened()
            self._registry.ranks_returned()
        if is_announced:
            gone = self._absent | gone
        self._settle(gone)

    def _settle(self, gone: dict[int, str]) -> None:
        """Tell the registry of ranks that have left. A *keeper* is a launcher that may restart."""
        if gone and self._server.keepers:
            self._registry.expect_restart()
        self._registry.settle(gone)

    def _hear_events(self, events: list[EventRecord]) -> None:
        for event in events:
            if event.name == UNPROTECTED.name:
                self._registry.note_unprotected(event.facts)
            elif event.name == LAG:
                self._registry.lags.note(event.facts, self._registry.generation)
            elif event.name in FINDINGS:
                step = self._registry.last_applied or 0
                self._registry.write_events([structs.replace(event, step=step)])
            else:  # the follower's monotonic clock means nothing here
                self._registry.write_events(
                    [structs.replace(event, at=dict.fromkeys(event.at, self._clock.monotonic()))]
                )

    def _announce(self, ready: m.Ready) -> None:
        self._registry.announce(ready)
        self._arbiter.applied(ready.generation, ready.step)

    def _worker_left(self, rank: int, why: str) -> None:
        self._arbiter.left(rank, why)
        self._settle({rank: why})

    def _patience_s(self) -> float:
        if self._followers.has_input:
            return 0.0
        patience_s = super()._patience_s()
        return (
            min(patience_s, SHORT_TICK_S)
            if self._tasks.is_under_way or self._arbiter.is_open
            else patience_s
        )

    def _is_persisting(self) -> bool:
        self._registry.settle()
        return self._registry.phase != "idle"

    def _is_copying(self) -> bool:
        self._copier.finish()
        return self._copier.is_wanted

    def _close(self) -> int:
        self._copier.stop(SHORT_TICK_S)
        self._hear_copier()
        # Journal a lasting copy failure again: `unbroken status` reads only the ends of a journal,
        # and the failure may have begun long ago.
        if (failure := self._copy_news.failure) is not None:
            step = self._registry.last_applied or 0
            self._registry.write_events([COPY_LEFT_FAILING.record(step, structs.asdict(failure))])
        self._registry.write_events(self._events(*self._notes))
        self._scrub.stop()
        self._local.close(self._registry.facts()["last_committed"])
        is_durable = self._registry.stop()
        self._followers.close()
        self._server.close()
        self._folder.close()
        say(
            "ended" if is_durable else "exiting, although a snapshot could not be committed in time"
        )
        return 0 if is_durable else 1

    def _drained(self, outcome: Outcome) -> None:
        """Queue an outcome for the event loop. Called in the persist thread."""
        self._outcomes.append(outcome)
        self._server.wake()

    def _tell(self, message: m.Committed | m.Failed | m.DamageFound) -> None:
        """Send to the workers of all nodes."""
        if isinstance(message, m.Failed):
            self._failures.append(f"step {message.step}: {message.text[:MAX_FAILURE_CHARS]}")
            say(f"checkpoint of step {message.step} failed: {message.text}")
        elif isinstance(message, m.DamageFound):
            say(f"damage found: {message.text}")
        self._server.tell(message)
        self._followers.tell(message)

    # Answers

    def _retain(self, client: Client, message: m.Retain | m.Begin) -> None:
        """Collect the ids of the starting job's followers. A large job needs several messages."""
        if client is not self._retained_by:  # an earlier rank 0 may have died before its `Begin`
            self._retained = set()
            self._retained_by = client
        self._retained.update(message.followers)

    def _begin(self, client: Client, message: m.Begin) -> None:
        self._retain(client, message)
        followers = self._retained
        self._retained = set()
        require_job_size(message.world_size)
        self._hear_followers()
        self._followers.retain(followers)
        self._starts.begin(client, message, followers)

    def _opened(self, client: Client, message: m.Opened) -> None:
        self.fetches.drop()
        self._memory.holders = HolderIndex()
        base = self._folder.planned()
        journal = self._folder.opened(message)
        journal.add([_event(note, message.step) for note in self._notes])
        self._notes.clear()
        self._absent = {}
        self._arbiter.opened()
        self._registry.open(journal, None if base is None else base.cut)
        self._scrub.begin(self._folder.repository, self._directory, self._folder.rules.scrub_s)
        self._copier.begin()
        client.send(structs.replace(message, entry=journal.generation))

    def _release(self, client: Client, message: m.Release) -> None:
        self.fetches.drop()
        self._folder.release()  # syncs the journal, which `forget` abandons
        self._registry.forget()
        client.send(message)

    def _listen(self, client: Client, message: m.Listen) -> None:
        self._folder.take_lease()
        invitation = self._followers.listen(self._directory, self._folder.lineage, message.host)
        client.send(structs.replace(invitation, search=self._starts.search))

    def _ready(self, client: Client, message: m.Ready) -> None:
        self._require_own(client, message)
        self._announce(message)
        self._registry.settle(self._absent)

    def _journal(self, client: Client, message: m.Journal) -> None:
        self._require_current(message.generation)
        self._registry.journal(message.records)
        for record in message.records:
            if isinstance(record, StepRecord):
                self._arbiter.applied(message.generation, record.step)
        self._registry.settle()

    def _refuse(self, client: Client, message: m.Refuse) -> None:
        self._require_own(client, message)
        self._arbiter.refuse(message)

    def _note(self, client: Client, note: m.Note) -> None:
        """Act on an event that a worker, the launcher or the health monitor reports.

        An event without a case here, such as a restart, is kept for the next generation's journal.
        """
        registry = self._registry
        if note.name == GAVE_UP.name:
            registry.end_restart()
        if note.name == UNPROTECTED.name:
            registry.note_unprotected(note.facts)
        elif note.name == m.WRITE_AGAIN:
            registry.write_final_again()
        elif note.name == m.SAVE:
            self._server.tell(note, rank=0)
        elif note.name == LAG:
            registry.lags.note(note.facts, registry.generation)
        elif note.name == GAVE_UP.name and registry.last_applied is not None:
            # No generation follows, and the user may run `unbroken status` at once.
            registry.write_events(self._events(*self._notes, note), at_once=True)
            self._notes.clear()
        elif note.name in (LINK_DOWN.name, *FINDINGS):
            registry.write_events(self._events(note))
        elif note.name == HEALTH.name and self._server.worker(0) is not None:
            registry.write_events(self._events(note))
            self._server.tell(note, rank=0)  # it may ask for a snapshot
        else:
            self._notes.append(note)

    def _events(self, *notes: m.Note) -> list[EventRecord]:
        """Return the notes as journal events of the last applied step."""
        return [_event(one, self._registry.last_applied or 0) for one in notes]

    def _fallback(self, client: Client, message: m.Fallback) -> None:
        self._judge.restart_s = message.restart_s

    def _status(self, client: Client, message: m.Status) -> None:
        if message.awaits:
            self._registry.end_restart()
        if message.ends and client.rank >= 0 and self._registry.phase == "idle":
            self._copier.finish()
        ranks = [*self._server.ranks, *self._followers.ranks]
        facts = {
            **self._status_facts(),
            **self._troubles(),
            "directory": self._directory,
            "failures": list(self._failures),
            "members": heapq.nsmallest(MAX_MEMBERS_SHOWN, ranks),
            "workers": len(ranks),
            "is_busy": self._tasks.is_under_way or self._registry.persisting is not None,
            "copy": self._copier.facts(),
            **self._registry.facts(),
            **self._judge.facts(),
        }
        if message.takes_news:
            facts[NEWS_KEY] = to_builtins(self._copy_news.take_for_alerts())
        client.send(m.StatusReply(phase=self._registry.phase, facts=facts))

    def _require_own(self, client: Client, message: m.Ready | m.Refuse) -> None:
        only_workers(client)
        self._require_current(message.generation)
        if message.rank != client.rank:
            raise UnbrokenError(f"rank {client.rank} cannot speak for rank {message.rank}")

    def _require_current(self, generation: int) -> None:
        if generation != self._registry.generation:
            raise Fenced(
                f"generation {generation} is not the current one ({self._registry.generation}): "
                "end this process"
            )


def _only_rank_0(answer: Answer) -> Answer:
    """Wrap a handler, so that it raises UnbrokenError unless the client is rank 0."""

    def checked(client: Client, message: Any) -> None:
        if client.rank != 0:
            raise UnbrokenError("only rank 0 may ask this")
        answer(client, message)

    return checked


def _event(note: m.Note, step: int) -> EventRecord:
    return EventRecord(name=note.name, step=step, at=note.at, facts=note.facts)
