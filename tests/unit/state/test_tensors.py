"""Reading or filling a user's tensor leaves it as usable as it was."""

import pytest
import torch

from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state import tensors
from unbroken.state.finite import fault_of
from unbroken.state.tree import flatten
from unbroken.training.run_loop.step.live_buffers import tensor_bytes

USES = {
    "snapshot": lambda tensor: fingerprints(flatten(tensor)),
    "restore": lambda tensor: tensors.fill(tensor, "float32", (2,), memoryview(bytes(8))),
    "scan for NaN": fault_of,
    "compare buffers": tensor_bytes,
}


@pytest.mark.parametrize("use", USES)
def test_a_tensor_can_still_be_resized(use):
    tensor = torch.zeros(2)
    USES[use](tensor)
    assert tensor.resize_(1000)[:2].tolist() == [0, 0]
