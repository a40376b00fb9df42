"""What a trainer, its callbacks or its model hold beside the trained weights survives a restart, or
is named.
"""

import os
from types import SimpleNamespace

import pytest
import torch

import unbroken
from tests.rigs.noisy_loaders import SLOW_DISK
from tests.rigs.rescues import restarts
from tests.rigs.tiny_run import end_agent
from tests.scripts import held_state as scripts
from unbroken.core.ports import SystemClock
from unbroken.state.parts import Parts
from unbroken.training.check import check
from unbroken.training.own_loops.held import held_state
from unbroken.training.own_loops.held.changes import TensorChangeDetector
from unbroken.training.own_loops.held.record import decode_record
from unbroken.training.own_loops.held.roots import Roots

pytestmark = pytest.mark.filterwarnings(SLOW_DISK)


def held_pointers(directory):
    return [one for one in unbroken.open(directory).variables() if "/held/" in str(one)]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("kind", scripts.SAVED[1:])
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_I24_a_restart_continues_with_all_that_has_changed(directory, driver, kind, capfd):
    scripts.fail(driver, directory, kind, 2)
    # The script itself overwrites it after `follow`.
    if (driver, kind) == (scripts.accelerate, scripts.Anchor):
        with pytest.raises(unbroken.Refused, match="the script has overwritten"):
            driver(directory, kind)
        return
    for step in (4, 7):
        scripts.fail(driver, directory, kind, step)
    assert driver(directory, kind) == driver(None, kind)
    assert unbroken.open(directory).certify().grade == "sequence"
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("kind", [scripts.Reference, scripts.Average, scripts.Queue])
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_I18_a_rescue_includes_the_held_state(directory, driver, kind):
    rarely = {"lose_at_most": "1h", "snapshot_every": "off"}
    scripts.fail(driver, directory, kind, 7, **rarely)
    assert driver(directory, kind, **rarely) == driver(None, kind)
    end_agent(directory)
    assert restarts(directory)[0].resumed == 7
    assert unbroken.open(directory).certify().grade == "sequence"


@pytest.mark.long
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_a_teacher_that_never_changes_is_in_no_checkpoint(directory, driver):
    scripts.fail(driver, directory, scripts.Teacher, 5)
    assert driver(directory, scripts.Teacher) == driver(None, scripts.Teacher)
    assert not held_pointers(directory)
    driver(changing := directory.with_name("changing"), scripts.Reference)
    assert len(held_pointers(changing)) >= 4
    end_agent(changing)


@pytest.mark.long
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_I21_what_cannot_be_saved_is_named_at_once_and_needs_consent_at_a_resume(
    directory, driver, capfd, monkeypatch
):
    scripts.fail(driver, directory, scripts.LateOptimizer, 5)
    assert "keeper.probe has changed and cannot be saved" in capfd.readouterr().err
    with pytest.raises(unbroken.Refused, match="keeper could not be restored"):
        driver(directory, scripts.LateOptimizer)
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "lost")
    assert driver(directory, scripts.LateOptimizer) == driver(None, scripts.LateOptimizer)
    assert "could not be restored" in capfd.readouterr().err
    end_agent(directory)
    (resume,) = unbroken.open(directory).certify().resumes
    assert resume.verdict == "inexact" and "keeper" in resume.reasons[0]


@pytest.mark.long
def test_I24_a_teacher_that_the_script_builds_differently_is_named(directory, capfd):
    class Unseeded(scripts.Teacher):
        def __init__(self, model):
            super().__init__(model)
            self.teacher.body[0].bias += next(starts)

    starts = iter(range(2))
    scripts.fail(scripts.hugging_face, directory, Unseeded, 5)
    scripts.hugging_face(directory, Unseeded)
    assert "Keeps.keeper could not be given its earlier values" in capfd.readouterr().err


@pytest.mark.long
def test_a_flag_that_guards_an_open_file_is_left_to_the_script(directory, tmp_path):
    class Writes(scripts.Average):
        is_open, lines = False, 0

        def stepped(self, model):
            if not self.is_open:
                self.file, self.is_open = (tmp_path / "log").open("a"), True
                files.append(self.file)
            self.lines += 1
            print(self.lines, file=self.file)
            self.average[0] = self.average[0] + torch.ones(())

    files = []
    scripts.fail(scripts.hugging_face, directory, Writes, 5)
    assert scripts.hugging_face(directory, Writes) == scripts.hugging_face(None, Writes)
    for file in files:
        file.close()


@pytest.mark.long
def test_I24_a_constant_that_a_hook_takes_from_the_restored_model_is_named(directory, capfd):
    class Hidden(scripts.Anchor):
        def begin(self, model):
            self.teacher.body[0].weight.data.copy_(model.body[0].weight)

    scripts.fail(scripts.lightning, directory, Hidden, 5)
    scripts.lightning(directory, Hidden)
    assert "model.keeper could not be given its earlier values" in capfd.readouterr().err


@pytest.mark.long
def test_I23_an_error_in_the_search_for_changes_does_not_end_the_training(
    directory, capfd, monkeypatch
):
    monkeypatch.setattr(TensorChangeDetector, "find_changed", lambda *_, **__: 1 / 0)
    assert scripts.hugging_face(directory, scripts.Reference) == scripts.hugging_face(
        None, scripts.Reference
    )
    assert capfd.readouterr().err.count("the state beside the model is no longer saved") == 1


@pytest.mark.long
def test_check_names_a_tensor_that_is_not_saved_although_the_weights_agree(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.getcwd())
    monkeypatch.chdir(tmp_path)
    result = check(
        ["-m", "tests.scripts.held_state", "accelerate", "LateOptimizer", "8", "run"], 4, print
    )
    assert result.verdict == "lost-state" and all(
        "keeper.probe" in name for name in result.variables
    )


@pytest.mark.parametrize("is_attached", [True, False])
def test_a_callbacks_own_counter_is_saved_only_for_a_script_that_does_not_know_of_restarts(
    monkeypatch, is_attached
):
    monkeypatch.setattr(held_state, "nearest_training", lambda: object() if is_attached else None)
    model, callback = torch.nn.Linear(1, 1), SimpleNamespace(steps=0)
    parts = Parts(models={"": model}, optimizers={"": torch.optim.SGD(model.parameters())})
    held = held_state.HeldState(
        parts, lambda: Roots({"Callback": callback}), torch.device("cpu"), SystemClock()
    )
    held.begin()
    callback.steps += 1
    held.scan({})
    record = decode_record(held.record())
    assert ([change.key for change in record.changes], record.left) == (
        (["steps"], []) if is_attached else ([], ["Callback.steps"])
    )
