"""The launcher's view of a run: its folder, and its progress as reported by the node agent.

All queries are best effort with short timeouts. A job without an agent is still restarted, but the
rules that need its progress do not apply.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import Struct

from unbroken.agent.client import AGENT_ERRORS, AgentClient
from unbroken.cluster.launcher.signals import SignalInbox
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.core.host.os import pidfd, wait_any
from unbroken.core.journal.events import EventType, Open
from unbroken.core.journal.records import parse
from unbroken.core.limits import COPY_TIMEOUT_S, PERSIST_TIMEOUT_S, REPLY_TIMEOUT_S, RESCUE_S
from unbroken.core.ports import SystemClock
from unbroken.core.protocol import unprotected
from unbroken.core.protocol.messages import (
    Dismiss,
    Fallback,
    Hello,
    Note,
    Posted,
    Retrying,
    Status,
    StatusReply,
)
from unbroken.core.protocol.rescue_messages import Rescue
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.diagnosis.hangs import Late
from unbroken.store.logs.lease import read_lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

ANSWER_TIMEOUT_S = 1.0
"""Short, because waiting delays a restart. Without a reply, only the restart budget applies."""

QUIET_EXIT_S = 5.0
"""The user is told of an agent that takes longer than this to exit."""

MAX_NOTES = 8

T = TypeVar("T")


class Progress(Struct, frozen=True, kw_only=True):
    """How far the run has got, according to the agent. Unknown values are None.

    Attributes:
        base, applied, committed: The step at which the generation began, the last step that has
            updated the weights, and the step of the newest checkpoint.
        run: The folder and lineage of the most recently opened run.
        hang: The watchdog's report if it terminated this generation's workers, else "".
        hanging: The rank that the watchdog blames.
        late: The diagnosis of that hang, or else of a stall that has just ended.
        unprotected: Why the run's snapshots are being rejected, if they are.
        is_busy: The agent writes or fetches a checkpoint, for which idle workers may be waiting.
        between_steps: This node's ranks that are in no step, or were in none when they ended.
    """

    run: str = ""
    generation: int | None = None
    base: int | None = None
    applied: int | None = None
    committed: int | None = None
    hang: str = ""
    hanging: int = -1
    late: Late | None = None
    unprotected: Unprotected | None = None
    is_busy: bool = False
    between_steps: tuple[int, ...] = ()


class ProgressMonitor:
    """The launcher's connection to the node's agent. It connects, and reconnects, on demand.

    A script may open several runs, one after the other. The connection follows the newest run, so
    that the agent of the previous one may exit.
    """

    def __init__(self, links: WorkerLinks) -> None:
        self._links = links
        self._client: AgentClient | None = None
        self._run: tuple[str, str, int] | None = None

    @property
    def directory(self) -> str | None:
        """The run folder that the workers opened last."""
        run = self._links.run
        return run[0] if run is not None else None

    @property
    def has_own_run(self) -> bool:
        """True once this launcher's own workers have opened a run, and not those of a launcher
        inside its command.
        """
        return bool(self._links.state.runs.opened)

    def look(self) -> None:
        """Connect if the workers have opened a run, and discard pending notifications."""
        self._with_agent(AgentClient.poll)

    def progress(self) -> Progress:
        """Query the run's progress."""
        if self._links.is_run_remote:
            return self._published()
        reply = self._with_agent(
            lambda agent: agent.ask(Status(), StatusReply, ANSWER_TIMEOUT_S)[0]
        )
        if reply is None or self._run is None:
            return Progress()
        return _progress("@".join(self._run[:2]), reply.facts)

    def _published(self) -> Progress:
        """Read what the coordinator shows to other hosts, which is a few seconds old."""
        with contextlib.suppress(*AGENT_ERRORS):
            if (run := self._links.run) and (lease := read_lease(*run[:2])):
                return _progress("@".join(run[:2]), lease.status)
        return Progress()

    def has_trained(self) -> bool:
        """Return True if the newest run has advanced since it was opened, or if its progress is
        unknown.
        """
        progress = self.progress()
        return self.directory is not None and (
            progress.base is None or progress.applied != progress.base
        )

    def committed(self) -> int | None:
        """Return the newest committed step, from the agent or else from the folder, or None."""
        committed, told = self.progress().committed, self._links.run
        if committed is not None or told is None:
            return committed
        directory, lineage, _ = told
        try:
            commits = Repository.open(tier_at(directory), lineage).visible()
            return max((commit.step for commit in commits), default=None)
        except AGENT_ERRORS:
            return None

    def rescue(self, gone: tuple[int, ...] = ()) -> None:
        """Have the agent save the last finished step from the workers that are alive, and wait for
        that. Call before ending them.
        """

        def ask(agent: AgentClient) -> None:
            # An agent that does not answer must not delay the restart.
            agent.ask(Status(), StatusReply, ANSWER_TIMEOUT_S)
            agent.ask(Rescue(gone=gone), Rescue, RESCUE_S + ANSWER_TIMEOUT_S)

        self._with_agent(ask)

    def note(self, kind: EventType[Open], at: dict[str, float], facts: dict[str, Any]) -> None:
        """Leave an event with the agent, which journals it with the next generation."""
        if self._links.is_run_remote:  # where this host's clock means nothing
            self.note_for_next_agent(kind, {}, facts)
        self._with_agent(lambda agent: agent.send(Note(name=kind.name, at=at, facts=facts)))

    def send(self, message: Fallback | Note | Posted | Retrying) -> None:
        """Send a message that has no answer."""
        self._with_agent(lambda agent: agent.send(message))

    def note_for_next_agent(
        self, kind: EventType[Open], at: dict[str, float], facts: dict[str, Any]
    ) -> None:
        """Leave an event with rank 0, whose agent does not exist yet.

        A script that opens no run never fetches it.
        """
        notes = self._links.launch.notes
        if len(notes) < MAX_NOTES:
            notes.append(Note(name=kind.name, at=at, facts=facts))

    def release(self, *, wait: bool = False) -> None:
        """Let the agent exit and free its memory, because this node has no ranks any more.

        It first makes its snapshots durable.

        Args:
            wait: Return when it has exited. A coordinator holds the run's lease until then.
        """

        def dismiss(agent: AgentClient) -> None:
            agent.ask(Dismiss(keeper_pid=os.getpid()), Dismiss, ANSWER_TIMEOUT_S)
            self.close()
            with open(pidfd(agent.agent_pid), "rb", 0) as process:
                wait_any([process.fileno()], REPLY_TIMEOUT_S if wait else 0)

        self._with_agent(dismiss)

    def await_agents(
        self, inbox: SignalInbox, timeout_s: float | None, say: Callable[[str], None]
    ) -> None:
        """Wait until the agents have written what they hold and freed their runs, or for Ctrl-C.

        Call before the launcher exits, because a container or a Slurm step ends with it.
        """
        opened = self._links.state.runs.opened
        runs = {(run.directory, run.lineage, run.first_rank) for run in opened}
        with contextlib.ExitStack() as stack:
            running = set()
            self._links.launch.has_ended = True
            for relay in self._links.relays:  # it waits for the agents of other hosts
                with contextlib.suppress(ProcessLookupError):
                    running.add(fd := pidfd(relay))
                    stack.callback(os.close, fd)
            for run in runs:
                with contextlib.suppress(*AGENT_ERRORS), contextlib.closing(_open(run)) as agent:
                    agent.ask(Dismiss(keeper_pid=os.getpid(), is_final=True), Dismiss, QUIET_EXIT_S)
                    running.add(fd := pidfd(agent.agent_pid))
                    stack.callback(os.close, fd)
            now = SystemClock().monotonic
            tell_at_s = now() + QUIET_EXIT_S
            end_s = now() + (PERSIST_TIMEOUT_S + COPY_TIMEOUT_S if timeout_s is None else timeout_s)
            while running and now() < end_s and signal.SIGINT not in inbox.take():
                if now() >= tell_at_s:
                    say("waiting until the last checkpoint is written (Ctrl-C: in the background)")
                    tell_at_s = end_s
                running -= set(wait_any([*running, inbox.fd], min(tell_at_s, end_s) - now()))

    def close(self) -> None:
        """Disconnect. A later call reconnects."""
        client = self._client
        self._client = None
        if client is not None:
            client.close()

    def _with_agent(self, act: Callable[[AgentClient], T]) -> T | None:
        """Call `act` with the agent of the run that was opened last.

        Returns None if there is none, or if it fails.
        """
        run = self._links.run
        if run != self._run or (self._client is not None and self._client.lost):
            self.close()
        self._run = run
        if run is None or self._links.is_run_remote:
            return None
        try:
            if self._client is None:
                self._client = _open(run)
            return act(self._client)
        except AGENT_ERRORS:
            self.close()
            return None


