"""Let a job go on as the plain command if its ranks make different numbers of steps.

    for round_ in range(num_rounds):
        for batch in own_loader:        # 30 batches on rank 0, and 50 on rank 1
            ...
        average_weights(model)

The ranks record their steps together, which DDP or FSDP make possible. Any other loop may go wrong
in two ways:

- Rank 1 waits to record step 31, while rank 0 waits in `average_weights`. `OrderWatch` sees that.
- Rank 0 has ended its training, while rank 1 records another step. Their collectives would not
  match, so the ranks compare their places before each of the two.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import numpy as np
import torch.distributed as dist

from unbroken.agent.heartbeat import Phase
from unbroken.integrations.loops.sites import Site
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.state import sharded
from unbroken.training.collectives.crossed_order import OrderWatch
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.collectives.turned_off import leave_for
from unbroken.training.own_loops.ddp_buckets import ddp_wrappers
from unbroken.training.own_loops.own_loop import OwnLoop

_REMEDY = (
    "Training continues without snapshots. To protect it, give all ranks the same number of steps. "
    "To use the program's own checkpoints, add --no-loops"
)


def reduces_each_step(trained: TrainedObjects) -> bool:
    """Return True if a wrapper or an engine makes the ranks wait for each other in each step."""
    models = trained.models
    is_sharded = sharded.is_sharded(models) or sharded.fsdp1_handles(models)
    return bool(trained.engines or trained.megatron or ddp_wrappers(models) or is_sharded)


class Lockstep:
    """Turns the protection off once the ranks in the outermost loop, `site`, drift apart."""

    def __init__(self, trained: TrainedObjects, site: Site) -> None:
        has_peers = dist.is_initialized() and dist.get_world_size() > 1
        self._may_drift = has_peers and not reduces_each_step(trained)
        self._reason = f"the ranks make different numbers of steps in the loop at {site.place}"

    def watch(self, loop: OwnLoop, exits: ExitStack) -> None:
        """Look out for a deadlock with the script's collectives, until `exits` is closed."""
        if self._may_drift:
            exchange = loop.session.exchange
            leave = partial(leave_for, exchange, self._reason, _REMEDY)
            exits.callback(OrderWatch(exchange, leave).stop)

    def compare(self, loop: OwnLoop, *, is_last: bool) -> None:
        """Call before a step is recorded, and with `is_last` when the training ends."""
        if not self._may_drift or loop.joins.is_inside:
            return
        session = loop.session
        with (
            session.heartbeat.within(Phase.COLLECTIVE),
            as_connection_lost(f"after step {loop.completed},"),
        ):
            places = session.exchange.gather_rows(np.array([loop.completed, is_last]))
        if (places != places[0]).any():
            loop.safeguard.turn_off_on_all_ranks(self._reason, _REMEDY)
