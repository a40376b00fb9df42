"""A person saves, goes back and stops through the run folder, and the job keeps its bits."""

import json
import sys

import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.attached import Job
from tests.rigs.ports import reserve_port
from unbroken.cli.app import app
from unbroken.store.heads import locate
from unbroken.store.logs.lease import read_lease

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime"), pytest.mark.timeout(1200)]

SCRIPT = """
import ctypes, time
import torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
torch.manual_seed(1 + dist.get_rank())
for step in range(3000):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().sum().backward()
    optimizer.step()
    if ctypes.CDLL(None).access(b"../hurry", 0):
        time.sleep(0.2)
if dist.get_rank() == 0:
    open("weights", "w").write(str(model.module.weight.tolist()))
dist.destroy_process_group()
"""

DEFAULTS = {"UNBROKEN_LOSE_AT_MOST": None}


def ask(*words, code=0):
    result = CliRunner().invoke(app, [*map(str, words), "--json"])
    assert result.exit_code == code, result.output
    return json.loads(result.stdout)


@pytest.fixture
def start(request):
    def start(folder, command, name, attach=("--loops",)):
        work = folder / "work"
        work.mkdir(parents=True, exist_ok=True)
        (work / "train.py").write_text(SCRIPT)
        job = Job(folder, command, attach=attach, env=DEFAULTS, name=name, cwd=work)
        request.addfinalizer(lambda: job.process.terminate() or job.process.wait())
        return job

    return start


def wait_for_step(job, step):
    def has_reached():
        lease = read_lease(*locate(str(job.run))) if job.run.exists() else None
        return lease is not None and (lease.status.get("last_applied") or 0) >= step

    job.wait_for(has_reached, f"step {step}")


def plain_weights(start, folder, num_ranks):
    folder.mkdir()
    (folder / "hurry").touch()
    command = ["torchrun", "--standalone", f"--nproc-per-node={num_ranks}", "train.py"]
    start(folder, command, "plain", None).finish()
    return (folder / "work/weights").read_text()


def steer(job):
    """Save twice, go back to the milestone, and stop."""
    wait_for_step(job, 3)
    kept = ask("save", job.run, "--keep")["step"]
    wait_for_step(job, kept + 10)
    later = ask("save", job.run)["step"]
    steps = {one.step: one.milestone for one in unbroken.open(job.run).steps()}
    assert kept >= 3 and later >= kept + 10 and (steps[kept], steps[later]) == (True, False)

    assert ask("rollback", job.run, kept)["is_running"]
    wait_for_step(job, kept + 2)
    stopped = ask("stop", job.run)
    assert stopped["was_running"] and stopped["step"] >= kept + 2
    assert unbroken.open(job.run).steps()[-1].step == stopped["step"]
    assert unbroken.open(job.run, lineage="original").steps()[-1].step >= later


def test_a_job_in_a_shell_script_is_saved_sent_back_and_stopped(tmp_path, start):
    command = ["bash", "-c", "torchrun --standalone --nproc-per-node 3 train.py; touch uploaded"]
    job = start(tmp_path, command, "first")
    steer(job)
    job.finish(143, timeout_s=30)
    assert not (tmp_path / "work/uploaded").exists() and "WARNING" not in job.errors
    assert ask("status", job.run)["stop_cause"] == "request"
    assert not ask("stop", job.run)["was_running"]

    (tmp_path / "hurry").touch()
    start(tmp_path, command, "second").finish()
    assert (tmp_path / "work/weights").read_text() == plain_weights(start, tmp_path / "plain", 3)


def test_an_export_has_the_newest_step_of_a_running_job(tmp_path, start):
    job = start(tmp_path, ["torchrun", "--standalone", "train.py"], "job")
    wait_for_step(job, 5)
    made = ask("export", job.run, "--to", tmp_path / "peek")
    assert made["step"] >= 5 and not made["notes"] and job.process.poll() is None
    assert ask("export", f"{job.run}@0", "--to", tmp_path / "first")["step"] == 0


def test_all_nodes_obey(tmp_path, start):
    flags = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{reserve_port()}"]
    jobs = [start(tmp_path, ["torchrun", *flags, "train.py"], name) for name in "ab"]
    steer(jobs[0])
    for job in jobs:
        job.finish(143, timeout_s=30)


def test_a_job_is_stopped_in_its_preparation(tmp_path, start):
    command = ["bash", "-c", f"touch ready; sleep 600; {sys.executable} train.py"]
    job = start(tmp_path, command, "job")
    job.wait_for((tmp_path / "work/ready").exists, "it prepares")
    assert ask("stop", job.run) == {"step": None, "was_running": True}
    job.finish(143, timeout_s=30)


def test_a_job_is_saved_and_stopped_in_its_second_training(tmp_path, start):
    work = tmp_path / "job/work"
    work.mkdir(parents=True)
    (work / "first.py").write_text(SCRIPT.replace("range(3000)", "range(2)"))
    both = "torchrun --standalone first.py && torchrun --standalone train.py"
    job = start(tmp_path / "job", ["sh", "-c", both], "first")
    second = job.run.with_name("run-2")

    def has_trained():
        lease = read_lease(*locate(str(second))) if (second / "run.json").exists() else None
        return lease is not None and (lease.status.get("last_applied") or 0) > 3

    job.wait_for(has_trained, "the second training")
    saved, stopped = ask("save", job.run), ask("stop", job.run)
    job.finish(143)
    assert 3 < saved["step"] <= stopped["step"] == unbroken.open(second).steps()[-1].step
    status = ask("status", job.run)
    assert (status["phase"], status["step"]) == ("stopped", stopped["step"])
