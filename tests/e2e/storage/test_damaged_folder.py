"""Each file of a stopped run is damaged in turn. The next launch is right or refused, and `verify`
names each damage that has it refused.
"""

import re
import shutil
import signal

import pytest

import unbroken
from tests.rigs.attached import Job

pytestmark = [
    pytest.mark.long,
    pytest.mark.warm,
    pytest.mark.usefixtures("runtime"),
    pytest.mark.timeout(1800),
]

SCRIPT = """
import os, shutil, time
from pathlib import Path
import torch

shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
rows = torch.arange(64.0).reshape(16, 4) / 64
train, _ = torch.utils.data.random_split(rows, [12, 4])  # before the seed
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(train, 4, shuffle=True)
for epoch in range(4):
    for batch in loader:
        optimizer.zero_grad()
        loss = (model(batch) - 1).square().mean()
        loss.backward()
        optimizer.step()
        with open("out/log.txt", "a") as log:
            print(epoch, loss.item(), file=log)
        print("epoch", epoch, flush=True)
        time.sleep(0.3 * os.path.exists("../slow"))
Path("out/weights.txt").write_text(str(model.weight.tolist()))
"""


def launch(folder):
    env = {"UNBROKEN_LOSE_AT_MOST": None}
    return Job(folder, ["python", "train.py"], attach=["--loops"], env=env)


def results(folder):
    return {path.name: path.read_text() for path in (folder / "out").iterdir()}


def flip(path):
    """Change the last digit of a record's seed, or else a byte in the middle."""
    content = bytearray(path.read_bytes())
    seed = re.search(rb'"seed":"[^"]*', content)
    content[seed.end() - 1 if seed else len(content) // 2] ^= 1
    path.write_bytes(content)


def is_verified(run):
    try:
        return unbroken.open(run).verify().ok
    except unbroken.UnbrokenError:
        return False


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), flip], ids=["removed", "flipped"])
def test_the_next_launch_is_right_or_refused(tmp_path, damage):
    folder, stopped = tmp_path / "job", tmp_path / "stopped"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (tmp_path / "slow").touch()
    job = launch(folder)
    job.wait_for(lambda: "epoch 1" in job.output, "the second epoch")
    job.process.send_signal(signal.SIGTERM)
    job.finish(143)
    (tmp_path / "slow").unlink()
    shutil.copytree(folder, stopped)
    expected = results(launch(folder).finish().folder)

    outcomes = {}
    for path in sorted((stopped / "run").rglob("*")):
        if not path.is_file() or not path.stat().st_size:
            continue
        name = path.relative_to(stopped)
        shutil.rmtree(folder)
        shutil.copytree(stopped, folder)
        damage(folder / name)
        is_named = not is_verified(folder / "run")
        code = launch(folder).process.wait(300)
        is_right = code == 0 and results(folder) == expected
        outcomes[str(name)] = "right" if is_right else "refused" if code and is_named else code
    assert set(outcomes.values()) == {"right", "refused"}, outcomes
    record = next(name for name in outcomes if re.fullmatch(r".*/\.launch/.*/0+\.jsonl", name))
    assert outcomes[record] == "refused"
