"""What every node agent does: serve the local socket, own the memory slots, watch for hangs, and
exit when it is no longer needed.

There is one agent per node and lineage, and it outlives the workers. The agent of rank 0 is the
`Coordinator`, the others are `Follower`s. A new agent rebuilds its state from the run folder and
from the workers that connect.

Its clients are workers, the launcher and *observers*, such as the health monitor. A *keeper* is a
process, usually the launcher, that keeps the agent alive even while it is not connected.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from msgspec import Struct, structs

from unbroken.agent.channel import address
from unbroken.agent.fetch_service import FetchService
from unbroken.agent.folder import RunFolder
from unbroken.agent.local_tier import LocalTier
from unbroken.agent.lock import AgentLock
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.rescue.node_rescue import NodeRescue
from unbroken.agent.server import Client, Server
from unbroken.agent.watchdog import EventSink, Watchdog
from unbroken.agent.write_gate import lock_path
from unbroken.core.errors import Fenced, Refused, UnbrokenError
from unbroken.core.host.os import hostname, is_alive
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.interpreter.optional_part import TURNED_OFF, OptionalPart
from unbroken.core.limits import COPY_TIMEOUT_S, LINGER_S, PERSIST_TIMEOUT_S
from unbroken.core.ports import COST_CLOCK, SystemClock, SystemNonces
from unbroken.core.protocol import messages as m
from unbroken.snapshot.slot_table import SlotTable, SnapshotId

MAX_TEXT_CHARS = 8000
"""Limit on the error text sent to a client, so that it fits in a message and stays readable."""

SERVE_AFTER_SIGNAL_S = 60.0
"""Keep serving after a job-wide SIGTERM, so that workers can commit their last step.

