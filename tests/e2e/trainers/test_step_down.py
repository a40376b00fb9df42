"""I33: an error of ours costs an attached job only the part that has raised it."""

import os

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.commands import json_of

pytestmark = [pytest.mark.long, pytest.mark.warm]

SCRIPT = UNMODIFIED / "self_resuming.py"
KILL = "update:7:0"


def start(folder, driver, *arguments, ranks=1, attached=True, **given):
    command = ["torchrun", "--standalone", "--nproc-per-node", ranks, SCRIPT, driver, *arguments]
    flags = ["--loops"] if driver == "loop" else []
    return Job(folder, command, attach=flags if attached else None, **given)


def result_of(job):
    """The weights, the checkpoints, and the steps that the log has."""
    steps = set((job.folder / "log.txt").read_text().split())
    return (job.folder / "weights").read_text(), sorted(os.listdir(job.folder / "out")), steps


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    results = {}

    def result(driver, ranks=1):
        if (driver, ranks) not in results:
            job = start(tmp_path_factory.mktemp("plain"), driver, ranks=ranks, attached=False)
            results[driver, ranks] = result_of(job.finish())
        return results[driver, ranks]

    return result


def status_of(job):
    return json_of("status", job.run)


def levels_of(job):
    return [(part["level"], part["name"]) for part in status_of(job)["step_downs"]]


EVERYWHERE = """BACKGROUND_SAVES EARLY_LOADERS FILE_OPENS FILE_VIEW FIRST_LOSS FIRST_STEP IMPORT_LOG
LOOP_COMPILER NATIVE_SAVES OUTPUT_NAMES RECORDED_CODE UNSEEDED_DRAWS"""
CALLED = {
    "loop": "FILE_CHANGES GRADIENT_NORM LOADER_POSITIONS LOST_MOUNTS",
    "trainer": "GRADIENT_NORM OWN_SAVES_FIRST TRAINER_LOOP TRAINING_METHODS",
    "lightning": "LIGHTNING_LOOP LOG_FILES OWN_SAVES_FIRST TRAINING_METHODS",
}
"""The rows whose patches this job calls, beside `EVERYWHERE`."""

ROWS = [(driver, row) for driver, own in CALLED.items() for row in f"{EVERYWHERE} {own}".split()]


@pytest.mark.parametrize("driver", CALLED)
def test_a_job_without_an_error_of_ours_gives_nothing_up(tmp_path, plain, driver):
    job = start(tmp_path, driver, "--resume", kills=KILL, env={"BROKEN_HOOK": ""}).finish()
    assert result_of(job) == plain(driver)
    assert job.outcome["restarts"] == 1 and levels_of(job) == []
    assert (tmp_path / "tally").read_text() == "12"
    assert [resume.reasons for resume in unbroken.open(job.run).certify().resumes] == [[]]
    assert set(os.listdir(tmp_path / "called")) == {row for one, row in ROWS if one == driver}


@pytest.mark.parametrize(("driver", "row"), ROWS)
def test_a_job_outlives_each_hook_that_raises(tmp_path, plain, driver, row):
    job = start(tmp_path, driver, "--resume", kills=KILL, env={"BROKEN_HOOK": row}).finish()
    (weights, files, steps), expected = result_of(job), plain(driver)
    assert (weights, steps) == (expected[0], expected[2]) and set(files) >= set(expected[1])
    assert (tmp_path / "called" / row).exists() and "WARNING" in job.errors
    assert "Fix the error" not in job.errors
    print(
        driver,
        row,
        (tmp_path / "called" / row).exists(),
        job.outcome["restarts"],
        [(f["steps_down"] or {}).get("level") for f in job.outcome["failures"]],
    )


def test_three_ranks_leave_out_a_callbacks_state_only_with_consent(tmp_path, plain):
    (tmp_path / "tally is broken").touch()
    job = start(tmp_path, "lightning", ranks=3, kills="update:7:1").finish(4)
    assert "Counting" in job.errors and "UNBROKEN_IF_CHANGED=lost" in job.errors
    assert not (tmp_path / "weights").exists()

    consent = {"UNBROKEN_IF_CHANGED": "lost"}
    job = start(tmp_path, "lightning", ranks=3, name="again", env=consent).finish()
    assert result_of(job) == plain("lightning", 3)
    assert unbroken.open(job.run).certify().grade == "inexact"


def test_a_job_with_a_feature_that_cannot_be_resumed_trains_without_its_run(tmp_path, plain):
    job = start(tmp_path, "lightning", "--resume", "--two-loaders", ranks=2, kills=KILL).finish()
    assert result_of(job) == plain("lightning", 2)
    assert job.outcome["restarts"] == 2 and "2 training loaders at once" in job.errors
    assert job.outcome["failures"][0]["steps_down"]["level"] == "snapshots"


def test_if_unprotected_stop_refuses_such_a_feature(tmp_path):
    stopping = {"UNBROKEN_IF_UNPROTECTED": "stop"}
    job = start(tmp_path, "lightning", "--two-loaders", env=stopping).finish(4)
    assert job.outcome["restarts"] == 0


@pytest.mark.parametrize("flags", [(), ("--resume",)])
@pytest.mark.parametrize("driver", CALLED)
def test_weights_that_cannot_be_restored_stop_the_job_and_all_is_kept(
    tmp_path, plain, driver, flags
):
    (tmp_path / "weights are broken").touch()
    job = start(tmp_path, driver, *flags, kills=KILL).finish(5)
    assert job.outcome["gave_up"]["cause"]["kind"] == "unbroken"
    assert "Fix the error" not in job.errors and levels_of(job) == []

    (tmp_path / "weights are broken").unlink()
    again = start(tmp_path, driver, *flags, name="again").finish()
    assert result_of(again) == plain(driver)
    assert (tmp_path / "log.txt").read_text().split().count("1") == 1


@pytest.mark.parametrize("driver", CALLED)
def test_an_error_that_only_follows_a_restore_is_not_blamed_on_the_script(tmp_path, driver):
    job = start(tmp_path, driver, "--bug-in-restarts", kills=KILL).finish(5)
    assert job.outcome["gave_up"]["cause"]["kind"] == "unbroken"
    assert "Fix the error" not in job.errors


@pytest.mark.parametrize("driver", CALLED)
@pytest.mark.parametrize(("step", "code", "restarts"), [(1, 1, 0), (6, 5, 2)])
def test_the_scripts_own_error_turns_nothing_off(tmp_path, driver, step, code, restarts):
    job = start(tmp_path, driver, "--resume", "--bug-at", step).finish(code)
    assert job.outcome["restarts"] == restarts
    assert not any(failure["steps_down"] for failure in job.outcome["failures"])
    assert job.outcome["gave_up"]["cause"]["kind"] == "script"
