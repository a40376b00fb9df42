"""Compare the steps that a restart recomputes with the journal.

With deterministic kernels, any difference means lost state. With others, the batches must still be
equal. So must the random generators, and the losses must be close, until rounding has had time to
grow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from unbroken.core.codec.losses import from_bits
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.events import ROLLBACK
from unbroken.core.journal.inexact import INEXACT_RESUME
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.order.ledger import UNKNOWN_PART, fold_digests, units_differ
from unbroken.core.ports import Clock, Tier
from unbroken.core.protocol.messages import Plan
from unbroken.core.tensors.rounding import FORWARD_TOLERANCE, TOLERANCE, are_close
from unbroken.store.logs.journal import read_ends
from unbroken.training.progress import Applied

WAIT_S = 10.0
POLL_S = 0.2
MAX_READS = 4
"""By `compare`, which reads at most once per step."""

CLOSE_STEPS = 3

_PART_DIGITS = 8
_UNROUNDED_PARTS = 2
"""The first parts of a `PartedDigest` are the batch and the random generators."""


class PartedDigest(str):
    """A unit's digest that is made of four shorter ones, so that a comparison can name the part
    that differs.
    """

    NAMES = "digest_parts"
    """The key of the parts' names in the rank's state, one on each line."""

    @classmethod
    def of(cls, digests: Iterable[str]) -> PartedDigest:
        return cls("".join(digest[:_PART_DIGITS] for digest in digests))

    def parts(self) -> list[str]:
        return [self[start : start + _PART_DIGITS] for start in range(0, len(self), _PART_DIGITS)]


def batches_of(units: Iterable[str]) -> str:
    """Return the part of a step's digests that depends only on its batches.

    In a `PartedDigest`, that is the first.
    """
    return "".join(unit[:_PART_DIGITS] for unit in units)


class RecomputedSteps:
    """Holds the steps that the previous generation had applied after the restored snapshot, as far
    as its last MiB of journal goes.

    The agent writes that journal in the background, so its end may arrive only after the restart.

    Args:
        may_round: The kernels may be nondeterministic.

    Attributes:
        rounded_step: The first step that has differed by rounding alone, or 0.
    """

    def __init__(
        self, tier: Tier, lineage: str, plan: Plan, clock: Clock, *, may_round: bool = False
    ) -> None:
        self.rounded_step = 0
        self._may_round = may_round
        self._tier = tier
        self._lineage = lineage
        self._plan = plan
        self._clock = clock
        self._before: dict[int, StepRecord] = {}
        self._is_complete = False
        self._reads_left = MAX_READS
        self._read()

    def wait_for(self, step: int) -> bool:
        """Return True if the step can be compared. Waits a little for a journal that is late."""
        deadline_s = self._clock.monotonic() + WAIT_S
        while (
            step not in self._before
            and not self._is_complete
            and self._clock.monotonic() < deadline_s
        ):
            self._clock.sleep(POLL_S)
            self._read()
        return step in self._before

    def _read(self) -> None:
        with contextlib.suppress(UnbrokenError, OSError):  # `certify` reports an unreadable journal
            _, records = read_ends(self._tier, self._lineage, self._plan.generation - 1)
            is_meant_to_differ = any(
                isinstance(record, EventRecord) and record.name == ROLLBACK.name
                for record in records
            )
            if not is_meant_to_differ:
                self._before = {
                    one.step: one
                    for one in records
                    if isinstance(one, StepRecord) and one.step > self._plan.step
                }
            self._is_complete = is_meant_to_differ or self._plan.last_step in self._before

    def compare(self, step: int, applied: Applied, parts: Sequence[str] | None = None) -> str:
        """Describe the first difference, or return "". Later ones follow from it.

        Args:
            parts: The names of the parts of a `PartedDigest` that are compared, or None if the
                digests are those of batches.
        """
        # Nothing else checks the state that such a loop hides.
        if parts and step == self._plan.step + 1:
            self.wait_for(step)
        if step not in self._before and not self._is_complete and self._reads_left:
            self._reads_left -= 1
            self._read()
        before = self._before.pop(step, None)
        if before is None:
            return ""
        units = fold_digests(before.units), fold_digests(applied.units)
        differing = _differing(*units, parts)
        if not differing and (before.loss, before.status) == (applied.loss_bits, applied.status):
            return ""
        if self._may_round and before.status == applied.status:
            number = step - self._plan.step
            exact_parts = parts and parts[: _UNROUNDED_PARTS if number <= CLOSE_STEPS else 1]
            differing = _differing(*units, exact_parts)
            if not differing and _is_loss_close(before.loss, applied.loss_bits, number):
                self.rounded_step = self.rounded_step or step
                return ""
        self._before = {}
        self._is_complete = True
        if before.status != applied.status:  # an anomaly rule has skipped one of them
            return ""
        return (
            f"{INEXACT_RESUME}: step {step} was recomputed with a different {differing or 'loss'}"
        )


def _is_loss_close(before: str, now: str, number: int) -> bool:
    """`number` counts the recomputed steps from 1."""
    if before == now or number > CLOSE_STEPS:
        return True
    tolerance = FORWARD_TOLERANCE if number == 1 else TOLERANCE
    return are_close(from_bits(before), from_bits(now), tolerance)


def _differing(before: Sequence[str], now: Sequence[str], parts: Sequence[str] | None) -> str:
    """Name the first part that differs. With parts, a small job has one unit for each rank."""
    if parts is None:
        return "batch" if units_differ(before, now) else ""
    for number, name in enumerate(parts):
        for rank, pair in enumerate(zip(before, now, strict=False)):
            if len({PartedDigest(digest).parts()[number] for digest in pair} - {UNKNOWN_PART}) > 1:
                return f"{name} on rank {rank}" if len(now) > 1 else name
    return ""
