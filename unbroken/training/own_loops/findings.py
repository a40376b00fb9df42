"""Collect each rank's *findings*: the evidence that a resume is not exact.

`session/decision.py` decides whether training may go on despite a finding.
"""

from __future__ import annotations

from unbroken.core.journal.inexact import Finding
from unbroken.training.session.decision import log_finding, require_allowed, send_event
from unbroken.training.session.older_checkpoints import LacksLoss
from unbroken.training.session.session import Session


class ResumeFindings:
    """The evidence against one resume, such as a value that could not be restored.

    Any rank may `add` a finding at any time. As soon as the run is open, a finding that the user
    has not allowed stops the job. Rank 0 logs its allowed findings at once. At the end of the first
    step it also logs those of the other ranks, and journals all of them.
    """

    def __init__(self) -> None:
        self._known: list[Finding] = []
        self._early: list[tuple[Finding, Exception | None, LacksLoss | None]] = []
        self._session: Session | None = None
        self._is_shared = False

    def add(
        self,
        *findings: Finding | None,
        cause: Exception | None = None,
        lacks_loss: LacksLoss | None = None,
    ) -> None:
        """Report findings to `require_allowed`. Repeated ones and None are ignored."""
        for finding in findings:
            if finding is None or finding in self._known:
                continue
            self._known.append(finding)
            if self._session is None:
                self._early.append((finding, cause, lacks_loss))
            else:
                self._decide(self._session, finding, cause, lacks_loss)

    def opened(self, session: Session) -> None:
        """Decide on the findings that were added before the run was open. Raises Refused."""
        self._session = session
        while self._early:
            self._decide(session, *self._early.pop(0))

    def share(self, session: Session) -> None:
        """Journal the findings of all ranks. Call once on all ranks, after the first step."""
        self._is_shared = True
        first_ranks: dict[Finding, int] = {}
        for rank, findings in enumerate(session.exchange.share(self._known, list[Finding])):
            for finding in findings:
                first_ranks.setdefault(finding, rank)
        self._known = list(first_ranks)
        for finding, rank in first_ranks.items():
            session.journal.found(finding)
            if rank != 0 and session.exchange.rank == 0:
                log_finding(finding, rank)

    def _decide(
        self,
        session: Session,
        finding: Finding,
        cause: Exception | None,
        lacks_loss: LacksLoss | None,
    ) -> None:
        require_allowed(finding, session.context, session.generation.plan, cause, lacks_loss)
        rank = session.exchange.rank
        if self._is_shared or rank == 0:
            log_finding(finding, rank)
        # The ranks share nothing after the first step, and only rank 0 writes the journal.
        if self._is_shared and rank == 0:
            session.journal.found(finding)
        elif self._is_shared:
            record = finding.record(session.counters.step)
            send_event(session.context, record.name, record.facts)