def _open(run: tuple[str, str, int]) -> AgentClient:
    directory, lineage, first_rank = run
    return AgentClient.open(
        directory,
        Hello(role="launcher", pid=os.getpid()),
        SystemClock(),
        start=False,
        lineage=lineage,
        first_rank=first_rank,
        timeout_s=ANSWER_TIMEOUT_S,
    )


def _progress(run: str, facts: dict[str, Any]) -> Progress:
    def number(name: str) -> int | None:
        value = facts.get(name)
        return value if isinstance(value, int) and not isinstance(value, bool) else None

    hang = facts.get("hang")
    hang = (
        hang if isinstance(hang, dict) and hang.get("generation") == facts.get("generation") else {}
    )
    return Progress(
        run=run,
        generation=number("generation"),
        base=number("base"),
        applied=number("last_applied"),
        committed=number("last_committed"),
        is_busy=bool(facts.get("is_busy")),
        between_steps=parse(facts.get("between_steps"), tuple[int, ...]) or (),
        hang=str(hang.get("text", "")),
        hanging=hang["rank"] if isinstance(hang.get("rank"), int) else -1,
        late=parse(hang.get("late") or facts.get("late") or facts.get("was_late"), Late),
        unprotected=parse(facts.get(unprotected.STATUS_KEY), Unprotected),
    )
