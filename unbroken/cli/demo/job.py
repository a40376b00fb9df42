"""Run the demo's training script with `unbroken run` or as its plain command, on nodes that are
groups of processes of this machine.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TypeVar

import msgspec
import psutil

from unbroken.cli.demo.narrator import Tell, Told
from unbroken.core.errors import GaveUp
from unbroken.core.host.os import is_alive, processes_with, signal_process
from unbroken.core.launch.faults import Fault, Struck, read_strikes
from unbroken.core.ports import SystemClock, whole_environment
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

TIMEOUT_S = 600.0
POLL_S = 0.1
TAIL_BYTES = 4000

_STEP_LINE = re.compile(rb"step (\d+) loss (\S+)\n")
_DIE_WITH_DEMO = (
    "import os, sys; from unbroken.core.host.os import die_with_parent; die_with_parent(); "
    "os.execv(sys.argv[1], sys.argv[1:])"
)
_USER_SETTINGS = ("UNBROKEN_", "PET_", "SLURM")
"""These must not reach the job.

With them, a synthetic fault could page someone or cordon a real node.
"""

T = TypeVar("T")

PACKAGE = "gpt"
_FILES = {"ddp_script.py": "train.py", "model.py": "model.py", "text.py": "text.py"}


class Job(ExitStack):
    """The launchers of one run folder. Leaving the context kills whatever is left of them.

    Attributes:
        script: The end of a launcher's command. It runs in the folder above the run folder.
        output: The file with the output of all launchers and workers. It and `fault_log` are next
            to the run folder.
        nodes: The live launchers by name.
        step: The step that rank 0 has printed last.
    """

    owner = "the demo"

    def __init__(self, directory: Path, script: Sequence[str], tell: Tell) -> None:
        super().__init__()
        self.directory = directory
        self.script = script
        self.fault_log = directory.absolute().with_name(f"{directory.name}-faults.jsonl")
        self.output = directory.with_name(f"{directory.name}-output.txt")
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.step = 0
        self._tell = tell
        self._clock = SystemClock()
        self._read_bytes = 0
        # Socket paths must be short.
        self._scratch = Path(
            self.enter_context(tempfile.TemporaryDirectory(prefix="demo", dir="/tmp"))
        )
        (self._scratch / "unbroken.toml").touch()
        self.callback(lambda: self.kill(self.nodes))

    def start(
        self,
        node: str,
        flags: Sequence[str],
        faults: Sequence[Fault] = (),
        settings: Mapping[str, str] | None = None,
        devices: str = "",
    ) -> None:
        """Start a node's launcher with these flags, injected faults and `UNBROKEN_*` settings.

        `devices` names its simulated GPUs.
        """
        given = {
            "faults": msgspec.json.encode(faults).decode(),
            "fault_log": self.fault_log,
            **(settings or {}),
        }
        variables = {f"UNBROKEN_{name.upper()}": str(value) for name, value in given.items()}
        self.spawn(
            node,
            ["-m", "unbroken", "run", *flags, *self.script],
            variables | {"CUDA_VISIBLE_DEVICES": devices},
            cwd=self.directory.parent,
        )

    def spawn(
        self,
        node: str,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        cwd: Path | None = None,
    ) -> None:
        """Start Python as a node's launcher, with these variables in place of the
        user's settings.
        """
        (self._scratch / node).mkdir(mode=0o700, exist_ok=True)
        environment = {
            name: value
            for name, value in whole_environment().items()
            if not name.startswith(_USER_SETTINGS)
        }
        environment |= {"UNBROKEN_CONFIG": str(self._scratch / "unbroken.toml"), **variables}
        environment |= dict.fromkeys(("XDG_RUNTIME_DIR", "TMPDIR"), str(self._scratch / node)) | {
            "OMP_NUM_THREADS": "1"
        }
        command = [sys.executable, "-c", _DIE_WITH_DEMO, sys.executable, *arguments]
        with open(self.output, "ab") as output:
            self.nodes[node] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                cwd=cwd,
                start_new_session=True,
            )

    def processes(self, node: str) -> Iterable[tuple[int, int]]:
        """Return the pid of each process of a node, with a pidfd that the caller must close."""
        return processes_with(f"XDG_RUNTIME_DIR={self._scratch / node}")

    def kill(self, nodes: Iterable[str]) -> int:
        """Kill all processes of these nodes as a power failure does: none sees another one die.

        Returns their number.
        """
        names, frozen = list(nodes), dict[int, int]()
        count = -1
        while count < len(frozen):  # a process may fork before it is frozen
            count = len(frozen)
            for name in names:
                for pid, fd in self.processes(name):
                    signal_process(pid, fd, signal.SIGSTOP)
                    if frozen.setdefault(pid, fd) != fd:
                        os.close(fd)
        for pid, fd in frozen.items():
            signal_process(pid, fd, signal.SIGKILL)
            os.close(fd)
        for launcher in map(self.nodes.pop, names):
            launcher.kill()  # one that is just starting is not listed
            launcher.wait()
        deadline_s = self._clock.monotonic() + TIMEOUT_S
        while any(map(is_alive, frozen)) and self._clock.monotonic() < deadline_s:
            self._clock.sleep(POLL_S / 10)
        return len(frozen)

    def until(self, what: str, condition: Callable[[], T | None]) -> T:
        """Wait until `condition` returns a true value, and return it.

        Raises:
            GaveUp: A launcher has failed, all have exited, or the time is up. The message has the
                end of their output.
        """
        deadline_s = self._clock.monotonic() + TIMEOUT_S
        while True:
            codes = [launcher.poll() for launcher in self.nodes.values()]
            self.read_progress()
            if not any(codes) and (result := condition()):
                return result
            if any(codes) or None not in codes or self._clock.monotonic() > deadline_s:
                why = (
                    f"ended with exit code {next(filter(None, codes), 0)}"
                    if any(codes) or None not in codes
                    else "timed out"
                )
                tail = self.output.read_bytes()[-TAIL_BYTES:].decode(errors="replace")
                raise GaveUp(
                    f"The job in {self.directory} {why} while {self.owner} waited for {what}. The "
                    f"end of {self.output}:\n{tail}"
                )
            self._clock.sleep(POLL_S)

    def finish(self) -> None:
        """Wait until all launchers have exited with code 0. Raises GaveUp otherwise."""
        self.until("its end", lambda: all(launcher.poll() == 0 for launcher in self.nodes.values()))

    def is_idle(self, node: str) -> bool:
        """Return True if none of the processes that a launcher has started is computing, as while
        it imports torch.
        """
        with suppress(psutil.NoSuchProcess):
            states = {child.status() for child in psutil.Process(self.nodes[node].pid).children()}
            return not states & {psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP}
        return False

    def repository(self) -> Repository:
        """Open the run as it is now."""
        return Repository.open(DiskTier(str(self.directory)))

    def strikes(self) -> list[Struck]:
        """Return the faults so far."""
        return read_strikes(str(self.fault_log))

    def new_output(self) -> bytes:
        """Return the output from the first line that was not complete at the last call."""
        with open(self.output, "rb") as file:
            file.seek(self._read_bytes)
            fresh = file.read()
        self._read_bytes += fresh.rfind(b"\n") + 1
        return fresh

    def read_progress(self) -> None:
        """Update `step` from the output, and report it."""
        for step, loss in _STEP_LINE.findall(self.new_output())[-1:]:
            self.step = int(step)
            self._tell(Told("progress", f"step {self.step}, loss {loss.decode()}"))


def free_port() -> int:
    """Return a port on loopback that is not in use."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def write_script(folder: Path) -> list[str]:
    """Copy the script into a folder, and return the launcher's arguments that start it there."""
    (folder / PACKAGE).mkdir()
    for source, name in _FILES.items():
        shutil.copyfile(Path(__file__).with_name(source), folder / PACKAGE / name)
    return ["-m", f"{PACKAGE}.train"]


def start_plain(job: Job, ranks: int) -> None:
    """Start the job's script under torchrun, without unbroken."""
    flags = f"--nproc-per-node {ranks} --master-addr 127.0.0.1 --master-port {free_port()}"
    arguments = ["-m", "torch.distributed.run", *flags.split(), *job.script]
    job.spawn("torchrun", arguments, {"CUDA_VISIBLE_DEVICES": ""}, cwd=job.directory.parent)
