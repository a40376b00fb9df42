"""State is restored although its neighbour cannot be saved, unless it only guards that one."""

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
