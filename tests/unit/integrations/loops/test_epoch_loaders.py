"""Loaders that each epoch builds anew resume exactly, and without a warning."""

import pytest

from tests.rigs.scripts_in_process import Script

LATE_LENGTH = """
class Batches:
    def __init__(self, size):
        self.size = size
        {before}
    def __iter__(self):
        self.batches = [one.tolist() for one in torch.randperm(12).split(self.size)]
        return iter(self.batches)
    def __len__(self):
        return len(self.batches)
data = Noisy(12)
for epoch in range(3):
    for batch in DataLoader(data, batch_sampler=Batches({size})):
        update(batch)
"""

SLICES = """
data, result, validation = Noisy(6), [], []
for epoch in range(3):
    for part in range(2):
        {build}
        for batch in DataLoader(data, 2):
            update(batch)
    result.append([batch.sum() for loader in validation for batch in loader])
"""
UNSAVABLE = "[DataLoader(data, 2, collate_fn=functools.partial(functools.reduce, torch.add))]"


@pytest.mark.parametrize("before", ["self.batches = [[]]", "pass"])
@pytest.mark.parametrize("fail_after", [5, 7])
def test_a_sampler_that_learns_its_length_in_the_epoch(tmp_path, capsys, before, fail_after):
    script = Script(tmp_path, LATE_LENGTH.format(before=before, size=3))
    script.attached(fail_after, every=1)
    assert script.attached() == script.plain()
    assert "WARNING" not in capsys.readouterr().err and not script.findings()


def test_another_batch_size_of_such_a_sampler_is_noticed(tmp_path):
    before = "self.batches = 12 // size * [[]]"
    script = Script(tmp_path, LATE_LENGTH.format(before=before, size=3))
    script.attached(7, every=1)
    script.write(LATE_LENGTH.format(before=before, size=2))
    script.attached()
    assert any("batches per epoch 4 -> 6" in finding for finding in script.findings())


@pytest.mark.parametrize(
    ("build", "is_lost"),
    [
        (f"validation = {UNSAVABLE}", False),
        (f"validation = {UNSAVABLE} * (1 + len(validation) % 2)", True),
        (f"if not epoch: validation = {UNSAVABLE}", True),
    ],
    ids=["replaced", "read_first", "kept"],
)
@pytest.mark.parametrize("fail_after", [8, 11])
def test_the_previous_epochs_loader_is_lost_only_if_it_may_be_read(
    tmp_path, build, is_lost, fail_after
):
    script = Script(tmp_path, "import functools" + SLICES.format(build=build))
    script.attached(fail_after, every=1)
    resumed = script.attached()
    assert ("Snapshots leave out" in script.notes()) == is_lost
    assert bool(script.findings()) == is_lost
    assert is_lost or resumed == script.plain()
