"""A launcher under test: `unbroken run` as a process of its own, with toy scripts that leave marks
in a folder.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from tests.rigs.launch import read_outcome, start_job
from tests.rigs.waiting import wait_until
from tests.rigs.warm import search_path
from unbroken.launch_options import PRELOAD

MARK = """
import json, os, signal, sys, time
from tests.rigs.waiting import wait_until
RANK, ATTEMPT = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
FOLDER = os.path.dirname(os.path.abspath(__file__))
def mark(name, **facts):
    line = json.dumps(dict(facts, name=name, rank=RANK, attempt=ATTEMPT, pid=os.getpid(), at=time.monotonic()))
    with open(os.path.join(FOLDER, "marks.jsonl"), "a") as f:
        f.write(line + "\\n")
def marks(name):
    with open(os.path.join(FOLDER, "marks.jsonl")) as f:
        return [m for m in map(json.loads, f) if m["name"] == name]
def wait_for(condition, seconds=60):
    wait_until(condition, "the toy script's condition", seconds)
mark("start")
"""  # noqa: E501


COLD = ("--preload", "")
"""Toys import nothing that is worth keeping warm; flags of a test come later and win."""

WARM = ("--preload", f"{PRELOAD},torch._dynamo")
"""For those that train, and so import torch in each process that a restart makes."""

SHORT_TMPDIR = {"TMPDIR": tempfile.gettempdir()}
"""For toys with loader workers.

These bind a socket in TMPDIR, and a test's folder can be too long for its address.
"""

TRAINING_SCRIPT = """
import torch, unbroken
from torch.utils.data import TensorDataset
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
points = torch.arange(256.0).reshape(64, 4) / 256
run = unbroken.Run(
    os.path.join(FOLDER, "run"), model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
    data=unbroken.Batches(TensorDataset(points), global_batch=8, seed=7), lose_at_most="5 steps", total_steps=20, units=4,
)
for batch in run:
    for micro in batch:
        micro.backward((model(micro.x) ** 2).mean())
    fail(batch.step)
    run.step()
"""  # noqa: E501


class Launched:
    """One `unbroken run`.

    `script` is the toy's body after MARK; `marks()` what its processes left behind.
    """

    def __init__(
        self, folder: Path, script: str, *flags: str, env: dict[str, str] | None = None
    ) -> None:
        self.folder = folder
        self.script = folder / "toy.py"
        self.script.write_text(MARK + script)
        (folder / "marks.jsonl").touch()
        env = {"TMPDIR": str(folder)} | (env or {})
        if "PYTHONPATH" in env:  # the toy imports the rigs
            env["PYTHONPATH"] += os.pathsep + search_path()
        self.process = start_job("--json", *COLD, *flags, self.script, env=env, folder=folder)

    def wait(self, timeout_s: float = 60.0) -> int:
        """The launcher's exit code."""
        return self.process.wait(timeout_s)

    def marks(self, name: str = "start") -> list[dict[str, Any]]:
        """Whole lines written so far, in order."""
        lines = (self.folder / "marks.jsonl").read_text().split("\n")[:-1]
        return [mark for mark in map(json.loads, lines) if mark["name"] == name]

    def wait_for_marks(self, name: str, num: int) -> list[dict[str, Any]]:
        """The marks of this name once there are `num`."""
        return wait_until(
            lambda: found if len(found := self.marks(name)) >= num else None,
            f"{num} marks {name!r}; {self.stderr}",
        )

    def outcome(self) -> dict[str, Any]:
        """The JSON object the launcher prints last."""
        return read_outcome(self.process.output())

    @property
    def stderr(self) -> str:
        return (self.folder / "err").read_text()

    def signal(self, sig: signal.Signals) -> None:
        """Send the launcher a signal."""
        self.process.send_signal(sig)


@contextmanager
def launched(
    folder: Path, script: str, *flags: str, env: dict[str, str] | None = None
) -> Iterator[Launched]:
    """A launcher, and the end of everything it started whatever the test does."""
    one = Launched(folder, script, *flags, env=env)
    try:
        yield one
    finally:
        family = (
            psutil.Process(one.process.pid).children(recursive=True)
            if one.process.poll() is None
            else []
        )
        if one.process.poll() is None:
            one.process.kill()
        for process in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        one.process.wait(30)
