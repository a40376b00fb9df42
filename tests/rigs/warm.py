"""Start test processes and agents in milliseconds, by forking them from `warm_server.py`.

`make test-kills`, test_examples.py and test_demo.py cover processes and launchers that start cold.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from tests.rigs.paths import ROOT
from tests.rigs.warm_client import Process, Server, optional_imports
from unbroken.agent.channel import agent_environment
from unbroken.cluster.pool.forked import ForkedProcess
from unbroken.core.host.os import adopt_orphans, start_module
from unbroken.core.launch.preload import ONE_THREAD

CHECKOUT = str(ROOT)
"""Where `tests` is found, whatever file a process runs."""


def search_path() -> str:
    """For PYTHONPATH."""
    return os.pathsep.join(filter(None, (CHECKOUT, os.environ.get("PYTHONPATH"))))


BASE = (
    "torch",
    "torch._dynamo",
    "unbroken.training.run_loop.run",
    "unbroken.integrations.follow",
    "unbroken.cluster.launch",
    "unbroken.cli.app",
)
TRAINERS = ("transformers.trainer", "lightning.pytorch", "deepspeed")
"""DeepSpeed is left out where it is not on the path."""


def wants_trainers() -> bool:
    """Return True in a test that is marked `warm`."""
    return os.environ.get("WARM_TRAINERS") == "1"


_OWNER = os.getpid()
_forking = threading.Lock()


def _start_server(python: list[str], imports: str, env: dict[str, str]) -> Server:
    """Start a server that lasts as long as this test process."""
    folder = Path(tempfile.mkdtemp(prefix="warm", dir="/tmp"))  # a test may have set TMPDIR
    server, owner = Server(python, folder / "socket", imports, env, cwd=CHECKOUT), os.getpid()

    def stop() -> None:
        if os.getpid() == owner:
            with server:
                server.kill()
            shutil.rmtree(folder, ignore_errors=True)

    atexit.register(stop)
    return server


@cache
def _torch_server(paths: str, has_trainers: bool) -> Server:
    at_import = {"PYTHONPATH": paths, "DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1"}
    imports = f"import {', '.join(BASE)}\n" + optional_imports(*TRAINERS * has_trainers)
    return _start_server([sys.executable, "-u"], imports, os.environ | at_import | ONE_THREAD)


@cache
def _agent_server() -> Server:
    """An agent never imports torch, whose memory some tests would count."""
    return _start_server([sys.executable], "import unbroken.agent.coordinator", agent_environment())


def start_agent(module: str, args: Sequence[str], env: Mapping[str, str], log: str) -> int:
    """Replace `start_module` for runs in the test process. Other runs start their agents cold."""
    if os.getpid() != _OWNER:  # a forked test may have set limits that its agent must inherit
        return start_module(module, args, env, log)
    argv = [sys.executable, "-m", module, *args]
    with _forking, open(os.devnull) as nothing, open(log, "ab") as output:
        return Process(
            _agent_server().path,
            argv,
            dict(env),
            os.getcwd(),
            fds=[nothing.fileno(), output.fileno(), output.fileno()],
            is_supervised=False,
            title=" ".join(argv),
        ).pid


def _kill_child(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):
        if os.waitpid(pid, os.WNOHANG)[0] == 0:
            os.kill(pid, signal.SIGKILL)


def _remove(folder: Path, owner: int) -> None:
    if os.getpid() == owner:
        shutil.rmtree(folder, ignore_errors=True)


class WarmProcess(ForkedProcess):
    """What tests ask of a `Popen(["python", *command], text=True)` in the checkout.

    Its output goes to `out` and `err` in a folder, whose names begin with `prefix`.
    """

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        folder: Path | None = None,
        cwd: Path | str = CHECKOUT,
        prefix: str = "",
    ) -> None:
        if folder is None:
            folder = Path(tempfile.mkdtemp(prefix="process"))
            # TemporaryDirectory would warn, in whichever test is running then.
            weakref.finalize(self, _remove, folder, os.getpid())
        self._out, self._err = folder / f"{prefix}out", folder / f"{prefix}err"
        program = ["-m", "tests.rigs.warm_main", str(cwd), *command]
        rank = [f"(rank {env['RANK']})"] if "RANK" in env else []
        paths = os.pathsep.join(dict.fromkeys([*env["PYTHONPATH"].split(os.pathsep), CHECKOUT]))
        with (
            _forking,
            open(os.devnull) as nothing,
            open(self._out, "wb") as out,
            open(self._err, "wb") as err,
        ):
            server = _torch_server(paths, wants_trainers())
            adopt_orphans(True)
            try:
                orphan = Process(
                    server.path,
                    [sys.executable, "-m", "unbroken.worker", *program],
                    dict(env),
                    CHECKOUT,
                    fds=[nothing.fileno(), out.fileno(), err.fileno()],
                    is_supervised=False,
                    has_own_session=False,
                    title=" ".join([sys.executable, *program, *rank]),
                )
            finally:
                adopt_orphans(False)
        super().__init__(orphan.pid)
        atexit.register(_kill_child, self.pid)  # a test that failed may not have ended it

    def wait(self, timeout: float = 600) -> int:
        return super().wait(timeout)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def communicate(self, timeout: float = 600) -> tuple[str, str]:
        """Standard output and error, once it has ended."""
        self.wait(timeout)
        return self._out.read_text(), self._err.read_text()

    def output(self) -> str:
        """Return the standard output so far."""
        return self._out.read_text()

    def send_signal(self, number: int) -> None:
        """If it has not ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """End it."""
        self.send_signal(signal.SIGKILL)


def start_python(
    *args: str | Path,
    env: Mapping[str, str] | None = None,
    folder: Path | None = None,
    cwd: Path | str = CHECKOUT,
) -> WarmProcess:
    """Start `python *args` in a process group of its own.

    `env` is added to this process's environment.
    """
    env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": search_path()} | dict(env or {})
    return WarmProcess([*map(str, args)], env, folder, cwd)


def run_python(
    *args: str | Path, env: Mapping[str, str] | None = None, cwd: Path | str = CHECKOUT
) -> subprocess.CompletedProcess[str]:
    """Run `python *args` to its end and capture its output."""
    process = start_python(*args, env=env, cwd=cwd)
    try:
        out, err = process.communicate()
    finally:
        process.kill()
    return subprocess.CompletedProcess(args, process.returncode, out, err)
