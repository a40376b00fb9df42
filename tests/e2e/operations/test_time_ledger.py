"""The ledger of a real run on three ranks, against the script's own clock readings."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from tests.rigs.launch import run_job
from tests.rigs.warm import run_python

pytestmark = pytest.mark.long


SCRIPT = """
import os, signal, sys, time, torch, unbroken
rank, attempt = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])

def mark(name):
    if rank == 0:
        print(name, time.monotonic(), flush=True)

time.sleep(1 if attempt else 0)  # makes an outage long against the jitter of a step
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
data = unbroken.Batches(torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1)), global_batch=8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = unbroken.Run(sys.argv[1], model=model, optimizer=optimizer, data=data, total_steps=30, lose_at_most="5 steps")
first = run.completed + 1
for batch in run:
    if (attempt, batch.step, rank) in ((0, 9, 0), (1, 19, 0)):
        mark("killed")
        os.kill(os.getpid(), signal.SIGKILL)
    for micro in batch:
        micro.backward((model(micro.x) - micro.y).square().mean())
    run.step()
    if attempt and batch.step == first:
        mark("resumed")
    if batch.step == 22:
        with run.eval():
            time.sleep(0.2)
mark("ended")
"""  # noqa: E501


def test_the_ledger_agrees_with_a_stopwatch(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    began_s = time.monotonic()
    done = run_job("--nproc-per-node", "3", tmp_path / "train.py", tmp_path / "run", code=None)
    assert done.returncode == 0 and "2 failures cost" in done.stderr, done.stderr
    killed, resumed, killed_again, resumed_again, ended = (
        float(line.split()[1]) for line in done.stdout.splitlines()
    )
    report, status = (
        json.loads(run_python("-m", "unbroken", name, tmp_path / "run", "--json").stdout)
        for name in ("report", "status")
    )

    assert report["productive_s"] + sum(report["lost_s"].values()) == pytest.approx(
        report["wall_s"], rel=0.001
    )
    assert resumed_again - killed < report["wall_s"] < ended - began_s + 0.1
    assert [one["outage_s"] for one in report["incidents"]] == pytest.approx(
        [resumed - killed, resumed_again - killed_again], rel=0.1
    )
    assert [(one["step"], one["resumed_step"]) for one in report["incidents"]] == [(8, 5), (18, 15)]
    assert report["lost_s"]["evaluation"] >= 0.2 and report["lost_s"]["queueing"] == 0
    assert (
        status["state"],
        status["step"],
        status["total_steps"],
        status["tiers"]["disk"]["step"],
    ) == ("stopped", 30, 30, 30)
