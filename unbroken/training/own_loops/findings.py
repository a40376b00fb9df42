"""Collect what is known against a resume on each rank, and pass it to the log and the journal."""

from __future__ import annotations

import contextlib

from unbroken.agent.client import AgentLost
from unbroken.core.journal.inexact import INEXACT_RESUME, Finding
from unbroken.core.log import logger
from unbroken.core.protocol.messages import Note
from unbroken.training.session.journal_client import MAX_FACT_CHARS
from unbroken.training.session.session import Session
from unbroken.worker.attach.wrapping import process_rank


class ResumeFindings:
    """The findings about one resume.

    Any rank may `add` one at any time, also before the run is open. Rank 0 logs its own at once. At
    the end of the first step it also logs the other ranks', and journals all of them.
    """

    def __init__(self) -> None:
        self._known: list[Finding] = []
        self._session: Session | None = None

    def add(self, *findings: Finding | None) -> None:
        """Report findings. Repeated ones and None are ignored."""
        for finding in findings:
            if finding is None or finding in self._known:
                continue
            self._known.append(finding)
            if self._session is not None:
                self._journal_late(self._session, finding)
            if self._session is not None or process_rank() == 0:
                log_finding(finding, process_rank())

    def share(self, session: Session) -> None:
        """Journal the findings of all ranks. Call once on all ranks, after the first step."""
        self._session = session
        first_ranks: dict[Finding, int] = {}
        for rank, findings in enumerate(session.exchange.share(self._known, list[Finding])):
            for finding in findings:
                first_ranks.setdefault(finding, rank)
        self._known = list(first_ranks)
        for finding, rank in first_ranks.items():
            self._journal(session, finding)
            if rank != 0 and session.exchange.rank == 0:
                log_finding(finding, rank)

    def _journal(self, session: Session, finding: Finding) -> None:
        session.journal.note(finding.record(session.counters.step))

    def _journal_late(self, session: Session, finding: Finding) -> None:
        """The ranks share nothing after the first step, and only rank 0 writes the journal."""
        if session.exchange.rank == 0:
            self._journal(session, finding)
            return
        record = finding.record(session.counters.step)
        facts = {key: text[:MAX_FACT_CHARS] for key, text in record.facts.items()}
        with contextlib.suppress(AgentLost):  # the log has it
            session.context.connections.link.send(Note(name=record.name, at={}, facts=facts))


def log_finding(finding: Finding, rank: int = 0) -> None:
    """Log a finding. Only an inexact resume is a warning."""
    where = f" on rank {rank}" if rank else ""
    text = f"{where}: {finding.reason}. {finding.advice}".rstrip()
    if finding.is_inexact:
        logger.warning(f"WARNING: {INEXACT_RESUME}{text}")
    else:
        logger.info(f"This resume is not verified{text}")
