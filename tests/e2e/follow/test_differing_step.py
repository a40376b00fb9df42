"""With default settings, the launcher's restarts tell noise from lost state."""

import pytest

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
