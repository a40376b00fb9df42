"""Check each step that `unbroken materialize` replays against the journal.

That command rebuilds the state of a step by training again from an earlier checkpoint. A divergence
ends the process before the step is saved, and is reported to the command.
"""

from __future__ import annotations

from typing import NoReturn

import msgspec

from unbroken.checkpoint.certificate.replay import Check
from unbroken.core.errors import Refused
from unbroken.core.journal.records import StepRecord
from unbroken.core.limits import MAX_REASON_CHARS
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.global_digests import global_root
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Applied, Counters
from unbroken.training.session.generation import Generation
from unbroken.training.settings import RunSettings


class ReplayChecker:
    """Checks the steps after one start or rollback.

    It runs on every rank, so that all ranks fail together.

    It reads the journal twice and costs 20 us per step. A step with a recorded state root also
    hashes the whole state.
    """

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        live: LiveState,
        generation: Generation,
    ) -> None:
        replay = settings.config.replay
        assert replay is not None
        self._connections = connections
        self._live = live
        self._replay = replay
        self._differences = generation.differences
        self._check = Check(
            Repository.open(tier_at(settings.directory), replay.source),
            generation.plan.step,
            replay.step,
        )

    def stepped(self, step: int, applied: Applied, world_size: int) -> None:
        """Check an applied or skipped step against the journal. Raises Refused if it differs."""
        record = StepRecord(
            step=step,
            units=applied.units,
            num_samples=applied.num_samples,
            loss=applied.loss_bits,
            clock=((0, step, world_size),),
            status=applied.status,
            reason=applied.reason[:MAX_REASON_CHARS] or msgspec.UNSET,
            time_s=0.0,
        )
        if not self._check.step(record):
            self._part()

    def boundary(self, counters: Counters) -> None:
        """Raise Refused if this step has a recorded state root and the live state differs
        from it.
        """
        root = None
        if self._check.wants_root(counters.step):
            self._live.differences.compare_live(items := self._live.pieces(counters))
            stored = self._live.differences.as_stored(items)
            root = global_root(
                self._connections.exchange, ((item.piece, item.data, "") for item in stored)
            )
        if not self._check.boundary(counters.step, root):
            self._part()

    def keeps(self, step: int) -> bool:
        """Return True if this step may become a checkpoint."""
        return self._check.keeps(step)

    def _part(self) -> NoReturn:
        """Report where the replay differs from the recorded run, and raise Refused."""
        found = self._check.found
        assert found is not None
        found = msgspec.structs.replace(found, differences=self._differences)
        if self._connections.exchange.rank == 0:
            with open(self._replay.report, "wb") as file:
                file.write(msgspec.json.encode(found))
        raise Refused(f"{found}: this is not the run that was recorded, so the result is discarded")
