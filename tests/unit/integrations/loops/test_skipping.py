"""With `skip_bad_steps`, a loop ends with the weights of the plain script that does not train on
the bad batch.
"""

import textwrap

import pytest

from tests.rigs.journals import journal
from tests.rigs.scripts_in_process import Script
from unbroken.core.errors import StepLost
from unbroken.worker.link import Raised, Skippable

DATA = """
model.eval()  # no dropout, so that a batch that is only computed changes nothing
rows = torch.randn(12, 4, 8)
def get(index):
    if index == {bad}:
        return {fault}
    return rows[index]
class Rows(torch.utils.data.Dataset):
    def __init__(self, first=0, length=12):
        self.first, self.length = first, length
    def __len__(self):
        return self.length
    def __getitem__(self, index):
        return get(self.first + index)
"""
ERROR, NAN = "1 / 0", "rows[index] * torch.nan"

EPOCHS = """
    for epoch in range(3):
        for index, batch in enumerate(DataLoader(Rows(4 * epoch, 4))):
            loss = update(batch[0])
"""
ACCUMULATION = """
    for index, batch in enumerate(DataLoader(Rows())):
        if index % 2:
            loss = update(batch[0])
"""
NEXT = """
    batches = iter(DataLoader(Rows()))
    while (batch := next(batches, None)) is not None:
        loss = update(batch[0])
"""
INDEXED = """
    for step in range(12):
        loss = update(get(step))
"""
PREFETCHED = """
    batches = map(get, range(12))
    batch = next(batches)
    for step in range(12):
        loss = update(batch)
        batch = next(batches, None)
"""
OWN_POSITION = """
    position = 0
    for step in range(13):
        loss = update(get(position))
        position += 1
        if position == 12:
            break
"""

SCHEDULED = """
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
def update(batch, update=update):
    loss = update(batch)
    scheduler.step()
    return loss
"""

# The loop, its fault, the bad row, and the steps that are left out.
CASES = {
    "a sample in an epoch": (EPOCHS, ERROR, 5, [6]),
    "the first sample of an epoch": (EPOCHS, ERROR, 4, [5]),
    "NaN at the end of an epoch": (EPOCHS, NAN, 7, [8]),
    "two batches to a step": (ACCUMULATION, ERROR, 7, [4]),
    "next() in the loop": (NEXT, ERROR, 6, [7]),
    "data by the step's number": (INDEXED, ERROR, 5, [6]),
    "a prefetched NaN": (PREFETCHED, NAN, 5, [6]),
    "NaN at a position that the body moves": (OWN_POSITION, NAN, 5, [6, 7]),
}


@pytest.fixture(autouse=True)
def allowed(monkeypatch):
    monkeypatch.setenv("UNBROKEN_SKIP_BAD_STEPS", "3")


def skipped(script):
    return sorted(
        {record["step"] for record in journal(script.run) if record.get("status") == "skipped"}
    )


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("case", CASES)
def test_a_bad_step_is_left_out(tmp_path, case):
    loop, fault, bad, steps = CASES[case]
    data = DATA.format(bad=bad, fault=fault)
    good = [row for row in (range(1, 12, 2) if loop is ACCUMULATION else range(12)) if row != bad]
    expected = Script(tmp_path, f"{data}for row in {good}:\n    update(rows[row])").plain()
    script = Script(tmp_path, data + textwrap.dedent(loop))
    assert script.until_done(ZeroDivisionError, StepLost) == expected
    assert skipped(script) == steps


def test_a_step_that_runs_without_its_update_leaves_the_schedule_alone(tmp_path):
    data = DATA.format(bad=5, fault=NAN) + SCHEDULED
    good = f"{data}for row in {{*range(12)}} - {{5}}:\n    update(rows[row])"
    expected = Script(tmp_path, good).plain()
    script = Script(tmp_path, data + textwrap.dedent(PREFETCHED))
    assert script.until_done(StepLost) == expected


@pytest.mark.long
def test_a_restart_right_after_a_batch_that_cannot_be_loaded_continues(tmp_path):
    data = DATA.format(bad=5, fault=ERROR)
    expected = Script(
        tmp_path, f"{data}for row in {{*range(12)}} - {{5}}:\n    update(rows[row])"
    ).plain()
    script = Script(tmp_path, data + textwrap.dedent(EPOCHS))
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            script.attached()
    assert script.attached(fail_after=3) is None
    assert script.attached() == expected and script.num_updates == 6


@pytest.mark.long
def test_no_batch_is_skipped_for_an_error_in_the_logging(tmp_path):
    script = Script(
        tmp_path, "for step in range(8):\n    update(torch.randn(4, 8))\n    print(1 / (step - 4))"
    )
    with pytest.raises(ZeroDivisionError):
        script.until_done(ZeroDivisionError, most=3)
    assert not skipped(script)


MOMENTS = """
def fail(is_due):
    if is_due:
        raise MemoryError
def evaluate(is_due):
    fail(is_due)
for epoch in range(2):
    for index, batch in enumerate(DataLoader(Noisy(8), 2)):
        {before}(index == 2)
        update(batch)
        {after}(index == 2)
    {between}(True)
"""


@pytest.mark.parametrize(
    ("place", "function", "moment"),
    [
        ("before", "fail", "computing"),
        ("before", "evaluate", "between_steps"),
        ("after", "fail", "after_update"),
        ("between", "fail", "between_steps"),
    ],
)
def test_I22_the_launcher_learns_whether_an_error_can_be_due_to_a_batch(
    tmp_path, monkeypatch, place, function, moment
):
    told = []
    monkeypatch.setattr("unbroken.training.bad_steps.tell", told.append)
    calls = dict.fromkeys(("before", "after", "between"), "bool") | {place: function}
    with pytest.raises(MemoryError):
        Script(tmp_path, MOMENTS.format(**calls)).attached()
    assert told == [Raised(moment), *[Skippable(3)] * (moment == "computing")]
