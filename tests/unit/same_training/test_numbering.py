"""No training opens another's run, in whatever order a script starts them."""

import itertools
import os
import shutil
import sys
from datetime import date

import pytest

from tests.rigs.paths import ROOT
from tests.rigs.recorded import attached_command
from tests.rigs.refusals import lifted
from unbroken.cluster.attached.events import Ending
from unbroken.core.errors import Fenced
from unbroken.same_training.settings import LaunchSettings, add_launch
from unbroken.worker.attached_link import (
    Delegating,
    Recording,
    RunOpened,
    Starting,
    Training,
    TrainingEnded,
)

GOLDEN = ROOT / "tests/golden/launch_notes"
PIDS = itertools.count(1 << 23)


class Sweep:
    def __init__(self, folder):
        self.folder = folder
        self.finished = set()
        self.said = []
        self.program = "train.py"
        self.launch()

    def launch(self, command="job.sh"):
        if hasattr(self, "launcher"):
            self.launcher.close(is_finished=False)
        self.launcher = attached_command(
            self.folder / "run", self.folder, self.said.append, [command]
        )

    def train(self, arguments, *, finishes=True, reads=("SEED",), **variables):
        """Return the training's number, or the refusal."""
        pid = next(PIDS)
        self.launcher.answer(pid, Starting([self.program, *arguments.split()], variables))
        answer = self.launcher.answer(os.getpid(), Training(None, True, True, placeholder=pid))
        self.is_guess = answer.is_guess
        if answer.refusal:
            return answer.refusal
        run = self.folder / ("run" if answer.number == 1 else f"run-{answer.number}")
        run.mkdir(exist_ok=True)
        (run / "run.json").touch()
        inputs = dict.fromkeys(["the file train.py", *(f"the variable {x}" for x in reads)], "")
        add_launch(str(run), [], LaunchSettings(inputs=inputs, has_all_variables=True))
        opened = RunOpened(answer.number, 0, False, False, True, str(self.folder), placeholder=pid)
        self.launcher.answer(pid, opened)
        if finishes:
            self.finished.add(str(run))
        return answer.number

    def prepare(self, arguments="", ending=Ending.BY_ITSELF):
        pid = next(PIDS)
        self.launcher.answer(pid, Starting(["prepare.py", *arguments.split()], {}))
        self.launcher.program_ended(pid, ending)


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
    skipped = sweep.launcher.left_out(has_trained=True, has_opened=True)
    assert ("run-2 was not opened. The program" in skipped) == ("2" not in order)


@pytest.mark.parametrize("program", ["bin/torchrun", "lib/python3.11/site-packages/trl/sft.py"])
def test_an_installed_program_finds_its_runs_from_another_environment(sweep, monkeypatch, program):
    for prefix in ("/envs/old", "/envs/new"):
        monkeypatch.setattr(sys, "prefix", prefix)
        sweep.program = f"{prefix}/{program}"
        sweep.launch()
        assert [sweep.train("--seed 1"), sweep.train("--seed 2", finishes=False)] == [1, 2]


@pytest.mark.parametrize("flag", ["--nproc-per-node ", "--nproc_per_node=", "--num_processes "])
def test_a_script_continues_its_trainings_on_another_number_of_ranks(sweep, flag):
    for size in (2, 1):
        sweep.launch()
        first = sweep.train(f"{flag}{size} train.py --stage 1")
        assert [first, sweep.train(f"{flag}{size} train.py --stage 2", finishes=False)] == [1, 2]


def test_another_script_on_another_number_of_ranks_is_another_training(sweep):
    assert sweep.train("--nnodes 1 pretrain.py") == 1
    sweep.launch()
    assert sweep.train("--nnodes 2 finetune.py") == 2


def test_trainings_that_differ_only_in_their_ranks_keep_their_runs(sweep):
    assert [sweep.train("--nnodes 1"), sweep.train("--nnodes 2", finishes=False)] == [1, 2]
    sweep.launch()
    assert sweep.train("--nnodes 2") == 2


def test_runs_that_have_stored_its_whole_path_are_found_too(sweep, monkeypatch):
    sweep.program = "/envs/old/bin/torchrun"
    assert [sweep.train("--seed 1"), sweep.train("--seed 2", finishes=False)] == [1, 2]
    monkeypatch.setattr(sys, "prefix", "/envs/old")
    sweep.launch()
    assert [sweep.train("--seed 2"), sweep.train("--seed 1")] == [2, 1]


@pytest.mark.parametrize("command", ["job.sh", "edited.sh"])
def test_a_new_training_leaves_a_run_to_its_program_that_is_still_starting(sweep, command):
    sweep.train("--seed 1", finishes=False)
    sweep.launch(command)
    slower = os.getpid()
    sweep.launcher.answer(slower, Starting(["train.py", "--seed", "1"], {}))

    assert sweep.train("--seed 2") == 2
    assert sweep.launcher.answer(slower, Training(None, True, True, placeholder=slower)).number == 1


