"""Move a slot's memory into huge pages, so that trailing snapshots fill it faster.

The kernel works on each page of a `pwrite` separately, so a copy then takes 40 % less time.

Most systems give shared memory no huge pages unless a process asks for them with MADV_COLLAPSE,
which needs Linux 6.1. The content stays the same, and other threads and processes may use the file
meanwhile.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import threading

from unbroken.core.host.os import yield_to_others

PAGE_BYTES = 2 << 20

WORTHWHILE_BYTES = 32 << 20
"""Smaller copies gain too little."""

_MADV_COLLAPSE = 25
_MAP_FIXED = 0x10

# The calls of the `mmap` module cannot choose an address, and its `madvise` holds the GIL.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = [
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
]
_libc.mmap.restype = ctypes.c_ssize_t
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]


def collapse(fd: int, size_bytes: int) -> None:
    """Move as much of an allocated file into huge pages as the kernel allows."""
    # The kernel wants an aligned mapping, which is placed inside a larger reservation.
    reserved = _libc.mmap(
        None, size_bytes + PAGE_BYTES, 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0
    )
    if reserved == -1:
        return
    try:
        start = reserved + -reserved % PAGE_BYTES
        if (
            _libc.mmap(
                start,
                size_bytes,
                mmap.PROT_READ | mmap.PROT_WRITE,
                mmap.MAP_SHARED | _MAP_FIXED,
                fd,
                0,
            )
            != start
        ):
            return
        for page in range(size_bytes // PAGE_BYTES):
            has_failed = _libc.madvise(start + page * PAGE_BYTES, PAGE_BYTES, _MADV_COLLAPSE) != 0
            # The kernel lacks MADV_COLLAPSE, or has no more huge pages.
            if has_failed and ctypes.get_errno() != errno.EAGAIN:
                return
    finally:
        _libc.munmap(reserved, size_bytes + PAGE_BYTES)


def collapse_in_background(fd: int, size_bytes: int) -> None:
    """Call `collapse` in a thread of low priority.

    It has its own descriptor, so `fd` may be closed meanwhile.
    """

    def run() -> None:
        with own:
            yield_to_others()
            collapse(own.fileno(), size_bytes)

    with contextlib.suppress(OSError, RuntimeError):  # out of descriptors or threads
        own = os.fdopen(os.dup(fd), "rb", buffering=0)
        threading.Thread(target=run, name="unbroken-huge-pages", daemon=True).start()
