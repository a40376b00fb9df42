"""Play the starts of one job against its launch record, in the test's process and without a
training.
"""

import atexit
import contextlib
import itertools
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch

from unbroken.cluster.attached.service import AttachedCommand
from unbroken.core.launch.attachment import Attachment
from unbroken.core.options.permissions import permissions_in_force
from unbroken.core.ports import SystemClock
from unbroken.worker.attached_link import Training
from unbroken.worker.job_files import current
from unbroken.worker.job_files.background import Boundary
from unbroken.worker.job_files.keeper_client import KeeperClient
from unbroken.worker.job_files.logs import merged
from unbroken.worker.job_files.undo import SavedFiles
from unbroken.worker.record.launch_record import Process


def attached_command(run, scratch, say=print, command=("job.sh",)):
    return AttachedCommand(
        Attachment(directory=str(run)), command, str(scratch), SystemClock(), say
    )


def serve_attached(links, run):
    links.answer_attached = attached_command(run, os.path.dirname(links.path)).answer


class RecordedJob:
    """Use `with job.start():`, and in it `job.train()` and `job.boundary()`.

    Leaving the block stands for a kill.
    """

    def __init__(self, folder):
        self.folder = folder
        self.run = folder / "run"
        self.snapshots = {}
        self.saved_files = {}
        self._last_steps = {}
        self.launchers = {}
        self.said = []
        self.has_one_node = False
        self._rounds = itertools.count()

    @contextlib.contextmanager
    def start(self, *arguments, launch="first", node="a", rank=0, round_=None, **more):
        name = round_ or f"round-{next(self._rounds)}"
        directory = str(self.run) if (self.run / "run.json").exists() else ""
        scratch = self.folder / "private" / f"{node}-{launch}"
        private = scratch / "record" / "train"
        if scratch not in self.launchers:
            self.launchers[scratch] = attached_command(self.run, scratch, self.said.append)
        self.launcher = self.launchers[scratch]
        self.launcher.restart(0)
        given = {
            "arguments": arguments,
            "launch": launch,
            "round": name,
            "rank": rank,
            "seed": name,
            "directory": directory,
            "future_directory": "" if directory else str(self.run),
            "ask": self._ask,
            "allowed": permissions_in_force(),
        }
        states = random.getstate(), np.random.get_state(), torch.get_rng_state()
        self.files = current.install(
            Process(private=private, program="train", is_attached=True, **given | more)
        )
        self.record = self.files.record
        try:
            keeps = not (rank or "is_standby" in more)
            self.record.call(self.files.before_set_up, 1, str(self.run), keeps=keeps)
            yield
        finally:
            self.record.call(self.files.logs.tallies.share_final)
            current.end()
            atexit.unregister(self.record.call)  # a killed process runs no exit handler
            self.record.storage.share()
            random.setstate(states[0])
            np.random.set_state(states[1])
            torch.set_rng_state(states[2])
            for module in [name for name in sys.modules if name.startswith("recorded_")]:
                del sys.modules[module]

    def _ask(self, request):
        """Answer in another thread, which sees the real files as a launcher does."""
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(
                self.record.call, self.launcher.answer, os.getpid(), request
            ).result()

    def finish(self):
        """End the training at its last step."""
        self._kept.finished(self.step)
        self.files.is_finished = True
        self.record.call(self.files.closed)

    def train(self, step=0):
        """Open the run at this step. Returns the changes that the certificate would list."""
        record, files = self.record, self.files
        number = self._ask(Training(record.section // 2, has_one_node=False, begins=True)).number
        run = self.run if number == 1 else self.folder / f"run-{number}"
        is_new = not any(section == 2 * number - 1 for section, _ in self.snapshots)
        self.step = step
        record.call(files.end_set_up)
        record.call(os.makedirs, run, exist_ok=True)
        record.call((run / "run.json").touch)
        changes = record.call(record.changes, str(self.run))
        record.call(record.opened, str(run), is_new=is_new, has_outputs=True)
        record.call(files.opened)
        record.call(files.background.warn_of_interrupted, Boundary(step, is_late=True))
        record.completed = lambda: self.step
        self._kept = KeeperClient(files, number, step, record.process.rank)
        self._kept.opened(is_new=is_new, has_one_node=self.has_one_node)
        self._kept.resumed()
        if files.resumes_outputs:
            record.call(
                files.resume_outputs,
                [] if is_new else merged([self.snapshots[record.section, step]]),
                self.saved_files.get((record.section, step)) or SavedFiles(),
                is_early=False,
                last_step=self._last_steps.get(record.section, step),
            )
        if not files.is_replaying:
            self.boundary()
        return changes

    def steps(self, last):
        while self.step < last:
            self.step += 1
            yield self.step
            self.boundary()

    def boundary(self):
        key = section, step = self.record.section, self.step
        self._last_steps[section] = max(step, self._last_steps.get(section, 0))
        self.record.call(self.files.background.reached, Boundary(self.step, is_late=True))
        self.snapshots[key], self.saved_files[key], _ = self.record.call(self.files.snapshot)


def files(folder="."):
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def natively(job, action, *args):
    """Stands for native code or a child process, which no hook sees."""
    return job.record.call(action, *args)


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)
