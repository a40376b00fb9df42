"""Without `lose_at_most`, the size and the speed of the storage set the interval, and the script
never waits for a write.
"""

import logging
import select
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

import unbroken
from tests.rigs.waiting import wait_until
from unbroken.agent import persist, write_gate
from unbroken.agent.write_gate import WriteGate
from unbroken.core.readable import wear
from unbroken.planner.tuning import Observed, paced_interval_s
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.session import ending
from unbroken.training.session.interval_tuner import IntervalTuner
from unbroken.training.snapshots.memory_plan import MemoryPlan

SEEN = Observed(stall_s=1.0, write_s=1.0, step_s=1.0, restarts=0, trained_s=3600.0, nodes=4)


@pytest.mark.parametrize(
    ("write_s", "restarts", "interval_s"),
    [
        *[(0.1, 0, 60), (1, 0, 120), (4, 0, 300), (30, 0, 1800), (224, 0, 1800), (900, 0, 1800)],
        *[(1, 30, 60), (4, 30, 60), (30, 30, 300), (224, 30, 900)],
    ],
)
def test_the_interval_follows_the_write_time_and_the_failure_rate(write_s, restarts, interval_s):
    assert paced_interval_s(60, replace(SEEN, write_s=write_s, restarts=restarts)) == pytest.approx(
        interval_s
    )


class Job:
    """A followed loop whose checkpoints are reported to take `write_s`.

    Writes of the steps in `held` wait at the gate.
    """

    def __init__(self, folder, monkeypatch, write_s, held=(), **options):
        self.folder, self.held, self.is_waiting = folder, set(held), threading.Event()
        persist_job, wait = persist.Persister._persist, WriteGate.wait

        def held_wait(gate, snapshot):
            while snapshot.step in self.held and gate.cancelled != snapshot:
                self.is_waiting.set()
                threading.Event().wait(0.005)
            wait(gate, snapshot)

        monkeypatch.setattr(
            persist.Persister, "_persist", lambda *args: _taking(persist_job(*args), write_s)
        )
        monkeypatch.setattr(WriteGate, "wait", held_wait)
        self.model = torch.nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.run = unbroken.follow(folder, model=self.model, optimizer=self.optimizer, **options)
        self.session = self.run._loop.session

    def train(self, num_steps, after_step=lambda step: None):
        for step, _ in enumerate(self.run.steps(num_steps), 1):
            if step == 1 and 0 not in self.held:
                self.session.context.connections.link.wait_for_step(0, 30)
            self.model(torch.ones(2)).backward()
            self.optimizer.step()
            self.run.step()
            after_step(step)

    def exit(self):
        self.held.clear()
        ending.finish_last_write(self.session.context.run_key)
        return self.stored()

    def stored(self):
        return sorted(one.step for one in Repository.open(DiskTier(self.folder)).visible())


def _taking(outcome, seconds):
    return persist.Outcome(**vars(outcome) | {"seconds": seconds})


def test_the_write_that_competes_with_the_start_is_no_measure(tmp_path, monkeypatch, caplog):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[6])
    job.train(6)
    job.exit()
    assert job.session.checkpointer._schedule.interval.seconds == 60
    assert "WARNING" not in caplog.text


def test_a_slow_write_lengthens_the_interval_and_the_user_is_told(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "unbroken")
    job = Job(tmp_path / "run", monkeypatch, write_s=200)
    job.train(6, lambda step: step == 2 and job.run.save(wait=True))
    job.exit()
    assert (
        job.session.checkpointer._schedule.interval.seconds
        >= 4 * job.session.checkpointer.tuner.write_s
        > 400
    )
    assert "a checkpoint every 60 s" in caplog.text
    assert caplog.text.count("of work is at risk") == 1


@pytest.mark.parametrize(
    ("copies", "interval_s", "text"),
    [(10**6, 60, "60 s"), (400, 600, "10 min"), (10, 1800, "30 min")],
)
def test_the_default_spares_the_disk_and_needs_no_warning(
    tmp_path, monkeypatch, caplog, copies, interval_s, text
):
    caplog.set_level(logging.INFO, "unbroken")
    use_disk(monkeypatch, copies)
    job = Job(tmp_path / "run", monkeypatch, write_s=0.1)
    job.train(6, lambda step: step == 2 and job.run.save(wait=True))
    job.exit()
    assert job.session.checkpointer.tuner.schedule.interval.seconds == interval_s
    assert caplog.text.count("a checkpoint every") == 1
    assert f"with a checkpoint every {text}." in caplog.text
    assert "wear out" not in caplog.text


def test_an_explicit_interval_is_kept_on_a_small_disk(tmp_path, monkeypatch):
    use_disk(monkeypatch, 400)
    job = Job(tmp_path / "run", monkeypatch, write_s=0.1, lose_at_most="60s")
    job.train(2)
    assert job.session.checkpointer.tuner.schedule.interval.seconds == 60


def use_disk(monkeypatch, copies):
    """Make the run folder's disk as large as so many checkpoints."""
    usage = SimpleNamespace(total=copies << 20)
    monkeypatch.setattr(MemoryPlan, "changing_bytes", 1 << 20)
    monkeypatch.setattr(wear, "shutil", SimpleNamespace(disk_usage=lambda _: usage))


