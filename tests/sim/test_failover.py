"""Seeded partitions, one-way losses, freezes, exits and skewed clocks.

Every round that can train commits to one real log.
"""

import itertools
import random

import pytest

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import load, part, start
from tests.rigs.virtual_job import STORAGE, VirtualJob
from unbroken.core.errors import Fenced
from unbroken.core.host.hosts import Timeouts
from unbroken.core.restarts.restart_policy import Options
from unbroken.store.repository import Repository

NAMES = "abcde"


class Training:
    """The state is the list of the generations that computed each step, so a mixed history is
    visible in it.
    """

    def __init__(self, dice):
        self.tier, self.rounds, self.fenced, self.dice = MemoryTier(), {}, 0, dice

    def histories(self):
        repository = Repository.open(self.tier)
        return [bytes(load(repository, commit)["/history"]) for commit in repository.visible()]

    def step(self, job):
        for state in job.training():
            if state.store not in self.rounds:
                trainer = start(self.tier, world_size=1)
                newest = trainer.repository.visible()[-1:]
                self.rounds[state.store] = (
                    trainer,
                    bytearray(load(trainer.repository, newest[0])["/history"] if newest else b""),
                )
            if not self.commit(state.store):
                job.fail(state.members[0].id, 1, "Fenced")
        for store in self.rounds:  # an agent may finish writing a snapshot long after its round
            if (
                store[0] not in job.frozen | job.exited
                and job.reaches(store[0], STORAGE)
                and self.dice.random() < 0.2
            ):
                self.commit(store)

    def commit(self, store):
        trainer, history = self.rounds[store]
        history.append(trainer.generation.number)
        try:
            trainer.save(len(history), logical=[part("/history", bytes(history))])
        except Fenced:
            self.fenced += 1
            return False
        return True


def disturb(job, dice):
    victim = dice.choice([job.state.leader.id, dice.choice(NAMES)])
    match dice.choice(["freeze", "exit", "partition", "one way", "heal", "worker"]):
        case "freeze":
            job.frozen.add(victim)
        case "exit" if len(job.exited) < len(NAMES) - 3:
            job.exited.add(victim)
        case "partition":
            job.isolate({victim, dice.choice(NAMES)}, [*NAMES, *[STORAGE] * dice.randrange(2)])
        case "one way":
            job.cut |= {
                (victim, other)[:: dice.choice([1, -1])] for other in NAMES if other != victim
            }
        case "heal":
            job.frozen, job.cut = set(), set()
        case "worker" if job.launchers[victim].node.status == "running":
            job.fail(victim, -9, "SIGKILL")


def schedule(seed):
    """Run one schedule, and return the numbers of takeovers and of fenced commits."""
    dice = random.Random(seed)
    training = Training(dice)
    rules = {
        "min_nodes": dice.randint(1, 3),
        "has_spares": True,
        "last_call_s": 2,
        "timeouts": Timeouts(9),
    }
    job = VirtualJob(
        NAMES,
        tick_s=0.5,
        options=Options(same_step=100),
        rates={name: dice.uniform(0.7, 1.4) for name in NAMES},
        **rules,
    )
    for _ in range(5):
        training.step(job)
        disturb(job, dice)
        job.run(dice.choice([0.5, 2, 6, 20]))
    training.step(job)
    job.frozen, job.cut = set(), set()
    for seconds in (0, 25, 3):
        job.run(seconds)
        training.step(job)

    assert [len(state.members) for state in job.training()] == [3], (
        f"seed {seed}: one full job trains once the faults are over"
    )
    assert sum(one.election.is_leader for one in job.active) == 1, f"seed {seed}"
    histories = training.histories()
    assert all(after[:-1] == before for before, after in itertools.pairwise(histories)), (
        f"seed {seed}: {histories}"
    )
    return job.state.leader.term, training.fenced


@pytest.mark.parametrize("count", [100, pytest.param(10_000, marks=pytest.mark.slow)])
def test_I16_one_history_is_committed_and_the_job_recovers(count):
    takeovers, fenced = map(sum, zip(*map(schedule, range(count)), strict=True))
    print(f"{count} schedules, {takeovers} takeovers, {fenced} fenced commits")
    assert takeovers and fenced, "the schedules must reach the dangerous cases"
