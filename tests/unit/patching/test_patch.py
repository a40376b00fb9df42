"""A patch checks its target, is recorded and can be undone."""

import copy
import pickle
from functools import partial
from types import MethodType, ModuleType, SimpleNamespace

import pytest
import torch

from unbroken.integrations import attaching, patch_list, versions
from unbroken.patching.patch import Declaration, Feature, Patch, applied_patches
from unbroken.worker.attach import import_hooks
from unbroken.worker.record.hook import Hook

ROW = Declaration(Feature.RUN, "<owner>.{value,renamed}", "Test the helper.", ())


class Base:
    @staticmethod
    def value():
        return 1


class Derived(Base):
    pass


@pytest.mark.parametrize("owner", [Base, Derived, Derived()], ids=["own", "inherited", "instance"])
def test_undo_leaves_the_owner_as_it_was(owner):
    before = dict(vars(owner)), applied_patches()
    with Patch(ROW, owner, value=lambda: 2):
        assert owner.value() == 2
    assert (dict(vars(owner)), applied_patches()) == before


def test_a_missing_target_changes_nothing():
    with pytest.raises(AttributeError, match="Base has no renamed"):
        Patch(ROW, Base, value=None, renamed=None)
    assert Base.value() == 1


def test_I36_an_undeclared_attribute_is_refused():
    owner = SimpleNamespace(value=1, other=1)
    with pytest.raises(ValueError, match="other is not declared"):
        Patch(ROW, owner, value=2, other=2)
    assert owner == SimpleNamespace(value=1, other=1)


def ours(*args):
    return ["ours", *args[-1:]]


def plain(*args):
    return ["plain", *args[-1:]]


REPLACEMENTS = {
    "function": lambda: ours,
    "method": lambda: MethodType(ours, object()),
    "partial": lambda: partial(ours, None),
    "hook": lambda: Hook(plain, ours),
}


@pytest.mark.parametrize("kind", REPLACEMENTS)
@pytest.mark.parametrize("where", ["module", "class", "instance"])
def test_a_later_wrapper_survives_our_undo_and_no_longer_reaches_us(where, kind):
    if where == "module":
        owner = user = ModuleType("library")
        owner.value = plain
    else:
        user = type("Model", (), {"value": plain})()
        owner = user if where == "instance" else type(user)
    patch = Patch(ROW, owner, value=REPLACEMENTS[kind]())
    inner = owner.value
    owner.value = lambda *args: ["theirs", *inner(*args)]
    assert user.value(7) == ["theirs", "ours", 7]
    patch.undo()
    assert user.value(7) == ["theirs", "plain", 7]


def test_a_library_that_puts_our_function_back_after_our_undo_gets_the_plain_one(monkeypatch):
    owner = SimpleNamespace(value=plain)
    with Patch(ROW, owner, value=ours):
        monkeypatch.setattr(owner, "value", print)
    assert owner.value is print
    monkeypatch.undo()
    assert owner.value(7) == ["plain", 7]


def test_a_later_partial_of_ours_no_longer_reaches_us_either():
    """Python would merge the two partials, and so keep our function."""
    owner = SimpleNamespace(value=plain)
    with Patch(ROW, owner, value=partial(ours, None)):
        owner.value = partial(owner.value, 7)
    assert owner.value() == ["plain", 7]


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one))])
def test_a_copy_of_a_patched_object_works_on_itself(copied):
    """A script may copy a model whose lazy modules have not been initialised yet."""
    owner = SimpleNamespace(value=plain)
    with Patch(ROW, owner, value=partial(ours, owner)):
        twin = copied(owner)
    assert twin.value()[1] is twin


def test_a_patched_function_can_be_compiled_in_one_graph():
    """A compiled update may clip its gradients."""
    owner = ModuleType("library")
    owner.value = plain
    with Patch(ROW, owner, value=lambda x: x + 1):
        compiled = torch.compile(lambda x: owner.value(x) * 2, fullgraph=True, backend="eager")
        assert compiled(torch.ones(())) == 4


def test_a_traceback_shows_no_frame_of_the_patch():
    owner = SimpleNamespace(value=plain)
    with Patch(ROW, owner, value=lambda: 1 / 0), pytest.raises(ZeroDivisionError) as raised:
        owner.value()
    assert {entry.path.name for entry in raised.traceback} == {"test_patch.py"}


def test_a_setting_is_put_back_although_the_library_has_assigned_it():
    owner = SimpleNamespace(value=1)
    with Patch(ROW, owner, value=2):
        owner.value = 3
    assert owner.value == 1


def test_the_list_has_the_real_targets_of_installed_libraries_and_the_patches_that_do_not_fit(
    monkeypatch,
):
    patch = import_hooks.PATCHES["torch.serialization"]
    monkeypatch.setattr(
        import_hooks,
        "PATCHES",
        {"torch.serialization": patch, "json": patch, "not_installed.module": patch},
    )
    before = torch.serialization._open_zipfile_writer
    fits, fails = patch_list.try_patches()
    assert (fits.targets, fits.error) == (["torch.serialization._open_zipfile_writer"], "")
    assert "_open_zipfile_writer" in fails.error
    assert torch.serialization._open_zipfile_writer is before


def test_a_patch_that_only_saves_time_is_off_on_an_untested_version(monkeypatch, capsys):
    from unbroken.integrations.fast_start import zero3_pretrained

    class Model:
        from_pretrained = classmethod(lambda kind: "loaded")

    monkeypatch.setattr(attaching, "attachment_in_force", object)
    monkeypatch.setattr(zero3_pretrained, "skipping_empty_transfers", lambda _: 1 / 0)
    attaching.patch_pretrained(
        SimpleNamespace(PreTrainedModel=Model, is_deepspeed_zero3_enabled=lambda: True)
    )
    installed = {"torch": "2.99.0", "transformers": "5.27.1", "deepspeed": "0.20.4"}
    monkeypatch.setattr(versions, "installed", installed.get)
    with pytest.raises(ZeroDivisionError):
        Model.from_pretrained()
    installed["deepspeed"] = "99.0"
    assert [Model.from_pretrained(), Model.from_pretrained()] == ["loaded"] * 2
    assert capsys.readouterr().err.count("not tested with deepspeed 99.0.") == 1
