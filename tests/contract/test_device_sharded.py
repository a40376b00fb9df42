"""FSDP2 on an accelerator, where gradients are reduced on a side stream, against plain PyTorch on
the same device.
"""

import json

import pytest
import torch

from tests.rigs.device_kinds import ANY_ACCELERATOR
from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_I14_a_sharded_run_has_the_weights_of_plain_pytorch(kind, tmp_path):
    ranks = min(3, torch.accelerator.device_count())
    if ranks < 2:
        pytest.skip("sharding needs two devices")
    cases = {"more units": {"units": 8, "grad_norm": "torch"}, "more ranks": {"units": ranks - 1}}
    run_ranks(
        [str(ROOT / "tests/scripts/sharded_oracle.py"), str(tmp_path), json.dumps(cases)],
        ranks,
        {"SHARDED_DEVICE": kind},
    )
