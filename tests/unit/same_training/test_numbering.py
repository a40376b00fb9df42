"""No training opens another's run, in whatever order a script starts them."""

import itertools
import os

import pytest

from tests.rigs.recorded import attached_command
from unbroken.core.errors import Fenced
from unbroken.worker.attached_link import Exited, RunOpened, Starting, Training

PIDS = itertools.count(1 << 23)


class Sweep:
    def __init__(self, folder):
        self.folder = folder
        self.finished = set()
        self.launch()

    def launch(self, command="job.sh"):
        if hasattr(self, "launcher"):
            self.launcher.close(is_finished=False)
        self.launcher = attached_command(self.folder / "run", self.folder, command=[command])

    def train(self, arguments, *, finishes=True, **variables):
        """Return the training's number, or the refusal."""
        pid = next(PIDS)
        self.launcher.answer(pid, Starting(["train.py", *arguments.split()], variables))
        answer = self.launcher.answer(os.getpid(), Training(None, True, True, placeholder=pid))
        if answer.refusal:
            return answer.refusal
        run = self.folder / ("run" if answer.number == 1 else f"run-{answer.number}")
        run.mkdir(exist_ok=True)
        (run / "run.json").touch()
        opened = RunOpened(answer.number, 0, False, False, True, str(self.folder), placeholder=pid)
        self.launcher.answer(pid, opened)
        if finishes:
            self.finished.add(str(run))
        return answer.number


@pytest.fixture
def sweep(tmp_path, monkeypatch, runtime):
    made = Sweep(tmp_path)
    monkeypatch.setattr("unbroken.same_training.runs.run_is_finished", made.finished.__contains__)
    yield made
    made.launcher.close(is_finished=False)


@pytest.mark.parametrize("order", ["123", "21", "23", "3"])
@pytest.mark.parametrize("by", ["argument", "variable"])
def test_a_relaunch_finds_each_run_although_the_script_skips_or_reorders(sweep, order, by):
    def train(seed, **more):
        if by == "argument":
            return sweep.train(f"--seed {seed} --master_port {next(PIDS)}", **more)
        return sweep.train("", SEED=seed, MASTER_PORT=str(next(PIDS)), **more)

    assert [train("1"), train("2", finishes=False)] == [1, 2]
    sweep.launch()
    assert [train(seed) for seed in order] == list(map(int, order))
    skipped = sweep.launcher.skipped_run(has_trained=True, has_opened=True)
    assert bool(skipped) == ("2" not in order)


def test_equal_commands_get_their_runs_in_order(sweep):
    for _ in range(2):
        assert [sweep.train(""), sweep.train("")] == [1, 2]
        sweep.launch()


def test_a_script_may_add_a_flag_and_name_its_output_after_the_launch(sweep, monkeypatch):
    for launch, resume in enumerate(["", "--resume step-1", "--resume step-2"]):
        monkeypatch.setenv("SLURM_JOB_ID", f"4000{launch}")
        arguments = f"{resume} --out 4000{launch}/2026030{launch + 1}_1405"
        assert sweep.train(arguments, finishes=False) == 1
        sweep.launch()


def test_other_arguments_continue_an_unfinished_run_only_after_an_edit(sweep):
    sweep.train("--lr 1", finishes=False)
    sweep.launch()
    assert "UNBROKEN_IF_CHANGED=continue" in sweep.train("--lr 2")
    sweep.launch("edited.sh")
    assert sweep.train("--lr 2") == 1


def test_a_second_launch_is_refused_until_the_first_has_ended(sweep, tmp_path, monkeypatch):
    monkeypatch.setattr("unbroken.cluster.attached.second_launch.POLL_S", 0)
    sweep.train("")
    second = attached_command(tmp_path / "run", tmp_path)
    with pytest.raises(Fenced, match="stop it, or choose another folder"):
        second.refuse_second_launch(has_one_node=False)
    sweep.launch()
    second.refuse_second_launch(has_one_node=False)


def test_I29_an_edited_sweep_gives_a_new_training_a_new_run(sweep):
    assert [sweep.train(f"--seed {seed} --epochs 2") for seed in (1, 2)] == [1, 2]
    sweep.launch("edited.sh")
    assert [sweep.train(f"--seed {seed} --epochs 2") for seed in (0, 2)] == [3, 2]
    sweep.launch("longer.sh")
    assert [sweep.train(f"--seed {seed} --epochs 4") for seed in (2, 5, 1)] == [2, 4, 1]


def test_the_tasks_of_a_pool_find_their_runs_in_any_order(sweep, tmp_path):
    def begin(task):
        number = sweep.launcher.answer(1, Training(None, True, True, task=task)).number
        (tmp_path / ("run" if number == 1 else f"run-{number}") / "run.json").touch()
        return number

    assert [begin("a"), begin("b")] == [1, 2]
    sweep.launcher.restart(0)
    assert [begin("c"), begin("b"), begin("a")] == [3, 2, 1]
    sweep.launch()
    assert [begin("b"), sweep.launcher.answer(1, Training(None, True, True)).number] == [2, 4]


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_script_may_skip_only_a_program_that_has_ended(sweep, has_ended):
    sweep.train("1")
    if has_ended:
        sweep.launcher.answer(0, Exited(0, placeholder=next(PIDS) - 1))
    sweep.launch()
    assert bool(sweep.launcher.cut_short_run()) != has_ended