def begin_set_up(sweep, arguments):
    """Return the program's pid, and the run whose record its set-up repeats."""
    pid = next(PIDS)
    sweep.launcher.answer(pid, Starting(["train.py", *arguments.split()], {}))
    return pid, sweep.launcher.answer(pid, Training(None, True, False, placeholder=pid)).number


def begin_training(sweep, pid):
    return sweep.launcher.answer(pid, Training(0, True, True, placeholder=pid))


@pytest.fixture
def side_by_side(monkeypatch):
    monkeypatch.setattr("unbroken.same_training.numbering.is_alive", lambda _: True)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_equal_commands_side_by_side_take_the_runs_of_their_set_ups(sweep, side_by_side, order):
    assert [sweep.train("") for _ in range(3)] == [1, 2, 3]
    sweep.launch()
    programs = [begin_set_up(sweep, "") for _ in range(3)]

    for pid, number in map(programs.__getitem__, order):
        answer = begin_training(sweep, pid)
        assert answer.number == number and not answer.repeats_set_up


def test_a_set_up_with_the_record_of_another_run_is_repeated_once(sweep, side_by_side):
    sweep.train("--seed 1", finishes=False)
    sweep.launch()
    new, guess = begin_set_up(sweep, "--seed 2")
    old, number = begin_set_up(sweep, "--seed 1")
    assert guess == number == 1

    answers = [begin_training(sweep, pid) for pid in (new, new, old)]
    assert [(one.number, one.repeats_set_up) for one in answers] == [
        (2, True),
        (2, False),
        (1, False),
    ]


def test_the_set_ups_of_a_new_parallel_sweep_are_not_repeated(sweep, side_by_side):
    pids = [begin_set_up(sweep, f"--seed {seed}")[0] for seed in (1, 1, 2)]
    answers = [begin_training(sweep, pid) for pid in reversed(pids)]
    assert [one.number for one in answers] == [1, 2, 3]
    assert not any(one.repeats_set_up for one in answers)


def test_programs_side_by_side_keep_their_records_apart_also_in_a_restart(sweep, monkeypatch):
    living = set()
    monkeypatch.setattr("unbroken.same_training.numbering.is_alive", living.__contains__)

    def index(pid, name="train"):
        living.add(pid)
        return sweep.launcher.answer(pid, Recording(name, placeholder=pid)).index

    tool, first, second, third = (begin_set_up(sweep, "")[0] for _ in range(4))
    assert index(tool) == 0
    living.remove(tool)
    assert [index(first), index(second), index(second, "evaluate")] == [0, 1, 0]

    begin_training(sweep, first)
    living.remove(first)
    sweep.launcher.restart(second)
    assert [index(second), index(third)] == [1, 2]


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
    assert "UNBROKEN_IF_CHANGED=arguments" in sweep.train("--lr 2")
    sweep.launch("edited.sh")
    assert sweep.train("--lr 2") == 1 and sweep.is_guess


def test_the_printed_word_gives_an_unfinished_run_to_other_arguments(sweep):
    sweep.train("--lr 1", finishes=False)
    sweep.launch()
    with lifted(sweep.train("--lr 2")):
        sweep.launch()
        assert sweep.train("--lr 2") == 1 and not sweep.is_guess
    assert not sweep.launcher.left_out(has_trained=True, has_opened=True)


def test_an_argument_that_the_person_has_typed_is_no_guess(sweep):
    sweep.train("--lr 1", finishes=False)
    sweep.launch("--rate=2")
    assert sweep.train("--lr 2") == 1 and not sweep.is_guess


@pytest.mark.parametrize("first", [{}, {"NCCL_DEBUG": "WARN"}, {"VERBOSE": "1"}])
def test_I29_only_a_variable_that_the_program_has_read_makes_another_training(sweep, first):
    assert [sweep.train("--lr 1", **first), sweep.train("--lr 2", finishes=False)] == [1, 2]
    sweep.launch("edited.sh")
    assert [sweep.train(f"--lr {lr}", NCCL_DEBUG="INFO") for lr in (1, 2)] == [1, 2]
    assert not sweep.is_guess and not sweep.said
    sweep.launch("seeded.sh")
    assert sweep.train("--lr 1", SEED="7") == 3
    assert "train.py gets the new run folder" in sweep.said[0]


@pytest.fixture
def requeue(sweep, monkeypatch):
    def requeue():
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
        sweep.launch()

    return requeue


