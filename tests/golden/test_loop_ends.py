"""Stored runs of a script's own loop resume to the bits of the plain script.

`python -m tests.golden.test_loop_ends NAME` wrote each folder: `stopped_loop_0.6.0` with the code
of that release.
"""

import shutil
import sys
from pathlib import Path

import pytest

from tests.rigs.scripts_in_process import Script, write_golden_run

pytestmark = pytest.mark.filterwarnings("ignore::unbroken.EnvironmentChanged")

# All numbers are small multiples of a power of 2, so no sum is rounded on any processor.
EXACT = """
model = torch.nn.Embedding.from_pretrained(torch.zeros(12, 2), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
def update(rows):
    loss = (model(rows) * torch.randint(-2, 3, (2,))).sum()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    tick()
    return loss.item()
"""
# The loop, the update after which it has failed, and the number of updates that are left.
RUNS = {
    "stopped_loop_0.6.0": (
        """
loader, result = DataLoader(range(12), 4, shuffle=True), []
for epoch in range(3):
    total = 0
    for number, rows in enumerate(loader):
        total += number * update(rows)
    scheduler.step()
    result.append(total)
""",
        6,
        4,
    ),
    # The `length` of a range that the weights decide.
    "loop_of_a_length": (
        """
for epoch in range(2):
    for step in range(2 + int(model.weight.any(1).sum())):
        update(torch.tensor([4 * epoch + step]))
""",
        5,
        2,
    ),
    # The `next` item of a list.
    "loop_over_a_list": (
        """
for epoch in range(2):
    for rows in torch.randperm(12).split(4):
        update(rows)
""",
        5,
        2,
    ),
    # `has_left_early` and `<returned value>`, in loops that have finished.
    "loop_left_early": (
        """
for step in range(9):
    update(torch.tensor([step]))
    if step == 2:
        break
else:
    result = "ran out"
tick()
""",
        4,
        1,
    ),
    "loop_that_returned": (
        """
def train():
    for step in range(9):
        loss = update(torch.tensor([0]))
        if step == 2:
            return step, loss
result = train()
tick()
""",
        4,
        1,
    ),
}


@pytest.mark.parametrize("name", RUNS)
def test_it_resumes_to_the_same_bits(tmp_path, monkeypatch, name):
    monkeypatch.setattr("sys.argv", ["train.py"])
    text, _, num_left = RUNS[name]
    script = Script(tmp_path, EXACT + text)
    shutil.copytree(Path(__file__).with_name(name), script.run)
    expected = script.plain()
    assert script.attached() == expected and script.num_updates == num_left


if __name__ == "__main__":
    text, fail_after, _ = RUNS[sys.argv[1]]
    write_golden_run(EXACT + text, Path(__file__).with_name(sys.argv[1]), fail_after=fail_after)
