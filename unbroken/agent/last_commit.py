"""Commit a follower's newest snapshot when the job is stopped after the loss of its coordinator.

A job that goes on gets a new coordinator, which inherits the snapshots (`succession.py`). A job
that stops gets none. The follower needs the parts of all ranks, which it has in a job of two nodes.
"""

from __future__ import annotations

from unbroken.agent.cluster_table import LOCAL
from unbroken.agent.folder import RunFolder
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.peer_copy import complete_set
from unbroken.agent.persist import PersistJob, persist
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.restore_plan import MemoryCut
from unbroken.core.host.hosts import ROUND_VARIABLE
from unbroken.core.journal.records import LogState
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.store.logs.lease import read_lease
from unbroken.store.logs.log import newest_generation
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at


def commit_without_coordinator(
    folder: RunFolder, table: SlotTable, memory: NodeMemory
) -> int | None:
    """Return the step that was committed, or None if there is nothing to do.

    Raises Fenced if the coordinator is alive, and otherwise OSError or UnbrokenError.
    """
    memory.update(table)
    cuts = [cut for cut in table.partial_cuts() if not cut.early and _parts(cut, memory)]
    if not cuts or not _has_lease_of_this_job(folder):
        return None
    # Taking the lease may mean waiting until it expires.
    if not _is_newest(
        cuts[0], Repository.open(tier_at(folder.directory), folder.lineage).log.state
    ):
        return None
    try:
        # A coordinator that has released its lease has had its reasons not to commit.
        if not folder.take_over():
            return None
        repository, journal = folder.repository, folder.take_over_journal()
        for cut in cuts:
            if cut.step <= journal.last_applied and _is_newest(cut, repository.log.state):
                parts = dict.fromkeys(_parts(cut, memory), LOCAL)
                job = PersistJob(cut, repository, journal, memory, parts)
                persist(job, folder, NodeWriter.of(repository))
                return cut.step
        return None
    finally:
        folder.close()


def _parts(cut: MemoryCut, memory: NodeMemory) -> list[SnapshotPart]:
    return complete_set(memory.parts(SnapshotId.of(cut)), cut.world_size)


def _has_lease_of_this_job(folder: RunFolder) -> bool:
    """Otherwise the coordinator has ended in order, or the folder has another run by now."""
    lease, job = read_lease(folder.directory, folder.lineage), environment(ROUND_VARIABLE)
    return lease is not None and bool(job) and lease.round.startswith(job.split("/")[0] + "/")


def _is_newest(cut: MemoryCut, log: LogState) -> bool:
    generation = newest_generation(log)
    if generation is None or generation.number != cut.generation:
        return False
    stored = (commit.step for commit in log.commits if commit.generation == cut.generation)
    return cut.step > max(stored, default=generation.base_step)
