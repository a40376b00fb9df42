"""The position of an old release resumes, unless it lacks a loader that is tracked today."""

from unittest import mock

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.loader_tracker import LoaderTracker
from unbroken.training.own_loops import driver

ENDLESS = """
class Loader(DataLoader):
    def __init__(self, data):
        super().__init__(data, batch_sampler=itertools.cycle([[0, 1], [2, 3], [4, 5]]))
        self.iterator = super().__iter__()
    def __iter__(self):
        for _ in range(3):
            yield next(self.iterator)
"""
STATEFUL = "from torchdata.stateful_dataloader import StatefulDataLoader as Loader"
BEFORE_THE_LOOP = """
loader = Loader(Noisy(6))
for epoch in range(3):
    for batch in loader:
        update(batch)
"""
IN_THE_LOOP = """
for epoch in range(3):
    for batch in Loader(Noisy(6)):
        update(batch)
"""
WITH_VALIDATION = """
validation, result = Loader(Noisy(6)), []
for epoch in range(4):
    for step in range(2):
        update(torch.randn(4, 8))
    result.append(sum(batch.sum() for batch in validation))
"""


def stopped_by_old_release(folder, text):
    script = Script(folder, text)
    with mock.patch.object(driver, "LOOP_VERSION", 2):
        script.attached(fail_after=5)
    return script


def test_an_ordinary_loader_resumes_exactly(tmp_path, runtime):
    script = stopped_by_old_release(tmp_path, f"Loader = DataLoader{BEFORE_THE_LOOP}")
    assert script.attached() == script.plain() and not script.findings()


def test_an_idle_endless_pass_resumes_without_the_name_of_its_attribute(tmp_path, runtime):
    state = LoaderTracker.state

    def old_state(tracker):
        return {key: one for key, one in state(tracker).items() if key != "kept_in"}

    with mock.patch.object(LoaderTracker, "state", old_state):
        script = stopped_by_old_release(tmp_path, ENDLESS + WITH_VALIDATION)
    assert script.attached() == script.plain() and not script.findings()


@pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")
@pytest.mark.parametrize(
    "text",
    [ENDLESS + BEFORE_THE_LOOP, STATEFUL + BEFORE_THE_LOOP, STATEFUL + IN_THE_LOOP],
    ids=["endless pass", "stateful", "stateful in the loop"],
)
def test_a_loader_without_a_position_stops_with_a_remedy_that_works(tmp_path, runtime, text):
    with mock.patch.object(LOADERS, "track", return_value=None):  # as in 0.1.0
        script = stopped_by_old_release(tmp_path, text)
    for _ in range(2):
        assert "UNBROKEN_IF_CHANGED=data" in script.refusal() and not script.num_updates
    assert script.allowing("data") is not None and script.certificate().grade == "inexact"
