"""I33, I38: a part of a restore that raises stops the job, unless the user allows its loss."""

import pytest
from torch.utils.data._utils.fetch import _MapDatasetFetcher

import unbroken
from tests.rigs.stepping_down import Killed, Launch
from unbroken.core.interpreter.restore_parts import TRAINING_DATA
from unbroken.core.restarts.step_down import StepDown
from unbroken.integrations.loops.cursors import Cursor
from unbroken.training.own_loops.restore_errors import RestoreErrors

pytestmark = [pytest.mark.usefixtures("runtime"), pytest.mark.filterwarnings("ignore")]

DRIVERS = ("loop", "trainer", "lightning")
KILL_AT, LAST_STEP = 7, 12
SCHEDULER = StepDown("value", "the scheduler")


def parts_of(tmp_path, driver):
    """Return the plain weights, and the parts of a healthy restore."""
    plain = Launch(tmp_path / "plain", driver).start(is_plain=True).weights
    healthy = Launch(tmp_path / "healthy", driver)
    assert healthy.until_end(KILL_AT) == "done"
    assert healthy.weights == plain and healthy.in_force == ()
    return plain, list(healthy.parts)


@pytest.fixture
def allows_losses(monkeypatch):
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "lost,data")


def check_step_down(folder, driver, part, plain):
    launch = Launch(folder, driver, broken=[part])
    assert launch.until_end(KILL_AT) == "done", part
    assert len(launch.history) == (3 if part.level == "data" else 1)
    certificate = unbroken.open(folder / "run").certify()
    (resume,) = certificate.resumes
    assert resume.verdict != "verified", part
    assert (
        launch.weights == plain or resume.verdict == "inexact" or part.name in str(resume.reasons)
    )
    assert certificate.final_step >= LAST_STEP
    return resume


@pytest.mark.long
@pytest.mark.parametrize("driver", DRIVERS)
def test_each_part_of_a_restore_can_be_left_out(tmp_path, driver, allows_losses):
    plain, parts = parts_of(tmp_path, driver)
    separable = [part for part in parts if part.level != "snapshots"]
    assert SCHEDULER in separable
    for number, part in enumerate(separable):
        check_step_down(tmp_path / str(number), driver, part, plain)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("driver", DRIVERS[1:])
def test_a_trainers_epoch_begins_again_and_keeps_its_length(tmp_path, driver, allows_losses):
    resume = check_step_down(tmp_path, driver, TRAINING_DATA, plain=None)
    assert resume.verdict == "inexact" and "repeats about 4 samples" in resume.reasons[0]
    assert (tmp_path / "log.txt").read_text().split()[-1] == str(LAST_STEP)


def test_a_loops_epoch_begins_again_if_its_loader_cannot_be_replayed(
    tmp_path, monkeypatch, allows_losses
):
    advance = Cursor.advance

    def advance_without_loaders(cursor, count):
        if cursor.goal["loaders"]:
            raise KeyError("a batch that the replay has not seen")
        advance(cursor, count)

    monkeypatch.setattr(Cursor, "advance", advance_without_loaders)
    launch = Launch(tmp_path, "loop")
    assert launch.until_end(KILL_AT) == "done"
    assert [part.level for part in launch.in_force] == ["data"]
    (resume,) = unbroken.open(tmp_path / "run").certify().resumes
    assert resume.verdict == "inexact" and "repeats about 4 samples" in resume.reasons[0]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("driver", DRIVERS)
def test_no_sample_is_blamed_that_an_epoch_reads_for_the_second_time(
    tmp_path, monkeypatch, driver, allows_losses
):
    launch = Launch(tmp_path, driver)
    with pytest.raises(Killed):
        launch.start(KILL_AT, [])

    is_left_out, begin_epoch_again = RestoreErrors.is_left_out, RestoreErrors.begin_epoch_again

    class Broken:
        def __getitem__(self, index):
            raise KeyError("a dataset that the restart has set up in another way")

    def begin_with_broken_dataset(*args):
        begin_epoch_again(*args)
        fetch = _MapDatasetFetcher.fetch

        def fetch_from_broken(fetcher, index):
            fetcher.dataset = Broken()
            return fetch(fetcher, index)

        monkeypatch.setattr(_MapDatasetFetcher, "fetch", fetch_from_broken)

    monkeypatch.setattr(RestoreErrors, "begin_epoch_again", begin_with_broken_dataset)
    monkeypatch.setattr(
        RestoreErrors,
        "is_left_out",
        lambda own, part: part.level == "data" or is_left_out(own, part),
    )
    with pytest.raises(KeyError):
        launch.start(reports=(reports := []))
    assert [report.suspect.part.level for report in reports] == ["snapshots"]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("driver", DRIVERS)
def test_a_value_that_raises_stops_the_job_and_a_repair_resumes_exactly(tmp_path, driver):
    with pytest.raises(unbroken.Refused, match=r"the scheduler has failed.*IF_CHANGED=lost"):
        Launch(tmp_path / "hit", driver, [SCHEDULER]).until_end(KILL_AT)
    repaired = Launch(tmp_path / "hit", driver)
    assert repaired.until_end() == "done"
    assert repaired.weights == Launch(tmp_path / "plain", driver).start(is_plain=True).weights


def test_an_epoch_does_not_begin_again_without_consent(tmp_path):
    launch = Launch(tmp_path, "trainer", [TRAINING_DATA])
    assert launch.until_end(KILL_AT) == "stop" and launch.in_force == ()


def test_values_that_may_be_lost_cost_no_further_restart(tmp_path, allows_losses):
    broken = [SCHEDULER, StepDown("value", "`tally`"), StepDown("value", "the gradients")]
    launch = Launch(tmp_path, "loop", broken)
    assert launch.until_end(KILL_AT) == "done" and len(launch.history) == 1
    (resume,) = unbroken.open(tmp_path / "run").certify().resumes
    assert all(part.name in str(resume.reasons) for part in broken)


def test_weights_that_cannot_be_restored_are_never_left_out(tmp_path):
    launch = Launch(tmp_path, "loop", [StepDown("snapshots", str(tmp_path / "run"))])
    assert launch.until_end(KILL_AT) == "stop" and launch.in_force == ()
    assert unbroken.open(tmp_path / "run").certify().final_step == KILL_AT - 1
