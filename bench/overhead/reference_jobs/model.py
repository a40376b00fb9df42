"""Drive the real budget and schedule through a job's steps, on a virtual clock.

A kill takes one worker or one node, at a moment drawn uniformly from the whole time. Checkpoints
and audits are left out.
"""

from __future__ import annotations

import json
import math
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.overhead.reference_jobs.counts import PER_NODE, Job, count
from bench.overhead.reference_jobs.host import PythonTimes
from unbroken.cli.selftest.rates import Rates
from unbroken.snapshot.download import NUM_STREAMS
from unbroken.training.rescue.budget import REPORT_S, Budget
from unbroken.training.snapshots.memory_policy import GIL_SHARE
from unbroken.training.snapshots.memory_schedule import MemorySchedule

# Assumptions about a node with 8 H100s, none of them measured.
CORES_PER_RANK = 8
LINK_BYTES_PER_S = 50e9
FINGERPRINT_BYTES_PER_S = 400e9
LAUNCH_S = 10e-6
TURN_S = 0.25e-3
"""A small kernel waits so long for its turn between the training's matrix products."""

MEMORY_BYTES_PER_S = 490e9
"""80 % of two sockets with eight channels of DDR5-4800 each."""

MEMORY_PASSES = 4
"""The device writes a buffer, and a core reads it and writes the slot. Beside the training thread,
it reads the buffer a second time for the hash.
"""

UPDATE_SHARE = 0.05
"""Of a step, for the optimizer. A kill then cannot be rescued."""

START_S = 0.002
"""The training thread's time to start a trailing snapshot."""

NETWORKS_GBIT = (25, 100)
"""The interface that carries peer copies. A worker's kill is modelled on the first."""

PAYLOAD_SHARE = 0.95
"""Of a link's rate, as for the bare socket of `bench.scale.replacement`."""

SET_UP_S = 20.0
"""From a node's loss until its replacement can restore."""

TRANSFER_RESULTS = Path(__file__).parents[2] / "results/transfer.json"

NUM_STEPS = 3000
WARM_STEPS = 1000


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s


class Snapshot(NamedTuple):
    """The times of one memory snapshot.

    Attributes:
        stall_s: Of the training thread, at the boundary.
        python_s: In the background, with the GIL.
        device_s: Its kernels take this from the training.
        capture_s: From the boundary until it can be resumed from.
        peer_s: From then until another node has a copy. Meanwhile, newer snapshots share one slot.
    """

    stall_s: float
    python_s: float
    device_s: float
    capture_s: float
    peer_s: float


def copy_s(size_bytes: float, rates: Rates) -> float:
    """Return the time in which all ranks of a node copy this much each."""
    memory_share = MEMORY_BYTES_PER_S / MEMORY_PASSES / PER_NODE
    return size_bytes / min(rates.ring_bytes_per_s, rates.link_bytes_per_s, memory_share)


def transfer_s(rank_bytes: int, kind: str, network_gbit: int) -> float:
    """Return how long a node's state needs for a "peer copy" or a "fetch".

    Each connection is also limited by one core of the receiver.
    """
    cpu_s_per_gb = json.loads(TRANSFER_RESULTS.read_text())[kind]["receiver_cpu_s_per_gb"]
    gb_per_s = min(PAYLOAD_SHARE * network_gbit / 8, NUM_STREAMS / cpu_s_per_gb)
    return PER_NODE * rank_bytes / 1e9 / gb_per_s


def snapshot_of(
    job: Job, rates: Rates, python: PythonTimes, network_gbit: int, *, trails: bool
) -> Snapshot:
    counts = count(job, trails=trails)
    per_piece_s = python.snapshot_s * counts.tensors / python.tensors
    device_s = counts.fingerprinted_bytes / rates.fingerprint_bytes_per_s
    launches_s = counts.kernels * rates.launch_s
    python_s = per_piece_s + launches_s + counts.copies * rates.launch_s
    kernels_s = max(launches_s, device_s + counts.kernels * TURN_S)
    stall_s = START_S if trails else per_piece_s + launches_s / 2
    has_peer = job.nodes > 1 and job.shards > 1
    return Snapshot(
        stall_s=stall_s,
        python_s=python_s if trails else python_s - stall_s,
        device_s=device_s,
        capture_s=per_piece_s + kernels_s + copy_s(counts.copied_bytes, rates),
        peer_s=transfer_s(counts.copied_bytes, "peer copy", network_gbit) if has_peer else 0.0,
    )


