"""Play the starts of one job against its launch record, in the test's process and without a
training.
"""

import contextlib
import itertools
import os
import random
import sys

import numpy as np
import torch

from unbroken.worker.record import current
from unbroken.worker.record.launch_record import Process
from unbroken.worker.record.logs import merged


class RecordedJob:
    """Use `with job.start():`, and in it `job.train()` and `job.boundary()`.

    Leaving the block stands for a kill.
    """

    def __init__(self, folder):
        self.folder = folder
        self.run = folder / "run"
        self.snapshots = {}
        self._rounds = itertools.count()

    @contextlib.contextmanager
    def start(self, *arguments, launch="first", node="a", rank=0, round_=None, **more):
        name = round_ or f"round-{next(self._rounds)}"
        directory = str(self.run) if self.run.exists() else ""
        private = self.folder / "private" / f"{node}-{launch}"
        given = {
            "arguments": arguments,
            "launch": launch,
            "round": name,
            "rank": rank,
            "seed": name,
            "directory": directory,
        }
        states = random.getstate(), np.random.get_state(), torch.get_rng_state()
        self.record = current.install(
            Process(private=private, program="train", is_attached=True, **given, **more)
        )
        try:
            yield
        finally:
            current.end()
            self.record.storage.share()
            random.setstate(states[0])
            np.random.set_state(states[1])
            torch.set_rng_state(states[2])
            for module in [name for name in sys.modules if name.startswith("recorded_")]:
                del sys.modules[module]

    def train(self, step=0, *, run=None):
        """Open the run at this step. Returns the changes that the certificate would list."""
        record = self.record
        is_new = not self.snapshots
        self.step = step
        record.end_set_up()
        record.call(os.makedirs, self.run, exist_ok=True)
        record.call((self.run / "run.json").touch)
        changes = record.call(record.changes, str(self.run))
        record.call(record.opened, run or str(self.run), is_new=is_new, has_outputs=True)
        record.completed = lambda: self.step
        if record.resumes_outputs:
            record.call(
                record.resume_outputs,
                merged([self.snapshots[record.phase, step]]),
                is_early=False,
                has_lost_steps=True,
            )
        if not record.is_replaying:
            self.boundary()
        return changes

    def steps(self, last):
        while self.step < last:
            self.step += 1
            yield self.step
            self.boundary()

    def boundary(self):
        self.snapshots[self.record.phase, self.step] = self.record.call(
            self.record.logs.lengths, self.record.phase, self.step
        )
