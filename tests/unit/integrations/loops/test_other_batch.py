"""Another batch size or fewer samples, in the shapes that loops and data sets have."""

import contextlib

import pytest
import torch

import unbroken
from tests.rigs.scripts_in_process import Script
from unbroken.core.errors import Refused

pytestmark = [
    pytest.mark.usefixtures("runtime"),
    pytest.mark.filterwarnings("ignore:changed since the checkpoint"),
]

SETUP = """
batch_size, test_size, without = eval((folder / "settings").read_text())
rows = torch.arange(48.0)[:, None].repeat(1, 8)
data = {data}
test_loader = DataLoader(rows, test_size)
loader = DataLoader(data, batch_size, shuffle=True)
result = []
def train(batch):
    update(batch.cos())
    result.extend(int(row) for row in batch[:, 0])
"""
EPOCHS = """
for epoch in range(2):
    for batch in loader:
        train(batch)
    for batch in test_loader:
        pass
"""
LOOPS = {
    "epochs": EPOCHS,
    "a loader for each epoch": EPOCHS.replace("in loader", "in DataLoader(data, batch_size, True)"),
    "a generator over epochs": """
def batches():
    while True:
        yield from loader
for batch in batches():
    train(batch)
    if len(result) == 96:
        break
""",
}


def failed(tmp_path, loop=EPOCHS, data="rows", without=()):
    script = Script(tmp_path, SETUP.format(data=data) + loop)
    (tmp_path / "settings").write_text(repr((4, 8, without)))
    assert script.attached(fail_after=17) is None
    return script


def repaired(script, *settings):
    (script.folder / "settings").write_text(repr(settings))
    return script.attached()[1]


@pytest.mark.parametrize("loop", LOOPS)
def test_a_smaller_batch_continues_at_the_first_unused_sample(tmp_path, loop):
    script = failed(tmp_path, LOOPS[loop])
    seen = repaired(script, 2, 8, ())
    assert sorted(seen[48:]) == list(range(48)) and script.num_updates == 18
    assert script.certificate().grade == "inexact"


def test_a_smaller_batch_in_the_evaluation_keeps_the_bits(tmp_path):
    script = failed(tmp_path)
    (tmp_path / "settings").write_text("4, 2, ()")
    assert script.attached() == script.plain()
    assert "batch split" not in str(script.certificate().differences)


@pytest.mark.parametrize("without", [(), (40,)])
def test_a_filter_removes_a_sample_without_consent(tmp_path, without):
    kept = "[row for row in range(48) if row not in without]"
    script = failed(tmp_path, data=f"torch.utils.data.Subset(rows, {kept}) if without else rows")
    assert 7 not in repaired(script, 4, 8, (7, *without))[60:]


def test_follow_continues_with_more_samples_in_another_precision(tmp_path):
    def train(num_rows, dtype, last=None):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1).to(dtype)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
        loader = torch.utils.data.DataLoader(list(range(num_rows)), 4, shuffle=True)
        run = unbroken.follow(tmp_path / "run", model=model, optimizer=optimizer, loader=loader)
        with contextlib.closing(run):
            for _ in run.epochs(1):
                for batch in run.batches():
                    model(batch.to(dtype)[:, None]).mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    run.step()
                    print(*batch.tolist(), file=seen)
                    if run.completed == last:
                        return

    with open(tmp_path / "seen", "w") as seen:
        train(24, torch.float16, last=3)
        train(28, torch.bfloat16)
    assert sorted(map(int, (tmp_path / "seen").read_text().split())) == list(range(28))


def test_a_removal_that_draws_the_split_anew_is_refused(tmp_path):
    kept = "rows[[row for row in range(48) if row not in without]]"
    script = failed(tmp_path, data=f"torch.utils.data.random_split({kept}, [0.75, 0.25])[0]")
    with pytest.raises(Refused, match="another split"):
        repaired(script, 4, 8, (7, 8))
