"""Start test processes in milliseconds by forking them from a server that has imported torch and
the package.

The server is the product's own. test_examples.py, test_demo.py and test_forkserver.py cover
processes and launchers that start cold.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import weakref
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from unittest import mock

from tests.rigs.paths import ROOT
from unbroken.cluster.pool.forked import ForkedProcess, ForkServer
from unbroken.worker.forkserver.server import Order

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


@cache
def server(paths: str, has_trainers: bool = False) -> ForkServer:
    """This test process's own, started when it is first needed."""
    one = ForkServer(BASE + TRAINERS * has_trainers)
    at_import = {"PYTHONPATH": paths, "DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1"}
    folder = os.getcwd()
    os.chdir(CHECKOUT)  # Python 3.10 lacks contextlib.chdir
    try:
        with mock.patch.dict(os.environ, at_import):
            one.open()
            one.warm_up()
    finally:
        os.chdir(folder)
    atexit.register(one.close)
    return one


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
        for path in (self._out, self._err):  # a test may look before the process writes
            path.touch()
        order = Order(
            argv=("-m", "tests.rigs.warm_main", str(cwd), *command),
            env=dict(env),
            stdout=str(self._out),
            stderr=str(self._err),
        )
        paths = dict.fromkeys([*env["PYTHONPATH"].split(os.pathsep), CHECKOUT])
        super().__init__(server(os.pathsep.join(paths), wants_trainers()).fork(order))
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
    """Start `python *args` in a session of its own.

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
