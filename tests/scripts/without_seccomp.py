"""Run a command in a sandbox in which `seccomp` fails. It needs root, and keeps setuid working."""

import ctypes
import errno
import os
import struct
import sys

PR_SET_SECCOMP, MODE_FILTER = 22, 2
LOAD, IF_EQUAL, RETURN, ALLOW, FAIL = 0x20, 0x15, 0x06, 0x7FFF0000, 0x50000 | errno.EINVAL
SECCOMP, PRCTL = {"x86_64": (317, 157), "aarch64": (277, 167)}[os.uname().machine]


def refuse_seccomp():
    rows = [
        (LOAD, 0, 0, 0),
        (IF_EQUAL, 3, 0, SECCOMP),
        (IF_EQUAL, 0, 3, PRCTL),
        (LOAD, 0, 0, 16),
        (IF_EQUAL, 0, 1, PR_SET_SECCOMP),
        (RETURN, 0, 0, FAIL),
        (RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in rows))
    header = struct.pack("HP", len(rows), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, ctypes.c_ulong(MODE_FILTER), header) == 0


if __name__ == "__main__":
    refuse_seccomp()
    os.execvp(sys.argv[1], sys.argv[1:])
