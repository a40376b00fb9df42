"""State is restored although it looks like a guard, a timer or a cache, or the restart stops."""

import pytest

from tests.rigs.scripts_in_process import Script

TRAINER = """
import logging, threading
from tqdm import tqdm
class Average:
    def __init__(self):
        self.value = torch.zeros(())
        self.lock, self.logger = threading.RLock(), logging.getLogger("average")
class Trainer:
    def __init__(self):
        self.log, self.is_open, self.augments, self.average = None, False, True, None
    def write(self):
        if not self.is_open:
            self.log = threading.Thread()
            self.is_open = True
        return self.log.name
    def train(self):
        for step in range(15):
            update(torch.ones(4, 8) * (2 if self.augments else 1))
            {}
            if step == 4:
                self.augments = False
                {}
trainer = Trainer()
trainer.train()
result = trainer.average and trainer.average.value
"""

ENTRIES = """
import threading
{}
for step in range(15):
    update(torch.ones(4, 8) * (2 if is_warm else 1))
    if step == 4:
        is_warm = True
    if not is_open:
        log, is_open = threading.Thread(), True
    assert log.name
"""

SCRIPTS = {
    "a log that is opened on first use": TRAINER.format("self.write()", "self.write()"),
    "a progress bar": TRAINER.format("if step % 4 == 0: self.bar = tqdm(disable=True)", ""),
    "a thread from the same branch": TRAINER.format("", "self.saver = threading.Thread()"),
    "a lock and a logger": TRAINER.format(
        "if self.average: self.average.value += step", "self.average = Average()"
    ),
    "variables": ENTRIES.format("is_warm, log, is_open = False, None, False"),
    "a dict": ENTRIES.format("state = dict(warm=False, file=None, ready=False)")
    .replace("is_warm", "state['warm']")
    .replace("is_open", "state['ready']")
    .replace("log", "state['file']"),
}


@pytest.mark.parametrize("case", SCRIPTS)
def test_I39_a_restart_has_the_plain_result(tmp_path, runtime, case):
    script = Script(tmp_path, SCRIPTS[case])
    expected = script.plain()
    for num_updates in (8, 5):
        assert script.attached(fail_after=num_updates) is None
    assert script.attached() == expected


OWN_STATE = {
    "an attribute named like a timer": """
        class Batcher:
            def __init__(self):
                self.start = 0
            def next(self):
                self.start += 1
                return torch.ones(4, 8) * self.start
        batcher, start = Batcher(), time.time()
        for step in range(9):
            update(batcher.next())
            if time.time() - start > 1e6:
                break
    """,
    "a variable named like another function's timer": """
        def train_epoch():
            start = 0
            for _ in range(4):
                start += 1
                update(torch.ones(4, 8) * start)
        start = time.time()
        for epoch in range(3):
            train_epoch()
            if time.time() - start > 1e6:
                break
    """,
    "a variable named like a stop flag": """
        class Job:
            stop = False
        job, stop = Job(), 1
        for step in range(9):
            stop += 1
            update(torch.ones(4, 8) * stop)
            if (folder / "stop").exists():
                job.stop = True
            if job.stop:
                break
    """,
    "a dataset that allocates its rows on first use": """
        class Replay(torch.utils.data.Dataset):
            def __init__(self):
                self.rows, self.size = None, 0
            def __getitem__(self, index):
                return self.rows[index]
            def add(self, row):
                if self.rows is None:
                    self.rows = torch.zeros(50, *row.shape)
                self.rows[self.size], self.size = row, self.size + 1
        replay = Replay()
        for step in range(9):
            replay.add(torch.randn(8))
            update(replay[: replay.size])
    """,
}


@pytest.mark.parametrize("case", OWN_STATE)
def test_I39_state_that_looks_like_the_processes_is_restored(tmp_path, runtime, case):
    script = Script(tmp_path, OWN_STATE[case])
    expected = script.plain()
    script.attached(fail_after=7)
    assert script.attached() == expected


HELPER = """
import operator, re
class Helper:
    def __init__(self):
        self.value, self.tool = torch.ones(2), {tool}
helpers = {{"late": None}}
for step in range(12):
    helpers["late"] = helpers["late"] or Helper()
    helpers["late"].value.data += {change}
    update(torch.ones(4, 8))
result = helpers["late"].value
"""


def test_I38_a_restart_stops_without_an_unsavable_object_that_training_changes(tmp_path, runtime):
    script = Script(tmp_path, HELPER.format(tool="re.compile('a')", change=1))
    script.attached(fail_after=8)
    assert "helpers.late could not be restored" in script.refusal() and not script.num_updates


@pytest.mark.parametrize(("tool", "change"), [("re.compile('a')", 0), ("min, operator.lt", 1)])
def test_one_that_is_constant_or_can_be_saved_stops_nothing(tmp_path, runtime, tool, change):
    script = Script(tmp_path, HELPER.format(tool=f"({tool})", change=change))
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected
