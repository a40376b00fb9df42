"""Notice ranks that make different numbers of steps, before unbroken's collectives block them.

    for round_ in range(num_rounds):
        for batch in own_loader:        # 30 batches on rank 0, and 50 on rank 1
            ...
        average_weights(model)

The ranks record each step together. Here rank 1 would wait for rank 0 in step 31, while rank 0
waits for it in `average_weights`. That cannot happen under DDP or FSDP, or if each step has a
collective of the script. In any other loop, the ranks compare where they are before they record a
step, and when they leave the loop. If that differs, the job goes on as the plain command.
"""

from __future__ import annotations

import functools

import numpy as np
import torch.distributed as dist

from unbroken.agent.heartbeat import Phase
from unbroken.integrations.loops.sites import SOURCES, Site, reached_by
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.state import sharded
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.own_loops.ddp_buckets import ddp_wrappers
from unbroken.training.own_loops.own_loop import OwnLoop

REDUCTIONS = ("all_reduce", "all_gather", "reduce_scatter")
_COMMUNICATIONS = (*REDUCTIONS, "all_to_all", "barrier", "broadcast", "irecv", "recv")

_REMEDY = (
    "Training continues without snapshots. To protect it, give all ranks the same number of steps. "
    "To use the program's own checkpoints, add --no-loops"
)


def reduces_each_step(trained: TrainedObjects) -> bool:
    """Return True if a wrapper or an engine makes the ranks wait for each other in each step."""
    models = trained.models
    is_sharded = sharded.is_sharded(models) or sharded.fsdp1_handles(models)
    return bool(trained.engines or trained.megatron or ddp_wrappers(models) or is_sharded)


def calls_any(site: Site, prefixes: tuple[str, ...]) -> bool:
    """Return True if the loop may call a function whose name has one of these prefixes."""
    names = (name for one in reached_by(site.summary, SOURCES.values()) for name in one.names)
    return any(name.lstrip(".").startswith(prefixes) for name in names)


class Lockstep:
    """Compares the ranks' places in the loops whose steps do not keep them together."""

    def __init__(self, trained: TrainedObjects) -> None:
        has_peers = dist.is_initialized() and dist.get_world_size() > 1
        self._may_drift = has_peers and not reduces_each_step(trained)
        self._communicates = functools.cache(lambda site: calls_any(site, _COMMUNICATIONS))

    def compare(self, loop: OwnLoop, site: Site, *, is_leaving: bool) -> None:
        """Turn the protection off if another rank is at another step, or does not leave with us.

        In a loop that communicates, a rank must not wait here. Its epoch may end at another step
        than that of its peers, which then wait for it in the script's next collective.
        """
        if not self._may_drift or self._communicates(site):
            return
        session = loop.session
        with (
            session.heartbeat.within(Phase.COLLECTIVE),
            as_connection_lost(f"after step {loop.completed},"),
        ):
            places = session.exchange.gather_rows(np.array([loop.completed, is_leaving]))
        if (places != places[0]).any():
            reason = f"the ranks make different numbers of steps in the loop at {site.place}"
            loop.safeguard.turn_off_on_all_ranks(reason, _REMEDY)
