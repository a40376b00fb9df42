"""A run whose batch follows its ranks, against plain PyTorch."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

import unbroken
from tests.rigs.launch import run_job

pytestmark = pytest.mark.long


SCRIPT = """
import os, sys, torch, unbroken
torch.manual_seed(0)
model, x, y = torch.nn.Linear(4, 1), torch.randn(47, 4), torch.randn(47, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
data = unbroken.Batches(torch.utils.data.TensorDataset(x, y), global_batch=8, shuffle=False, epochs=1)
options = {"units": 4, "batch_scaling": sys.argv[2], "total_steps": int(sys.argv[3])}
run = unbroken.Run(sys.argv[1], model=model, optimizer=optimizer, scheduler=scheduler, data=data, **options)
for batch in run:
    for micro in batch:
        micro.backward((model(micro.x) - micro.y).square().mean())
    run.step()
if os.environ["RANK"] == "0":
    print(model.weight[0].tolist())
"""  # noqa: E501


@pytest.mark.parametrize(("rule", "power"), [("sqrt", 0.5), ("linear", 1)])
def test_the_batch_and_the_learning_rate_follow_the_ranks(
    tmp_path: Path, rule: str, power: float
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    for ranks, until in (("2", "2"), ("3", "4"), ("1", "99")):
        done = run_job(
            "--nproc-per-node", ranks, tmp_path / "train.py", tmp_path / "run", rule, until
        )

    torch.manual_seed(0)
    model, x, y = torch.nn.Linear(4, 1), torch.randn(47, 4), torch.randn(47, 1)
    optimizer, used = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), 0
    for step, size in enumerate((8, 8, 12, 12, 4, 4)):
        optimizer.param_groups[0]["lr"] = 0.1 * 0.9**step * (size / 8) ** power
        optimizer.zero_grad()
        (model(x[used : used + size]) - y[used : used + size]).square().mean().backward()
        optimizer.step()
        used += size
    assert json.loads(done.stdout) == pytest.approx(model.weight[0].tolist(), abs=1e-6)

    certificate = unbroken.open(tmp_path / "run").certify()
    assert certificate.certified and certificate.samples_exactly_once and certificate.steps == 6
    assert (
        "steps 3 to 4: global batch 12 instead of 8 on 3 ranks, learning rate times "
        f"{1.5**power:.4g}" in " ".join(certificate.differences)
    )
