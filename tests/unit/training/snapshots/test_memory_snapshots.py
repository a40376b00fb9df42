"""Snapshots that trail a step.

A failure after the update allows no rescue, so the run resumes from them.
"""

import contextlib
import threading
from unittest import mock

import pytest
import torch

from tests.rigs.tiny_run import commits
from tests.rigs.trailed_job import WIDTH, captured, plain, train
from unbroken.core.interpreter.meter import METER
from unbroken.core.ports import arm
from unbroken.snapshot.capture import copying, huge_pages, trailing
from unbroken.training.rescue import budget
from unbroken.training.snapshots import free_cores, memory_schedule, slot_planning
from unbroken.training.snapshots.free_cores import FreeCores
from unbroken.worker.link import Launch

pytestmark = pytest.mark.filterwarnings("ignore:step . was interrupted")


@pytest.fixture(autouse=True)
def disarmed():
    yield
    for name in ("trail.begin", "trail.copied", "drain.begin"):
        arm(name, None)


def test_a_failure_after_the_update_repeats_only_that_step(directory):
    trailed = []
    arm("trail.copied", lambda: trailed.append(1))
    train(directory, fail_in=6)
    assert len(trailed) >= 3
    assert train(directory) == (5, plain())


def test_I18_the_update_waits_for_a_slow_trailing_copy(directory):
    unchanged = []

    def before(job, step):
        weight = job.weight.detach().clone()

        def linger():
            threading.Event().wait(0.1)
            unchanged.append(torch.equal(job.weight, weight))

        arm("trail.copied", linger)

    train(directory, fail_in=6, before=before)
    assert unchanged and all(unchanged)


def test_a_snapshot_trails_the_first_step_after_a_restart(directory, monkeypatch):
    train(directory, fail_in=4)
    monkeypatch.setattr(
        memory_schedule.MemorySchedule, "can_afford", lambda self, *, trails: trails
    )
    monkeypatch.setattr(FreeCores, "exist", lambda self: True)
    trailed = {}

    def before(job, step):
        trailed[step - 1] = job.run._loop.session.checkpointer.snapshots._trailing is not None

    assert train(directory, before=before, snapshot_every="auto") == (3, plain())
    assert trailed[4]


def test_slots_and_scratch_in_huge_pages_hold_the_same_state(directory, monkeypatch):
    enlarged = []
    monkeypatch.setattr(huge_pages, "WORTHWHILE_BYTES", 1)
    monkeypatch.setattr(
        huge_pages,
        "collapse_in_background",
        lambda *slot: enlarged.append(slot) or huge_pages.collapse(*slot),
    )
    train(directory, fail_in=7)
    assert 0 < len(enlarged) == len(set(enlarged))
    assert train(directory) == (6, plain())


def test_a_term_is_prepared_with_its_snapshot_and_used_only_under_the_same_assumptions(directory):
    def after(job, step):
        checkpointer = job.run._loop.session.checkpointer
        checksums = checkpointer.integrity.checksums
        checksums._replicas.is_enabled = True
        if step != 5:
            return
        with mock.patch.object(checksums, "_compute", return_value=-1):
            terms.append(checksums._state_checksum())
            checksums._differences.separate.add("a group")
            terms.append(checksums._state_checksum())

    terms = []
    train(directory, after=after)
    assert terms == [0, -1]


def swap_in(job):
    job.kept = job.weight.detach().clone()
    job.weight.data.copy_(torch.ones(WIDTH, WIDTH))


def swap_out(job):
    job.weight.data.copy_(job.kept)


def change_one(job, tensor=None, by=1.0):
    with torch.no_grad():
        (job.weight if tensor is None else tensor)[1, 2] += by


def free(job):
    job.kept = job.weight.detach().clone()
    job.weight.untyped_storage().resize_(0)


def allocate(job):
    job.weight.untyped_storage().resize_(job.kept.nbytes)
    swap_out(job)


