"""When a resume would lose state, look for an older checkpoint that does not have the problem.

A script replaces its optimizer in step 90, which no snapshot can hold, and is killed in step 95.
The checkpoint of step 80 is whole, so the job goes back there instead of stopping.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from unbroken.checkpoint.reader import open_checked
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import CommitEntry, first_step_of
from unbroken.state.rebuild import rebuild
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.session.context import RunContext

NUM_RECENT_CHECKPOINTS = 3
"""A job goes back by itself only to one of this many newest checkpoints, and to no milestone.

Going back gives up the later checkpoints, so a longer way is for a person to choose.
"""

MAX_STARTS = 3
"""The most starts from one checkpoint. A script that always loses the state and then fails would
otherwise go back for ever.
"""


@dataclass(frozen=True)
class OlderCheckpoint:
    """One rank's view of a checkpoint."""

    repository: Repository
    commit: CommitEntry
    rank: int

    def read(self, key: str) -> Any:
        """Return an entry of `OwnLoopData.state`, or None if it has none. Raises Damaged."""
        pointer = f"/loader/{key}"
        found = open_checked(self.repository, self.commit).read_rank(
            self.rank, lambda piece: piece.pointer == pointer
        )
        pieces = {stored.piece.pointer: (stored.piece, data) for stored, data in found}
        return rebuild(pieces, pointer) if pieces else None


LacksLoss = Callable[[OlderCheckpoint], bool]
"""Returns True if a resume from this checkpoint would not have the problem that was found."""


def is_initial(older: OlderCheckpoint) -> bool:
    """The `LacksLoss` for a problem that any step may have caused: only the start is safe."""
    return older.commit.step == first_step_of(older.repository.facts.options)


def step_without_loss(context: RunContext, step: int, lacks_loss: LacksLoss) -> int | None:
    """Return the step of the newest checkpoint before `step` that `lacks_loss` accepts, or None.

    Only recent checkpoints count. Uses no collectives.
    """
    try:
        repository = Repository.open(tier_at(context.settings.directory), context.config.lineage)
        older = [commit for commit in repository.visible() if commit.step < step]
        starts = [generation.base_step for generation in repository.log.state.generations]
        for commit in reversed(older[-NUM_RECENT_CHECKPOINTS:]):
            if commit.milestone or starts.count(commit.step) >= MAX_STARTS:
                break
            if lacks_loss(OlderCheckpoint(repository, commit, context.exchange.rank)):
                return commit.step
    except (UnbrokenError, OSError):  # retention may just have removed it
        pass
    return None
