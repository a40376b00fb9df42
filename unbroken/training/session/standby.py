"""What a hot standby does in `Run(...)` until it is promoted.

A hot standby has run the script's set-up, and is *promoted* when it replaces a worker. Until then
it prepares a short restore. If it can, the standby loads each new checkpoint into its own tensors.
Otherwise, as with a sharded model, it takes the page faults of its restore beforehand: it maps its
rank's slots, and touches the host memory that it will fill.
"""

from __future__ import annotations

import contextlib

import torch

from unbroken.agent.client import AGENT_ERRORS, STATUS_TIMEOUT_S, AgentClient
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import CommitEntry
from unbroken.core.ports import Clock, Tier, environment
from unbroken.core.protocol.messages import OldSlots, Slots
from unbroken.snapshot.slots import Slot, map_slots
from unbroken.state.training_state import TrainingState
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.recovery.resident import Resident
from unbroken.training.session.heap import prefault_heap
from unbroken.worker.standby.allocations import describe_memory
from unbroken.worker.standby.parking import Parking

POLL_S = 0.5
SLOTS_POLL_S = 2.0
PAUSE_FACTOR = 3
"""After each look, pause for this many times its duration, so that following takes at most a
quarter of a core and of the storage.
"""


def follow_until_promoted(
    parking: Parking,
    directory: str,
    lineage: str,
    state: TrainingState,
    *,
    device: torch.device,
    clock: Clock,
) -> Resident | None:
    """Load each new checkpoint into this process's tensors, and return them when the process has
    become a worker.
    """
    # `Resident` loads whole tensors, and knows no engine's own buffers.
    if state.is_sharded or state.is_staged or state.parts.engines or parking.rules.spares_device:
        parking.report(
            "with its model built, and loads the state only as a worker", describe_memory(device)
        )
        _prepare_restore(parking, directory, lineage, device=device, clock=clock)
        return None
    resident = Resident.of(state)
    done = None
    pause_s = 0.0
    while not parking.is_promoted.wait(pause_s):
        began_s = clock.monotonic()
        # The checkpoint may be pruned meanwhile. The restore then reads what is missing.
        with contextlib.suppress(UnbrokenError, OSError):
            tier = tier_at(directory)
            newest = _newest(tier, lineage)
            if newest is not None and newest != done:
                resident.follow(tier, newest, device, parking.is_promoted.is_set)
                done = newest
                # Take the page faults for the gradients and their buckets ahead of the first step.
                if device.type == "cpu" and not parking.is_promoted.is_set():
                    trained_bytes = sum(
                        one.nbytes for one in state.parameters().values() if one.requires_grad
                    )
                    prefault_heap(
                        sum(one.nbytes for one in resident.tensors.values()), 2 * trained_bytes
                    )
                parking.report(f"with the state of step {newest.step}", describe_memory(device))
        pause_s = max(POLL_S, PAUSE_FACTOR * (clock.monotonic() - began_s))
    # A drain commits just before the promotion, and the rest of that step is little to read.
    if resident.is_mostly_frozen:
        with contextlib.suppress(UnbrokenError, OSError):
            tier = tier_at(directory)
            newest = _newest(tier, lineage)
            if newest is not None and newest != resident.commit:
                resident.keep_unchanged(StoredState(tier, newest), newest)
    return resident


def _prepare_restore(
    parking: Parking, directory: str, lineage: str, *, device: torch.device, clock: Clock
) -> None:
    """Map this rank's slots and touch the heap, and return when the standby is promoted.

    The slots are looked up repeatedly, because a mapping keeps alive those that the agent gives up.
    """
    if not parking.rules.is_in_group:  # it has no rank yet
        parking.is_promoted.wait()
    needs_heap = device.type == "cpu"
    while not parking.is_promoted.is_set():
        slots = _own_slots(directory, lineage, clock)
        Slot.map_ahead(slots)
        for slot in slots:
            slot.close()
        # The optimizer's state and the gradients take about as much as a snapshot.
        if slots and needs_heap:
            needs_heap = False
            size_bytes = slots[-1].size_bytes
            prefault_heap(2 * size_bytes, size_bytes, parking.is_promoted.is_set)
        parking.is_promoted.wait(SLOTS_POLL_S)


def _own_slots(directory: str, lineage: str, clock: Clock) -> list[Slot]:
    """Return the slots that this node's agent holds for this rank. A spare node has none."""
    rank = int(environment("RANK", "0"))
    with contextlib.suppress(*AGENT_ERRORS):
        first_rank = rank - int(environment("LOCAL_RANK", "0"))
        link = AgentClient.observe(directory, lineage, first_rank, clock, STATUS_TIMEOUT_S)
        with contextlib.closing(link):
            return map_slots(*link.ask(OldSlots(slots=(), of_rank=rank), Slots, STATUS_TIMEOUT_S))
    return []


def _newest(tier: Tier, lineage: str) -> CommitEntry | None:
    return max(
        Repository.open(tier, lineage).visible(), key=lambda commit: commit.step, default=None
    )
