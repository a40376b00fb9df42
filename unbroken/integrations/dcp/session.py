"""The connection to the node agents behind `dcp.memory.save` and `dcp.memory.load`.

It attaches, plans and opens generations through `Nodes`, as `Session.recover` does.

A load only plans and reads. The generation is opened by the next save, so that loading an old step
changes nothing in the folder.

To *stage* a step is to copy it into a slot, from which the agent writes it. A script may also save
to the same folder with `StorageWriter`, the *plain* writer. Only one of the two holds the folder's
lease at a time, so each has the other release it first.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import warnings
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import torch
from msgspec.structs import replace

from unbroken.agent.client import AgentClient, AgentLost
from unbroken.checkpoint.dcp_folder import out_of_order, shared
from unbroken.checkpoint.dcp_state import DcpState
from unbroken.checkpoint.scratch import redirected
from unbroken.checkpoint.writer import require_kind
from unbroken.core.errors import (
    CheckpointWarning,
    Damaged,
    Fenced,
    NoCheckpoint,
    SaveFailed,
    Unreadable,
)
from unbroken.core.journal.events import STAGED
from unbroken.core.journal.records import CommitEntry, Keep
from unbroken.core.limits import COLLECTIVE_TIMEOUT_S, MAX_DESCRIPTION_CHARS, PERSIST_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.options.settings import in_force
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import (
    Bad,
    Begin,
    Journal,
    Opened,
    Plan,
    Release,
    Rules,
    Status,
    StatusReply,
)
from unbroken.integrations.dcp.location import Url
from unbroken.integrations.dcp.snapshot import DcpSnapshot
from unbroken.state.tree import Item
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.paths import check_lineage
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.rounds import launch_round
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.collectives.transport import job_timeout_s
from unbroken.training.config import RUN, peer_bytes_per_s
from unbroken.training.launches.attempts import tell_launcher
from unbroken.training.recovery.memory import open_snapshot
from unbroken.training.recovery.nodes import Nodes
from unbroken.training.recovery.sources import InMemory, open_reader
from unbroken.training.snapshots.slot_pool import SlotPool
from unbroken.training.snapshots.snapshotter import Snapshotter

T = TypeVar("T")

_sessions: dict[tuple[int, str, str], DcpSession] = {}


def session_of(folder: Url, lineage: str) -> DcpSession:
    """Return this process's session for a folder, connecting on first use. Call on all ranks."""
    if is_object(folder):
        raise ValueError(
            "memory snapshots need a folder, not a URL. Use a folder that all nodes see, or save "
            "with dcp.StorageWriter"
        )
    folder, lineage = redirected(folder, check_lineage(lineage))
    key = os.getpid(), os.path.realpath(folder), lineage
    if key not in _sessions:
        _sessions[key] = DcpSession(os.path.abspath(folder), lineage)
    return _sessions[key]


