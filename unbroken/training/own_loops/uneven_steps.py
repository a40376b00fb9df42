"""The collectives with which the ranks agree on their steps inside PyTorch's `Join`.

In a `with Join(...)` block, rank 0 may have 10 batches and rank 1 may have 12. Rank 1 then keeps
its last two steps here, and both ranks journal them when the block ends. `joins.py` tells `OwnLoop`
where it is in such a block.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.training.own_loops.rank_step import RankStep
from unbroken.training.session.session import Session
from unbroken.training.snapshots.decision import SaveRequest


class BlockEnd(NamedTuple):
    """Where the ranks stand at the end of a block.

    Attributes:
        steps: This rank's steps that are still to be recorded. It has empty ones in place of those
            that only others have made.
        has_gradients: A rank has begun to accumulate the next step.
        has_boundary: The last step can still be saved.
    """

    steps: list[RankStep]
    has_gradients: bool
    has_boundary: bool


class UnevenSteps:
    """Buffers this rank's steps after another rank has run out of data inside `Join`.

    Attributes:
        steps: Its steps since another rank has run out of data.
        has_voted: Whether `all_go_on` was called since the last step.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.steps: list[RankStep] = []
        self.has_voted = False

    def all_go_on(self, *, goes_on: bool) -> bool:
        """Return True if all ranks are at this boundary, and have more steps to make.

        Each rank votes once after a step: at the boundary, or with `goes_on=False` as it leaves the
        block. A rank that leaves has run the end of its epoch by then, so its state is no longer
        that of the boundary, and no rank may take a snapshot.
        """
        if self.has_voted:
            return False
        self.has_voted = True
        return all(self._session.exchange.share(goes_on, bool))

    def meet(self, *, has_gradients: bool, has_boundary: bool) -> BlockEnd:
        """Agree on the steps to record and the saves. Call on all ranks at the end of a block."""
        checkpointer = self._session.checkpointer
        steps = self.steps
        self.steps = []
        self.has_voted = False
        own = len(steps), has_gradients, has_boundary, checkpointer.requested
        ranks = self._session.exchange.share(own, tuple[int, bool, bool, SaveRequest | None])
        lengths, with_gradients, with_boundary, requests = zip(*ranks, strict=True)

        steps += [RankStep([], False, {})] * (max(lengths) - len(steps))
        # A rank without data has not stepped its optimizer, so the replicas differ from now on.
        if steps:
            checkpointer.integrity.expect_differences()
        for request in filter(None, requests):  # a rank without data has missed these requests
            checkpointer.request(request)

        # No snapshot holds gradients, so the boundary is lost if any rank has begun to accumulate.
        has_unsaved_step = bool(steps) or any(with_boundary)
        return BlockEnd(steps, any(with_gradients), has_unsaved_step and not any(with_gradients))