def test_the_interval_shrinks_only_for_a_clearly_quicker_write(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=7)
    job.train(4, lambda step: step == 2 and job.run.save(wait=True))
    job.exit()
    tuner, intervals = job.session.checkpointer.tuner, []
    link = job.session.context.connections.link
    tuner.timings.stalls_s.clear()
    for write_s in (7, 5, 3, 0.1):
        link.committed = replace(link.committed, step=2, seconds=write_s)
        tuner.pace(0)
        intervals.append(tuner.schedule.interval.seconds)
    assert intervals == [600, 600, 300, 60]


def test_an_explicit_interval_is_kept_and_its_last_write_is_awaited(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, lose_at_most="60s")
    job.train(4)
    assert job.session.checkpointer._schedule.interval.seconds == 60
    assert job.stored() == [0, 4]


def test_the_script_continues_during_the_last_write_and_its_exit_waits(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[4])
    job.train(4)
    assert job.stored() == [0]
    assert job.exit() == [0, 4]


def test_a_script_that_opens_its_run_after_the_training_gets_the_last_step(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[4])
    job.train(4)
    threading.Timer(0.2, job.held.clear).start()
    assert unbroken.open(job.folder).steps()[-1].step == 4
    job.exit()


@pytest.mark.matrix(quick=0)  # long, but with its agent in a thread
def test_the_scripts_child_exports_the_last_step(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[4])
    is_awaited, wait = threading.Event(), ending.Ending._wait_until_stored
    monkeypatch.setattr(
        ending.Ending, "_wait_until_stored", lambda *args: (is_awaited.set(), wait(*args))
    )
    job.train(4)
    command = [sys.executable, "-m", "unbroken", "export", job.folder, "--to", tmp_path / "out"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        wait_until(lambda: is_awaited.is_set() or child.poll() is not None, "the child", 300)
        job.held.clear()
        assert "exported step 4" in child.stdout.read()
    job.exit()


def test_no_checkpoint_is_queued_behind_an_unmeasured_write(tmp_path, monkeypatch):
    monkeypatch.setattr(IntervalTuner, "time_until_slow_s", lambda _: 0.0)
    job = Job(tmp_path / "run", monkeypatch, write_s=0.1, held=[0])
    saved = []

    def let_time_pass(step):
        job.session.checkpointer._schedule.saved_s -= 100
        saved.append(job.session.checkpointer.snapshots.saved_step)

    job.train(6, lambda step: job.is_waiting.wait(30) and let_time_pass(step))
    ending.finish_last_write(job.session.context.run_key)
    assert (saved, job.exit()) == ([0] * 6, [6])


def test_a_write_that_ends_during_a_step_is_measured_before_the_next_is_due(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[0])
    job.session.checkpointer.tuner._first_step = -1  # so that this write counts

    def end_write_in_step_4(*_):
        if job.run.completed == 3:
            job.session.checkpointer._schedule.saved_s -= 100
            job.held.clear()
            assert select.select([job.session.context.connections.link._channel], [], [], 30)[0], (
                "the commit is reported"
            )
            # As once the agent has released the slot.
            job.session.checkpointer.snapshots.slots.is_writing = lambda: False

    job.optimizer.register_step_post_hook(end_write_in_step_4)
    saved = set()
    job.train(8, lambda step: saved.add(job.session.checkpointer.snapshots.saved_step))
    job.exit()
    assert saved == {0}


def test_the_last_checkpoint_cancels_an_older_write(tmp_path, monkeypatch):
    job = Job(tmp_path / "run", monkeypatch, write_s=200, held=[2])
    job.train(
        4,
        lambda step: (
            job.run._loop.request_save(milestone=False, wait=False)
            if step == 2
            else step < 3 or job.is_waiting.wait(30)
        ),
    )
    ending.finish_last_write(job.session.context.run_key)
    assert job.exit() == [0, 4]
    assert not any(
        b"save_failed" in path.read_bytes()
        for path in job.folder.rglob("journal*/*")
        if path.is_file()
    )


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("write_s", "steps"), [(0.1, [0, 3, 5]), (200, [0, 5])])
def test_the_trainers_own_save_starts_no_checkpoint_on_slow_storage(
    tmp_path, monkeypatch, write_s, steps
):
    job = Job(tmp_path / "run", monkeypatch, write_s)

    def save_at_3(step):
        if step == 3:
            job.run._loop.save()
        elif step == 4 and 3 in steps:
            job.session.context.connections.link.wait_for_step(3, 30)

    job.train(5, save_at_3)
    assert job.exit() == steps


def test_a_write_pauses_while_the_script_saves_but_not_for_ever(tmp_path, monkeypatch):
    class Clock:
        now_s = 0.0

        def monotonic(self):
            return self.now_s

        def sleep(self, _):
            self.now_s += 100

    monkeypatch.setattr(write_gate, "_lock_paths", {str(tmp_path / "saving")})
    gate = WriteGate(clock := Clock())
    gate.path = str(tmp_path / "saving")
    with write_gate.own_save():
        gate.wait("a snapshot")
    assert clock.now_s == write_gate.MAX_PAUSE_S
    gate.wait("the next snapshot")
    assert clock.now_s == write_gate.MAX_PAUSE_S
