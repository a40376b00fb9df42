"""An attached job with default settings runs the set-up of its next nodes while it trains."""

import contextlib
from functools import partial

import psutil
import pytest

from tests.rigs.journals import events
from tests.rigs.moving_job import assert_plain_bits, moving_job
from tests.rigs.torture_nodes import start_sources

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

STEP = "--step=0.5"


def title_of(process):
    """Empty for a process that has exited since it was listed."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return " ".join(process.cmdline())
    return ""


def standbys(job):
    processes = (process for node in job.nodes.values() for process in node.processes())
    return [one for one in processes if "hot standby" in title_of(one)]


def world_sizes(job):
    return [size for _, size in start_sources(job.run.parent)]


def may_resize(stack):
    """A loop cannot keep its global batch."""
    return {"UNBROKEN_BATCH_SCALING": "per_rank"} if stack == "loop" else None


def assert_prepared(move):
    assert move.is_hidden and not move.repeated_steps, move


@pytest.mark.parametrize(("stack", "below"), [("loop", "shell"), ("trainer", "torchrun")])
@pytest.mark.deadline
def test_I19_a_drain_and_three_notices_lose_no_step(tmp_path, stack, below):
    with moving_job(tmp_path, stack, "--set-up=30", STEP, below=below) as job:
        job.add()
        job.wait_for_spare()
        assert not standbys(job), "a healthy job has none"
        drained = job.name_of(1)
        assert_prepared(job.measure(partial(job.drain, drained)))
        job.drain(drained, "--undo")
        for rank, notice_s in enumerate((120, 900, 30)):
            job.wait_for_spare()
            job.train(30)  # the leader learns the time of a step
            move = job.measure(partial(job.preempt, job.name_of(rank), notice_s))
            assert not move.repeated_steps and (move.is_hidden or notice_s == 30), (notice_s, move)
            if notice_s != 30:
                job.add()
        assert not standbys(job)
    assert_plain_bits(job, tmp_path, stack)


@pytest.mark.parametrize("stack", ["loop", "trainer"])
def test_a_job_prepares_to_shrink_and_to_grow(tmp_path, stack):
    with moving_job(tmp_path, stack, "--set-up=5", STEP, nodes="2:3", env=may_resize(stack)) as job:
        drained = job.name_of(0)
        assert_prepared(job.measure(partial(job.drain, drained)))
        assert_prepared(job.measure(partial(job.drain, drained, "--undo")))
    assert world_sizes(job) == [3, 2, 3]


def test_a_cancelled_drain_ends_its_standbys_and_one_that_dies_stops_no_move(tmp_path):
    with moving_job(tmp_path, "loop", STEP) as job:
        (hold := tmp_path / "out.hold").touch()
        job.add()
        job.wait_for_spare()
        drained = job.name_of(2)

        def begin():
            job.drain(drained)
            job.until(lambda: len(standbys(job)) == 3, "the standbys start")

        def kill_a_standby():
            begin()
            standbys(job)[0].kill()
            job.until(lambda: "workers finish their step" in job.said, "the switch")
            job.until(lambda: not standbys(job), "the other standbys end")
            hold.unlink()

        begin()
        job.drain(drained, "--undo")
        job.until(lambda: not standbys(job), "the standbys end")
        assert len(events(job.run, "start")) == 1
        move = job.measure(kill_a_standby)
        assert not move.is_hidden and not move.repeated_steps
    assert_plain_bits(job, tmp_path, "loop")


@pytest.mark.parametrize("stack", ["loop", "trainer"])
def test_with_hot_standbys_the_others_go_on_without_a_set_up_after_the_loss_of_a_node(
    tmp_path, stack
):
    def count_waiting():
        return sum("with its model built" in title_of(one) for one in standbys(job))

    with moving_job(
        tmp_path, stack, STEP, nodes="2:3", env=may_resize(stack), flags=["--standby=hot"]
    ) as job:
        job.until(lambda: count_waiting() == 3 + 3 * 2, "the standbys of four rounds wait")
        assert job.measure(job.nodes[job.name_of(0)].kill).is_hidden
    assert world_sizes(job) == [3, 2]
