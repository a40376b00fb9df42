"""Run an unchanged command, with or without `unbroken run --attach`, and kill its workers through
`unmodified/saboteur`.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil

from tests.rigs.paths import ROOT, SCRIPTS
from tests.rigs.waiting import Gate, wait_until
from tests.rigs.warm import WarmProcess, wants_trainers

UNMODIFIED = SCRIPTS / "unmodified"

QUIET = {
    "WANDB_MODE": "disabled",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "TOKENIZERS_PARALLELISM": "false",
}

FORKING_TORCHRUN = ("python", "-m", "tests.rigs.forking_torchrun")
PYTHONS = ("python", sys.executable)


def torchrun_arguments(command):
    """Return None if the command is not torchrun."""
    if command[0] in PYTHONS and command[1:3] == ["-m", "torch.distributed.run"]:
        return command[3:]
    return command[1:] if command[0] == "torchrun" else None


class Job:
    """One command in `folder`.

    With `attach`, a list of flags, it runs under unbroken and its run is `folder / "run"`.

    In a test that is marked `warm`, no interpreter is started for Python or torchrun. The ranks of
    a plain torchrun are then forked, and `unbroken run` takes the arguments of an attached one.
    """

    def __init__(
        self,
        folder,
        command,
        *,
        attach=None,
        kills="",
        env=None,
        programs=Path(sys.executable).parent,
        path=(),
        name="job",
        cwd=None,
    ):
        self.folder, self.run = Path(folder), Path(folder, "run")
        self.folder.mkdir(parents=True, exist_ok=True)
        self._stdout, self._stderr = self.folder / f"{name}.stdout", self.folder / f"{name}.stderr"
        variables = {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(map(str, [UNMODIFIED / "saboteur", ROOT, *path])),
            "SABOTAGE": kills,
            "SABOTAGE_DIR": str(self.folder),
            "UNBROKEN_LOSE_AT_MOST": "2 steps",
        }
        variables = os.environ | QUIET | variables | (env or {})  # None unsets a variable
        variables = {name: value for name, value in variables.items() if value is not None}
        command, cwd = [*map(str, command)], cwd or self.folder
        ranks = torchrun_arguments(command) if wants_trainers() else None
        if attach is not None:
            ours = ["python", "-m", "unbroken", "run", "--json", "--attach", self.run, *attach]
            command = [*map(str, ours), *(ranks or ["--", *command])]
        elif ranks:
            command = [*FORKING_TORCHRUN, *ranks]
        with open(self._stdout, "wb") as stdout, open(self._stderr, "wb") as stderr:
            if wants_trainers() and command[0] in PYTHONS:
                self.process = WarmProcess(command[1:], variables, self.folder, cwd, f"{name}.std")
            else:
                streams = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr}
                self.process = subprocess.Popen(command, cwd=cwd, env=variables, **streams)

    def finish(self, code=0, timeout_s=1200):
        """Wait for this exit code, and return the job."""
        try:
            self.process.wait(timeout_s)
        finally:
            self.process.kill()
        assert self.process.returncode == code, self.errors[-6000:]
        return self

    @property
    def output(self):
        return self._stdout.read_text(errors="replace")

    @property
    def errors(self):
        return self._stderr.read_text(errors="replace")

    @property
    def outcome(self):
        return json.loads(self.output.splitlines()[-1])

    def events(self):
        """Return what the saboteur has recorded: (what, step, time, pid)."""
        path = self.folder / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [
            (what, int(step), float(at), int(pid)) for what, step, at, pid in map(str.split, lines)
        ]

    def steps(self):
        return [step for what, step, *_ in self.events() if what == "step"]

    def standbys(self):
        """Return the pids of the hot standbys."""
        parents = {}
        for child in psutil.Process(self.process.pid).children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if "hot standby" in " ".join(child.cmdline()):
                    parents[child.pid] = child.ppid()
        # A standby's child, such as its tracer, has the same title until it starts its program.
        return {pid for pid, parent in parents.items() if parent not in parents}

    def wait_for(self, condition, what, timeout_s=600):
        """Wait for a condition that needs the job to be running."""
        wait_until(lambda: condition() or self.process.poll() is not None, what, timeout_s)
        assert condition(), f"the job has ended before {what}:\n{self.errors[-6000:]}"

    def wait_until_held(self):
        self.wait_for(Gate(self.folder).is_reached, "it is held")

    def release(self):
        Gate(self.folder).release()
