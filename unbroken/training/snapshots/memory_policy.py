"""Take the snapshots that stay in memory: behind the next step where that is possible, and
otherwise at the boundary.
"""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable, Mapping, Sequence

import torch

from unbroken.agent.client import AgentLost
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.lag import LagCause
from unbroken.core.limits import TRAILING_WAIT_S
from unbroken.core.log import logger
from unbroken.core.records import Piece
from unbroken.core.step_point import StepPoint
from unbroken.state.tree import Item
from unbroken.training.collectives.flags import Flags
from unbroken.training.progress import Counters
from unbroken.training.session.context import RunContext
from unbroken.training.snapshots.free_cores import FreeCores
from unbroken.training.snapshots.lag_reporter import LagReporter
from unbroken.training.snapshots.memory_schedule import MemorySchedule
from unbroken.training.snapshots.outline import Outline
from unbroken.training.snapshots.snapshotter import Snapshots, Taken
from unbroken.training.snapshots.trailing import NeedsSlots, Recorded, TrailingSnapshot

MAX_DISCARDS = 2
PAUSE_S = 60.0
"""After so many trailing snapshots in a row were discarded, snapshots are taken at the boundary for
this long.
"""

ACCELERATOR_THREADS = 2
"""The busy threads of a rank on an accelerator: training and the backend's proxy.

Its pool for CPU kernels is mostly idle.
"""

GIL_SHARE = 0.1
"""The share of a background thread's Python time that counts as a delay.

The training thread spends most of a long step outside Python.
"""


