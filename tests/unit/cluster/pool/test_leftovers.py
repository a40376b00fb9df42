"""A process that the kernel is slow to end, which ptrace imitates."""

import ctypes
import os
import signal
import subprocess
import sys

import pytest

from tests.rigs.waiting import wait_until
from unbroken.cluster.pool.leftovers import Leftovers
from unbroken.cluster.pool.workers import Process
from unbroken.core.host.os import group_members, peek_exit

pytestmark = pytest.mark.long

SEIZE, DETACH, TRACE_EXIT, ALL_THREADS = 0x4206, 17, 0x40, 0x40000000
PROGRAM = """
import threading, time
thread = threading.Thread(target=time.sleep, args=[600])
thread.start()
print(thread.native_id, flush=True)
"""


def test_a_dying_worker_has_failed_at_once_and_is_awaited_until_it_is_gone():
    ptrace = ctypes.CDLL(None).ptrace
    ptrace.argtypes = [ctypes.c_long] * 4
    command = [sys.executable, "-c", PROGRAM]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as child:
        worker, leftovers, thread = Process(child), Leftovers(), int(child.stdout.readline())
        is_traced = ptrace(SEIZE, thread, 0, TRACE_EXIT) == 0
        before = worker.exit_code()
        worker.kill()
        if not is_traced:
            pytest.skip("ptrace is not allowed")
        try:
            os.waitpid(thread, ALL_THREADS)
            assert (before, wait_until(worker.exit_code, "it fails")) == (None, -signal.SIGKILL)
            leftovers.add(group_members({child.pid}))
            assert peek_exit(child.pid) is None and leftovers.processes() == [child.pid]
        finally:
            ptrace(DETACH, thread, 0, 0)
        wait_until(lambda: not leftovers.describe(), "it is gone")
        os.close(worker.fd)
