"""Entry point of a warm process: `python -m tests.rigs.warm_main CWD [-c code | -m module | script]
args...`.

A launcher would start a new interpreter as its fork server and import torch there. This process has
imported torch already, so it forks that server from itself. Everything else in the launcher and the
server is the product's code.

Python takes 0.4 s to unload torch, longer than most of these processes work. With SKIP_TEARDOWN=1,
they and the workers forked from them exit without that. tiers.py leaves it off in two areas, which
therefore see a crash during shutdown, as all cold processes do.
"""

from __future__ import annotations

import itertools
import os
import sys
from multiprocessing import Pipe
from types import ModuleType

from unbroken.cluster.pool.forked import ForkedProcess, ForkServer
from unbroken.core.launch.preload import ONE_THREAD
from unbroken.worker import script
from unbroken.worker.forkserver import server as forkserver
from unbroken.worker.restarting import exit_without_teardown


def prefork_server() -> None:
    """Fork the process that the first `ForkServer.open` will use, before the launcher has threads
    or signal handlers.
    """
    ours, theirs = Pipe()
    pid = os.fork()
    if pid == 0:
        ours.close()
        os.setsid()
        try:
            modules, environment = theirs.recv()
        except EOFError:  # the launcher refused its arguments
            os._exit(0)
        os.environ.update(environment | ONE_THREAD)
        descriptor = os.dup(theirs.fileno())
        theirs.close()
        forkserver.main([str(descriptor), *modules])
        os._exit(0)
    theirs.close()
    open_cold = ForkServer.open

    def open_warm(server: ForkServer) -> None:
        ForkServer.open = open_cold
        ours.send((server._modules, dict(os.environ)))
        server._process, server._connection = ForkedProcess(pid), ours

    ForkServer.open = open_warm


def preloads_torch(command: list[str]) -> bool:
    """Return True for a launcher whose fork server would import torch."""
    given = [value for flag, value in itertools.pairwise(command) if flag == "--preload"]
    modules = given[-1] if given else os.environ.get("UNBROKEN_PRELOAD", "torch")
    return command[:3] in (
        ["-m", "unbroken", "run"],
        ["-m", "unbroken", "materialize"],
    ) and "torch" in modules.split(",")


def main(cwd: str, command: list[str]) -> None:
    os.chdir(cwd)
    if command[0] == "-c":
        sys.argv = ["-c", *command[2:]]
        sys.modules["__main__"] = module = ModuleType("__main__")
        exec(command[1], vars(module))
        return
    if preloads_torch(command):
        prefork_server()
    script.main(command)


if __name__ == "__main__":
    sys.path[0] = ""  # the working directory, which `main` changes
    skips_teardown = os.environ.get("SKIP_TEARDOWN") == "1"
    try:
        sys.exit(main(sys.argv[1], sys.argv[2:]))
    except SystemExit as end:
        if skips_teardown and isinstance(end.code or 0, int):
            exit_without_teardown(end.code or 0)
        raise
