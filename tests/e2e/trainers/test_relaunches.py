"""A relaunch finds the newest state of its own training: after a reboot, and after an upgrade."""

import contextlib
import os
import random
import re
import signal
import time

import psutil
import pytest

from tests.generator.release import install
from tests.rigs.attached import Job

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500), pytest.mark.usefixtures("runtime")]

TRAIN = """
import os, sys, time
from pathlib import Path
import torch

name, steps = sys.argv[1], int(sys.argv[2])
torch.manual_seed(int(os.environ["SEED"]))
offset = len(Path(os.environ["DATA_DIR"], "train.bin").read_bytes())
rows = torch.utils.data.TensorDataset(torch.randn(4 * steps, 4) + offset)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
for step, (batch,) in enumerate(torch.utils.data.DataLoader(rows, 4, shuffle=True)):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", name, step, flush=True)
    time.sleep(0.2 * os.path.exists(f"slow-{name}"))
Path(f"weights-{name}").write_text(str(model.weight.tolist()))
"""
SWEEP = "export NCCL_DEBUG=WARN\nfor x in 1 2 3; do SEED=$x python train.py $x 100; done\n"
ENV = {"SEED": "0", "DATA_DIR": "data", "UNBROKEN_LOSE_AT_MOST": None}


def launch(folder, command, env=None, **more):
    (folder / "data").mkdir(parents=True, exist_ok=True)
    for name, text in {"train.py": TRAIN, "data/train.bin": "abc", "job.sh": SWEEP}.items():
        if not (folder / name).exists():
            (folder / name).write_text(text)
    return Job(folder, command.split(), env=ENV | (env or {}), **more)


def weights(folder):
    return {path.name: path.read_text() for path in folder.glob("weights-*")}


def kill_all(job):
    """Freeze the job's processes first, so that none can react to another's death."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("SABOTAGE_DIR") == str(job.folder):
                found.append(process)
    for act in (psutil.Process.suspend, psutil.Process.kill):
        for process in found:
            with contextlib.suppress(psutil.Error):
                act(process)
    job.process.wait(60)
    psutil.wait_procs(found, 5)


def test_I13_ten_relaunches_take_the_local_disks_newest_step(tmp_path):
    command, folder = "python train.py a 20000", tmp_path / "job"
    env = {"UNBROKEN_LOCAL_DISK": str(tmp_path / "disk"), "UNBROKEN_LOSE_AT_MOST": "1h"}

    def newest():
        names = [path.stem for path in (tmp_path / "disk").rglob("*.json")]
        return max((int(name.rpartition("-")[2]) for name in names), default=0)

    folder.mkdir()
    (folder / "slow-a").touch()
    chance, kept, resumed = random.Random(0), [0], []
    for _ in range(10):
        job = launch(folder, command, env, attach=["--loops"])
        job.wait_for(lambda: newest() > kept[-1], "the disk has a new step")
        time.sleep(chance.uniform(0, 2))
        kill_all(job)
        kept.append(newest())
        resumed += re.findall(r"Resumed from step (\d+) \(snapshot on local", job.errors)
    (folder / "slow-a").unlink()
    job = launch(folder, command, env, attach=["--loops"]).finish()
    resumed += re.findall(r"Resumed from step (\d+) \(snapshot on local", job.errors)
    assert list(map(int, resumed)) == kept[1:]
    assert weights(folder) == weights(launch(tmp_path / "plain", command).finish().folder)


@pytest.mark.parametrize(
    ("command", "name"), [("bash job.sh", "2"), ("python train.py 1 100", "1")]
)
def test_what_the_last_release_has_stopped_resumes_in_the_same_folders(tmp_path, command, name):
    folder = tmp_path / "job"
    folder.mkdir()
    (folder / f"slow-{name}").touch()
    release = install("c3e05409", tmp_path / "releases").parent
    job = launch(folder, command, {"PYTHONPATH": None}, attach=["--loops"], programs=release)
    job.wait_for(lambda: f"step {name} 10\n" in job.output, "it trains")
    os.kill(job.process.pid, signal.SIGTERM)
    committed = job.finish(0).outcome["committed"]  # that release's code for a stop
    assert b"sampled_start" not in (job.run / ".launch/settings.jsonl").read_bytes()

    (folder / f"slow-{name}").unlink()
    # Not a new variable: that release's record cannot show that the program does not read it.
    (folder / "job.sh").write_text(f"set -e\n{SWEEP}")
    job = launch(folder, command, attach=["--loops"]).finish()
    assert job.output.startswith(f"step {name} {committed}\n") and "differs" not in job.errors
    assert weights(folder) == weights(launch(tmp_path / "plain", command).finish().folder)
    assert len(list(folder.glob("run*"))) == len(weights(folder))
