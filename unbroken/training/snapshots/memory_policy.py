"""Decide whether this rank is ready for a memory snapshot, and whether its copy trails the step.

The option `snapshot_every` selects one of three modes:

- Unset (*automatic*): a snapshot is taken when `is_ready` is True on all ranks. That needs a free
  slot, and enough training since the last snapshot to pay for it (`memory_schedule.py`).
- A number of steps: `decision.py` takes one at that interval, whatever it costs. `is_ready` is
  always False, which does not prevent it.
- "off": there are none.

A copy *trails* if a thread makes it during the next step, so that training does not wait at the
boundary. That needs the boundary's step record and, in automatic mode, an idle core.

`Checkpointer` asks before each step, and reports how each snapshot went.
"""

from __future__ import annotations

import torch

from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.interpreter.meter import METER
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.log import logger, warn_once
from unbroken.core.ports import COST_CLOCK
from unbroken.core.protocol.lag import LagCause
from unbroken.training.collectives.flags import Flags
from unbroken.training.connections import Connections
from unbroken.training.settings import RunSettings
from unbroken.training.snapshots.free_cores import FreeCores
from unbroken.training.snapshots.lag_reporter import LagReporter
from unbroken.training.snapshots.memory_schedule import MemorySchedule
from unbroken.training.snapshots.snapshotter import Snapshotter, Taken
from unbroken.training.snapshots.trailing import (
    BoundaryRecord,
    NeedsSlots,
    TrailingSnapshot,
)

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


