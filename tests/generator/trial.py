"""Run a program in a folder, and inject its faults from outside."""

import contextlib
import os
import select
import shutil
import signal
import socket
import struct
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.generator.neighbour import Neighbour
from tests.generator.oracle import (
    TOKEN,
    Outcome,
    Verdict,
    exposed_secrets,
    judge,
    read_files,
    read_resumes,
)
from tests.rigs.ports import reserve_port

STEP_S = 0.02
STOPPING_MARK_S = 0.3
"""After a stop signal the program is slowed, so that it does not finish before that arrives."""

SERVER = "sleep 3000"
LEFTOVER_S = 15
SILENCE_S = 240
STANDBY_S = 90
MAX_SETUP_MARKS = 60
"""A job that keeps starting again counts as hanging."""


class Hang(Exception):
    """The job makes no progress."""


class Mark(NamedTuple):
    """A process that waits in `progress.mark` until `connection` is closed."""

    phase: str
    rank: int
    pid: int
    connection: socket.socket


class Trial(contextlib.ExitStack):
    """The job runs in `folder / "work"`, and its output goes to `folder / "output"`.

    Attributes:
        marks: The phase and the rank of each mark so far.
        struck: A description of each fault that has struck.
    """

    def __init__(self, runner, program, folder, *, is_attached):
        super().__init__()
        self.marks = []
        self.struck = []
        self.processes = []
        self._runner = runner
        self._program = program
        self._folder = folder
        self._work = folder / "work"
        self._is_attached = is_attached
        self._outcome = Outcome()
        self._launch_files = set()
        self._scratch = self.enter_context(tempfile.TemporaryDirectory(prefix="gen"))
        self._listener = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._listener.bind(f"{self._scratch}/marks")
        self._listener.listen()
        self.callback(self._kill_all)
        self._write_files()
        self._supervisors = []
        name = program.values["neighbour"]
        self._neighbour = Neighbour(self._work, name) if name and is_attached else None
        self._job = self._launch()

    def run(self, plain=None, plain_marks=()):
        """Return the outcome. With the plain command's outcome and marks, inject the faults."""
        outcome = self._outcome
        try:
            for fault in self._program.faults if plain else ():
                mark, where = self._advance(fault, plain_marks)
                if mark is not None and self._strike(fault, mark, plain):
                    self.struck.append(f"{fault.kind}@{where}")
            outcome.code = self._finish()
            outcome.problems += self._wrong_leftovers(outcome.code)
        except Hang:
            outcome.code = None
        self._kill_all()
        if Path(f"{self._listener.getsockname()}.due").exists():  # see `progress.is_due`
            outcome.was_interrupted = True
            self.struck.append("its own")
        outcome.files = self._files()
        outcome.output = self._output()
        outcome.resumes = read_resumes(self._work)
        outcome.problems += exposed_secrets(self._work)
        if self._neighbour is not None:
            outcome.problems += self._neighbour.problems()
        return outcome

    def launch_again(self, program, variables):
        """Run this program to its end in the same folder, and return the outcome."""
        if program != self._program:
            self._program = program
            self._write_files()
        self._outcome.earlier.append(self._files())
        self._job = self._launch(**variables)
        return self.run()

    def _files(self):
        files = read_files(self._work)
        return files if self._neighbour is None else self._neighbour.without(files)

    def _leftovers(self):
        """Return the commands of the last launch's processes. Its supervisor adopts them."""
        commands = []
        with contextlib.suppress(psutil.Error):
            for process in self._supervisors[-1].children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    if process.status() != psutil.STATUS_ZOMBIE:
                        commands.append(" ".join(process.cmdline()))
        return commands

    def _is_running(self):
        """A plain script may leave its training in the background."""
        if self._job.wait(0) is None:
            return True
        is_detached = "background" in self._program.names and not self._is_attached
        return is_detached and bool(set(self._leftovers()) - {SERVER})

    def _wrong_leftovers(self, code):
        """Only the script's own server may outlive the job, and it must if the script has ended."""
        deadline_s = time.monotonic() + LEFTOVER_S
        # The relay passes on the output of a server for as long as that runs.
        has_server = "starts_server" in self._program.names
        while True:
            left = self._leftovers()
            others = [
                one for one in left if one != SERVER and not (has_server and "relay.py" in one)
            ]
            if not others or time.monotonic() > deadline_s:
                break
            time.sleep(0.05)
        yield from (f"a process is left: {command[-200:]}" for command in others)
        has_ended = code == self._program.values["exit_code"] and not self._was_stopped
        if has_server and has_ended and SERVER not in left:
            yield "the script's server was killed"

    def _write_files(self):
        self._work.mkdir(parents=True, exist_ok=True)
        python = self._runner.programs(self._program, self._is_attached) / "python"
        for name, text in self._program.files.items():
            path = self._work / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("#!python", f"#!{python}"))
            if text.startswith("#!"):
                path.chmod(0o755)
            if name == self._program.values["private_file"]:
                path.chmod(0o600)

    def _launch(self, **variables):
        env = self._runner.env | self._program.env
        programs = self._runner.programs(self._program, self._is_attached)
        env |= {
            "PATH": f"{self._folder}/bin:{programs}:{env['PATH']}",
            "PYTHONPATH": f"{env['PYTHONPATH']}:{self._folder}/site-packages",
            "PROGRESS_SOCKET": self._listener.getsockname(),
            "XDG_RUNTIME_DIR": self._scratch,
            "TMPDIR": self._scratch,
            "FREE_PORT": str(reserve_port()),
            "SERVICE_TOKEN": f"{TOKEN}-{len(self.processes)}",
        }
        if "SLURM_JOB_ID" in env and self.processes:
            env["SLURM_RESTART_COUNT"] = str(len(self.processes))
        self._note("launch")
        with open(self._folder / "output", "ab") as output:
            fds = [self._stdin(), output.fileno(), output.fileno()]
            process = self._runner.start(
                self._program, self._is_attached, env | variables, self._work, fds
            )
        self.processes.append(process)
        self._was_stopped = False
        with contextlib.suppress(psutil.Error):  # it has ended already
            self._supervisors.append(psutil.Process(process.pid).parent())
        return process

    def _stdin(self):
        return self.enter_context(open(os.devnull)).fileno()

    def _note(self, text):
        with open(self._folder / "output", "a") as output:
            print(f"=== {text}", file=output)

    def _output(self):
        return (self._folder / "output").read_text(errors="replace")

    def _kill_all(self):
        for process in self.processes:
            process.kill_all()
        for path in map(Path, self._launch_files):
            if path.parent.name.startswith("unbroken-run-"):  # a killed launcher leaves it
                shutil.rmtree(path.parent, ignore_errors=True)

    def _accept(self, timeout_s):
        """Return the next mark of a training process, if one comes."""
        ready, _, _ = select.select([self._listener, self._job.socket], [], [], timeout_s)
        if self._listener not in ready:
            return None
        connection = self.enter_context(self._listener.accept()[0])
        pid, _, _ = struct.unpack(
            "3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        )
        with contextlib.suppress(psutil.Error, ValueError):  # it has been killed
            phase, rank, launch_file = connection.recv(4096).decode().split("\0")
            self._launch_files.add(launch_file)
            if "hot standby" not in " ".join(psutil.Process(pid).cmdline()):
                self.marks.append([phase, int(rank)])
                return Mark(phase, int(rank), pid, connection)
        connection.close()
        return None

    def _each_mark(self):
        """Yield the marks until the job ends. Each is released when the next is asked for."""
        deadline_s = time.monotonic() + SILENCE_S
        while self._is_running():
            if time.monotonic() > deadline_s or self.marks.count(["setup", 0]) > MAX_SETUP_MARKS:
                raise Hang
            if mark := self._accept(1 if self._job.code is None else 0.1):
                if self._neighbour is not None and (mark.phase, mark.rank) == ("setup", 0):
                    self._neighbour.save()
                if self._is_attached and (mark.phase, mark.rank) == ("step", 0):
                    time.sleep(STEP_S)
                yield mark
                mark.connection.close()
                deadline_s = time.monotonic() + SILENCE_S

    def _finish(self, pause_s=0):
        for _ in self._each_mark():
            time.sleep(pause_s)
        return self._job.code

    def _advance(self, fault, plain_marks):
        """Let the job run up to the fault's mark, and hold it there."""

        def counts(phase, rank):
            return rank == fault.rank and phase != "end" and fault.phase in ("", phase)

        total = sum(counts(*mark) for mark in plain_marks)
        seen = sum(counts(*mark) for mark in self.marks)
        target = 1 + int(fault.fraction * 0.999 * max(total - seen, 0))
        number = 0
        for mark in self._each_mark():
            number += counts(mark.phase, mark.rank)
            if number == target:
                position = f"{target}/{total}" if fault.phase else f"+{target}"
                return mark, f"{mark.phase}:{position}" + (f":rank{mark.rank}" if mark.rank else "")
        return None, ""

    def _strike(self, fault, mark, plain):
        """Return False if the fault has missed."""
        self._note(f"{fault.kind} at a {mark.phase} mark of rank {mark.rank}")
        if fault.kind not in ("stop", "kill_all"):  # the other job then runs between the launches
            self._add_foreign_row()
        self._outcome.earlier.append(self._files())
        with mark.connection:
            if fault.kind == "standby":
                return self._wait_for_standby()
            if fault.kind == "second_launch":
                return self._launch_twice()
            self._outcome.was_interrupted = True
            if fault.kind == "stop":
                return self._stop(mark, plain)
            if fault.jitter_s:
                mark.connection.close()
                time.sleep(fault.jitter_s)
            if fault.kind == "kill_all":
                self._kill_all()
                self._relaunch()
                return True
            try:
                os.kill(mark.pid, signal.SIGKILL)
            except ProcessLookupError:
                return False
            return True

    def _add_foreign_row(self):
        table = self._work / self._program.values["shared_table"]
        if table.is_file():
            with open(table, "a") as file:
                print(f"another job,{len(self._outcome.earlier)}", file=file)

    def _stop(self, mark, plain):
        self._was_stopped = True
        os.kill(self._job.pid, signal.SIGTERM)
        self._job.wait(1)
        mark.connection.close()
        stopped = Outcome(self._finish(STOPPING_MARK_S), self._files())
        if judge(plain, stopped, self._program.merged("compare"))[0] is Verdict.EQUAL:
            return False
        if "SLURM_JOB_ID" in self._program.merged("env"):
            self._kill_all()
        self._relaunch()
        return True

    def _relaunch(self):
        self._note(f"exit code {self._job.code}")
        self._add_foreign_row()
        self._outcome.earlier.append(self._files())
        self._job = self._launch()

    def _launch_twice(self):
        code = self._launch(PROGRESS_SOCKET="").wait(SILENCE_S)
        del self._supervisors[1:]
        self._note(f"exit code {code}")
        if not code:
            self._outcome.problems.append("the second launch was not refused")
        return True

    def _wait_for_standby(self):
        deadline_s = time.monotonic() + STANDBY_S
        while time.monotonic() < deadline_s and self._job.wait(0) is None:
            if "a hot standby for" in self._output():
                return True
            if mark := self._accept(0.2):
                mark.connection.close()
        return False
