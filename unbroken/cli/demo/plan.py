"""Choose the targets of the demo's faults from a seed."""

from __future__ import annotations

import random

from msgspec import Struct

from unbroken.core.launch.faults import Fault

INTERVAL_STEPS = 5
"""Steps between checkpoints."""

MOMENTS = {
    "step.forward": "the forward pass",
    "step.backward": "the backward pass",
    "step.reduce": "the gradient reduction",
    "step.optimizer": "the optimizer update",
    "exchange.scatter": "the gradient scatter",
    "exchange.gather": "the gradient gather",
}
"""The failpoints at which the demo kills a worker."""

BEFORE_UPDATE = "step.forward"
"""The failpoint (a named place for a fault) at which no rank can have begun the step's update.

At an attached loop's other failpoints, DDP has already let the other ranks go on.
"""


class Plan(Struct, frozen=True, kw_only=True):
    """The faults of one demo. Each node has one rank.

    Attributes:
        kill: Kills a worker before the update, some steps after a snapshot.
        hang: Freezes a worker after the restart.
        lost_rank: The rank whose node dies.
        failing_rank: The rank whose node reports memory errors.
        flips: Flip a bit just before the third snapshot of the node that is given them, whichever
            rank it has.
    """

    seed: int
    ranks: int
    kill: Fault
    hang: Fault
    lost_rank: int
    failing_rank: int
    flips: tuple[Fault, ...]


def plan_faults(seed: int, ranks: int) -> Plan:
    """Return the plan of a seed. Raises ValueError unless `ranks` is 2, 3 or 4."""
    if ranks not in (2, 3, 4):
        raise ValueError(f"the demo runs with 2, 3 or 4 ranks, not {ranks}")
    dice = random.Random(f"unbroken demo {seed} {ranks}")
    step = dice.choice((3, 4)) * INTERVAL_STEPS + dice.choice((3, 4))
    victims = dice.sample(range(1, ranks), ranks - 1)
    return Plan(
        seed=seed,
        ranks=ranks,
        kill=Fault(at=BEFORE_UPDATE, step=step, rank=dice.randrange(ranks), generation=0),
        hang=Fault(
            at=BEFORE_UPDATE,
            step=step + 2 * INTERVAL_STEPS,
            rank=dice.randrange(ranks),
            generation=1,
            action="stop",
        ),
        lost_rank=victims[0],
        failing_rank=victims[-1],
        flips=tuple(
            Fault(at="capture.begin", step=0, skip=2, rank=rank, action="flip", seed=seed)
            for rank in range(ranks)
        ),
    )