def simulate(
    job: Job, rates: Rates, python: PythonTimes, network_gbit: int = NETWORKS_GBIT[0]
) -> dict[str, float]:
    """Return the capture time, the overhead and the mean number of finished steps that are lost."""
    kinds = {
        trails: snapshot_of(job, rates, python, network_gbit, trails=trails)
        for trails in (False, True)
    }
    record_s = python.record_s * count(job, trails=True).tensors / python.tensors
    clock = Clock()
    budget = Budget(clock)
    budget.has_replicas = job.shards == 1
    schedule = MemorySchedule(
        None,
        clock,
        num_nodes=job.nodes,
        cores=PER_NODE * (CORES_PER_RANK - 2),
        has_replicas=budget.has_replicas,
        on_accelerator=True,
    )
    newest = copying = in_transit = 0
    ready_s = copied_s = began_s = lost = step_seconds = 0.0
    is_due = False
    taken: list[Snapshot] = []
    copies: list[tuple[float, int]] = []

    def pass_time(seconds: float, *, is_rescued: bool = False) -> None:
        nonlocal lost, step_seconds
        step_seconds += step * seconds
        before_s = min(seconds, max(0.0, ready_s - clock.now_s))
        if not is_rescued:
            lost += before_s * (step - newest) + (seconds - before_s) * (step - copying)
        clock.now_s += seconds

    for step in range(1, NUM_STEPS + 1):
        if step == WARM_STEPS + 1:
            began_s, lost, step_seconds, taken = clock.now_s, 0.0, 0.0, []
        budget.stepped()
        is_paid = not budget.are_steps_short and budget.allows()
        can_trail = not budget.are_steps_short
        is_recorded = is_paid or (can_trail and is_due)
        pass_time(record_s * is_recorded)
        if is_paid:
            budget.spend(record_s)
        schedule.charge(budget.take_charge())
        schedule.are_steps_short = budget.are_steps_short
        schedule.reached_boundary()

        backward_s = (1 - UPDATE_SHARE) * job.step_s
        if is_due:
            snapshot = kinds[is_recorded]
            taken.append(snapshot)
            if clock.now_s >= copied_s:  # the peers have gone on to the last snapshot
                in_transit, copied_s = copying, max(copied_s, ready_s) + snapshot.peer_s
                copies.append((copied_s, in_transit))
            newest, copying, ready_s = in_transit, step, clock.now_s + snapshot.capture_s
            pass_time(snapshot.stall_s)
            unpaid_s = record_s if is_recorded and not is_paid else 0.0
            schedule.took(step, snapshot.stall_s + unpaid_s, trails=is_recorded)
            backward_s += snapshot.device_s + GIL_SHARE * snapshot.python_s
            wait_s = max(0.0, ready_s - clock.now_s - backward_s)
            backward_s += wait_s
            # The device's time in a trailing snapshot shows only in the length of the step.
            seen_s = GIL_SHARE * snapshot.python_s if is_recorded else snapshot.device_s
            schedule.add_hidden(wait_s + seen_s, 0.0)
        pass_time(backward_s, is_rescued=is_recorded and budget.has_replicas)
        pass_time(UPDATE_SHARE * job.step_s + REPORT_S * (not budget.are_steps_short))
        is_due = clock.now_s >= ready_s and schedule.can_afford(trails=can_trail)

    total_s, num_steps = clock.now_s - began_s, NUM_STEPS - WARM_STEPS
    result = {
        "record_s": record_s * can_trail,
        "capture_s": max((one.capture_s for one in taken), default=math.nan),
        "steps_between_snapshots": num_steps / max(1, len(taken)),
        "overhead": total_s / (num_steps * job.step_s) - 1,
        "steps_lost": lost / total_s,
    }
    if job.nodes > 1:
        result["steps_since_copy"] = step_seconds / total_s - mean_step(
            copies, began_s, clock.now_s
        )
    return result


def mean_step(copies: list[tuple[float, int]], began_s: float, end_s: float) -> float:
    """Return the time average of the newest copied step, given when each copy has ended."""
    ends_s = [min(max(at_s, began_s), end_s) for at_s, _ in copies]
    spans = zip(copies, pairwise([*ends_s, end_s]), strict=True)
    return sum(step * (until_s - from_s) for (_, step), (from_s, until_s) in spans) / (
        end_s - began_s
    )


def lose_node(job: Job, rates: Rates, python: PythonTimes, network_gbit: int) -> dict[str, float]:
    """Return what the loss of a node costs a job without replicas, if a spare is waiting.

    The seconds are those of the lost steps, half of the interrupted one, the set-up or the fetch
    beside it, and the copy to the devices.
    """
    steps_lost = simulate(job, rates, python, network_gbit)["steps_since_copy"]
    rank_bytes = count(job, trails=True).copied_bytes
    fetch_s = transfer_s(rank_bytes, "fetch", network_gbit)
    load_s = copy_s(rank_bytes, rates)
    return {
        "peer_copy_s": transfer_s(rank_bytes, "peer copy", network_gbit),
        "fetch_s": fetch_s,
        "steps_lost": steps_lost,
        "seconds_lost": (steps_lost + 0.5) * job.step_s + max(SET_UP_S, fetch_s) + load_s,
    }
