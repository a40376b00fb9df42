"""The state that a trainer's job holds outside its model and optimizer."""

import torch

from unbroken.core.ports import SystemClock
from unbroken.state.parts import Parts
from unbroken.training.own_loops.held.held_state import HeldState
from unbroken.training.own_loops.held.roots import Roots


def held_state_of(state):
    model = torch.nn.Linear(1, 1)
    parts = Parts(models={"": model}, optimizers={"": torch.optim.SGD(model.parameters())})
    return HeldState(parts, lambda: Roots({"state": state}), torch.device("cpu"), SystemClock())
