"""Generated programs are valid, and attaching does them no harm."""

import re

import pytest

from tests.generator.catalogue import complete, habits, select
from tests.generator.program import SCRIPT, TRAINING, Program
from tests.generator.runner import Runner
from tests.generator.shrinking import shrink


def test_each_habit_is_in_a_program_that_compiles():
    for seed, name in enumerate(habits()):
        program = Program.from_seed(seed, [name])
        assert name in program.names
        for path, text in program.files.items():
            if path.endswith(".py"):
                compile(text, f"{path} of {program.names}", "exec")


def test_no_habit_has_code_for_an_unknown_section():
    texts = [text for one in habits().values() for text in (one.code | one.files).values()]
    known = re.findall(r"<(\w+)>", "".join([SCRIPT, TRAINING, *texts]))
    assert {section for one in habits().values() for section in one.code} <= set(known)


def test_a_seed_decides_the_program_and_its_faults():
    assert Program.from_seed(1).listing() == Program.from_seed(1).listing()
    assert len({select(seed) for seed in range(20)}) == 20


def test_shrinking_leaves_only_the_habits_that_cause_the_failure():
    causes = {"folds", "shared_best"}
    program = Program.from_seed(0, [*causes, "gzip_log", "shell_script", "requeue"])
    assert shrink(program, lambda one: causes <= set(one.names)).names == complete(causes)


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    with Runner(tmp_path_factory.mktemp("programs")) as made:
        yield made


def assert_unharmed(result):
    assert not result.verdict.is_failure, f"{result}\n{result.program.listing()}"


@pytest.mark.real
@pytest.mark.parametrize(
    ("seed", "wanted"),
    [
        (8, "kill,folds,shared_best"),  # the kill is in the third fold
        (2, "kill_twice,function,system_rm,saves_each_epoch,snapshot_every_3"),
        (3, "requeue,function,shared_table"),
    ],
)
def test_I27_a_sample_of_programs_is_unharmed(runner, seed, wanted):
    cheap = ["epochs", "python", "direct"]
    result = runner.check(Program.from_seed(seed, [*cheap, *wanted.split(",")]))
    assert_unharmed(result)
    assert not result.has_missed


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_I27_I28_seeded_programs_are_unharmed(runner, seed):
    assert_unharmed(runner.check(Program.from_seed(seed)))


@pytest.mark.long
def test_I27_a_log_that_tee_writes_in_the_background_survives_a_requeue(runner):
    habits = complete(["epochs", "python", "background", "function", "requeue", "tee"])
    assert_unharmed(runner.check(Program(habits, 0)))


@pytest.mark.long
@pytest.mark.parametrize("seed", [9500, 9501, 9502, 9505])
def test_I29_a_person_never_gets_another_model_unwarned(runner, seed):
    assert_unharmed(runner.check(Program.from_seed(seed, ["person"])))


@pytest.mark.long
@pytest.mark.parametrize("seed", [9525, 9528])
def test_I29_nor_does_one_who_edits_a_sweep_and_exports_variables_in_it(runner, seed):
    assert_unharmed(runner.check(Program(complete(["person", "shell_sweep"]), seed)))


@pytest.mark.long
def test_I29_nor_does_one_whose_program_spawns_its_trainings(runner):
    """The person edits a variable that only the loop reads, and then the rate."""
    program = Program(complete(["person", "spawn_members", "in_variables"]), 11057)
    assert_unharmed(runner.check(program))


@pytest.mark.long
@pytest.mark.parametrize(
    "names",
    [
        "trainer,console_script,relaunch,numpy_history",
        "shell_script,relaunch,rmtree,shell_mkdir_cp",
        "shell_script,kill,snapshot_every_3,to_file",
        "kill,rmtree,links_in_folder",
        "kill,sqlite,clears_table,saves_through_tempfile",
        "lightning,kill,system_rm",
        "background,kill,starts_server,large_checkpoints",
        "shell_script,kill,script_fails,preparation",
        "kill,snapshot_every_3,neighbour_in_out,empties_oldest_folder,keeps_previous,counts_in_file",
        "own_launcher,kill_twice",
        "own_launcher,shell_script,kill_twice",
        "own_launcher,relaunch",
        "epochs,kill_twice,snapshot_every_3,batch_with_a_view,passes_on_locals",
        "lightning,kill_twice,loader_with_old_names",
        "epochs,kill_twice,loader_with_old_names",
        "epochs,torchrun_3,kill_twice,snapshot_every_3,shared_epoch_counter",
        "iterations,torchrun_3,relaunch,own_sigterm_handler",
        "nproc_1,standby_and_kill,label_cache",
        "yields_steps,torchrun_3,kill_twice,appends_jsonl",
        "engine,torchrun_3,kill_twice,saves_each_epoch",
        "engine_in_generator,torchrun_3,kill_twice,appends_jsonl",
        "steps_in_backward,kill_twice,appends_jsonl",
        "numbered_by_accelerate,kill_twice",
        "parallel_by_variable,relaunch,unseeded_draw",
        "kill_twice,builds_under_baton,saves_in_thread",
        "relaunch,builds_under_folder_lock,saves_in_pool,copies_in_child,monitor_thread",
    ],
)
def test_programs_that_were_once_harmed(runner, names):
    assert_unharmed(runner.check(Program(complete(names.split(",")), 66)))


