"""A loader's workers under each start method. The fork server is the default from Python 3.14."""

import os
import signal

import pytest

from tests.rigs.attached import Job

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime"), pytest.mark.timeout(900)]

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch

NOISE = 0.5

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.full((4,), index / 16) + NOISE * torch.rand(4)

def main():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    workers = {"num_workers": 1, "multiprocessing_context": sys.argv[1]}
    loader = torch.utils.data.DataLoader(Rows(), 4, shuffle=True, **workers)
    for epoch in range(3):
        for number, batch in enumerate(loader):
            if (epoch, number) == (1, 2) and os.path.exists("../hold"):
                os.remove("../hold")
                Path("../pid.new").write_text(str(os.getpid()))
                os.rename("../pid.new", "../pid")
                time.sleep(600)
            loss = (model(batch) - 1).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    Path("weights.txt").write_text(str(model.weight.tolist()))

if __name__ == "__main__":
    main()
"""


TORCHRUN = ["torchrun", "--standalone", "--local-addr=127.0.0.1"]


def start(folder, launcher, method, attach=None):
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    return Job(folder, [*launcher, "train.py", method], attach=attach)


@pytest.mark.parametrize(
    ("launcher", "method"),
    [(["python"], "spawn"), (["python"], "forkserver"), (TORCHRUN, "forkserver")],
)
def test_I26_the_workers_of_a_restart_do_not_use_an_edit(tmp_path, launcher, method):
    plain = start(tmp_path / "plain", launcher, method).finish()
    (tmp_path / "hold").touch()
    job = start(tmp_path / "killed", launcher, method, ["--loops"])
    job.wait_for((tmp_path / "pid").exists, "the second epoch")
    (job.folder / "train.py").write_text(SCRIPT.replace("NOISE = 0.5", "NOISE = 5.0"))
    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
    job.finish()
    assert (job.folder / "weights.txt").read_text() == (plain.folder / "weights.txt").read_text()
    assert job.outcome["restarts"] == 1 and job.errors.count("train.py has changed") == 1
