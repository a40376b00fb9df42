"""Find the milestones that a run was asked for, and has trained past without storing them.

A milestone is a checkpoint that is kept for good. If its save fails, the journal records that and
the job trains on. `unbroken verify` reports the gap through this module.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from unbroken.core.errors import Damaged
from unbroken.core.journal.events import MILESTONE_FAILED
from unbroken.core.journal.records import EventRecord
from unbroken.store.commits.audit import VerifyReport
from unbroken.store.copies.archived import only_archived
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import Log, reach, visible


def verify_milestones(log: Log, report: VerifyReport) -> VerifyReport:
    """Return `report` with each missing milestone added.

    A milestone after the newest checkpoint is not missing, because a resume takes it again.
    """
    commits = visible(log.state, lossy=True)
    stored = {one.step for one in commits if one.milestone}
    stored |= {one.commit.step for one in only_archived(log)}
    newest_step = commits[-1].step if commits else -1
    missing = [
        (f"{log.lineage}@{step}", f"the milestone of step {step} was never stored: {reason}")
        for step, reason in sorted(_failed_milestones(log).items())
        if step < newest_step and step not in stored
    ]
    return replace(report, ok=report.ok and not missing, bad=[*report.bad, *missing])


def _failed_milestones(log: Log) -> dict[int, str]:
    """Return the reason of each failed milestone save, by step. A retry may have stored it since.

    Steps that a resume has abandoned are left out.
    """
    last_steps, failed = reach(log.state), {}
    for generation in log.state.generations:
        last_step = last_steps.get(generation.number, -1)
        with suppress(Damaged):  # the audit of the journals names it
            for line in read_journal(log.tier, log.lineage, generation.number, generation.nonce):
                event = line.record
                if not isinstance(event, EventRecord) or event.name != MILESTONE_FAILED.name:
                    continue
                if event.step <= last_step:
                    failed[event.step] = str(event.facts.get("reason"))
    return failed
