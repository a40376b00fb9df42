"""The launcher's restarts tell noise from lost state, and go back to before a loss."""

import re

import pytest

import unbroken
from tests.rigs.attached import Job

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SCRIPT = """
import os, signal, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
is_first_start = lambda: os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0"
for step in range(16):
    loss = (model(torch.randn(8, 4)) * ({factor})).square().mean()
    time.sleep(0.25)
    if step == 13 and is_first_start():
        os.kill(os.getpid(), signal.SIGKILL)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.parametrize(
    ("factor", "code", "said"),
    [
        ("int.from_bytes(os.urandom(3), 'big') / 2**24", 0, "Two starts differ from each other"),
        ("1 + is_first_start()", 4, "Two starts have had the same result"),
    ],
    ids=["noise goes on", "lost state stops"],
)
def test_a_step_that_differs(tmp_path, factor, code, said):
    (tmp_path / "train.py").write_text(SCRIPT.format(factor=factor))
    env = {"UNBROKEN_LOSE_AT_MOST": None}
    job = Job(tmp_path, ["python", "train.py"], attach=["--loops"], env=env).finish(code)
    assert said in job.errors, job.errors


RANKS = """
import os, signal, sys, time, torch
import torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(99):
    if step == 9 and "replaces" in sys.argv:
        optimizer = torch.optim.Adam(model.parameters())
        optimizer.register_step_pre_hook(lambda *_: None)  # so no snapshot can hold it
    model(torch.randn(8, 4) + dist.get_rank()).square().mean().backward()
    time.sleep(0.25)  # long enough for each step to be a meeting
    if step == 11 and dist.get_rank() == 1 and os.path.exists("kill"):
        os.remove("kill")
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    optimizer.zero_grad()
    is_asked = step == 7 and os.path.exists(f"stop-{dist.get_rank()}")
    done = torch.tensor(int(step == 15 or is_asked))
    dist.all_reduce(done)
    if done.item() > 0:
        break
if dist.get_rank() == 0:
    print("weights", model.module.weight.tolist())
dist.destroy_process_group()
"""


def weights_of(folder, *arguments, **options):
    (folder / "train.py").write_text(RANKS)
    torchrun = ["torchrun", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "3"]
    job = Job(folder, [*torchrun, "train.py", *arguments], **options).finish()
    return re.search("weights .*", job.output + job.errors)[0], job


@pytest.mark.warm
def test_I38_three_ranks_go_back_to_before_a_loss(tmp_path):
    expected, _ = weights_of(tmp_path, "replaces")
    (tmp_path / "kill").touch()
    found, job = weights_of(tmp_path, "replaces", attach=["--loops"])
    assert "A restart goes back to step 8" in job.errors and found == expected


@pytest.mark.warm
def test_I25_one_rank_pauses_all_through_a_tensor_that_also_means_the_end(tmp_path):
    expected, _ = weights_of(tmp_path)
    (tmp_path / "stop-2").touch()
    _, job = weights_of(tmp_path, attach=["--loops"])
    assert not unbroken.open(job.run).certify().finished
    (tmp_path / "stop-2").unlink()
    assert weights_of(tmp_path, attach=["--loops"])[0] == expected
    assert unbroken.open(job.run).certify().finished
