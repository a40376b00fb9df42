"""Three replicas of a model whose frozen weights are checked in slices."""

import random

import pytest
import torch

from tests.rigs.agent_end import AgentEnd, HandClock
from tests.rigs.snapshotters import snapshotter
from unbroken.snapshot.capture import copying, frozen_checks
from unbroken.snapshot.capture.copying import Replicas
from unbroken.snapshot.node_snapshot import NodeSnapshot
from unbroken.state.flatten import flatten, view

RANKS, NUM_WEIGHTS, WEIGHT_BYTES = (0, 1, 2), 12, 32 << 10


class Job:
    def __init__(self):
        self.agent, self.step = AgentEnd(), 0
        self.weights = [
            [torch.arange(WEIGHT_BYTES / 4) + number for number in range(NUM_WEIGHTS)]
            for _ in RANKS
        ]
        self.ranks = [snapshotter(self.agent.link, HandClock(), rank, 3, 0) for rank in RANKS]
        for snapshots in self.ranks:
            snapshots.replicas = Replicas(RANKS, RANKS)

    def items(self, rank):
        return flatten(self.weights[rank], "/weights", kind="frozen")[1:]

    def take(self, *, memory_only=True, absent=()):
        """Return the node's snapshot, or None if a rank has left out its part."""
        self.step += 1
        taken = []
        for rank, snapshots in enumerate(self.ranks):
            self.agent.rank = rank
            snapshots.slots.mark_incomplete(self.step - 1)  # as no agent holds it
            options = {"milestone": False, "wait_s": 0, "memory_only": memory_only}
            taken.append(
                rank not in absent and snapshots.take(self.items(rank), self.step, **options)
            )
        for snapshots in self.ranks:
            snapshots.frozen_checks.conclude(is_missing=not all(taken))
        if not all(taken):
            return None
        return NodeSnapshot(self.agent.table.find(self.agent.table.cuts()[0].slots))

    def is_exact(self, snapshot):
        return all(
            staged.data == view(item)
            for rank in RANKS
            for staged, item in zip(snapshot.of_rank(rank), self.items(rank), strict=True)
        )


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(frozen_checks, "SLICE_BYTES", 2 * WEIGHT_BYTES)
    made = Job()
    assert made.take()
    yield made
    for snapshots in made.ranks:
        snapshots.close()
    made.agent.close()


def test_a_rank_reads_its_share_and_a_slice_but_everything_for_a_checkpoint(job, monkeypatch):
    def counted(capture, items, *args, **options):
        read.extend(items)
        begin(capture, items, *args, **options)

    read, begin = [], copying.Capture.__init__
    monkeypatch.setattr(copying.Capture, "__init__", counted)
    assert job.is_exact(job.take())
    assert len(read) == len(RANKS) * (4 + 2)
    read.clear()
    assert job.is_exact(job.take(memory_only=False))
    assert len(read) == len(RANKS) * NUM_WEIGHTS


@pytest.mark.parametrize("seed", range(5))
def test_a_write_without_a_trace_on_all_replicas_never_gives_a_wrong_snapshot(job, seed):
    draw, complete = random.Random(seed), []
    for _ in range(40):
        if draw.random() < 0.3:
            number, place = draw.randrange(NUM_WEIGHTS), draw.randrange(WEIGHT_BYTES // 4)
            for weights in job.weights:
                weights[number].data[place] += 1
        absent = [draw.choice(RANKS)] if draw.random() < 0.1 else []
        if snapshot := job.take(absent=absent):
            assert snapshot.diverged() == {} and job.is_exact(snapshot)
            complete.append(job.step)
    assert len(complete) > 20


def test_a_weight_that_changes_at_each_step_costs_one_snapshot(job):
    outcomes = []
    for _ in range(6):
        for weights in job.weights:
            weights[0].data += 1
        outcomes.append(bool(job.take()))
    assert outcomes == [False, *[True] * 5]


@pytest.mark.parametrize("number", range(NUM_WEIGHTS))
@pytest.mark.parametrize(("leaves_trace", "within"), [(True, 1), (False, 4)])
def test_a_write_on_one_replica_is_found(job, number, leaves_trace, within):
    weight = job.weights[1][number]
    (weight if leaves_trace else weight.data)[5] += 1
    assert not all(job.take() for _ in range(within))
    assert job.take().diverged() == {f"/weights/{number}": [1]}
