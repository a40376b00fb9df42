"""Compare the steps that a restart recomputes with the journal, to find state that was lost.

For example, a job fails in step 13 and resumes from step 10. The journal has the losses and batch
digests of the *first attempt* at steps 11 and 12, and rank 0 compares the new ones with them. The
interrupted step 13 is compared by `rescue/first_results.py`.

With deterministic kernels, any difference means lost state. With others, the batches must still be
equal. In the first `CLOSE_STEPS` steps, before rounding errors have grown, the random generators
must be equal too, and the losses close.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.codec.losses import NO_LOSS, from_bits
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.events import NOISY, ROLLBACK
from unbroken.core.journal.inexact import Halt, is_inexact
from unbroken.core.journal.records import BeginRecord, EventRecord, Record, StepRecord
from unbroken.core.order.ledger import UNKNOWN_PART, UNKNOWN_UNIT, fold_digests, units_differ
from unbroken.core.ports import Clock, Tier
from unbroken.core.protocol.messages import Plan
from unbroken.core.tensors.rounding import FORWARD_TOLERANCE, TOLERANCE, are_close, relative_gap
from unbroken.store.logs.journal import read_ends
from unbroken.training.progress import Applied

WAIT_S = 10.0
POLL_S = 0.2
MAX_READS = 4
"""How often `compare` may read the journals again. It reads at most once per step."""

MAX_GENERATIONS = 32
"""A restart reads the journals of at most this many earlier generations."""

CLOSE_STEPS = 3

BEYOND_NOISE = 100.0
"""Two starts give one sample of the noise, which is small by chance now and then. Gaussian noise
exceeds this multiple of it once in about 150 times.
"""

_PART_DIGITS = 8
_UNROUNDED_PARTS = 2
"""The first parts of a `PartedDigest` are the batch and the random generators."""


class PartedDigest(str):
    """A unit's digest that is made of four shorter ones, so that a comparison can name the part
    that differs.

    `--loops` uses it. The first part is of the batch, the second of the random generators, and the
    others of the state. An argument `parts` has their names, or is None for a plain batch digest.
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


class Comparison(Struct, frozen=True, kw_only=True):
    """How a recomputed step compares with its first attempt.

    Attributes:
        equal: The results that are bit-identical, of "batch", "loss" and "state".
        close: The results that differ no more than nondeterministic kernels explain.
        differing: The first result that differs, such as "loss", or "".
        evidence: Whether that is the "batch", or a "result" of it. It is "" if the difference says
            nothing against the restore, as when only a generator has other numbers to come.
        gap: The relative difference of the two losses.
    """

    equal: tuple[str, ...] = ()
    close: tuple[str, ...] = ()
    differing: str = ""
    evidence: Literal["", "batch", "result"] = ""
    gap: float = 0.0


