"""The client side of a connection to a node agent, for workers, launchers and observers.

A request gets one reply. The agent also sends notifications at any time, such as `Committed` for a
checkpoint. Only a worker's client records those. Every client logs the notes that say whether
copying to `copy_to` is failing.
"""

from __future__ import annotations

import contextlib
import copy
import os
import warnings
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from unbroken.agent.channel import Channel, connect
from unbroken.core import errors
from unbroken.core.errors import CheckpointWarning, SaveWarning, StepLost
from unbroken.core.interpreter.optional_part import TURNED_OFF, warn_of
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import CONNECT_TIMEOUT_S, PING_S, REPLY_TIMEOUT_S, WAIT_NEWS_S
from unbroken.core.log import logger
from unbroken.core.ports import Clock, SystemClock
from unbroken.core.protocol.copy_failure import NEWS_KEY
from unbroken.core.protocol.messages import (
    WRITE_AGAIN,
    Bye,
    Committed,
    DamageFound,
    Error,
    Failed,
    Hello,
    Leaving,
    Message,
    Note,
    Refuse,
    Shortage,
    Status,
    StatusReply,
    Verdict,
    Welcome,
)
from unbroken.core.readable.amounts import abbreviate

MAX_STEPS_NAMED = 64
"""Limit on the failed checkpoints listed in a warning. The rest are counted."""

M = TypeVar("M")


VERDICT_POLL_S = 0.01
ENDING_S = 0.05
"""The pause before replacing an agent that has hung up. Its process ends within milliseconds."""

STATUS_TIMEOUT_S = 5.0
AGENT_ERRORS = (OSError, ValueError, errors.UnbrokenError)
"""What a request raises if the agent is gone, silent or refuses."""


class AgentLost(errors.UnbrokenError):
    """The node agent has gone; training can go on, but nothing is saved until it is back."""


def as_exception(error: Error) -> Exception:
    """Convert the agent's `Error` message to an exception of the class that it names."""
    kind = getattr(errors, error.kind, None)
    if kind is errors.Damaged:
        path, _, reason = error.text.partition(": ")
        return errors.Damaged(path, reason)
    if isinstance(kind, type) and issubclass(kind, errors.UnbrokenError):
        refusal = kind(error.text)
        refusal.exit_code = max(refusal.exit_code, error.code)
        return refusal
    if error.kind in ("ValueError", "TypeError"):
        return ValueError(error.text)
    failed = errors.UnbrokenError(f"{error.kind}: {error.text}")
    failed.exit_code = error.code
    return failed


class Patience:
    """Supervises a wait for the agent: logs a long wait once and pings the agent.

    Call `look` periodically.
    """

    def __init__(self, link: AgentClient, clock: Clock, until: str, timeout_s: float) -> None:
        self._link = link
        self._clock = clock
        self._until = until
        self._timeout_s = timeout_s
        self._begin_s = self._asked_s = clock.monotonic()
        self._is_told = False

    def look(self) -> None:
        """Log the wait and ping the agent, if either is due."""
        now_s = self._clock.monotonic()
        if now_s - self._begin_s >= WAIT_NEWS_S and not self._is_told:
            self._is_told = True
            if self._link.is_aloud:
                silent_s = (
                    f" ({REPLY_TIMEOUT_S:.0f} s if the node agent does not answer)"
                    if self._timeout_s > REPLY_TIMEOUT_S
                    else ""
                )
                logger.info(f"waiting {self._until}, for at most {self._timeout_s:.0f} s{silent_s}")
        if now_s - self._asked_s >= PING_S:
            self.ask()

    def ask(self) -> dict[str, Any]:
        """Return the agent's status, or {} if it is gone or silent.

        After REPLY_TIMEOUT_S of silence it counts as gone.
        """
        end_s = self._clock.monotonic() + min(self._timeout_s, REPLY_TIMEOUT_S)
        try:
            if self._link.lost is None:
                self._link.send(Status(awaits=True))
            while self._link.lost is None:
                left_s = end_s - self._clock.monotonic()
                try:
                    facts = self._link.expect(StatusReply, max(0.0, min(left_s, 1.0)))[0].facts
                    self._asked_s = self._clock.monotonic()
                    return facts
                except TimeoutError:
                    if left_s <= 1.0:
                        break
                self._asked_s = self._clock.monotonic()
                self.look()
        except AgentLost:
            return {}
        except (errors.UnbrokenError, ValueError) as error:
            # An earlier snapshot or journal record was rejected.
            self._link.refused(error)
            return {}
        if self._link.lost is None and self._timeout_s >= REPLY_TIMEOUT_S:
            self._link.give_up()
        return {}


