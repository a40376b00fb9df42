"""Import paths of released versions keep working."""

import importlib
import pkgutil

import pytest

import unbroken
from unbroken._aliases import MOVED

RELEASED = [
    "unbroken.archives:Archive",
    "unbroken.archive.pruning:Pruning",
    "unbroken.capture.restore:LoadReport",
    "unbroken.checkpoints:Store",
    "unbroken.config:Options",
    "unbroken.loggers:Sink",
    "unbroken.proof.certify:Certificate",
    "unbroken.session:Run",
    "unbroken.session:SaveWarning",
    "unbroken.step.anomalies:Anomalies",
    "unbroken.step.micro:Micro",
    "unbroken.store.tiers.object:ObjectTier",
    "unbroken.store.tiers.probe:probe",
    "unbroken.trainer.updating:OwnUpdate",
    "unbroken.trainer.stepper:Stepper",
    "unbroken.training.follow:FollowedRun",
    "unbroken.training.policies.base:Policy",
    "unbroken.training.run:Run",
]


@pytest.mark.parametrize("path", RELEASED)
def test_a_released_path_gives_the_current_object(path):
    found = pkgutil.resolve_name(path)
    assert found.__module__.split(".")[1] not in MOVED
    assert found is pkgutil.resolve_name(f"{found.__module__}:{found.__name__}")


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_alias_is_the_same_module(old, new):
    assert importlib.import_module(f"unbroken.{old}") is importlib.import_module(f"unbroken.{new}")


def test_an_old_module_is_an_attribute_and_an_unknown_one_is_not_found():
    assert unbroken.session.Run is unbroken.Run
    with pytest.raises(ModuleNotFoundError, match=r"unbroken\.step\.nothing"):
        importlib.import_module("unbroken.step.nothing")
