"""The search for a loop's DeepSpeed engines. Real ones run in tests/e2e/trainers/test_loops.py."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.trained_objects import TrainedObjects


class DeepSpeedEngine(nn.Module):
    def __init__(self, wrapper=None):
        super().__init__()
        self.module = nn.Linear(2, 2)
        self.basic_optimizer = torch.optim.SGD([torch.zeros(6)], lr=0.1)
        self.optimizer = wrapper or SimpleNamespace(optimizer=self.basic_optimizer)
        self.client_optimizer = self.lr_scheduler = None


def named(name, **attributes):
    return type(name, (), attributes)()


def test_an_engine_inside_a_module_is_the_model_and_that_module_is_watched():
    engine = DeepSpeedEngine()
    holder = nn.Sequential(nn.Sequential(engine))
    trained = TrainedObjects(LoopGraph({"holder": holder}, None))
    assert trained.models == {"": engine}
    assert vars(trained.untrained_state(None)) == {"holder": holder}


@pytest.mark.parametrize(
    "wrapper",
    [named("DeepSpeedZeRoOffload"), named("BF16_Optimizer", optimizer=named("DummyOptim"))],
    ids=["zero3", "bf16"],
)
def test_an_engine_that_does_not_train_is_untrained_state(wrapper):
    engine, frozen = DeepSpeedEngine(), DeepSpeedEngine(wrapper)
    trained = TrainedObjects(LoopGraph({"engine": engine, "frozen": frozen}, None))
    assert trained.torch_optimizers == [engine.basic_optimizer]
    assert vars(trained.untrained_state(None)) == {"frozen": frozen}