class RecomputedSteps:
    """Holds the first attempt at each step after the restored snapshot, as far as the last MiB of
    each journal goes. Restarts that have trained nothing may lie in between.

    The agent writes a journal in the background, so its end may arrive only after the restart.

    Args:
        may_round: The kernels may be nondeterministic.

    Attributes:
        rounded_step: The first step that has differed by rounding alone, or 0.
        generation: The generation of the first attempt that `compare` has used last.
        tried: The journalled steps of the last start that has stopped because a step differed.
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
        self.generation = plan.stored_generation
        self._before: dict[int, tuple[int, StepRecord]] = {}
        """By step, the generation and the record of its first attempt."""
        self.tried: dict[int, StepRecord] = {}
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
        """Collect each step's first attempt from the journals since the restored snapshot.

        A later start that has halted is no first attempt. Nor are the steps before a rollback,
        because their repeats are meant to differ.
        """
        plan = self._plan
        previous = plan.generation - 1
        oldest = max(min(plan.stored_generation, previous), previous - MAX_GENERATIONS + 1)
        before: dict[int, tuple[int, StepRecord]] = {}
        is_meant_to_differ = has_other_settings = False
        halt = None
        with contextlib.suppress(UnbrokenError, OSError):  # `certify` reports an unreadable journal
            for generation in range(oldest, plan.generation):
                head, records = read_ends(self._tier, self._lineage, generation)
                if (halt := Halt.among(records)) and generation != plan.stored_generation:
                    if halt.discards:
                        self.tried = {r.step: r for r in records if isinstance(r, StepRecord)}
                    continue
                # A start in between may have had other settings, such as another batch split. This
                # start has the snapshot's settings again, so those steps cannot be compared.
                has_other_settings |= generation != plan.stored_generation and any(
                    is_inexact(one.differences) for one in head if isinstance(one, BeginRecord)
                )
                is_meant_to_differ = _has_event(records, ROLLBACK.name)
                if is_meant_to_differ:
                    before.clear()
                elif not has_other_settings:
                    for one in records:
                        if isinstance(one, StepRecord) and one.step > plan.step:
                            before.setdefault(one.step, (generation, one))
            self._before = before
            has_all = plan.last_step <= plan.step or plan.last_step in before
            self._is_complete = has_all or is_meant_to_differ or has_other_settings or bool(halt)

    def compare(
        self, step: int, applied: Applied, parts: Sequence[str] | None = None
    ) -> Comparison:
        """Compare a step. Nothing is compared after a difference, because later ones follow.

        Args:
            parts: The names of the parts of a `PartedDigest` that are compared, or None if the
                digests are those of batches.
        """
        # Only this comparison checks the hidden state of a loop with parts, so it is worth a wait.
        if parts and step == self._plan.step + 1:
            self.wait_for(step)
        if step not in self._before and not self._is_complete and self._reads_left:
            self._reads_left -= 1
            self._read()
        if step not in self._before:
            return Comparison()
        self.generation, before = self._before.pop(step)
        units = fold_digests(before.units), fold_digests(applied.units)
        differing = _differing(*units, parts)
        # An unknown loss is a NaN too.
        has_loss = math.isfinite(applied.loss) and applied.loss != 0
        same_loss = ("loss",) if has_loss and before.loss == applied.loss_bits else ()
        known = _known_results([*before.units, *applied.units], parts)
        # The first attempt may be from an older release, which did not find this loop's loss.
        loss_agrees = before.loss in (applied.loss_bits, NO_LOSS)
        if not differing and loss_agrees and before.status == applied.status:
            return Comparison(equal=(*known, *same_loss))
        number = step - self._plan.step
        if self._may_round and before.status == applied.status:
            # The batch must be equal in every step, and the generators in the first few.
            exact_parts = parts and parts[: _UNROUNDED_PARTS if number <= CLOSE_STEPS else 1]
            differing = _differing(*units, exact_parts)
            if not differing and _is_loss_close(before.loss, applied.loss_bits, number):
                self.rounded_step = self.rounded_step or step
                is_close = has_loss and not loss_agrees and number <= CLOSE_STEPS
                return Comparison(equal=(*known[:1], *same_loss), close=("loss",) * is_close)
        # The step differs. The rest decides whether that is evidence against the restore.
        self._before = {}
        self._is_complete = True
        if before.status != applied.status:  # an anomaly rule has skipped one of them
            return Comparison()
        gap = 0.0 if loss_agrees else relative_gap(from_bits(before.loss), applied.loss)
        found = Comparison(differing=differing or "loss", gap=gap)
        if _differing(*units, parts and parts[:1]):
            return replace(found, evidence="batch")
        if self._may_round:
            has_other_result = not _is_loss_close(before.loss, applied.loss_bits, number)
        else:
            has_other_result = not loss_agrees or _has_other_state(*units, parts)
        was_sound = before.loss == NO_LOSS or math.isfinite(from_bits(before.loss))
        return replace(found, evidence="result") if has_other_result and was_sound else found

    def is_noise(
        self, step: int, applied: Applied, found: Comparison, parts: Sequence[str] | None
    ) -> bool:
        """Return True if nondeterminism explains the difference `found`.

        Lost state would give the same wrong result as in the earlier start that `tried` holds.
        """
        if (tried := self.tried.get(step)) is None:  # that start has differed in an earlier step
            return True
        units = fold_digests(tried.units), fold_digests(applied.units)
        if found.evidence == "batch":
            return bool(_differing(*units, parts and parts[:1]))
        if not self._may_round:
            return tried.loss != applied.loss_bits or _has_other_state(*units, parts)
        spread = relative_gap(from_bits(tried.loss), applied.loss)
        return not found.gap > BEYOND_NOISE * spread  # an unknown loss gives a NaN


def has_found_noise(tier: Tier, lineage: str, plan: Plan) -> bool:
    """Return True if one of the last starts has journalled that the run's steps are noisy."""
    with contextlib.suppress(UnbrokenError, OSError):
        for generation in reversed(range(plan.generation)[-MAX_GENERATIONS:]):
            if _has_event(read_ends(tier, lineage, generation)[0], NOISY.name):
                return True
    return False


def _has_event(records: Sequence[Record], name: str) -> bool:
    return any(isinstance(one, EventRecord) and one.name == name for one in records)


def _has_other_state(
    before: Sequence[str], now: Sequence[str], parts: Sequence[str] | None
) -> bool:
    """Return True if a part after the batch and the generators differs."""
    return bool(parts and _differing(before, now, parts, _UNROUNDED_PARTS))


def _known_results(units: Sequence[str], parts: Sequence[str] | None) -> tuple[str, ...]:
    """Name what both attempts' digests cover: nothing, the batch, or also the state."""
    if not units or UNKNOWN_UNIT in units or parts == []:
        return ()
    has_state = parts and not any(unit.endswith(3 * UNKNOWN_PART) for unit in units)
    return ("batch", "state") if has_state else ("batch",)


def _is_loss_close(before: str, now: str, number: int) -> bool:
    """`number` counts the recomputed steps from 1."""
    if before in (now, NO_LOSS) or number > CLOSE_STEPS:
        return True
    tolerance = FORWARD_TOLERANCE if number == 1 else TOLERANCE
    return are_close(from_bits(before), from_bits(now), tolerance)


def _differing(
    before: Sequence[str], now: Sequence[str], parts: Sequence[str] | None, start: int = 0
) -> str:
    """Name the first part that differs. With parts, a small job has one unit for each rank."""
    if parts is None:
        return "batch" if units_differ(before, now) else ""
    for number, name in enumerate(parts[start:], start):
        for rank, pair in enumerate(zip(before, now, strict=False)):
            if len({PartedDigest(digest).parts()[number] for digest in pair} - {UNKNOWN_PART}) > 1:
                return f"{name} on rank {rank}" if len(now) > 1 else name
    return ""
