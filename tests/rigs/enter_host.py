"""Run a warm process on a host: `python -m tests.rigs.enter_host INIT_PID USER PID_FILE ARGS...`.

`nsenter` would start a new interpreter, which imports torch again. ARGS are those of `python`. This
process stays outside, writes the pid of the one inside to PID_FILE, and ends as that one does.
"""

import contextlib
import ctypes
import os
import signal
import sys
import tempfile

from tests.rigs import warm_main
from unbroken.core.host.mounts import mounts

NAMESPACES = ("net", "uts", "ipc", "pid", "time", "mnt")
PR_SET_DUMPABLE = 4


def main(init, user, pid_file, *command):
    libc, cwd = ctypes.CDLL(None, use_errno=True), os.getcwd()
    with open(pid_file, "w") as file:
        for fd in [os.open(f"/proc/{init}/ns/{name}", os.O_RDONLY) for name in NAMESPACES]:
            assert libc.setns(fd, 0) == 0, os.strerror(ctypes.get_errno())
            os.close(fd)
        if child := os.fork():
            file.write(str(child))
    if child:
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code < 0:
            with contextlib.suppress(OSError):
                signal.signal(-code, signal.SIG_DFL)
            os.kill(os.getpid(), -code)
        os._exit(code)
    os.setsid()
    for fd in (1, 2):
        os.fchown(fd, int(user), int(user))
    os.setgroups([])
    os.setgid(int(user))
    os.setuid(int(user))
    libc.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)  # or its files in /proc would belong to root
    # Forget what the imports have seen of the test's own machine.
    mounts.__init__()
    tempfile.tempdir = None
    warm_main.main(cwd, list(command))


if __name__ == "__main__":
    main(*sys.argv[1:])