Most schedulers allow 30 s.
"""

_UNUSABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)
"""The user may not write to the run folder, or its file system cannot hold a run."""

TICK_S = 1.0
SHORT_TICK_S = 0.05

Answer = Callable[[Client, Any], None]
"""The handler of one type of message."""


class NodeAgent(ABC):
    """The base class of `Coordinator` and `Follower`, with the event loop that both run.

    One thread serves all clients and never waits for one. A subclass adds its own messages to
    `_answers`.
    """

    _table: SlotTable
    _slots_changed: Callable[[], None]
    _memory: NodeMemory
    _watchdog: Watchdog

    def __init__(
        self, folder: RunFolder, lock: AgentLock, listener: socket.socket, first_rank: int
    ) -> None:
        self._folder = folder
        self._directory = folder.directory
        self._clock = folder.clock
        self._first_rank = first_rank
        self._id = SystemNonces().nonce()
        self._place = lock
        # Computing it looks up the run folder, which may be on a file server.
        self._socket_name = os.path.basename(address(folder.directory, folder.lineage, first_rank))
        self._is_lost = False  # the socket's file is gone, and could not be created again
        self._server = Server(listener, self._answer, self._gone)
        # Since when nobody has needed this agent, and since when it has been told to exit.
        self._lonely_since: float | None = self._clock.monotonic()
        self._ending_since: float | None = None
        self._serve_until_s = 0.0
        # True while the launcher waits for this agent to exit.
        self._is_awaited = False
        self._is_leaving = False
        self._board = m.Posted(time_s=0.0, waiting=None)
        self._diagnosis = OptionalPart("hang detection", on_off=self._warn)
        self.fetches = FetchService(self._server, self._clock, say)
        self._answers: dict[type[Struct], Answer] = {
            m.NeedSlots: self._need_slots,
            m.OldSlots: self._old_slots,
            m.FindSlots: self._find_slots,
            m.Fetch: self._fetch,
            m.Leaving: self._leaving,
            m.Dismiss: self._dismiss,
            m.Retrying: self._retrying,
            m.Posted: self._posted,
        }

    def _add_services(self, journal: EventSink) -> None:
        """Add rescues and the local disk. Call once the table and the memory exist."""
        self._local = LocalTier(
            self._folder,
            self._first_rank,
            self._table,
            self._memory,
            wake=self._server.wake,
            warn=self._warn,
        )
        self._rescue = NodeRescue(
            self._server,
            self._table,
            self._memory,
            journal,
            self._clock,
            slots_changed=self._slots_changed,
        )
        self._answers |= self._rescue.answers
        self._answers[m.Watch] = self._watchdog.answer
        self._watchdog.rescue = self._rescue.wait

    @abstractmethod
    def _turn(self) -> None:
        """Do the role's work after each round of messages."""

    @abstractmethod
    def _worker_left(self, rank: int, why: str) -> None:
        """Handle a worker that has disconnected, or is exiting with the error `why`."""

    @abstractmethod
    def _is_persisting(self) -> bool:
        """Return True while a snapshot in this node's memory is on its way to disk."""

    @abstractmethod
    def _vacate(self) -> None:
        """Free the slots' memory for a job that has run out of it, as soon as the restart can do
        without their snapshots.
        """

    @abstractmethod
    def _close(self) -> int:
        """Shut down, and return the exit code."""

    def _is_copying(self) -> bool:
        """Return True while the last checkpoint is being copied to `copy_to`.

        Called when the agent is about to exit.
        """
        return False

    def run(self) -> int:
        """Take over this process's signals, and serve. Returns the exit code."""
        signal.signal(signal.SIGTERM, lambda *_: self._end(SERVE_AFTER_SIGNAL_S))
        signal.signal(signal.SIGINT, lambda *_: self._end())
        # job-wide signals are meant for the workers.
        for sig in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(sig, signal.SIG_IGN)
        signal.set_wakeup_fd(self._server.wake_fd, warn_on_full_buffer=False)
        return self.serve()

    def serve(self) -> int:
        """Serve until the last client is gone and all READY snapshots are durable, or until `stop`.

        Returns the exit code.
        """
        self._memory.gate.path = lock_path(self._directory, self._folder.lineage, self._first_rank)
        self._memory.gate.space = self._folder.space
        while not self._is_over():
            self._server.turn(self._patience_s())
            self._keep_place()
            self._diagnosis.call(self._watchdog.look)
            self._rescue.turn()
            self.fetches.turn()
            self._turn()
        self._rescue.close()
        self._memory.gate.close()
        return self._close()

    def stop(self) -> None:
        """Make `serve` return once all READY snapshots are durable, even if workers
        are connected.
        """
        self._end()
        self._server.wake()

    # Lifecycle

    def _end(self, serve_s: float = 0.0) -> None:
        if self._ending_since is None:
            self._ending_since = self._clock.monotonic()
            self._serve_until_s = self._ending_since + serve_s

    def _keep_place(self) -> None:
        """Recreate the socket if it was removed, for example by a /tmp cleaner or at logout.

        Otherwise workers would start a second agent, which this one's lease would block. If another
        agent has taken the path, shut down.
        """
        if self._ending_since is not None:
            return
        try:
            path = os.path.join(runtime_directory(), self._socket_name)
            if self._server.is_at(path):
                return
            if self._place.take(path, self._clock):
                self._server.listen_at(path)
                say("the socket was deleted: listening on a new one")
            else:
                say(
                    "the socket was deleted, and another agent has taken over: exiting once "
                    "everything is durable"
                )
                self._end()
            self._is_lost = False
        except (OSError, Refused) as error:
            # Safe: existing clients are still served, and the next turn retries.
            if not self._is_lost:
                say(f"the socket is gone and cannot be created again: {error}")
            self._is_lost = True

    def _patience_s(self) -> float:
        """Return how long the event loop may wait for a message."""
        hurry = self._ending_since is not None or self._lonely_since is not None
        return SHORT_TICK_S if hurry else min(TICK_S, self._watchdog.patience_s)

    def _is_over(self) -> bool:
        """Return True when the event loop should end.

        The agent exits when it was told to, or when no worker, launcher or keeper has needed it for
        LINGER_S. It first waits, within limits, for the last checkpoint and for its copy.
        """
        now = self._clock.monotonic()
        # The supervisor of an attached command stays connected until its launcher has exited.
        roles = ("worker",) if self._is_awaited else ("worker", "launcher")
        needed = bool(self._server.keepers) or any(client.role in roles for client in self._server)
        if needed:
            self._lonely_since = None
        elif self._lonely_since is None:
            self._lonely_since = now
        since = self._lonely_since if self._ending_since is None else self._ending_since
        self._is_leaving = False
        if since is None or (
            now < self._serve_until_s and any(client.role == "worker" for client in self._server)
        ):
            return False
        # A worker's last records may have arrived between the last turn and the request to end.
        if self._ending_since is not None:
            self._server.hear_queued()
        # A follower may yet be asked for its share of a checkpoint.
        # Only a coordinator whose launcher waits for its exit therefore skips LINGER_S.
        lingers = self._first_rank > 0 or not self._is_awaited
        self._is_leaving = self._ending_since is not None or not lingers or now - since >= LINGER_S
        if self._is_persisting():
            return now - since > PERSIST_TIMEOUT_S
        if not self._is_leaving:
            return False
        if self._is_copying() and now < (
            self._serve_until_s if self._ending_since is not None else since + COPY_TIMEOUT_S
        ):
            return False
        # `retire` closes the socket, unless a new client has just connected.
        if self._server.retire() or self._ending_since is not None:
            return True
        self._lonely_since = now
        return False

    # Clients

    def _warn(self, text: str) -> None:
        """Tell the user that a feature is off. Only workers write to the user's terminal."""
        say(text)
        for rank in self._server.ranks[:1]:
            self._server.tell(
                m.Note(
                    name=TURNED_OFF,
                    at={},
                    facts={"reason": f"on {hostname()}, {text}"[:MAX_TEXT_CHARS]},
                ),
                rank,
            )

    def _answer(self, client: Client, message: m.Message) -> None:
        began_s = COST_CLOCK.thread_time()
        try:
            if isinstance(message, m.Hello):
                self._hello(client, message)
            elif client.hello is None:
                raise UnbrokenError("say Hello first")
            elif type(message) not in self._answers:
                raise UnbrokenError(f"{type(message).__name__} is not for the agent")
            else:
                self._answers[type(message)](client, message)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001
            # The client is told and may end; the agent must outlive any request (I9).
            client.send(self._refusal(client, message, error))
        if isinstance(message, m.Ready):
            self._table.charge(COST_CLOCK.thread_time() - began_s)

    def _refusal(self, client: Client, message: m.Message, error: Exception) -> m.Error:
        if not isinstance(error, (UnbrokenError, ValueError, TypeError, OSError)):
            traceback.print_exc()
        say(
            f"{type(message).__name__} of process {client.pid} refused: {type(error).__name__}: "
            f"{error}"
        )
        code = getattr(error, "exit_code", 1)
        cause = error if isinstance(error, OSError) else error.__cause__
        # Once the folder has worked, the same errors may come from an outage.
        if self._folder.is_untried and isinstance(cause, OSError) and cause.errno in _UNUSABLE:
            code = Refused.exit_code
        return m.Error(
            kind=type(error).__name__,
            text=str(error)[:MAX_TEXT_CHARS],
            code=code,
        )

    def _gone(self, client: Client) -> None:
        self._rescue.left(client)
        if client.rank >= 0:
            self._watchdog.left(client.rank)
            self._worker_left(client.rank, "")

    def _hello(self, client: Client, message: m.Hello) -> None:
        # An exiting agent still admits a launcher, which can then wait for it. Slurm signals the
        # agent too, and would end the job step as soon as the launcher has exited.
        if self._ending_since is not None and message.role != "launcher":
            raise Refused(
                f"the agent of {self._directory} (process {os.getpid()}) is exiting: try again in "
                "a moment"
            )
        if client.hello is not None:
            raise UnbrokenError("Hello was said already")
        if message.role == "worker":
            self._make_room(client, message)
            self._is_awaited = False
        # A process of another container has no pid here.
        if message.role != "observer" and client.pid > 0:
            self._server.watch(client.pid, client)
        client.hello = message
        if message.keeper_pid > 1:
            with contextlib.suppress(ProcessLookupError):
                self._server.watch(message.keeper_pid, None)
        client.send(m.Welcome(pid=os.getpid(), directory=self._directory, agent_id=self._id))

    def _make_room(self, client: Client, message: m.Hello) -> None:
        """Drop the connections that conflict with a new worker: those with its rank, or with
        another world size. Raises Fenced if such a worker is another process that is still alive.
        """
        if not 0 <= message.rank < message.world_size:
            raise ValueError(
                f"rank {message.rank} of {message.world_size} ranks: must be at least 0 and less "
                f"than {message.world_size}"
            )
        for other in self._server:
            if other.hello is None or other.rank < 0:
                continue
            if other.rank != message.rank and other.hello.world_size == message.world_size:
                continue
            if other.pid != client.pid and is_alive(other.pid):
                holder = (
                    f"process {other.pid} on {hostname()} lives, rank {other.rank} of "
                    f"{other.hello.world_size}"
                )
                raise Fenced(
                    f"{self._directory} is in use: {holder}; end it first, or choose another folder"
                )
            self._server.drop(other)

    # Answers

    def _need_slots(self, client: Client, message: m.NeedSlots) -> None:
        only_workers(client)
        slots = self._table.give(client.rank, message)
        self._slots_changed()
        say(
            f"rank {client.rank} has {len(slots)} slots; all slots take {self._table.total_bytes} "
            "bytes of memory"
        )
        client.send(
            m.Slots(sizes=tuple(slot.size_bytes for slot in slots)), [slot.fd for slot in slots]
        )

    def _old_slots(self, client: Client, message: m.OldSlots) -> None:
        if message.of_rank is None:
            only_workers(client)
            slots = self._table.find(message.slots)
        else:
            slots = self._table.slots_of(message.of_rank)
        client.send(
            m.Slots(sizes=tuple(slot.size_bytes for slot in slots)), [slot.fd for slot in slots]
        )

    def _find_slots(self, client: Client, message: m.FindSlots) -> None:
        self._require_member(client)
        self._memory.update(self._table)
        for cut in self._table.partial_cuts():
            if (cut.generation, cut.step, cut.milestone, cut.early) == (
                message.generation,
                message.step,
                message.milestone,
                message.early,
            ):
                message = structs.replace(
                    message, slots=cut.slots, parts=self._memory.parts(SnapshotId.of(cut))
                )
        client.send(structs.replace(message, secret_file=self._memory.secret_file))

    def _fetch(self, client: Client, message: m.Fetch) -> None:
        only_workers(client)
        _, secret = self._memory.peer_access or ("", b"")
        self.fetches.start(client, message, secret)

    def _leaving(self, client: Client, message: m.Leaving) -> None:
        if client.rank >= 0:
            self._worker_left(client.rank, message.text)

    def _dismiss(self, client: Client, message: m.Dismiss) -> None:
        """Serve a launcher whose node has other ranks or none. With `is_final`, it is exiting."""
        if message.is_final:
            self._await_exit(client, message)
            return
        # A launcher in another container of this host may have the same pid there.
        is_own = client.pid > 0 and message.keeper_pid in self._server.keepers
        if not is_own or self._server.ranks:
            raise Refused("this agent serves another launcher")
        # The launcher's node has no ranks, so no worker will ask for the snapshots.
        if client.role == "launcher":
            self._server.forget_keeper(message.keeper_pid)
        self._retire()
        client.send(message)

    def _await_exit(self, client: Client, message: m.Dismiss) -> None:
        self._server.forget_keeper(message.keeper_pid)
        if self._server.keepers:
            raise Refused("this agent serves another launcher")
        self._is_awaited = True
        client.send(message)

    def _retrying(self, client: Client, message: m.Retrying) -> None:
        self._folder.is_after_outage = message.is_after_outage
        self._folder.space.is_over_quota = message.is_over_quota
        self._folder.space.has_quota |= message.is_over_quota
        if message.lacks_memory and not self._server.ranks:
            say("the job has run out of memory, so the slots are given back")
            self.fetches.drop()
            self._table.take_back()
            self._vacate()

    def _posted(self, client: Client, message: m.Posted) -> None:
        self._board = message

    def _status_facts(self) -> dict[str, Any]:
        """Return the fields of a status reply that each node knows for itself."""
        return {
            "pid": os.getpid(),
            "hang": self._watchdog.facts,
            "rank_times": self._watchdog.rank_times(),
            "between_steps": self._watchdog.between_steps(),
            "copies_from": self._memory.copies_from,
        }

    def _retire(self) -> None:
        """Make way for the agent that serves this node under its new ranks."""
        self._end()

    def _require_member(self, client: Client) -> None:
        """Raise UnbrokenError unless the client may speak for this node."""
        only_workers(client)


def only_workers(client: Client) -> None:
    """Raise UnbrokenError unless the client is a worker."""
    if client.rank < 0:
        raise UnbrokenError("only workers may ask this")


def say(text: str) -> None:
    """Write one line to the agent's log."""
    print(f"{SystemClock().utc()} {text}", flush=True)
