"""A killed rank without a peer leaves nothing of its step, so the first resume repeats one."""

import pytest

import unbroken
from tests.rigs.attached import Job
from tests.rigs.rescues import restarts
from tests.rigs.tiny_run import end_agent

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

PROGRAM = """
import os, signal, sys, time
import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
attempt = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
for step in range(1, 13):
    time.sleep(0.3)  # stands for the device's work, while the last step's snapshot is copied
    if (attempt, step) in ((0, 6), (1, 10)):
        os.kill(os.getpid(), signal.SIGKILL)
    loss = model(torch.randn(2, 4)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with open("train.log", "a") as log:
        print(step, file=log)
    if str(step) == sys.argv[1]:
        os.mkdir("samples")
"""


@pytest.mark.parametrize(
    ("writes_in", "resumed", "compared"), [(2, [4, 9], [True, False]), (5, [5, 9], [False, False])]
)
def test_I34_only_the_first_resume_repeats_a_step_and_none_that_has_changed_a_file(
    tmp_path, writes_in, resumed, compared
):
    (tmp_path / "train.py").write_text(PROGRAM)
    env = {"UNBROKEN_LOSE_AT_MOST": "100 steps", "UNBROKEN_SNAPSHOT_EVERY": "1 step"}
    job = Job(tmp_path, ["python", "train.py", writes_in], attach=["--loops"], env=env).finish()
    end_agent(job.run)
    assert [one.resumed for one in restarts(job.run)] == resumed, job.errors
    assert [one.compared for one in unbroken.open(job.run).certify().resumes] == compared
    assert (tmp_path / "train.log").read_text().split() == [str(step) for step in range(1, 13)]
    assert "WARNING" not in job.errors
