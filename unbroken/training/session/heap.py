"""Keep the steps of a run on CPUs equally fast before and after a restore, by tuning glibc's
allocator.

If the gradients are at the top of the heap, `free` returns them to the kernel, and the next step
takes a page fault for every 4 KiB. That is the rule in a resumed run, which allocates its optimizer
state first, and it can happen in a new one.
"""

from __future__ import annotations

import ctypes
import platform
from collections.abc import Callable, Sequence

from unbroken.core.ports import environment
from unbroken.state.flatten import Item
from unbroken.state.tensors import DTYPES, empty_host

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_MMAP_MAX = -1, -3, -4
_DEFAULT_MMAP_MAX = 65536
_MMAP_BYTES = 32 << 20
"""Where glibc's self-adjusting mmap threshold ends.

Setting the trim threshold stops that adjustment, so it is set as well.
"""

_MAX_INT = (1 << 31) - 1
_USER_SETTINGS = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_heap(items: Sequence[Item]) -> None:
    """Let the allocator keep as much free memory as the trained state in host memory takes, unless
    the user has tuned it.
    """
    trained = [
        i
        for i in items
        if i.piece.kind in ("parameter", "optimizer_state")
        and not isinstance(i.data, bytes)
        and i.data.is_cpu
    ]
    parameters = [item for item in trained if item.piece.kind == "parameter"]
    # A new run has no optimizer state yet, so allow twice the parameters' size for it.
    expected_bytes = 3 * sum(item.nbytes for item in parameters)
    if not _keep(max(expected_bytes, sum(item.nbytes for item in trained))):
        return
    # Reserve the room for the gradients in huge pages and free it at once, which halves the page
    # faults of the first step.
    reserved = [empty_host(item.piece.shape, DTYPES[item.piece.dtype]) for item in parameters]
    reserved.clear()


def prefault_heap(
    state_bytes: int, size_bytes: int, is_cancelled: Callable[[], bool] = bool
) -> None:
    """Take the page faults for `size_bytes` of later allocations now, in a process that has time to
    spare.
    """
    if not _keep(state_bytes):
        return
    # One stretch of the heap, because glibc maps new memory for a tensor that fits no free one.
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_MAX, 0)
    try:
        stretch = empty_host((min(size_bytes, _MAX_INT - _MMAP_BYTES),), DTYPES["uint8"])
    finally:
        libc.mallopt(_M_MMAP_MAX, _DEFAULT_MMAP_MAX)
    for start in range(0, len(stretch), _MMAP_BYTES):
        if not is_cancelled():
            stretch[start : start + _MMAP_BYTES].zero_()


def _keep(size_bytes: int) -> bool:
    """Make glibc keep this much free heap. Returns False if the allocator is left as it is."""
    if (
        size_bytes <= 2 * _MMAP_BYTES
        or platform.libc_ver()[0] != "glibc"
        or any(map(environment, _USER_SETTINGS))
    ):
        return False
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES)
    libc.mallopt(_M_TRIM_THRESHOLD, min(size_bytes, _MAX_INT))
    return True
