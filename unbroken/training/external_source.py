"""What a session asks of a loop that belongs to the script or a framework.

`own_loops` implements it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from unbroken.core.protocol.messages import Plan
from unbroken.data.split import SplitChange
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.launches.relaunch import JobComparison, JobFacts


class ExternalSource(ABC):
    """The data source of a loop that reads its own data and reduces its own gradients."""

    reducers: tuple[DistributedDataParallel, ...]
    """All DDP wrappers of the loop."""
    max_steps: int | None
    """The step at which the loop ends at the latest, as it counts them."""
    origin: dict[str, Any]
    """The loop's own checkpoint that it starts from, or {}."""

    @abstractmethod
    def agree_on_length(self, exchange: Exchange) -> None:
        """Make all ranks describe the data alike. Call on all ranks."""

    @abstractmethod
    def loop_options(self, world_size: int) -> dict[str, Any]:
        """Return what a new run stores about the loop."""

    @abstractmethod
    def accept_split(self, plan: Plan) -> Plan:
        """Return the plan as if the run had today's batch split and number of processes."""

    @abstractmethod
    def step_ratio(self, plan: Plan, world_size: int) -> float:
        """Return the samples of a step, for each one that the run was created with."""

    @abstractmethod
    def describe_job(self) -> JobFacts:
        """Return what tells this launch from another one. Call on rank 0."""

    @abstractmethod
    def compare_job(
        self, plan: Plan, saved: Mapping[str, Any], exchange: Exchange
    ) -> JobComparison:
        """Return how the weights and the data differ from the run's first. Call on all ranks."""

    @abstractmethod
    def convert_position(
        self, plan: Plan, saved: dict[str, Any], exchange: Exchange, *, is_automatic: bool
    ) -> tuple[dict[str, Any], SplitChange | None]:
        """Return this rank's position under today's batch split, and how that split differs from
        the saved one. Call on all ranks.
        """