WRITES = {
    "one element of a weight": (change_one, None),
    "one element of a moment": (
        lambda job: change_one(job, job.optimizer.state[job.weight]["exp_avg"]),
        None,
    ),
    "one element of a frozen weight": (lambda job: change_one(job, job.model[4].weight), None),
    "a weight through .data": (swap_in, None),
    "a swap that is undone before the check": (swap_in, swap_out),
    "memory that is freed": (free, allocate),
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("write", WRITES)
def test_I18_a_snapshot_whose_state_was_written_is_not_used(directory, write):
    do, undo = WRITES[write]

    def before(job, step):
        if step != 5:
            return
        attributes = set(vars(job))
        do(job)
        arm("trail.copied", undo and (lambda: undo(job)))
        trailing = job.run._loop.session.checkpointer.snapshots._trailing
        with contextlib.suppress(Exception):  # lets the copy run while the write is in effect
            job.release()
            trailing.work.result.result(30)
        arm("trail.copied", None)
        if undo:
            undo(job)
        # A backup would join the state, which then needs larger slots.
        for name in vars(job).keys() - attributes:
            delattr(job, name)

    train(directory, before=before)
    assert captured(directory)[-4:] == [3, 5, 6, 7]


def test_a_state_that_outgrows_its_slots_gets_new_ones(directory):
    def grow(job, step):
        if step == 3:
            job.extras["table"] = torch.ones(1000, 1000)

    train(directory, after=grow)
    assert captured(directory)[-5:] == [2, 4, 5, 6, 7]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("has_room", [True, False])
def test_a_complete_step_exists_while_a_checkpoint_is_written_and_the_next_step_is_copied(
    directory, monkeypatch, has_room
):
    release, complete = threading.Event(), {}
    if not has_room:
        monkeypatch.setattr(slot_planning, "with_third_slot", lambda plan: None)
    arm("drain.begin", lambda: release.wait(60))

    def before(job, step):
        complete[step] = max(
            slot.step
            for slot in job.run._loop.session.checkpointer.snapshots.slots._slots
            if slot.is_ready
        )
        if step == 6:
            assert not commits(directory)
            release.set()

    try:
        train(directory, before=before)
    finally:
        release.set()
    assert (complete[5], complete[6]) == ((3, 4) if has_room else (0, 0))


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("are_free", [True, False])
def test_automatic_snapshots_trail_only_while_cores_are_free(directory, monkeypatch, are_free):
    trailed = []
    monkeypatch.setattr(memory_schedule, "is_affordable", lambda *_: True)
    monkeypatch.setattr(FreeCores, "exist", lambda self: are_free)
    arm("trail.copied", lambda: trailed.append(1))
    train(directory, snapshot_every="auto")
    assert len(captured(directory)) > 3 and bool(trailed) == are_free


@pytest.mark.parametrize("standbys", ["starting", "ready"])
def test_standbys_that_take_the_free_cores_do_not_make_snapshots_rarer(
    directory, monkeypatch, standbys
):
    trailed, catch_up = [], trailing.TrailingThread.catch_up

    def wait_long(self, **options):
        catch_up(self, **options)
        self.delay_s = 100.0

    def is_affordable(costs_s, *_):
        return max(costs_s, default=0.0) < 100.0

    monkeypatch.setattr(trailing.TrailingThread, "catch_up", wait_long)
    monkeypatch.setattr(memory_schedule, "is_affordable", is_affordable)
    monkeypatch.setattr(budget, "LONG_STEP_S", 0.0)  # short steps would get few snapshots
    monkeypatch.setattr(free_cores, "PERIOD_S", 0.0)
    monkeypatch.setattr(free_cores, "tell", lambda _: Launch(standbys=standbys))
    monkeypatch.setattr(FreeCores, "_read_idle_s", lambda self: 0.0)
    arm("trail.copied", lambda: trailed.append(1))
    train(directory, snapshot_every="auto")
    assert len(trailed) > 3 if standbys == "starting" else not trailed


def test_I30_what_a_trailing_snapshot_adds_to_its_step_counts_in_the_meter(directory, monkeypatch):
    monkeypatch.setattr(memory_schedule.MemorySchedule, "slowdown_s", 1000.0)
    monkeypatch.setattr(METER, "snapshots_s", 0.0)
    train(directory)
    assert METER.snapshots_s > 1000


def test_an_unexpected_failure_behind_the_step_gets_one_warning(directory, capsys):
    arm("trail.copied", lambda: len(0))
    assert train(directory) == (0, plain())
    assert capsys.readouterr().err.count("was discarded: TypeError") == 1


def test_a_single_failure_behind_the_step_gets_no_warning(directory, capsys):
    errors = [RuntimeError("Expected all tensors to be on the same device")]

    def fail_once():
        if errors:
            raise errors.pop()

    arm("trail.copied", fail_once)
    assert train(directory) == (0, plain())
    assert not errors and "was discarded" not in capsys.readouterr().err


def test_a_frozen_weight_that_a_replica_stores_is_read_once_per_snapshot(directory, request):
    read, original, monkeypatch = [], trailing.Reading.read, pytest.MonkeyPatch()
    request.addfinalizer(monkeypatch.undo)

    def after(job, step):
        snapshots = job.run._loop.session.checkpointer.snapshots
        if step == 4:
            snapshots._layouts.clear()
            snapshots.slots.frozen.close()
            monkeypatch.setattr(
                copying,
                "left_to_others",
                lambda items, *_: {item.piece for item in filter(copying.is_frozen, items)},
            )
            monkeypatch.setattr(
                trailing.Reading, "read", lambda self: read.extend(self._items) or original(self)
            )
        if step == 5:
            monkeypatch.undo()
            snapshots._layouts.clear()

    train(directory, after=after)
    pointers = [item.piece.pointer for item in read]
    assert [pointers.count(f"/model/parameters/{layer}.weight") for layer in (0, 4)] == [2, 1]
