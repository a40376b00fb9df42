"""A step may have two snapshots: before its evaluation, and at its boundary.

They never mix, and only one is stored.
"""

import pytest

from tests.rigs.fake_trainer import FakeJob, hang_up, open_run, status
from tests.rigs.waiting import wait_until
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.protocol import messages as m


@pytest.fixture
def job(directory):
    """Step 1 is committed, and step 2 is applied."""
    job = FakeJob(str(directory), 3)
    job.start()
    for rank in job.ranks:
        rank.need_slots(num=3)
    job.train(1)
    job.save()
    job.train(1)
    yield job
    hang_up()


def take(job, ranks, *, early):
    for rank in ranks:
        rank.state["/b"] = b"e" if early else b"b"
        slot = rank.slots.index(rank.freeze(job.step, early=early))
        rank.send(
            m.Ready(
                generation=rank.generation,
                step=job.step,
                rank=rank.rank,
                slot=slot,
                memory_only=True,
                early=early,
            )
        )
        rank.ask(m.Status(), m.StatusReply)


def stored(job):
    wait_until(lambda: status(job.directory).phase == "idle", "all is written")
    return [commit.point for commit in open_run(job.directory).visible()]


@pytest.mark.parametrize(("num_at_boundary", "early"), [(0, True), (2, True), (3, False)])
def test_I5_a_restart_uses_the_early_snapshot_until_all_ranks_have_that_of_the_boundary(
    job, num_at_boundary, early
):
    take(job, job.ranks, early=True)
    take(job, job.ranks[:num_at_boundary], early=False)
    job.vanish()
    plan = job.start()
    assert (plan.source, plan.point) == ("memory", StepPoint.of(2, early=early))
    assert stored(job) == [StepPoint(1), plan.point]


def test_I5_slots_from_before_and_after_an_evaluation_are_no_cut(job):
    take(job, job.ranks[:1], early=True)
    take(job, job.ranks[1:], early=False)
    job.vanish()
    assert job.start().point == StepPoint(1)


def test_an_early_snapshot_is_not_stored_while_a_worker_can_still_reach_the_boundary(job):
    take(job, job.ranks, early=True)
    take(job, job.ranks[2:], early=False)
    job.ranks[2].vanish()
    wait_until(lambda: status(job.directory).facts["workers"] == 2, "the loss is noticed")
    assert stored(job) == [StepPoint(1)]
    take(job, job.ranks[:2], early=False)
    assert stored(job) == [StepPoint(1), StepPoint(2)]


def test_an_early_snapshot_that_waits_does_not_hold_up_an_older_checkpoint(job):
    for rank in job.ranks:
        rank.freeze(3)
        rank.freeze(4, early=True)
    job.ranks[0].send(m.Ready(generation=0, step=3, rank=0, slot=1))
    job.ranks[0].send(m.Leaving(text="an error in the evaluation"))
    job.train(2)
    job.ranks[0].ask(m.Status(), m.StatusReply)
    assert stored(job) == [StepPoint(1), StepPoint(3)]


def test_a_stored_early_snapshot_does_not_count_as_the_checkpoint_of_its_step(job):
    take(job, job.ranks, early=True)
    job.vanish()
    job.start()
    assert stored(job)[-1].early and status(job.directory).facts["last_committed"] == 1
    assert job.save().generation == 1
    assert stored(job) == [StepPoint(1), StepPoint(2)]


def test_a_restart_that_goes_back_beyond_an_early_snapshot_stores_what_it_resumes_from(job):
    take(job, job.ranks, early=False)
    job.train(1)
    take(job, job.ranks, early=True)
    for expected in (StepPoint.of(3, early=True), StepPoint(2)):
        job.vanish()
        for rank in job.ranks:
            rank.hello()
        plan = job.ranks[0].begin()
        job.ranks[0].open(plan)
        assert plan.point == stored(job)[-1] == expected
