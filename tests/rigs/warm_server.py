"""The tests' warm server, which forks processes that have run the statement IMPORTS.

`warm_client.Server` starts it as `python warm_server.py LISTENER_FD IMPORTS`, perhaps in another
checkout's interpreter. So it imports nothing from `tests`.
"""

import atexit
import contextlib
import fcntl
import gc
import json
import os
import random
import runpy
import select
import socket
import sys
import tempfile
import termios
import threading
import time
import weakref
from pathlib import Path

import psutil
from setproctitle import setproctitle

import unbroken

try:
    from unbroken.core.host.os import adopt_orphans
except ModuleNotFoundError:  # the checkout of a release up to 0.4.0
    from unbroken.core.os import adopt_orphans


def serve(listener):
    """Return an order in each new process. The server ends with its standard input."""
    while 0 not in select.select([0, listener], [], [])[0]:
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return fork(client)
        client.close()
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    reap()
    os._exit(0)


def fork(client):
    """Return the client's order in a child. This process supervises it, or leaves it an orphan."""
    message, fds, *_ = socket.recv_fds(client, 1 << 20, 3)
    order, parent = json.loads(message), os.getpid()
    is_supervised = order.pop("is_supervised")
    adopt_orphans(is_supervised)
    pid = os.fork()
    for number, fd in enumerate(fds):
        if pid == 0:
            os.dup2(fd, number)
        os.close(fd)
    if pid:
        if is_supervised:
            supervise(client, pid)
        os._exit(0)
    if order.pop("has_own_session"):
        os.setsid()
        if os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    else:
        os.setpgrp()
    while not is_supervised and os.getppid() == parent:
        time.sleep(0.0005)
    with client:
        if not is_supervised:
            client.send(b"%d" % os.getpid())
    return order


def supervise(client, pid):
    """Send the pid and then the exit code, and kill all descendants when the client hangs up."""

    def report(ended, status):
        if ended == pid:
            with contextlib.suppress(OSError):
                client.send(b"%d" % os.waitstatus_to_exitcode(status))

    client.send(b"%d" % pid)
    reaper = threading.Thread(target=reap, args=(report,))
    reaper.start()
    with contextlib.suppress(OSError):
        client.recv(1)
    while reaper.is_alive():
        processes = psutil.Process().children(recursive=True)
        # Stop them first, so that none reacts to the end of another.
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with contextlib.suppress(psutil.Error):
                    action(process)
        reaper.join(0.2)
    with contextlib.suppress(OSError):
        client.send(b"%f" % sum(os.times()[:4]))


def reap(report=lambda pid, status: None):
    with contextlib.suppress(ChildProcessError):
        while True:
            report(*os.wait())


def run(argv, env, cwd, is_warm, title):
    os.chdir(cwd)
    if not is_warm:
        os.execvpe(argv[0], argv, env)
    if title:  # for ps and pgrep
        setproctitle(title)
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None
    random.seed()
    # A new process would not remember a test's file server that was mounted when this one began.
    if module := sys.modules.get("unbroken.core.host.mounts"):
        module.mounts.__init__()
    if numpy := sys.modules.get("numpy.random"):
        numpy.seed()
    if (torch := sys.modules.get("torch")) and env.get("OMP_NUM_THREADS", "").isdigit():
        torch.set_num_threads(int(env["OMP_NUM_THREADS"]))
    sys.path[:0] = [path for path in env["PYTHONPATH"].split(os.pathsep) if path not in sys.path]
    if not env.get("PYTHONSAFEPATH"):
        sys.path.insert(0, cwd)
    words = [word for word in argv[1:] if word != "-u"]
    if words[:2] == ["-m", "unbroken"]:
        # The rig uses private names, so it must be the one of the checkout under test.
        rig = Path(unbroken.__file__).parents[1] / "tests/rigs/warm_main.py"
        runpy.run_path(str(rig))["prefork_server"]()
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        runpy.run_path(os.path.abspath(words[0]), run_name="__main__")


if __name__ == "__main__":
    # The rigs beside this file must not stand in for libraries of the same names.
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    gc.disable()
    exec(sys.argv[2])
    sys.stdout.flush()
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # torch unregisters its operators, in each fork
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton reports its objects as leaks
    gc.enable()
    run(**serve(socket.socket(fileno=int(sys.argv[1]))))
