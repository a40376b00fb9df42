"""The listing of the trained modules is reused only while a new one would be the same."""

import pytest
from torch import nn

from unbroken.training.own_loops.held.trained import TrainedModules


class Gate(nn.Linear):
    pass


CHANGES = {
    "a child of a leaf": lambda models: models[""][0].add_module("gate", Gate(2, 2)),
    "a replaced layer": lambda models: models[""].add_module("1", Gate(2, 2)),
    "a renamed layer": lambda models: models[""].add_module("last", models[""]._modules.pop("1")),
    "another class": lambda models: setattr(models[""][0], "__class__", Gate),
    "another model": lambda models: models.update({"": Gate(2, 2)}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_I24_a_change_of_the_modules_is_noticed(change):
    models = {"": nn.Sequential(nn.Linear(2, 2), Gate(2, 2))}
    listed = TrainedModules(models)
    assert listed.is_current(models) and list(listed.of_script) == ["model.1"]
    CHANGES[change](models)
    assert not listed.is_current(models)
