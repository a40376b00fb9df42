"""Thirty checkpoints leave trainer and agent as large as five did; thousands of small tensors are
no trouble.
"""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken
from tests.rigs.fake_trainer import status
from tests.rigs.tiny_run import agent_pid
from tests.rigs.waiting import wait_until
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long

MIB = 1 << 20


def private(pid: int) -> int:
    """Bytes of this process that no file and no memory slot stands behind.

    What this one has freed is given back first: malloc keeps it.
    """
    if pid == os.getpid():
        ctypes.CDLL(None).malloc_trim(0)
    found = psutil.Process(pid).memory_info()
    return int(found.rss - found.shared)


class Wide(nn.Module):
    """One parameter of 16 MiB; only its first element has a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(4 * MIB))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.w[0] * x


def test_neither_trainer_nor_agent_nor_folder_grows_with_checkpoints(tmp_path: Path) -> None:
    model = Wide()
    run = unbroken.Run(
        tmp_path / "run",
        model=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=1.0),
        data=unbroken.Batches(TensorDataset(torch.ones(64)), global_batch=2, seed=1),
        lose_at_most="1 steps",
        total_steps=30,
        units=1,
    )
    seen: list[tuple[int, int, int]] = []
    for batch in run:
        for micro in batch:
            micro.backward(model(micro.data[0]).sum())
        run.step()
        with torch.no_grad():
            model.w.add_(1.0)  # every chunk is another one, so that nothing is shared
        run.save(wait=True)
        agent = agent_pid(tmp_path / "run")
        assert agent is not None
        wait_until(
            lambda: not status(str(tmp_path / "run")).facts["removing"],
            "the old checkpoint is deleted",
        )
        tier = DiskTier(str(tmp_path / "run"))
        stored = sum(tier.size(path) for path in tier.list("packs"))
        seen.append((private(os.getpid()), private(agent), stored))
    # A tensor may be on its way just then.
    early, late = (tuple(map(min, zip(*part, strict=True))) for part in (seen[4:9], seen[24:29]))
    most = 8 * MIB  # half a state; 20 were saved meanwhile
    assert late[0] - early[0] < most, "the trainer"
    assert late[1] - early[1] < most, "the agent"
    assert late[2] <= 1.1 * early[2], "the folder: three checkpoints by default"
    assert seen[28][2] < 3.2 * 16 * MIB


class Small(nn.Module):
    """So many parameters of four numbers."""

    def __init__(self, num: int) -> None:
        super().__init__()
        self.all = nn.ParameterList(nn.Parameter(torch.full((4,), float(i))) for i in range(num))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.stack(list(self.all)).sum() * x


@pytest.mark.parametrize("num", [4000])
def test_thousands_of_small_parameters_and_their_optimizer_state(tmp_path: Path, num: int) -> None:
    def life(steps: int) -> Small:
        model = Small(num)
        run = unbroken.Run(
            tmp_path / "run",
            model=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9),
            data=unbroken.Batches(TensorDataset(torch.ones(64)), global_batch=2, seed=1),
            total_steps=steps,
            units=1,
        )
        for batch in run:
            for micro in batch:
                micro.backward(model(micro.data[0]).sum())
            run.step()
        return model

    life(1)
    model = life(2)
    stored = unbroken.open(tmp_path / "run").load()
    assert len(stored["optimizer"]["state"]) == num
    assert torch.equal(stored["model"]["parameters"][f"all.{num - 1}"], model.all[num - 1])
    assert sum(path.is_file() for path in (tmp_path / "run").rglob("*")) <= 100
