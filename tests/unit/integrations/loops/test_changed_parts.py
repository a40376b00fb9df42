"""What a script changes in its optimizer, its schedule or its dataset is restored, or stops it."""

import pytest

from tests.rigs.scripts_in_process import Script

LOOP = """
from torch.optim.lr_scheduler import LambdaLR
class Rows(torch.utils.data.Dataset):
    def __init__(self, **options):
        self.rows = torch.randn(16, 8)
        vars(self).update(options)
    def __len__(self):
        return 16
    def __getitem__(self, index):
        return self.rows[index] * self.scale(self, index)
rows = Rows(scale=lambda self, index: 1)
{set_up}
loader = DataLoader(rows, 4)
for epoch in range(4):
    if epoch == 1:
        {change}
    for batch in loader:
        update(batch)
        {after_step}
"""

NOAM = """
class Noam(torch.optim.Adam):
    def __init__(self, parameters):
        super().__init__(parameters)
        self._step = 0
        self.slow = [one.detach().clone() for one in model.parameters()]
    def step(self):
        self._step += 1
        self.param_groups[0]["lr"] = 0.1 / self._step
        super().step()
        for slow, fast in zip(self.slow, model.parameters()):
            fast.data.copy_(slow.lerp_(fast.data, 0.5))
optimizer = Noam(model.parameters())
"""
CONSTANT = "schedule = LambdaLR(optimizer, lambda step: 1.0)"
DECAY = """
import functools
def decay(step, rate):
    return rate**step
schedule = LambdaLR(optimizer, functools.partial(decay, rate=0.99))
"""


def script_of(folder, set_up, change="pass"):
    after_step = "schedule.step()" if "schedule" in set_up else "pass"
    return Script(folder, LOOP.format(set_up=set_up, change=change, after_step=after_step))


FRAME = """
import pandas
frame = pandas.DataFrame({"weight": [1.0] * 16, "name": list("abcdefghijklmnop")})
rows = Rows(frame=frame, scale=lambda self, index: float(self.frame.weight.iloc[index]))
"""
SAMPLES = """
import dataclasses
@dataclasses.dataclass
class Sample:
    weight: float
samples = [Sample(number / 16) for number in range(16)]
rows = Rows(samples=samples, scale=lambda self, index: self.samples[index].weight)
"""
FILES = """
import pathlib
files = [pathlib.Path(str(number)) for number in range(16)]
rows = Rows(files=files, scale=lambda self, index: int(self.files[index].name) / 16)
"""
CELLS = """
cells = np.array([[number, "a"] for number in range(16)], object)
rows = Rows(cells=cells, scale=lambda self, index: self.cells[index][0] / 16)
"""

RESTORED = {
    "cells of a table": (FRAME, "rows.frame.loc[3:9, 'weight'] = 0.5"),
    "a column of a table": (FRAME, "rows.frame['weight'] = np.random.rand(16)"),
    "another table": (FRAME, "rows.frame = rows.frame.assign(weight=np.random.rand(16))"),
    "an array of objects": (CELLS, "rows.cells[3:9, 0] = 1"),
    "the order of sample objects": (SAMPLES, "random.shuffle(rows.samples)"),
    "a choice of sample objects": (SAMPLES, "rows.samples = random.choices(rows.samples, k=16)"),
    "the order of files": (FILES, "random.shuffle(rows.files)"),
    "an optimizer's own attributes": (NOAM, "pass"),
    "a new lambda": (CONSTANT, "schedule = LambdaLR(optimizer, lambda step: 0.5**step)"),
    "a new partial": (DECAY, "schedule = LambdaLR(optimizer, functools.partial(decay, rate=0.5))"),
    "a shared number": (
        "import multiprocessing\n"
        "rows = Rows(stage=multiprocessing.Value('i', 1), scale=lambda self, _: self.stage.value)",
        "rows.stage.value = 2",
    ),
}


# Step 9 has a snapshot, so no repeated step can show a loss.
@pytest.mark.parametrize("name", RESTORED)
def test_it_is_restored(tmp_path, name):
    script = script_of(tmp_path, *RESTORED[name])
    expected = script.plain()
    assert script.attached(fail_after=10) is None
    assert script.attached() == expected and not script.findings()


LOST = {
    "lr_lambdas": (
        CONSTANT + "\ndef decay(rate):\n    return lambda step: rate**step",
        "schedule = LambdaLR(optimizer, decay(0.5))",
    ),
    "Rows.files": (FILES, "rows.files[3] = pathlib.Path('9')"),
}


@pytest.mark.parametrize("name", LOST)
def test_I38_what_cannot_be_restored_stops_the_restart(tmp_path, name):
    script = script_of(tmp_path, *LOST[name])
    assert script.attached(fail_after=10) is None
    assert name in script.refusal()


@pytest.mark.parametrize(
    "arrange",
    ["random.shuffle(rows.samples)", "rows.samples = samples[epoch:] + samples[:epoch]"],
)
def test_a_list_that_is_arranged_before_each_epochs_new_loader(tmp_path, arrange):
    text = LOOP.format(set_up=SAMPLES, change="pass", after_step="pass")
    text = text.replace("loader = DataLoader(rows, 4)\n", "").replace(
        "    for batch in loader:", f"    {arrange}\n    for batch in DataLoader(rows, 4):"
    )
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=10) is None
    assert script.attached() == expected and not script.findings()
