"""Carry out the option `verify` in a script's loop, to find a device that computes wrongly.

Such a loop cannot be asked to recompute a micro-batch. Instead, evenly spaced steps run their heavy
operators twice: with `verify=0.01`, every hundredth step does. `StepChecks` makes the calls.

In `integrity`, `recomputation` and `known_answers` test the device, `suspicion` judges the results,
and `IntegrityMonitor` acts on a finding.
"""

from __future__ import annotations

import math

import torch

from unbroken.core.journal.corruption import Corruption
from unbroken.training.integrity.known_answers import wrong_answers
from unbroken.training.integrity.recomputation import OPERATORS, PRODUCTS, Recomputation
from unbroken.training.integrity.suspicion import (
    WRONG_ANSWER,
    OperatorFinding,
    RankCheck,
    wrong_ranks,
)
from unbroken.training.session.session import Session


class OperatorCheck:
    """Recomputes the operators of some steps, to find a device that computes wrongly.

    All ranks make the same calls, except for `begin` and `stop`.

    A checked step costs one more small collective.

    Args:
        suspect_step: A step that is repeated because of a spike, or 0. In that step, the devices
            compute matrix products with known results, even if no share of the steps is checked.
    """

    def __init__(self, session: Session, suspect_step: int) -> None:
        self._share = session.context.config.verify or 0.0
        self._suspect_step = suspect_step
        self._context = session.context
        self._monitor = session.checkpointer.integrity
        self._suspicion = self._monitor.history.record.suspicion
        self._recomputation: Recomputation | None = None
        self._seen = {"mm": torch.float32}

    def steer(self, verify_ppm: int) -> None:
        """From now on, check this many of a million steps. 0 leaves the share as it is."""
        self._share = verify_ppm / 1e6 or self._share

    def begin(self, step: int) -> None:
        """Start to recompute, if the step is due. Call before each of its forward passes."""
        if self._recomputation is None and self._is_due(step):
            # If only a suspect step is checked, it recomputes just the matrix products.
            ignored = (
                self._suspicion.nondeterministic
                if self._share
                else set(OPERATORS).difference(PRODUCTS)
            )
            self._recomputation = Recomputation(self._context.settings.device, ignored)

    def stop(self) -> Recomputation | None:
        """Stop recomputing, and return what was found since `begin`."""
        recomputation = self._recomputation
        self._recomputation = None
        if recomputation is not None:
            recomputation.stop()
        return recomputation

    def end(self, step: int) -> bool:
        """Judge a step after the wait for its report. Returns True if the run must roll back."""
        return self._is_due(step) and self._judge(step, is_last=False)

    def conclude(self, step: int) -> bool:
        """Test the devices after the last step, and judge the mismatches that are still open.

        Returns True if the run must roll back.
        """
        return bool(self._share) and self._judge(step, is_last=True)

    def _is_due(self, step: int) -> bool:
        if step == self._suspect_step:
            return self._context.config.verify is not None
        # With a share of 0.25, the product reaches a new integer at steps 4, 8, 12 and so on.
        is_sampled = math.floor(step * self._share) > math.floor((step - 1) * self._share)
        return is_sampled or (bool(self._share) and step <= self._suspicion.until)

    def _judge(self, step: int, *, is_last: bool) -> bool:
        ranks = self._context.exchange.share(self._own_check(step), RankCheck)
        if not self._share:  # no older checkpoint is kept, so there is no time to collect evidence
            wrong = wrong_ranks(ranks)
            return bool(wrong) and self._act(step, OperatorFinding(WRONG_ANSWER, wrong, step, 0))
        suspicion = self._suspicion
        known = set(suspicion.nondeterministic)
        finding = suspicion.add(step, ranks, is_last=is_last)
        if new := ", ".join(sorted(suspicion.nondeterministic - known)):
            self._monitor.report_irreproducible(
                step,
                f"the kernels of {new} are nondeterministic. No device is blamed, and they are "
                "not recomputed",
            )
        if finding is not None and self._act(step, finding):
            return True
        if finding is not None or any(any(rank.mismatches.values()) for rank in ranks):
            self._monitor.history.save()
        return False

    def _own_check(self, step: int) -> RankCheck:
        mismatches = {}
        if recomputation := self.stop():
            self._seen |= recomputation.seen
            counts = dict(zip(OPERATORS, recomputation.mismatches.tolist(), strict=True))
            mismatches = {name: counts[name] for name in list(recomputation.seen)}
        return RankCheck(
            mismatches, int(wrong_answers(self._seen, self._context.settings.device, step))
        )

    def _act(self, step: int, finding: OperatorFinding) -> bool:
        """Schedule a rollback to before the suspect steps, and return True. Or only warn."""
        if not finding.ranks:
            # A kernel with a rare race must not keep the run from advancing.
            if self._suspicion.has_rolled_back:
                self._monitor.report_irreproducible(
                    step,
                    f"{finding.reason} again, too rarely to blame a device. Training continues",
                )
                return False
            self._suspicion.has_rolled_back = True
        # A step is checked once per period, and a rare fault may have passed the last few checks.
        period = math.ceil(1 / (self._context.config.verify or 1))
        corruption = Corruption(
            step=step,
            kind="gradient",
            reason=finding.reason,
            verified_step=max(0, finding.first_step - finding.checks_back * period - 1),
            ranks=finding.ranks,
            evidence="replay" if finding.ranks else "none",
            persistent=bool(finding.ranks),
        )
        self._monitor.schedule_rollback(corruption)
        return True