class MemorySnapshots:
    """One rank's memory-only snapshots.

    All ranks take them at the same boundaries, each in the way that suits it.

    Args:
        context: The session's context.
        snapshots: The rank's slots.
        counters: The progress of the loop.
        walk: Returns the pieces of the state, from a full traversal.
        journal: Journals a snapshot.
        digest: See `IntegrityMonitor.prepare`.

    Attributes:
        outline: That of the newest step record. While it is current, a snapshot needs no traversal.
        recorded: The step record of the boundary in progress, if a snapshot may trail it.
        refusal: Why that boundary has no step record although records are on, or "".
    """

    def __init__(
        self,
        context: RunContext,
        snapshots: Snapshots,
        counters: Counters,
        *,
        walk: Callable[[], list[Item]],
        journal: Callable[[Taken], None],
        digest: Callable[[Mapping[Piece, bytes]], None],
    ) -> None:
        self.outline: Outline | None = None
        self.recorded: Recorded | None = None
        self.refusal = ""
        self._snapshots = snapshots
        self._counters = counters
        self._clock = context.clock
        self._walk = walk
        self._journal = journal
        self._digest = digest
        self._is_automatic = context.config.snapshot_every is None
        self._is_off = context.config.snapshot_every == "off"
        on_accelerator = context.device.type != "cpu"
        threads_per_rank = ACCELERATOR_THREADS if on_accelerator else torch.get_num_threads()
        self._cores = FreeCores(
            context.clock, busy_threads=max(map(len, context.nodes.groups)) * threads_per_rank
        )
        self.schedule = MemorySchedule(
            context.config.snapshot_every,
            context.clock,
            num_nodes=len(context.nodes.groups),
            cores=self._cores.unclaimed,
            has_replicas=context.exchange.world_size > 1 and not context.state.is_sharded,
            on_accelerator=on_accelerator,
        )
        self._trailing: TrailingSnapshot | None = None
        self._start_s = 0.0  # what starting it cost the training thread
        self._due = StepPoint(-1)
        self._first_step = counters.step
        self._was_recorded = context.config.rescue  # a guess, until this process has made a step
        self._is_missing = self._needs_slots = False
        self._num_discards = 0
        self._paused_until_s = 0.0
        self._lag = LagReporter(context, counters.step)
        self._obstacle: tuple[LagCause, str] | None = None
        self._failure = ""  # of the last attempt
        self._has_warned = False

    @property
    def is_missing(self) -> bool:
        """True if this rank has no part of the newest memory snapshot."""
        return self._is_missing

    def is_ready(self) -> bool:
        """Return True if this rank can afford a snapshot at the coming boundary, and has a slot for
        it.
        """
        if self._is_off:
            return False
        self._obstacle = self._find_obstacle()
        return self._is_automatic and self._obstacle is None

    def _find_obstacle(self) -> tuple[LagCause, str] | None:
        trails = self._was_recorded and self._may_trail()
        if self._is_automatic and not self.schedule.can_afford(trails=trails):
            reason = self.schedule.describe_cost(trails=trails)
            return (
                "cost",
                reason
                if trails
                else f"{reason}. Training waits for each copy, because {self._why_not_trailing()}",
            )
        if not self._snapshots.has_spare_slot():
            return (
                "no_slot",
                "the earlier snapshots are still being copied to a peer or written to storage",
            )
        if self._snapshots.is_pinning():
            return "pinning", "their memory is still being pinned"
        return None

    def _why_not_trailing(self) -> str:
        if not self._was_recorded:
            return self.refusal or "the steps have no usable record"
        if self._clock.monotonic() < self._paused_until_s:
            return "copies in the background have failed"
        return "no CPU core is idle"

    def is_ready_early(self) -> bool:
        """Like `is_ready`, for a snapshot before the step's evaluation or save."""
        return self.schedule.can_afford_early() and self._snapshots.has_spare_slot()

    def is_due(self, rank_flags: Sequence[Flags]) -> bool:
        """Return True to call `take` at this boundary. Call at every boundary."""
        if self._counters.step > self._first_step:
            self._was_recorded = self.recorded is not None
        if any(rank.memory_missing for rank in rank_flags):
            self._snapshots.incomplete_step = self._due.step
        # However long the gaps are.
        is_as_requested = not self._is_automatic and not self._is_missing
        self._lag.review(
            self._counters.step,
            self._snapshots.generation,
            snapshot_step=self._counters.step
            if is_as_requested
            else self._snapshots.fingerprints[0],
            obstacle=("failed", self._failure) if self._failure else self._obstacle,
            refusal=self.refusal,
        )
        return self.schedule.is_due(
            self._counters.step, is_deferred=any(rank.memory_deferred for rank in rank_flags)
        )

    def take(self, began_s: float, *, early: bool = False) -> None:
        """Take or begin a snapshot of this step, unless it would have to wait for a slot.

        The stall counts from `began_s`.
        """
        point = StepPoint.of(self._counters.step, early=early)
        if point == self._due:
            return
        self.collect()
        self._due = point
        self._is_missing = True
        if not self._snapshots.has_spare_slot():
            return
        if self.recorded is not None and self._may_trail() and not self._needs_slots:
            self._trail(self.recorded, began_s)
        else:
            self._take_now(point.step, began_s)

    def before_update(self) -> None:
        """Return once the state may be written."""
        if self._trailing is not None:
            self._trailing.work.catch_up()

    def collect(self) -> None:
        """Account for a trailing snapshot that has ended.

        Call after each step, even if no optimizer has run.
        """
        self.before_update()
        trailing = self._trailing
        if trailing is None or not trailing.work.result.done():
            return
        self._trailing = None
        stall_s = self._start_s + trailing.work.delay_s
        if not trailing.early:
            self.schedule.add_hidden(trailing.work.delay_s + GIL_SHARE * trailing.python_s, 0.0)
        error = trailing.work.result.exception()
        if error is None:
            self._num_discards = 0
            self._failure = ""
            self._journal(Taken(trailing.step, trailing.capture_s, stall_s, trailing.size_bytes))
            return

        self._note_failure(trailing.step, error)
        self._needs_slots = isinstance(error, NeedsSlots)
        self._is_missing = True
        self._num_discards += 1
        if self._num_discards >= MAX_DISCARDS:
            self._paused_until_s = self._clock.monotonic() + PAUSE_S

    def stop_trailing(self) -> bool:
        """Let a trailing snapshot finish, or else cancel it.

        Returns False if it is blocked. For the rescue thread.
        """
        trailing = self._trailing
        if trailing is None:
            return True
        concurrent.futures.wait([trailing.work.result], TRAILING_WAIT_S)
        return trailing.work.cancel(TRAILING_WAIT_S / 2)

    def _note_failure(self, step: int, error: BaseException) -> None:
        """A script may write, resize or free a tensor during the step, so only other errors get a
        warning.
        """
        self._failure = f"the memory snapshot of step {step} was discarded: {describe(error)}"
        if self._has_warned or isinstance(error, UnbrokenError | OSError | ValueError):
            logger.debug(self._failure)
        else:
            self._has_warned = True
            logger.warning(
                f"{self._failure}. If this recurs, training waits for each copy, and snapshots "
                "are less frequent."
            )

    def _may_trail(self) -> bool:
        """On busy cores, a copy in the background would cost more than one at the boundary."""
        return self._clock.monotonic() >= self._paused_until_s and (
            self._cores.exist() or not self._is_automatic
        )

    def _trail(self, recorded: Recorded, began_s: float) -> None:
        try:
            self._trailing = self._snapshots.trail(
                recorded, self._digest, is_polite=self._cores.exist(), early=self._due.early
            )
        except AgentLost:  # the next step reports it
            return
        except (UnbrokenError, torch.OutOfMemoryError) as error:
            self._note_failure(recorded.step, error)
            self._paused_until_s = self._clock.monotonic() + PAUSE_S
            return
        if self._trailing is not None:
            self._start_s = self._clock.monotonic() - began_s
            self._is_missing = False
            self._charge(self._start_s, trails=True)

    def _take_now(self, step: int, began_s: float) -> None:
        try:
            pieces = self._outlined_pieces() or self._walk()
        except TypeError as error:  # the next checkpoint reports what cannot be stored
            self._failure = str(error)
            self.schedule.failed()
            return
        # An evaluation may swap the weights, and a failed overlap would end all overlapping.
        early = self._due.early
        taken = self._snapshots.take(
            pieces,
            step,
            milestone=False,
            wait_s=0,
            overlap=not early,
            memory_only=True,
            early=early,
        )
        self._failure = self._snapshots.error
        if taken is not None:
            self._is_missing = self._needs_slots = False
            stall_s = self._clock.monotonic() - began_s
            self._journal(Taken(step, taken.capture_s, stall_s, taken.size_bytes))
            self._charge(stall_s - taken.setup_s, trails=False)
        elif self._snapshots.error:
            self.schedule.failed()

    def _charge(self, stall_s: float, *, trails: bool) -> None:
        if self._due.early:
            self.schedule.took_early(stall_s)
        else:
            self.schedule.took(self._due.step, stall_s, trails=trails)

    def _outlined_pieces(self) -> list[Item]:
        """Return the pieces without a traversal, or none if there is no current outline."""
        outline = self.outline
        if outline is None or not outline.is_current(outline.optimizer_values()):
            self.outline = None
            return []
        return outline.snapshot(outline.moving(self._counters))
