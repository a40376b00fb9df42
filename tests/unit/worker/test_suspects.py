"""I33: an error in the work of a hook is ours, and one that only passes through it is not."""

import os
import types

import pytest
import torch

import unbroken
from unbroken.core.interpreter.meter import unmetered
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.restarts.step_down import StepDown
from unbroken.patching import patch
from unbroken.patching.patch import Patch
from unbroken.patching.table import LOG_FILES, ROWS
from unbroken.worker import link, stepped_down, suspects
from unbroken.worker.attach import trainings

PATCHES = {name: row for name, row in ROWS.items() if not row.registered_in}
LIBRARY = "/lib/site-packages/library/work.py"


def function(body, file=f"{PACKAGE}hook.py", **names):
    exec(compile(f"def function(*args):\n    {body}", file, "exec"), names)
    return names["function"]


@pytest.fixture
def suspect_of(tmp_path, monkeypatch):
    def call(action):
        reports = []
        monkeypatch.setattr(suspects, "tell", reports.append)
        with pytest.raises(Exception) as raised:
            action()
        suspects.suspect_by_traceback(raised.value, str(tmp_path))
        return reports[0].suspect.part if reports else None

    monkeypatch.setattr(trainings, "_last_number", None)
    for name in ("_left_out", "_replaced", "_rows", "_applied"):
        monkeypatch.setattr(patch, name, type(getattr(patch, name))())
    return call


def library_with(hook, original=None):
    original = original or function("return 1", LIBRARY)
    library = types.SimpleNamespace(log_metrics=original)
    Patch(LOG_FILES, library, log_metrics=function(hook, original=original, torch=torch))
    return library


@pytest.mark.parametrize("name", PATCHES)
def test_each_patch_that_raises_is_left_out_in_the_end(name, suspect_of, monkeypatch, tmp_path):
    row, in_force = ROWS[name], []
    monkeypatch.setattr(stepped_down, "tell", lambda _: link.Launch(step_downs=tuple(in_force)))
    attribute = row.expanded_targets()[0].rpartition(".")[2]
    library = types.ModuleType("library")
    setattr(library, attribute, function("return 'plain'", LIBRARY))
    Patch(row, library, **{attribute: function("raise KeyError('unseen')")})

    if not row.is_optional:
        in_force.append(suspect_of(getattr(library, attribute)))
        assert in_force == [StepDown("snapshots", str(tmp_path))]
    in_force.append(suspect_of(getattr(library, attribute)))
    assert in_force[-1] == StepDown("hook", name.lower())

    stepped_down.leave_out_hooks()
    Patch(row, library, **{attribute: function("raise KeyError('unseen')")})
    assert getattr(library, attribute)() == "plain"


def test_a_hook_that_calls_torch_wrongly_is_at_fault(suspect_of):
    library = library_with("torch.nn.Linear('many', 1)")
    assert suspect_of(library.log_metrics) == StepDown("hook", "log_files")


def test_an_error_of_the_replaced_function_is_the_scripts(suspect_of):
    library = library_with("return original()", function("raise KeyError('theirs')", LIBRARY))
    assert suspect_of(library.log_metrics) is None


def test_an_error_of_the_scripts_code_below_a_hook_is_the_scripts(suspect_of):
    installed = unmetered(function("raise KeyError('theirs')", LIBRARY))
    for callback in (lambda: {}["theirs"], installed):
        assert suspect_of(lambda: library_with("args[0]()").log_metrics(callback)) is None  # noqa: B023


def test_an_error_of_a_built_in_function_below_a_hook_is_the_scripts(suspect_of):
    library = library_with("return original(*args)", os.mkdir)
    assert suspect_of(lambda: library.log_metrics("/")) is None


def test_an_endless_recursion_through_a_hook_is_ours(suspect_of):
    library = library_with("return original()", lambda: library.log_metrics())
    assert suspect_of(library.log_metrics) == StepDown("hook", "log_files")


def test_an_error_of_ours_that_a_library_has_wrapped_is_still_ours(suspect_of):
    def log():
        try:
            library_with("raise KeyError('unseen')").log_metrics()
        except KeyError as error:
            raise ValueError("cannot log that") from error

    assert suspect_of(log) == StepDown("hook", "log_files")


def test_a_lack_of_memory_is_no_reason_to_step_down(suspect_of):
    library = library_with("raise torch.OutOfMemoryError('CUDA out of memory.')")
    assert suspect_of(library.log_metrics) is None


def test_an_iterator_of_ours_that_lacks_a_method_is_at_fault(suspect_of):
    from unbroken.integrations.loops.late_opening import EnteredLoop

    ours = object.__new__(EnteredLoop)
    assert suspect_of(lambda: len(ours)).level == "snapshots"
    assert suspect_of(lambda: ours.reset()).level == "snapshots"
    assert suspect_of(lambda: len(iter([]))) is None


def test_a_bad_argument_for_unbroken_is_the_scripts_mistake(suspect_of, tmp_path):
    def follow():
        unbroken.follow(tmp_path, model=torch.nn.Linear(1, 1), optimizer=[], scaler="none")

    assert suspect_of(follow) is None
