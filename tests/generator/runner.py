"""Run programs plainly and attached under one interpreter, and judge them."""

import contextlib
import hashlib
import os
import re
import shutil
import sys
import tempfile
import threading
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from tests.generator.oracle import Outcome, Verdict, judge
from tests.generator.person import PersonTrial
from tests.generator.program import Program
from tests.generator.trial import Trial
from tests.rigs import cuda, warm_client
from tests.rigs.warm_client import Process, Server, optional_imports

HERE = Path(__file__).resolve().parent
IMPORTS = (
    "import torch, torch._dynamo, unbroken.training.run_loop.run, unbroken.cluster.launch, "
    "unbroken.cli.app\n"
)
LATE_IMPORTS = optional_imports("unbroken.integrations.loops.run", "typer._adapters", "numpy.ma")
"""Each job would import these. Another version may lack one."""

ENVIRONMENT = {
    "PYTHONPATH": str(HERE / "site-packages"),
    "OMP_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "SPT_NOENV": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "RES_OPTIONS": "timeout:1 attempts:5",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    # A program that cannot get through its restart would be tried for 30 minutes.
    "UNBROKEN_OUTAGE_TIMEOUT_S": "5",
}


def after_remedy(program, message):
    """Return the program and the variables of the next launch, as a refusal advises them."""
    is_about_check = "remove that check" in message or "refuses its own earlier output" in message
    if is_about_check and "shell_skips_existing" in program.names:
        names = tuple(name for name in program.names if name != "shell_skips_existing")
        return replace(program, names=names), {}
    return program, dict(re.findall(r"(UNBROKEN_IF_CHANGED)=([a-z,]*[a-z])", message))


@dataclass
class Result:
    program: Program
    verdict: Verdict
    reasons: list
    struck: list
    cpu_s: float = 0

    @property
    def has_missed(self):
        return len(self.struck) < len(self.program.faults)

    def __str__(self):
        faults = " ".join(self.struck + ["A FAULT MISSED"] * self.has_missed)
        names = ",".join(self.program.names)
        line = f"{self.program.seed} {self.verdict.value} [{faults}] {names} ({self.cpu_s:.0f} s)"
        return "\n    ".join([line, *(reason[:500] for reason in self.reasons[:5])])