class DcpSession:
    """One rank's part in saving to a folder through the agents.

    All ranks call the public methods together.
    """

    def __init__(self, directory: str, lineage: str) -> None:
        self._tier = DiskTier(directory)
        self._lineage = lineage
        self._directory = directory
        self._clock = SystemClock()
        self._plain = shared(self._directory, lineage)
        """The folder's state for this process's `StorageWriter`, which takes turns with the agent.
        """
        peer_mb_per_s = in_force(RUN)["peer_mb_per_s"].value
        self._rules = Rules(allow_nonfinite=True, peer_bytes_per_s=peer_bytes_per_s(peer_mb_per_s))
        self._generation = -1
        self._snapshots: Snapshotter | None = None  # set while a generation is open
        self._step: int | None = None  # the step that was last loaded or saved
        # (step, milestone) of the last snapshot sent on this link.
        self._unconfirmed: tuple[int, bool] | None = None
        timeout_s = PERSIST_TIMEOUT_S + max(COLLECTIVE_TIMEOUT_S, job_timeout_s())
        self._exchange = Exchange(torch.device("cpu"), timeout_s)
        self._exchange.connect(f"dcp/{launch_round(timeout_s)}")
        on_rank_0(self._exchange, self._check_folder)
        self._nodes = Nodes(self._exchange, self._directory, lineage, self._clock)
        self._nodes.discover()
        self._link: AgentClient = self._nodes.connect()
        tell_launcher(self._directory, lineage, self._nodes.first_rank)
        atexit.register(self._at_exit, os.getpid())

    def latest(self) -> int | None:
        """Return the newest step in memory or on disk."""
        if self._is_open():
            return self._step
        plan = self._plan()
        return None if plan.source == "fresh" else plan.step

    def restore(
        self, read: Callable[[DcpSnapshot | DcpState, int], T], step: int | None
    ) -> T | None:
        """Call `read` with the best source and its step, and with the next best as long as it
        raises Damaged on all ranks.
        """
        plan = self._plan(step)
        while plan.source != "fresh":
            if step not in (None, plan.step):
                raise NoCheckpoint(
                    f"{self._directory} has no intact checkpoint of step {step}. The nearest "
                    f"earlier one is {plan.step}"
                )
            with contextlib.ExitStack() as stack:
                try:
                    result = read(self._open_source(plan, stack), plan.step)
                except Damaged as error:
                    plan = self._skip(plan, error)
                    continue
            self._plain.forget()
            self._step = plan.step
            if self._exchange.rank == 0:
                logger.info(f"{self._directory}: loaded step {plan.step} from {plan.source}")
            return result
        return None

    def as_seen_by(self, rank: int, error: Damaged) -> Damaged:
        """Classify a rank's read error.

        Only the writer's node can condemn a checkpoint, because another's view may be stale.
        """
        return error if rank in self._nodes.groups[0] else Unreadable(error.path, error.reason)

    def stage(
        self, items: list[Item], step: int, *, milestone: bool, keep: int, full_every: FullEvery
    ) -> None:
        """Copy this rank's items into a slot, and return when all ranks have.

        An agent that has died is replaced.
        """
        rules = replace(
            self._rules,
            keep=Keep(newest=keep),
            full_steps=full_every.steps,
            full_s=full_every.seconds,
        )
        own = f"{step=}, {milestone=}, {keep=}, {full_every}"
        given = sorted(set(self._exchange.share(own, str)))
        if len(given) > 1:
            raise ValueError(
                f"one rank saves with ({given[0]}) and another with ({given[1]}). Pass the same "
                "on all ranks"
            )
        for is_retry in (False, True):
            if (
                not self._is_open()
                or rules != self._rules
                or self._step is None
                or step <= self._step
            ):
                self._rules = rules
                milestone |= self._open_generation(step)
            try:
                together(self._exchange, partial(self._take, items, step, milestone))
                break
            except SaveFailed:
                has_agents = self._is_open()
                self._close_generation()  # the next one frees the slots of the incomplete snapshot
                if is_retry or has_agents:
                    raise
        self._plain.forget()
        self._step = step
        self._unconfirmed = (step, milestone)

    def wait(self) -> None:
        """Wait until the last snapshot is durable, or raise SaveFailed."""

        def wait() -> None:
            if self._unconfirmed is not None:
                self._link.wait_for_step(
                    self._unconfirmed[0], PERSIST_TIMEOUT_S, milestone=self._unconfirmed[1]
                )
            elif self._step is not None:
                self._settle()
                if self._commit_of(self._step) is None:
                    raise SaveFailed(
                        f"step {self._step} was not written to {self._directory}. Save it again"
                    )

        on_rank_0(self._exchange, wait)
        self._unconfirmed = None

    def _check_folder(self) -> None:
        if Repository.exists(self._tier):
            require_kind(Repository.open(self._tier, self._lineage), "dcp")

    def _is_open(self) -> bool:
        """Return True if all ranks can stage in the current generation.

        Raises Fenced if another job has taken over.
        """
        self._link.poll()
        found = self._exchange.share(
            (self._snapshots is not None and self._link.lost is None, self._link.fenced),
            tuple[bool, str],
        )
        if fenced := max(text for _, text in found):
            raise Fenced(fenced)
        return all(is_open for is_open, _ in found)

    def _plan(self, at_most: int | None = None) -> Plan:
        """Reconnect, take the folder from this process's `StorageWriter`, and ask for the newest
        step.
        """
        # Wait for the last snapshot's write first. A new link would not hear whether it succeeded.
        if any(self._exchange.share(self._unconfirmed is not None, bool)):
            together(self._exchange, self._settle)
        self._close_generation()
        self._link.close()
        self._plain.leave()
        self._link = self._nodes.connect()
        begin = Begin(
            world_size=self._exchange.world_size,
            resume="auto",
            options={"writer": "dcp"},
            at_most=at_most,
            rules=self._rules,
            followers=tuple(self._nodes.followers),
        )
        self._plain.release_agent = self._release if self._exchange.rank == 0 else None
        return self._nodes.plan(self._link, begin)

    def _open_source(self, plan: Plan, stack: contextlib.ExitStack) -> DcpSnapshot | DcpState:
        memory = self._nodes.locate(self._link, plan) if plan.source == "memory" else InMemory()

        def open_source() -> DcpSnapshot | DcpState | Damaged:
            try:
                if plan.source == "disk":
                    if (
                        commit := self._commit_of(plan.step)
                    ) is None or commit.generation != plan.stored_generation:
                        raise Unreadable("log", f"the commit of step {plan.step} is not visible")
                    return DcpState.open(self._tier, commit)
                local = (
                    open_snapshot(self._link, replace(plan, slots=memory.slots))
                    if memory.slots
                    else None
                )
                if local is not None:
                    stack.callback(local.close)
                return DcpSnapshot(
                    stack.enter_context(open_reader(plan, local, memory, None)), plan.step
                )
            except Damaged as error:
                return self.as_seen_by(self._exchange.rank, error)

        found = together(self._exchange, open_source)
        fault = (
            (isinstance(found, Unreadable), found.path, found.reason)
            if isinstance(found, Damaged)
            else None
        )
        for is_unreadable, path, reason in filter(
            None, self._exchange.share(fault, tuple[bool, str, str] | None)
        ):
            raise (Unreadable if is_unreadable else Damaged)(path, reason)
        assert not isinstance(found, Damaged)
        return found

    def _skip(self, plan: Plan, error: Damaged) -> Plan:
        """Report a corrupt source and return the next plan."""
        if self._exchange.rank == 0:
            warnings.warn(
                f"{self._directory}: skipped step {plan.step} ({plan.source}): {error}",
                CheckpointWarning,
                stacklevel=5,
            )
        bad = Bad(
            step=plan.step,
            stored_generation=plan.stored_generation,
            objects=(error.path,),
            reason=str(error)[:MAX_DESCRIPTION_CHARS],
            is_unreadable=isinstance(error, Unreadable),
        )
        return self._nodes.request_plan(self._link, bad)

    def _open_generation(self, step: int) -> bool:
        """Open a generation in which `step` can be saved.

        Returns True if that replaces a milestone.
        """
        # `base` is the step that this process last loaded or saved, through either writer.
        own = self._plain.current
        base = self._exchange.share(
            self._step if own is None or step == self._step else own.step, int | None
        )[0]
        if base is not None and step < base:
            raise out_of_order(step, base)
        replaces_milestone = False
        # The same step is saved a second time. The agent reports outcomes by step, so it must
        # finish and forget the first save.
        if step == base:
            on_rank_0(self._exchange, self._release)
            first = self._commit_of(step) if self._exchange.rank == 0 else None
            replaces_milestone = self._exchange.share(first is not None and first.milestone, bool)[
                0
            ]
        plan = self._plan()
        # The folder has later steps. Only a process that has loaded an earlier one may go back.
        if plan.source != "fresh" and plan.step >= step and plan.step != base:
            if base is None:
                raise out_of_order(step, plan.step)
            plan = self._plan(base)
        opened = Opened(generation=plan.generation, step=plan.step, loaded_root=plan.state_root)
        self._nodes.open_generation(self._link, plan, opened)
        exchange = self._exchange
        self._generation = plan.generation
        self._step = base
        slots = SlotPool(
            self._link, self._clock, exchange.rank, plan.generation, directory=self._directory
        )
        self._snapshots = Snapshotter(slots, self._clock, exchange.world_size)
        return bool(replaces_milestone)

    def _take(self, items: list[Item], step: int, milestone: bool) -> None:
        assert self._snapshots is not None
        if self._exchange.rank == 0:
            with contextlib.suppress(AgentLost):  # `take` reports it
                self._link.send(
                    Journal(generation=self._generation, records=(STAGED.record(step, {}),))
                )
        if self._snapshots.take(items, step, milestone=milestone, wait_s=PERSIST_TIMEOUT_S) is None:
            raise SaveFailed(
                f"step {step} could not be staged in memory; see the warning. Older checkpoints "
                "are intact"
            )

    def _close_generation(self) -> None:
        if self._snapshots is not None:
            self._snapshots.close()
            self._snapshots = None

    def _release(self) -> None:
        """Have the agent finish writing and give up the folder, so that a `StorageWriter` can
        continue. Rank 0 calls it alone.
        """
        self._settle()
        self._close_generation()
        with contextlib.suppress(AgentLost):  # its lease has ended with it
            self._link.ask(Release(), Release)
        if self._step is not None:
            self._plain.continue_from(self._commit_of(self._step))
        self._step = self._plain.release_agent = None

    def _settle(self) -> None:
        """Wait until the agent has written all snapshots, including those of an earlier process.

        A failure is a warning.
        """
        self._link.settle(self._unconfirmed, PERSIST_TIMEOUT_S, aloud=False)
        self._unconfirmed, deadline_s = None, self._clock.monotonic() + PERSIST_TIMEOUT_S
        with contextlib.suppress(AgentLost):
            while (
                self._exchange.rank == 0
                and self._link.lost is None
                and self._link.ask(Status(awaits=True), StatusReply)[0].phase != "idle"
            ):
                if self._clock.monotonic() > deadline_s:
                    raise SaveFailed(
                        f"{self._directory}: the last snapshot was not durable after "
                        f"{PERSIST_TIMEOUT_S:.0f} s"
                    )
                self._clock.sleep(0.01)

    def _commit_of(self, step: int) -> CommitEntry | None:
        return next(
            (
                commit
                for commit in Repository.open(self._tier, self._lineage).visible()
                if commit.step == step
            ),
            None,
        )

    def _at_exit(self, pid: int) -> None:
        """Wait for the last checkpoint.

        After an error, exit at once: the agent finishes it during the restart.
        """
        if os.getpid() == pid:
            if getattr(sys, "last_value", None) is None:
                self._settle()
            self._link.close()
            self._exchange.abandon()