def test_a_requeue_on_another_day_finds_the_finished_runs_too(sweep, requeue):
    assert [sweep.train(f"--name {x}-2020-01-02", finishes=x == "a") for x in "ab"] == [1, 2]
    requeue()
    assert [sweep.train(f"--name {x}-{date.today()}") for x in "bac"] == [2, 1, 3]


def test_an_old_date_selects_data_and_is_not_handed_a_finished_run(sweep, requeue):
    sweep.train("--data 2020-01-02")
    requeue()
    assert sweep.train("--data 2020-01-03") == 2


@pytest.mark.parametrize(
    ("value", "resumes"), [("/tmp/tmp.x8Kq", True), ("20200103", True), ("2", False), ("l1", False)]
)
def test_a_requeue_resumes_unless_the_script_has_skipped_to_another_training(
    sweep, requeue, tmp_path, monkeypatch, value, resumes
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.sh").write_text("for loss in mse l1; do :; done")
    sweep.launch()
    sweep.train("--x mse", finishes=False)
    requeue()
    found = sweep.train(f"--x {value}")
    assert found == 1 if resumes else "was begun with other arguments" in found


@pytest.mark.parametrize("is_relaunched", [False, True])
def test_no_training_begins_after_a_killed_preparation_that_has_not_run_again(sweep, is_relaunched):
    sweep.prepare("1")
    assert sweep.train("1") == 1
    sweep.prepare("2", Ending.KILLED_PREPARATION)
    if is_relaunched:
        sweep.launch()
        sweep.prepare("1")
        assert sweep.train("1") == 1
    assert "prepare.py was killed" in sweep.train("2")
    sweep.prepare("2")
    sweep.launch()
    assert sweep.train("2") == 2


def test_a_killed_preparation_is_no_success_unless_the_user_allows_it(sweep, monkeypatch):
    sweep.prepare(ending=Ending.KILLED_PREPARATION)
    refusal = sweep.launcher.left_out(has_trained=False, has_opened=False)
    assert refusal.endswith("UNBROKEN_IF_CHANGED=preparation")
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "settings")
    sweep.launch()
    assert sweep.train("").endswith("UNBROKEN_IF_CHANGED=settings,preparation")
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "settings,preparation")
    sweep.launch()
    assert sweep.train("") == 1


def test_the_stored_notes_stay_readable(sweep):
    """`--lr 1` is unfinished in a note of 0.4.0, and `--lr 2` in one with variables and dates."""
    for name, golden in [("run", "training_0.4.0"), ("run-2", "training")]:
        (sweep.folder / name / ".launch").mkdir(parents=True)
        (sweep.folder / name / "run.json").touch()
        shutil.copy(GOLDEN / f"{golden}.notes", sweep.folder / name / ".launch/training.notes")
    shutil.copy(GOLDEN / "preparation.notes", sweep.folder / "run/.launch")
    sweep.launch()
    assert "prepare.py was killed" in sweep.train("--lr 3")
    sweep.launch()
    sweep.prepare("2")
    assert sweep.train("--lr 2 --name 2020-01-02", SEED="1") == 2 and not sweep.is_guess
    assert sweep.train("--lr 1", SEED="1") == 1 and not sweep.is_guess


@pytest.mark.parametrize(("golden", "number"), [("../launch_settings", 2), ("settings", 1)])
def test_only_a_complete_record_shows_that_a_variable_is_not_read(sweep, golden, number):
    """0.4.0 has left out names such as `DATA_DIR`."""
    sweep.train("")
    shutil.copy(GOLDEN / f"{golden}.jsonl", sweep.folder / "run/.launch/settings.jsonl")
    sweep.launch("edited.sh")
    assert sweep.train("", DATA_DIR="other") == number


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
        sweep.launcher.program_ended(next(PIDS) - 1, Ending.BY_ITSELF)
    sweep.launch()
    left_out = sweep.launcher.left_out(has_trained=False, has_opened=True)
    assert left_out.endswith("UNBROKEN_IF_CHANGED=skipped") != has_ended
    if left_out:
        with lifted(left_out):
            sweep.launch()
            assert not sweep.launcher.left_out(has_trained=False, has_opened=True)


def test_a_training_counts_for_the_programs_above_it_and_not_for_those_beside_it(sweep):
    driver, child, sibling = (next(PIDS) for _ in range(3))
    for pid, parent in ((driver, 0), (child, driver), (sibling, 0)):
        sweep.launcher.answer(pid, Starting([f"{pid}.py"], {}, placeholder=parent))
    sweep.launcher.answer(child, TrainingEnded(0, placeholder=child))
    answers = [sweep.launcher.answer(pid, Delegating(placeholder=pid)) for pid in (driver, sibling)]
    assert [answer.has_trained for answer in answers] == [True, False]
