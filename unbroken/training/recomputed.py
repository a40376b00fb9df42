"""Compare the steps that a restart recomputes with the journal. A difference means lost state or nondeterministic kernels."""

from __future__ import annotations

import contextlib

from unbroken.core.errors import UnbrokenError
from unbroken.core.events import ROLLBACK
from unbroken.core.inexact import INEXACT_RESUME
from unbroken.core.messages import Plan
from unbroken.core.order.ledger import fold_digests
from unbroken.core.ports import Tier
from unbroken.core.records import EventRecord, StepRecord
from unbroken.store.logs.journal import read_ends
from unbroken.training.step.update import Applied


class RecomputedSteps:
    """Holds the steps that the previous generation had applied after the restored snapshot, as far as its last MiB of journal goes."""

    def __init__(self, tier: Tier, lineage: str, plan: Plan) -> None:
        self._before: dict[int, StepRecord] = {}
        with contextlib.suppress(UnbrokenError, OSError):  # `certify` reports an unreadable journal
            _, records = read_ends(tier, lineage, plan.generation - 1)
            if not any(isinstance(record, EventRecord) and record.name == ROLLBACK.name for record in records):  # that is meant to differ
                self._before = {record.step: record for record in records if isinstance(record, StepRecord) and record.step > plan.step}

    def __contains__(self, step: int) -> bool:
        return step in self._before

    def compare(self, step: int, applied: Applied, digested: str = "batch") -> str:
        """Describe the first difference, or return "". Later ones follow from it. `digested` says what the units' digests cover."""
        before = self._before.pop(step, None)
        if before is None:
            return ""
        is_same_batch = fold_digests(before.units) == fold_digests(applied.units)
        if is_same_batch and (before.loss, before.status) == (applied.loss_bits, applied.status):
            return ""
        self._before.clear()
        if before.status != applied.status:  # an anomaly rule has skipped one of them
            return ""
        return f"{INEXACT_RESUME}: step {step} was recomputed with a different {'loss' if is_same_batch else digested}"