@pytest.mark.long
@pytest.mark.parametrize(
    "names", ["trainer,evaluation_out_of_memory", "torchrun_3,rank_leaves_out_a_batch"]
)
def test_a_programs_own_passing_fault_does_no_harm(runner, names):
    result = runner.check(Program(complete([*names.split(","), "appends_jsonl"]), 66))
    assert_unharmed(result)
    assert result.struck == ["its own"]


@pytest.mark.long
def test_an_error_that_hangs_in_its_clean_up_is_named_and_does_no_harm(runner):
    program = Program(complete(["torchrun_3", "error_behind_finally", "appends_jsonl"]), 66)
    result = runner.check(program)
    assert_unharmed(result)
    assert result.struck == ["its own"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("parent", "seed", "phase"),
    [("direct", 1, "setup"), ("shell_script", 1, "setup"), ("shell_script", 4, "after")],
)
def test_a_launcher_that_ends_its_ranks_outside_the_loop_asks_for_no_stop(
    runner, parent, seed, phase
):
    result = runner.check(Program(complete(["own_launcher", "kill", parent]), seed))
    assert_unharmed(result)
    assert result.struck[0].startswith(f"kill@{phase}")


@pytest.mark.long
@pytest.mark.parametrize(
    "names",
    ["starts_its_second_rank", "starts_its_second_rank,shell_script", "process_ranks"],
)
def test_a_rank_that_is_killed_before_the_rendezvous_restarts_its_job(runner, names):
    result = runner.check(Program(complete([*names.split(","), "kill"]), 32188))
    assert_unharmed(result)
    assert result.struck == ["kill@setup:1/1:rank1"]


@pytest.mark.long
def test_a_kill_before_uncleared_gradients_are_known_repeats_the_first_steps(runner):
    names = ["clears_gradients_rarely", "nproc_3", "direct", "function", "kill", "defaults", "ddp"]
    result = runner.check(Program(complete([*names, "sampler"]), 33018))
    assert result.verdict.value == "equal" and result.struck[0].startswith("kill@step:2/"), result


@pytest.mark.long
def test_a_finished_training_gets_the_rows_of_its_closed_database_back(runner):
    names = ["epochs", "spawn_members", "kill", "defaults", "sqlite", "clears_table"]
    result = runner.check(Program(complete([*names, "removes_by_pattern"]), 34062))
    assert result.verdict.value.startswith("equal"), result
    assert result.struck == ["kill@step:25/32"]


@pytest.mark.long
def test_a_script_that_skips_its_unfinished_training_and_fails_gets_the_remedy(runner):
    names = ["shell_script", "requeue_after_kill", "shell_skips_existing", "script_fails"]
    result = runner.check(Program(complete(names), 32150))
    assert result.verdict.value == "stopped with a remedy" and "remove that check" in str(result)


@pytest.mark.long
@pytest.mark.parametrize("names", ["numbered_folder,nproc_1", "refuses_folder,shell_script"])
def test_a_launch_after_a_stop_in_the_first_set_up_keeps_its_folder(runner, names):
    result = runner.check(Program(complete([*names.split(","), "relaunch"]), 32135))
    assert result.verdict.value == "equal" and result.struck == ["stop@setup:1/1"]


@pytest.mark.long
def test_a_childs_repeated_write_does_not_replace_its_later_one(runner):
    names = ["kill", "saves_each_epoch", "child_copies", "child_copies_first"]
    result = runner.check(Program(complete(names), 7008))
    assert result.verdict.value == "equal" and result.struck[0].startswith("kill@after")


@pytest.mark.long
def test_a_killed_preparation_needs_no_person(runner):
    result = runner.check(Program(complete(["shell_script", "kill", "preparation"]), 32097))
    assert result.verdict.value == "equal" and result.struck[0].startswith("kill@write")


@pytest.mark.long
def test_a_loop_that_steps_in_hooks_is_started_again_after_a_kill_in_its_set_up(runner):
    result = runner.check(Program(complete(["steps_in_backward", "kill", "shell_script"]), 1))
    assert result.verdict.value == "equal" and result.struck[0].startswith("kill@setup")


@pytest.mark.long
@pytest.mark.parametrize("loop", ["lightning", "trainer", "epochs"])
def test_the_code_after_a_finished_training_draws_the_same_numbers(runner, loop):
    result = runner.check(Program(complete([loop, "kill", "predicts"]), 7008))
    assert_unharmed(result)
    assert result.struck == ["kill@after:2/2"]