class MemoryPolicy:
    """Learns from the costs and failures of one rank's snapshots. It takes none itself.

    All ranks take snapshots at the same boundaries, but each decides whether its own copy trails.

    Attributes:
        is_missing: This rank has no part of the newest memory snapshot.
        point: That snapshot's step, and whether it is early.
        are_steps_short: This rank finds the steps too short for step records. The ranks' votes are
            combined in `Flags.steps_short`.
    """

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        snapshots: Snapshotter,
        step: int,
        *,
        is_sharded: bool,
    ) -> None:
        every = settings.config.snapshot_every
        nodes = connections.nodes.groups
        on_accelerator = settings.device.type != "cpu"
        threads_per_rank = ACCELERATOR_THREADS if on_accelerator else torch.get_num_threads()
        self.cores = FreeCores(
            COST_CLOCK,
            busy_threads=max(map(len, nodes)) * threads_per_rank,
            on_accelerator=on_accelerator,
        )
        self.schedule = MemorySchedule(
            every,
            COST_CLOCK,
            num_nodes=len(nodes),
            cores=self.cores.unclaimed,
            has_replicas=connections.exchange.world_size > 1 and not is_sharded,
            on_accelerator=on_accelerator,
        )
        self.is_missing = False
        self.point = StepPoint(-1)
        self.are_steps_short = False
        self._snapshots = snapshots
        self._is_automatic = every is None
        self._is_off = every == "off"

        # Trailing.
        self._first_step = step
        self._was_recorded = settings.config.rescue  # a guess, until this process has made a step
        self._refusal = ""
        self._record_s = 0.0  # of a record that was made only for the snapshot at its boundary
        self._start_s = 0.0  # what starting the last copy has cost the training thread
        self._needs_slots = step == 0  # the optimizer has no state yet, so the slots are too small
        self._num_discards = 0
        self._paused_until_s = 0.0

        # What the user is told.
        self._lag = LagReporter(connections, step)
        self._obstacle: tuple[LagCause, str] | None = None
        self._failure = ""  # of the last attempt

    # For the step's flags

    def is_ready(self) -> bool:
        """Return True if this rank votes for an automatic snapshot at the coming boundary.

        It also notes what stands in the way, for `LagReporter`.
        """
        if self._is_off:
            return False
        self._obstacle = self._find_obstacle()
        return self._is_automatic and self._obstacle is None

    def is_ready_early(self) -> bool:
        """Return True if this rank votes for a snapshot before the step's evaluation or save.

        In automatic mode, these have a budget of their own. With a fixed interval they only need a
        free slot.
        """
        return self.schedule.can_afford_early() and self._snapshots.has_spare_slot()

    def add_hidden(self, delay_s: float, cpu_s: float) -> None:
        """Charge the last snapshot with what it has cost after its boundary: a delay of training,
        and CPU time in our threads and the agent.
        """
        self.schedule.add_hidden(delay_s, cpu_s)
        self.meter_background(cpu_s)

    def meter_background(self, cpu_s: float) -> None:
        """Where no core is free, training loses the CPU time of our other threads and processes."""
        if cpu_s and not self.cores.exist():
            METER.add(cpu_s / self.cores.unclaimed)

    # At the boundary

    def reached_boundary(self, step: int, record: BoundaryRecord, *, is_short: bool) -> None:
        """Call at each boundary, before its snapshot. `is_short` is `Flags.steps_short`."""
        self.are_steps_short = record.is_short
        self.schedule.are_steps_short = is_short
        if step > self._first_step and not record.is_left_out:
            self._was_recorded = record.recorded is not None
        self._record_s = record.unpaid_s
        self._refusal = record.refusal
        # Snapshots that come as often as the user has asked never lag.
        is_as_requested = not self._is_automatic and not self.is_missing
        self._lag.review(
            step,
            self._snapshots.slots.generation,
            snapshot_step=step if is_as_requested else self._snapshots.fingerprints[0],
            obstacle=("failed", self._failure) if self._failure else self._obstacle,
            refusal="" if is_short else record.refusal,
        )
        self.schedule.reached_boundary()

    def needs_record(self, flags: Flags) -> bool:
        """Return True if a snapshot of the coming boundary is going to trail its step record."""
        return not flags.memory_deferred and self._was_recorded and self.prefers_trailing()

    def begin(self, point: StepPoint) -> None:
        """Note that all ranks try to take a snapshot."""
        self.point = point
        self.is_missing = True

    def prefers_trailing(self) -> bool:
        """Return True if the next snapshot should be copied in the background.

        Only the training thread can get larger slots, so it makes the copy that needs them.
        """
        return self._may_trail() and not self._needs_slots

    # The outcomes

    def took(self, stall_s: float) -> None:
        """Record a snapshot that was copied at the boundary, where training waited `stall_s`."""
        self._failure = ""
        self._needs_slots = False
        self._charge(stall_s, trails=False)

    def missed(self, error: str) -> None:
        """Record that a snapshot has failed or, without an `error`, has found no slot."""
        self._failure = error
        if error:
            self.schedule.failed()

    def began_trailing(self, stall_s: float) -> None:
        self._start_s = stall_s
        self._charge(stall_s + self._record_s, trails=True)

    def could_not_trail(self, error: BaseException) -> None:
        self._note_failure(self.point.step, error)
        self._pause(error)

    def trailed(self, trailing: TrailingSnapshot) -> Taken | None:
        """Account for a trailing snapshot that has ended. Returns None if it was discarded."""
        stall_s = self._start_s + trailing.work.delay_s
        # The meter has the stalls already. Add the rest of the step's measured slowdown, or the
        # estimated wait for the GIL if that is more.
        METER.add(max(GIL_SHARE * trailing.python_s, self.schedule.slowdown_s - stall_s))
        if not trailing.early:
            # A delay that comes from hot standbys on the cores must not make snapshots rarer.
            delay_s = 0.0 if self.cores.are_lent() else trailing.work.delay_s
            self.schedule.add_hidden(delay_s + GIL_SHARE * trailing.python_s, 0.0)
        error = trailing.work.result.exception()
        if error is None:
            self._num_discards = 0
            self._failure = ""
            return Taken(trailing.step, trailing.capture_s, stall_s, trailing.size_bytes)

        self._note_failure(trailing.step, error)
        self._needs_slots = isinstance(error, NeedsSlots)
        self.is_missing = True
        self._num_discards += 1
        if self._num_discards >= MAX_DISCARDS:
            self._pause(error)
        return None

    def _charge(self, stall_s: float, *, trails: bool) -> None:
        self.is_missing = False
        if self.point.early:
            self.schedule.took_early(stall_s)
        else:
            self.schedule.took(self.point.step, stall_s, trails=trails)

    def _find_obstacle(self) -> tuple[LagCause, str] | None:
        trails = self._was_recorded and self._may_trail()
        if self._is_automatic and not self.schedule.can_afford(trails=trails):
            reason = self.schedule.describe_cost(trails=trails)
            if not trails:
                reason += f". Training waits for each copy, because {self._why_not_trailing()}"
            return "cost", reason
        if not self._snapshots.has_spare_slot():
            reason = "the earlier snapshots are still being copied to a peer or written to storage"
            return "no_slot", reason
        return None

    def _why_not_trailing(self) -> str:
        if not self._was_recorded:
            return self._refusal or "the steps have no usable record"
        if COST_CLOCK.monotonic() < self._paused_until_s:
            return "copies in the background have failed"
        return "no CPU core is idle"

    def _note_failure(self, step: int, error: BaseException) -> None:
        self._failure = f"the memory snapshot of step {step} was discarded: {describe(error)}"
        logger.debug(self._failure)

    def _pause(self, error: BaseException) -> None:
        """Stop trailing for a while, and warn of an unexpected error.

        A single failure is no news. A script that moves its model to the host in order to save it
        makes the copy raise whatever torch likes.
        """
        self._paused_until_s = COST_CLOCK.monotonic() + PAUSE_S
        if not isinstance(error, UnbrokenError | OSError | ValueError):
            warn_once(
                self,
                f"{self._failure}. Training waits for each copy for a while, and snapshots are "
                "less frequent.",
            )

    def _may_trail(self) -> bool:
        """Return True unless trailing is paused, or the cores are busy in automatic mode.

        On busy cores, a copy in the background would cost more than one at the boundary. Cores that
        are only *lent* to starting hot standbys count as idle.
        """
        is_paused = COST_CLOCK.monotonic() < self._paused_until_s
        has_cores = self.cores.exist() or self.cores.are_lent()
        return not is_paused and (has_cores or not self._is_automatic)
