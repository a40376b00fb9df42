"""A patch checks its target, is recorded and can be undone."""

from types import SimpleNamespace

import pytest
import torch

from unbroken.core.interpreter.patches import Patch, applied_patches
from unbroken.integrations import attaching, patch_list, versions
from unbroken.worker.attach import import_hooks


class Base:
    @staticmethod
    def value():
        return 1


class Derived(Base):
    pass


@pytest.mark.parametrize("owner", [Base, Derived, Derived()], ids=["own", "inherited", "instance"])
def test_undo_leaves_the_owner_as_it_was(owner):
    before = dict(vars(owner)), applied_patches()
    with Patch(owner, value=lambda: 2):
        assert owner.value() == 2
    assert (dict(vars(owner)), applied_patches()) == before


def test_a_missing_target_changes_nothing():
    with pytest.raises(AttributeError, match="Base has no renamed"):
        Patch(Base, value=None, renamed=None)
    assert Base.value() == 1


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


def test_a_patch_that_only_saves_time_is_off_on_an_untested_version(monkeypatch):
    from unbroken.integrations.fast_start import zero3_pretrained

    class Model:
        from_pretrained = classmethod(lambda kind: "loaded")

    monkeypatch.setattr(attaching, "attachment_in_force", object)
    monkeypatch.setattr(zero3_pretrained, "skipping_empty_transfers", lambda _: 1 / 0)
    attaching.patch_pretrained(
        SimpleNamespace(PreTrainedModel=Model, is_deepspeed_zero3_enabled=lambda: True)
    )
    with pytest.raises(ZeroDivisionError):
        Model.from_pretrained()
    monkeypatch.setattr(versions, "installed", lambda package: "99.0")
    assert Model.from_pretrained() == "loaded"
