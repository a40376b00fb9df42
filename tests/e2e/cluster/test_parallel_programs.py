"""Programs that a shell script runs side by side do not disturb each other's restart."""

import pytest

from tests.rigs.attached import Job

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

SHELL = "for name in quick slow; do python train.py $name & done; wait"
SCRIPT = """
import os, sys, time
from pathlib import Path
import torch

def wait_for(name):
    while os.system(f"test -e {Path(__file__).parent.parent / name}"):
        time.sleep(0.1)

name = sys.argv[1]
if name == "slow":
    wait_for("slow-may-begin")
if os.path.exists(name):
    sys.exit(f"{name} exists already")
os.mkdir(name)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(5):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    torch.save(model.state_dict(), f"{name}/last.pt")
print(name, "has trained", flush=True)
wait_for("may-end")
Path(name, "model").touch()
"""


def test_a_set_up_does_not_see_its_results_because_another_training_has_ended(tmp_path):
    work = tmp_path / "work"
    work.mkdir()
    (work / "train.py").write_text(SCRIPT)
    (work / "job.sh").write_text(SHELL)
    (tmp_path / "slow-may-begin").touch()
    first = Job(tmp_path, ["sh", "job.sh"], attach=["--preload="], cwd=work)
    first.wait_for(lambda: first.output.count("has trained") == 2, "both have trained")
    first.process.terminate()
    first.finish(143)

    (tmp_path / "slow-may-begin").unlink()
    second = Job(tmp_path, ["sh", "job.sh"], attach=["--preload="], cwd=work, name="second")
    second.wait_for(lambda: "quick has trained" in second.output, "one is past its training")
    (tmp_path / "slow-may-begin").touch()
    (tmp_path / "may-end").touch()
    second.finish()
    assert (work / "quick/model").exists() and (work / "slow/model").exists()
