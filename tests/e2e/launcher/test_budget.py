"""An unchanged, attached shell script with a budget. A device costs 1 per second."""

import json
import os
import signal
import sys

import pytest
from typer.testing import CliRunner

from tests.rigs.attached import Job
from unbroken.cli.app import app
from unbroken.reporting.spending import read_spending
from unbroken.store.tiers.disk import DiskTier

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500), pytest.mark.usefixtures("runtime")]

TRAIN = """\
import os, sys, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
for batch in torch.utils.data.DataLoader(torch.randn(int(sys.argv[2]), 4), shuffle=True):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", sys.argv[1], os.getpid(), flush=True)
    time.sleep(0.5 * os.path.exists("slow"))
torch.save(model.state_dict(), sys.argv[1])
"""
NOTIFY = "import sys; print(sys.stdin.read(), file=open('alerts', 'a'))"


def printed(*arguments):
    return json.loads(CliRunner().invoke(app, [*map(str, arguments), "--json"]).stdout)


@pytest.mark.parametrize("program", ["python", "torchrun --standalone --local-addr 127.0.0.1"])
def test_a_budget_holds_across_trainings_restarts_and_launches(tmp_path, program):
    plain, ours = tmp_path / "plain", tmp_path / "ours"
    for folder, start in ((plain, "python"), (ours, program)):
        folder.mkdir()
        (folder / "train.py").write_text(TRAIN)
        script = f"{start} train.py a 3\n{start} train.py b 1000\ntouch done\n"  # without `set -e`
        (folder / "job.sh").write_text(script)
    (ours / "notify.py").write_text(NOTIFY)
    (ours / "slow").touch()

    def launch(budget):
        flags = ["--loops", "--price", "3600", "--budget", str(budget), "--on-budget", "stop"]
        env = {
            "UNBROKEN_LOSE_AT_MOST": None,
            "UNBROKEN_HEALTH_NOTIFY": f"{sys.executable} {ours / 'notify.py'}",
            "UNBROKEN_HEALTH_NOTIFY_EVENTS": "all",
        }
        return Job(ours, ["bash", "job.sh"], attach=flags, env=env)

    def kill_and_wait_for_restart():
        job.wait_for(lambda: "step b" in job.output, "the second training runs")
        pid = job.output.split()[-1]
        os.kill(int(pid), signal.SIGKILL)
        job.wait_for(lambda: job.output.split()[-1:] not in ([], [pid]), "it has restarted")

    # The first launch shows how much a start costs on this machine.
    job = launch(10**6)
    kill_and_wait_for_restart()
    job.process.terminate()
    first = job.finish(143).outcome
    spent = read_spending(DiskTier(str(job.run))).amount
    assert spent == pytest.approx(first["seconds"], rel=0.3) or "torchrun" in program
    assert not first["is_over_budget"]

    budget = round(3 * spent + 20)  # for both starts, and the ten steps that a forecast needs
    job = launch(budget).finish(5)
    assert job.outcome["is_over_budget"] and job.outcome["end_signal"] is None
    assert "lasts until" in job.errors and not (ours / "done").exists()
    assert budget <= read_spending(DiskTier(str(job.run))).amount < budget + 30
    status = printed("status", f"{job.run}-2")
    assert (status["finished"], status["stop_cause"]) == (False, "budget")
    assert status["step"] == job.outcome["committed"] == status["tiers"]["disk"]["step"]
    assert printed("report", f"{job.run}-2")["finished"] is False
    assert printed("status", job.run)["spending"]["is_stopped"]
    alerts = [json.loads(line) for line in (ours / "alerts").read_text().splitlines() if line]
    assert sum("budget" in alert for alert in alerts) == 1 and alerts[-1]["event"] == "stopped"

    job = launch(budget).finish(4)
    assert "larger --budget" in job.errors + job.output and "step" not in job.output

    (ours / "slow").unlink()
    launch(10**6).finish()
    Job(plain, ["bash", "job.sh"]).finish()
    assert (ours / "done").exists()
    assert [(ours / name).read_bytes() for name in "ab"] == [
        (plain / name).read_bytes() for name in "ab"
    ]
