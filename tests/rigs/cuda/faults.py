"""Faults that a script on emulated GPUs brings upon itself."""

import ctypes
import os
import signal

ILLEGAL_ADDRESS = 700


def strike_once(moment):
    """With FAULTS="kill:4,illegal:9", give the last rank each fault once, from its moment on.

    It calls libc, so that a restart does not undo the mark of a fault that has struck.
    """
    if int(os.environ["RANK"]) != int(os.environ["WORLD_SIZE"]) - 1:
        return
    native = ctypes.CDLL(None)
    for fault in filter(None, os.environ.get("FAULTS", "").split(",")):
        kind, first = fault.split(":")
        mark = os.path.join(os.environ["CUDA_EMULATOR_DIR"], fault)
        if moment >= int(first) and not native.mkdir(os.fsencode(mark), 0o700):
            if kind == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            native.emulator_fail(ILLEGAL_ADDRESS)
            return
