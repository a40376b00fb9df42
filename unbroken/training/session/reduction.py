"""What a session must know about how the ranks divide a step and reduce its gradients."""

from __future__ import annotations

from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.settings import RunSettings


class Reduction:
    """How the ranks divide a step and reduce its gradients. This base class stands for an external
    loop, which does both itself, so any mesh will do.

    `Run` has a subclass.
    """

    def __init__(self, state: TrainingState) -> None:
        self._state = state

    def require_supported(self, settings: RunSettings, exchange: Exchange) -> None:
        """Raise Refused or ValueError if the model's gradients cannot be reduced."""

    def require_units(self, settings: RunSettings, world_size: int) -> None:
        """Raise ValueError if the ranks cannot share the run's units."""
        if settings.num_units % world_size:
            raise ValueError(
                f"the launcher has started {world_size} processes, but the script trains as a "
                "single one. Call torch.distributed.init_process_group before the run is opened, "
                "or start one process"
            )

    def num_data_ranks(self, settings: RunSettings, exchange: Exchange) -> int:
        """Return how many ranks get units of their own."""
        return exchange.world_size

    def num_shards(self) -> int:
        """Return the most ranks among which we divide the reduction of one module."""
        return 1

    def parallelism(self, exchange: Exchange) -> dict[str, str]:
        """Return the aspects of the layout that affect the bits. A restart compares them."""
        placements = {parameter["placement"] for parameter in self._state.layout().values()}
        placements.discard("replicated")
        return {"placements": "; ".join(sorted(placements))} if placements else {}