class Runner(contextlib.ExitStack):
    """Threads can share a runner.

    Args:
        keep: Gets a folder for each program that does not equal the plain command.
        cache: A folder for the plain commands' results.
        is_cold: Start every process as a user would, without the warm server's imports.
        has_gpus: Give the programs emulated GPUs, which they share. The habit `on_gpus` needs them.
    """

    def __init__(self, keep, python=sys.executable, cache=None, is_cold=False, has_gpus=False):
        super().__init__()
        self.env = {name: os.environ[name] for name in ("PATH", "HOME")} | ENVIRONMENT
        self.env["SAVE_CPU"] = "" if is_cold else "1"
        if has_gpus:
            devices = self.enter_context(tempfile.TemporaryDirectory(prefix="gpus", dir="/dev/shm"))
            variables = cuda.environment(devices, memory_mb=1 << 16)
            self.env |= {name: value for name, value in variables.items() if value is not None}
        self._keep = Path(keep).resolve()
        self._python = Path(python).absolute()
        self._is_cold = is_cold
        self._scratch = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="gen")))
        self._cache = Path(cache or self._scratch)
        self._cache.mkdir(parents=True, exist_ok=True)
        packages = self._python.parents[1].glob("lib/*/site-packages/*.dist-info")
        self._versions = sorted(path.name for path in packages)
        self._servers = {}
        self._lock = threading.Lock()

    def check(self, program, name=None):
        folder = self._keep / (name or f"seed-{program.seed}")
        shutil.rmtree(folder, ignore_errors=True)
        if "person" in program.names:
            return self._check_person(program, folder)
        plain, marks = self.plain(program, folder / "plain")
        if plain.code != program.values["exit_code"]:
            return Result(program, Verdict.INVALID, plain.output.splitlines()[-4:], [])
        with self._attach(program, folder / "attached") as trial:
            got = trial.run(plain, marks)
            verdict, reasons = judge(plain, got, program.merged("compare"))
            if verdict is Verdict.STOPPED:
                verdict, reasons = self._follow_remedy(trial, program, reasons, folder)
        cpu_s = sum(process.cpu_s for process in trial.processes)
        result = Result(program, verdict, reasons, trial.struck, cpu_s)
        if verdict is Verdict.EQUAL and not result.has_missed:
            shutil.rmtree(folder)
            return result
        (folder / "report").write_text("\n".join([str(result), *reasons[5:], program.listing()]))
        for path, data in plain.files.items():
            (folder / "expected" / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / "expected" / path).write_bytes(data)
        return result

    def _attach(self, program, folder):
        return Trial(self, program, folder, is_attached=True)

    def _follow_remedy(self, trial, program, reasons, folder):
        """A refusal counts only if the job finishes once a person has done what it says."""
        program, variables = after_remedy(program, reasons[0])
        if "driver_skips_done" in program.names and "remove that check" in reasons[0]:
            variables = {}  # without its marks, the driver skips nothing
            for mark in folder.glob("attached/work/out/*/done"):
                mark.unlink()
        # A script that has skipped its training has run to its end, and now does so again.
        (folder / "attached/work/mails.txt").unlink(missing_ok=True)
        plain, _ = self.plain(program, folder / "plain")
        got = trial.launch_again(program, variables)
        verdict, found = judge(plain, got, program.merged("compare"))
        if verdict.severity < Verdict.STOPPED.severity:
            return Verdict.STOPPED, reasons
        worst = max(verdict, Verdict.FAILED, key=lambda one: one.severity)
        return worst, [f"after the remedy: {why}" for why in found] + reasons

    def _check_person(self, program, folder):
        with PersonTrial(self, program, folder / "attached") as trial:
            verdict, reasons = trial.follow_plan()
        cpu_s = sum(process.cpu_s for process in trial.processes)
        result = Result(program, verdict, reasons, trial.struck, cpu_s)
        if verdict.is_failure:
            (folder / "report").write_text(f"{result}\n{program.listing()}")
        else:
            shutil.rmtree(folder)
        return result

    def programs(self, program, is_attached):
        """Return the folder with the command's `python` and `torchrun`."""
        return self._python.parent if is_attached or self._is_cold else self._server(program)

    def attached_command(self, program):
        return program.attached_command

    def start(self, program, is_attached, env, cwd, fds):
        argv = self.attached_command(program) if is_attached else program.command
        server = str(self._server(program) / "socket")
        return Process(server, argv, env, cwd, fds=fds, is_warm=is_attached and not self._is_cold)

    def plain(self, program, folder):
        key = repr([program.files, program.command, program.env, self._versions, self._is_cold])
        path = self._cache / hashlib.sha256(key.encode()).hexdigest()
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            files, marks = msgspec.msgpack.decode(path.read_bytes())
            return Outcome(program.values["exit_code"], files), marks
        with Trial(self, program, folder, is_attached=False) as trial:
            plain = trial.run()
        if plain.code == program.values["exit_code"]:
            path.write_bytes(msgspec.msgpack.encode([plain.files, trial.marks]))
            shutil.rmtree(folder)
        return plain, trial.marks

    def _server(self, program):
        """Return the folder of a warm server that has imported the program's trainer."""
        imports = "" if self._is_cold else f"{IMPORTS}{program.values['preload']}\n{LATE_IMPORTS}"
        with self._lock:
            if imports not in self._servers:
                self._servers[imports] = self._start_server(imports)
            return self._servers[imports]

    def _start_server(self, imports):
        folder = Path(tempfile.mkdtemp(dir=self._scratch))
        self.enter_context(
            Server([self._python], folder / "socket", imports, self.env, cwd=folder, umask=0o022)
        )
        client = f'"{self._python}" -S "{warm_client.__file__}" "{folder}/socket"'
        for name in ("python", "torchrun"):
            (folder / name).write_text(f'#!/bin/sh\nexec {client} {name} "$@"\n')
            (folder / name).chmod(0o755)
        return folder
