"""What a session asks of the loop that it serves.

There are two drivers. `Run` owns the step, and divides it among the ranks (`run_loop/driver.py`).
A script's or trainer's loop does that itself, and is only followed (`own_loops/driver.py`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, Protocol

from torch.nn.parallel import DistributedDataParallel

from unbroken.core.protocol.messages import Plan
from unbroken.data.split import SplitChange
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.connections import Connections
from unbroken.training.launches.relaunch import JobComparison, JobFacts
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Applied, Counters
from unbroken.training.session.generation import Generation
from unbroken.training.settings import RunSettings


class Scaling(NamedTuple):
    """What `batch_scaling` does to the learning rate, and the sentences that say so."""

    lr_factor: float = 1.0
    notes: tuple[str, ...] = ()


class Position(NamedTuple):
    """A rank's place in the data under today's batch split.

    Attributes:
        split_change: How that split differs from the saved one.
        scaling: What follows from that, or None if nothing does.
    """

    loader_state: dict[str, Any]
    split_change: SplitChange | None = None
    scaling: Scaling | None = None


class StepChecker(Protocol):
    """Checks each step before it can be saved, as `unbroken materialize` does with its replay."""

    def stepped(self, step: int, applied: Applied, world_size: int) -> None: ...

    def boundary(self, counters: Counters) -> None: ...

    def keeps(self, step: int) -> bool:
        """Return True if this step may become a checkpoint."""


@dataclass(kw_only=True)
class Driver(ABC):
    """The interface through which a session asks about its training loop, and calls back into it.

    A method that takes an `exchange` may use collectives, so all ranks must call it.

    Attributes:
        live: The loop's state and data.
        enter: Prepare for a new generation, whose state is in the live objects. Returns the bytes
            held for gradients.
        finish: End the step in progress because the session closes. Returns True if the state is
            consistent and may be saved.
        hand_over: This process is about to open the same run again, as when a notebook cell is run
            twice.
        release: Free the loop's resources. Also called after a failed start.
    """

    is_followed: ClassVar[bool]
    """True if a script's or trainer's loop divides the work and reduces the gradients."""

    live: LiveState
    enter: Callable[[Generation], int]
    finish: Callable[[], bool]
    hand_over: Callable[[], None]
    release: Callable[[], None]

    # -- the run's options -------------------------------------------------------------------------

    def require_supported(self, settings: RunSettings, exchange: Exchange) -> None:  # noqa: B027
        """Raise Refused or ValueError if the model's gradients cannot be reduced."""

    @abstractmethod
    def new_options(self, settings: RunSettings, exchange: Exchange) -> dict[str, Any]:
        """Return what a new run stores about the loop, with at least "units" and "threads"."""

    def contradictions(self, settings: RunSettings, plan: Plan, world_size: int) -> list[str]:
        """Name the loop's settings that the run cannot take, each with both values."""
        return []

    @abstractmethod
    def accept(self, plan: Plan) -> Plan:
        """Return the plan, with the stored data settings changed to today's where that is allowed.

        An external loop may have another batch size, for example. Any difference that is left
        refuses the start.
        """

    @abstractmethod
    def adopt(self, settings: RunSettings, plan: Plan, world_size: int) -> RunSettings:
        """Return the settings with the run's stored options.

        Raises ValueError if the ranks cannot share the run's units.
        """

    @abstractmethod
    def parallelism(self, exchange: Exchange) -> dict[str, str]:
        """Return the aspects of the layout that affect the bits. A restart compares them."""

    # -- a resume, in its order --------------------------------------------------------------------

    def scale_batch(
        self, settings: RunSettings, plan: Plan, counters: Counters, world_size: int
    ) -> Scaling | None:
        """Follow the `batch_scaling` that the run was created with, once its state is loaded."""
        return None

    def describe_job(self) -> JobFacts:
        """Return what tells this launch from another one. Call on rank 0."""
        return JobFacts()

    def compare_job(
        self, plan: Plan, saved: Mapping[str, Any], exchange: Exchange
    ) -> JobComparison:
        """Return how the weights and the data differ from the run's first."""
        return JobComparison()

    def convert_position(
        self,
        settings: RunSettings,
        plan: Plan,
        saved: dict[str, Any],
        exchange: Exchange,
        *,
        is_automatic: bool,
    ) -> Position:
        """Convert this rank's saved position. `is_automatic`: no person has asked for the start."""
        return Position(saved)

    def digest_parts(self, generation: Generation) -> list[str] | None:
        """Name the parts of a step's `PartedDigest`, or return None if digests are of batches."""
        return None

    def step_checker(
        self, settings: RunSettings, connections: Connections, generation: Generation
    ) -> StepChecker | None:
        """Return what checks the steps of this generation, if anything does."""
        return None

    # -- what only a followed loop has -------------------------------------------------------------

    @property
    def reducers(self) -> tuple[DistributedDataParallel, ...] | None:
        """All DDP wrappers of the loop."""
        return None

    @property
    def max_steps(self) -> int | None:
        """The step at which the loop ends at the latest, as it counts them."""
        return None

    @property
    def origin(self) -> dict[str, Any]:
        """The loop's own checkpoint that it starts from, or {}."""
        return {}
