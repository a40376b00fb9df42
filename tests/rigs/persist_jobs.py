"""Run the coordinator's persist path for one node in the calling thread."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.rigs.fake_trainer import pieces_of
from unbroken.agent.cluster_table import ClusterTable
from unbroken.agent.folder import RunFolder
from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.persist import PersistJob, persist
from unbroken.checkpoint.committer import LiveJournal
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.journal.records import SlotIndex
from unbroken.snapshot.slots import Slot, slot_bytes


@dataclass(frozen=True)
class LocalJob(PersistJob):
    slots: Sequence[Slot] = ()


def job_of(
    folder: RunFolder, journal: LiveJournal, step: int, *states: Mapping[str, bytes]
) -> LocalJob:
    """Fill one slot per rank with its logical state."""
    table = ClusterTable(NodeMemory(folder.clock))
    for rank, state in enumerate(states):
        placed, data = pieces_of(state, {"/rng": b"%d %d" % (rank, step)})
        index = SlotIndex(
            generation=journal.generation.number,
            step=step,
            rank=rank,
            world_size=len(states),
            milestone=False,
            pieces=placed,
        )
        (slot,) = table.need(rank, slot_bytes(index), 1)
        with slot.begin(index) as view:
            view[:] = data
        slot.finish()
    (cut,) = table.cuts()
    return LocalJob(
        cut, folder.repository, journal, table.memory, table.parts(cut), slots=table.find(cut.slots)
    )


def save(job: PersistJob, folder: RunFolder, writer: NodeWriter | None = None) -> str:
    root = persist(job, folder, writer or NodeWriter.of(folder.repository))
    remove_withdrawn(folder)
    return root


def remove_withdrawn(folder: RunFolder) -> None:
    errors: list[Exception] = []
    folder.remover.start(errors.append)
    assert folder.remover.wait(60) and not errors, errors