class AgentClient:
    """A connection to the node's agent, which also records the outcomes of the checkpoints.

    The training thread owns it. Other threads may only call `send`.

    Attributes:
        committed: The newest checkpoint that the agent has reported as durable.
        failures: The checkpoints that could not be saved.
        superseded: The checkpoints that a newer one replaced before they were written.
        poison: The error about the earliest snapshot with NaN or infinities, that of
            `poisoned_step`.
        fenced: The error that says that another writer has taken the run over, or "".
        lost: Why the agent is unavailable, or None.
        is_silent: The agent is connected but does not answer.
        is_aloud: This rank logs long waits.
        compares_replicas: The ranks compare their snapshots themselves, and roll back if they
            differ.
    """

    def __init__(self, channel: Channel, clock: Clock) -> None:
        self._channel = channel
        self._clock = clock
        self.committed: Committed | None = None
        self.failures: list[Failed] = []
        self.superseded: list[Failed] = []
        self._retaken_step = -1
        self.poison = ""
        self.poisoned_step = 0
        # The newest committed step: of milestones under True, and of all checkpoints under False.
        self._newest: dict[bool, int] = {}
        self._refusal = ""
        self.lost: str | None = None
        self.is_silent = False
        self.is_aloud = False
        self.compares_replicas = False
        self.agent_id = ""
        self.agent_pid = 0
        self.before_close: Callable[[], object] = lambda: None
        self.fenced = ""
        self._wants_snapshot = False
        self.wants_milestone = False
        """A person has asked for one. The rank clears this when it takes a milestone."""
        self._is_worker = True
        self._is_handed_off = False

    @classmethod
    def open(
        cls,
        directory: str,
        hello: Hello,
        clock: Clock,
        *,
        start: bool,
        lineage: str = MAIN_LINEAGE,
        first_rank: int = 0,
        timeout_s: float = REPLY_TIMEOUT_S,
    ) -> AgentClient:
        """Connect to the agent of this folder and lineage, starting it if `start` is set.

        Raises the agent's error if it refuses.

        With `start`, an agent that exits before replying is replaced.
        """
        deadline_s = clock.monotonic() + CONNECT_TIMEOUT_S
        while True:
            link = cls(connect(directory, start, lineage, first_rank, timeout_s), clock)
            link._is_worker = hello.role == "worker"
            try:
                welcome = link.ask(hello, Welcome, timeout_s)[0]
                link.agent_id, link.agent_pid, link.is_aloud = (
                    welcome.agent_id,
                    welcome.pid,
                    hello.rank == 0,
                )
                return link
            except Exception as error:
                link.close()
                if not isinstance(error, AgentLost) or not start or clock.monotonic() >= deadline_s:
                    raise
            clock.sleep(ENDING_S)

    @classmethod
    def observe(
        cls,
        directory: str,
        lineage: str,
        first_rank: int,
        clock: Clock,
        timeout_s: float = REPLY_TIMEOUT_S,
    ) -> AgentClient:
        """Connect to a running agent as an observer, which does not keep it alive."""
        return cls.open(
            directory,
            Hello(role="observer", pid=os.getpid()),
            clock,
            start=False,
            lineage=lineage,
            first_rank=first_rank,
            timeout_s=timeout_s,
        )

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Send without awaiting a reply.

        Raises AgentLost if the agent is gone or has not read for REPLY_TIMEOUT_S.
        """
        try:
            self._channel.send(message, fds)
        except (ConnectionError, TimeoutError) as error:
            self.lost = f"the node agent has gone: {error}"
            raise AgentLost(self.lost) from error

    def send_note(self, name: str, facts: dict[str, Any]) -> None:
        """Report an event to the agent. If the agent is gone, only `lost` is set."""
        with contextlib.suppress(AgentLost):
            self.send(Note(name=name, at={}, facts=facts))

    def ask(
        self,
        message: Message,
        answer: type[M] | tuple[type[M], ...],
        timeout_s: float = REPLY_TIMEOUT_S,
    ) -> tuple[M, list[int]]:
        """Send a request, and return the reply with its descriptors.

        Notifications that arrive first are recorded.
        """
        self.send(message)
        return self.expect(answer, timeout_s)

    def expect(
        self, answer: type[M] | tuple[type[M], ...], timeout_s: float = REPLY_TIMEOUT_S
    ) -> tuple[M, list[int]]:
        """Wait for a message of this type, or of one of these.

        Raises what an `Error` names, AgentLost, TimeoutError.
        """
        end = self._clock.monotonic() + timeout_s
        while True:
            message, fds = self._receive(max(0.0, end - self._clock.monotonic()))
            if isinstance(message, answer):
                return message, fds
            if isinstance(message, Error):
                raise as_exception(message)
            self._on_notification(message)

    def retry(self, refuse: Refuse, why: Exception, is_moot: Callable[[], bool] = bool) -> Verdict:
        """Vote to retry a failed step in place, and return the verdict if it allows that.

        Raises StepLost if the retry is denied, if no verdict arrives, or once `is_moot()` returns
        True. The default, `bool`, always returns False.
        """
        verdict, end_s = None, self._clock.monotonic() + REPLY_TIMEOUT_S
        try:
            self.send(refuse)
            while verdict is None:
                if is_moot() or self._clock.monotonic() > end_s:
                    raise TimeoutError("no answer")
                with contextlib.suppress(TimeoutError):
                    verdict, _ = self.expect(Verdict, VERDICT_POLL_S)
        except (AgentLost, TimeoutError) as lost:
            raise StepLost(
                f"step {refuse.step} was refused ({why}) and the agent gave no verdict ({lost})"
            ) from why
        if not verdict.retry:
            raise StepLost(
                f"step {refuse.step} cannot be tried again in place: {verdict.reason} ({why})"
            ) from why
        return verdict

    def leave(self, error: BaseException) -> None:
        """Report why this rank is exiting. Best effort."""
        with contextlib.suppress(OSError, errors.UnbrokenError):
            self.send(Leaving(text=errors.describe(error)))

    def take_snapshot_request(self) -> bool:
        """Return True once after the health monitor or a person has asked for a checkpoint."""
        wanted = self._wants_snapshot
        self._wants_snapshot = False
        return wanted

    def forget_poison(self) -> None:
        """Clear the reports of non-finite snapshots after a rollback."""
        self.poison = ""
        self.poisoned_step = 0
        self.failures = [failure for failure in self.failures if not failure.poisoned]

    def poll(self) -> None:
        """Take in what has arrived, without waiting. A failed save becomes one warning."""
        while self.lost is None:
            try:
                message, _ = self._receive(0.0)
            except (TimeoutError, AgentLost):
                return
            self._on_notification(message)

    def wait_for_step(self, step: int, timeout_s: float, *, milestone: bool = False) -> None:
        """Wait until the checkpoint of `step` is committed, as a milestone if requested.

        Otherwise raise SaveFailed with the cause.

        A long wait is logged. The wait ends if the agent is silent for REPLY_TIMEOUT_S.
        """
        end = self._clock.monotonic() + timeout_s
        patience = Patience(
            self, self._clock, f"until the checkpoint of step {step} is durable", timeout_s
        )
        self.poll()
        # A commit from before this connection produces no notification.
        committed = patience.ask().get("last_milestone" if milestone else "last_committed")
        if self.lost is None and isinstance(committed, int) and committed >= step:
            self._newest[milestone] = max(committed, self._newest.get(milestone, -1))
            return
        while True:
            self.poll()
            if self.has_committed(step, milestone):
                return
            for failure in self.failures:
                if (failure.step, failure.milestone) == (step, milestone):
                    raise errors.SaveFailed(
                        f"the checkpoint of step {step} was not saved: {failure.text}"
                    )
            if any(
                (overtaken.step, overtaken.milestone) == (step, milestone)
                for overtaken in self.superseded
            ):
                raise errors.SaveFailed(
                    f"the checkpoint of step {step} was overtaken by a newer one before it was "
                    "durable"
                )
            if self.is_silent:
                raise errors.SaveFailed(
                    f"the checkpoint of step {step} is not known to be durable: {self.lost}"
                )
            refused = self.lost or self._refusal
            if refused:
                raise errors.SaveFailed(f"the checkpoint of step {step} was not saved: {refused}")
            left = end - self._clock.monotonic()
            if left <= 0:
                raise errors.SaveFailed(
                    f"the checkpoint of step {step} was not durable after {timeout_s:.0f} s"
                )
            try:
                message, _ = self._receive(min(left, 1.0))
            except (TimeoutError, AgentLost):
                patience.look()
                continue
            self._on_notification(message)

    def write_again(self, step: int, timeout_s: float, *, milestone: bool) -> None:
        """Like `wait_for_step`, but have the agent retry a write that the storage has failed."""
        last = (step, milestone)
        if self.lost is None and self.has_met_outage(*last):
            self.failures = [one for one in self.failures if (one.step, one.milestone) != last]
            self.send_note(WRITE_AGAIN, {})
        self.wait_for_step(step, timeout_s, milestone=milestone)

    def has_met_outage(self, step: int, milestone: bool) -> bool:
        """Return True if this snapshot's write has failed for a reason that may pass."""
        last = (step, milestone)
        return any((one.step, one.milestone) == last and one.is_outage for one in self.failures)

    def retake(self, step: int) -> None:
        """Do not report a failure of this step's snapshot, because a new snapshot replaces it."""
        self._retaken_step = step
        self.failures = [failure for failure in self.failures if not self._is_retaken(failure)]

    def _is_retaken(self, failure: Failed) -> bool:
        return failure.step == self._retaken_step and not (
            failure.milestone or failure.poisoned or failure.fenced
        )

    def refused(self, error: Exception) -> None:
        """Record that the agent has rejected a message of this rank, for `wait_for_step`."""
        self._refusal = errors.describe(error)

    def give_up(self) -> None:
        """Mark the agent as unresponsive, and stop waiting for it."""
        self.is_silent = True
        self.lost = (
            f"the node agent does not answer, although it was given {REPLY_TIMEOUT_S:.0f} s (is "
            "its process stopped?)"
        )

    def has_committed(self, step: int, milestone: bool) -> bool:
        """Return True if this step or a later one was reported durable."""
        return self._newest.get(milestone, -1) >= step

    def knows_outcome(self, step: int, milestone: bool) -> bool:
        """Return True if this snapshot was committed, has failed or was superseded."""
        failed = ((one.step, one.milestone) for one in (*self.failures, *self.superseded))
        return (
            self.has_committed(step, milestone)
            or (step, milestone) in failed
            or (step == self._retaken_step and not milestone)
        )

    def settle(self, last: tuple[int, bool] | None, timeout_s: float, *, aloud: bool) -> None:
        """Wait at the end of a run for its `last` snapshot, given as (step, milestone), and report
        the checkpoints that were not saved.

        It only warns. The caller decides whether the job can do without the checkpoint.
        """
        try:
            if last is not None and not self.has_committed(*last):
                self.wait_for_step(last[0], timeout_s, milestone=last[1])
        except errors.SaveFailed as error:
            warnings.warn(f"{error}; older checkpoints are untouched", SaveWarning, stacklevel=4)
        if self.superseded and aloud:
            logger.info(
                f"{len(self.superseded)} of the snapshots were never on disk, because a newer one "
                "came before they were written: raise UNBROKEN_LOSE_AT_MOST to take fewer"
            )
        if self.failures and aloud:
            # A step can appear twice, because a failed write may have been tried again.
            failed = list(dict.fromkeys(failure.step for failure in self.failures))
            steps = abbreviate(failed, MAX_STEPS_NAMED)
            logger.warning(
                f"checkpoints that were not saved: steps {steps} (first: {self.failures[0].text})"
            )

    def hand_off(self) -> AgentClient:
        """Return a client that takes over the connection. This one then counts as closed."""
        successor = copy.copy(self)
        self._is_handed_off = True
        self.lost = "the connection to the node agent is closed"
        return successor

    def close(self) -> None:
        """Disconnect. Safe if the agent is gone."""
        if self._is_handed_off:
            return
        self.before_close()
        with contextlib.suppress(OSError):  # the agent may be gone
            self._channel.send(Bye(), ())
        self._channel.close()
        self.lost = self.lost or "the connection to the node agent is closed"

    def _receive(self, timeout_s: float) -> tuple[Message, list[int]]:
        try:
            message, fds = self._channel.receive(timeout_s)
        except ConnectionError as error:
            self.lost = f"the node agent has gone: {error}"
            raise AgentLost(self.lost) from error
        return message, list(fds)

    def _on_notification(self, message: Message) -> None:
        """Record or log a notification: a message that answers no request of this client."""
        if isinstance(message, Note) and message.name == NEWS_KEY:
            tell = logger.info if message.facts.get("is_over") else logger.warning
            tell(message.facts.get("text"))
        if not self._is_worker:
            return
        if isinstance(message, Committed):
            self.committed = message
            self._newest[False] = message.step
            if message.milestone:
                self._newest[True] = message.step
        elif isinstance(message, Failed) and message.superseded:
            self.superseded.append(message)
        elif isinstance(message, Failed) and message.is_retried:
            if self.is_aloud:
                logger.warning(
                    f"the checkpoint of step {message.step} stays in memory until it can be "
                    f"written: {message.text}"
                )
        elif isinstance(message, Failed):
            if self._is_retaken(message):
                return
            self.failures.append(message)
            if message.fenced:  # the session raises it
                self.fenced = message.text.removeprefix("Fenced: ")
                return
            if message.poisoned:  # the rollback reports it
                if not self.poison or message.step < self.poisoned_step:
                    self.poison = message.text
                    self.poisoned_step = message.step
                return
            if (
                message.diverged
                and self.compares_replicas
                and sum(one.diverged for one in self.failures) == 1
            ):
                return  # the rollback reports it. A second one shows that no rollback has followed
            warnings.warn(
                f"checkpoint of step {message.step} not saved, training continues: {message.text}",
                SaveWarning,
                stacklevel=4,
            )
        elif isinstance(message, Note) and message.name == TURNED_OFF:
            warn_of(str(message.facts["reason"]))
        elif isinstance(message, Note):
            self._wants_snapshot |= bool(message.facts.get("snapshot"))
            self.wants_milestone |= bool(message.facts.get("keep"))
        elif isinstance(message, Shortage):
            logger.warning(message.text)
        elif isinstance(message, DamageFound):
            text = (
                "a stored checkpoint is damaged, training continues, and the next start skips it: "
                f"{message.text}"
            )
            warnings.warn(text, CheckpointWarning, stacklevel=4)
        elif isinstance(message, Error):  # unsolicited: a snapshot or journal record was rejected
            self._refusal = f"{message.kind}: {message.text}"
            warnings.warn(
                f"the node agent refused what this rank sent, training continues: {self._refusal}",
                SaveWarning,
                stacklevel=4,
            )


def ask_agent(
    run: tuple[str, str, int] | None, notes: Sequence[Note] = (), *, takes_news: bool = False
) -> StatusReply | None:
    """Connect to an agent as an observer, deliver `notes`, and ask for its status. `run` is the
    agent's (folder, lineage, first rank).

    Returns None if no agent answers.
    """
    if run is None:
        return None
    with contextlib.suppress(*AGENT_ERRORS):
        client = AgentClient.observe(*run, SystemClock(), STATUS_TIMEOUT_S)
        with contextlib.closing(client):
            for note in notes:
                client.send(note)
            return client.ask(Status(takes_news=takes_news), StatusReply, STATUS_TIMEOUT_S)[0]
    return None
