"""Load the weights of the run's best step, which `keep_best` has kept, into the live model.

If a trainer's own best checkpoint was lost with a node's disk, `integrations/best_model.py` does
this at the end of the training, and lets the trainer write that checkpoint again.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from unbroken.checkpoint.importing.foreign import Foreign
from unbroken.checkpoint.importing.live import load_weights
from unbroken.checkpoint.importing.native import read_run
from unbroken.store.commits.logged import LoggedValues
from unbroken.store.logs.log import key_of
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.session.session import Session


class BestWeights:
    """Finds the checkpoint with the best metric, and loads its weights into the live model.

    Call the methods on all ranks, after the last step is durable.
    """

    def __init__(self, session: Session) -> None:
        self._settings = session.context.settings
        self._connections = session.context.connections
        self._live = session.context.live

    def first_named(self, name: str) -> str:
        """Return the first `name` that is not empty, in rank order, or "" if all are empty."""
        return next(filter(None, self._connections.exchange.share(name, str)), "")

    def step_with(self, metric: str, score: float) -> int | None:
        """Return the first step with a checkpoint whose logged `metric` equals `score`, or None.

        Only rank 0's arguments are used.
        """
        exchange = self._connections.exchange
        steps = on_rank_0(exchange, partial(self._steps_with, metric, score))
        return min(exchange.share(steps or [], list[int])[0], default=None)

    def stored_steps(self) -> list[int]:
        """Return the steps of the run's checkpoints."""
        exchange = self._connections.exchange
        steps = on_rank_0(
            exchange, lambda: [commit.step for commit in self._repository().visible()]
        )
        return list(exchange.share(steps or [], list[int])[0])

    def load(self, step: int) -> dict[str, Any]:
        """Put a step's weights into the live model.

        Returns that step's extras, whose large tensors are read on demand.
        """
        return together(self._connections.exchange, partial(self._load, step))

    def _repository(self) -> Repository:
        return Repository.open(tier_at(self._settings.directory), self._settings.config.lineage)

    def _steps_with(self, metric: str, score: float) -> list[int]:
        repository = self._repository()
        commits = repository.visible()
        values = LoggedValues(repository.tier, repository.lineage, metric).of(
            repository.log.state, commits
        )
        return [commit.step for commit in commits if values.get(key_of(commit), math.nan) == score]

    def _load(self, step: int) -> dict[str, Any]:
        stored = read_run(self._repository(), step, lazy=True)
        source = Foreign(
            path=self._settings.directory, format="unbroken", state=stored.state, step=step
        )
        load_weights(self._live.state, source)
        return dict(stored.state["extras"])
