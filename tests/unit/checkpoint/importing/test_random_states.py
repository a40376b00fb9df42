"""The random states in a Trainer's checkpoint."""

import random

import numpy as np
import pytest
import torch

from unbroken.checkpoint.importing.random_states import as_streams


@pytest.mark.parametrize(("is_distributed", "expected"), [(False, 0), (True, 2)])
def test_a_rank_gets_the_state_of_its_own_gpu(is_distributed, expected):
    of_gpus = [torch.full((16,), index, dtype=torch.uint8) for index in range(4)]
    saved = {
        "python": random.getstate(),
        "numpy": np.random.get_state(),
        "cpu": torch.get_rng_state(),
        "cuda": of_gpus if is_distributed else of_gpus[0],
    }
    state = as_streams(saved, torch.device("cuda", 2))["torch"]["cuda"]
    assert torch.equal(state, of_gpus[expected])
