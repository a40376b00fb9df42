"""Ask the kernel whether a range of this process's memory has been written.

The range is write-protected with userfaultfd. The kernel lifts a page's protection at the first
write by any route, such as NumPy, native code or `read()`, and the writer notices nothing. Looking
up the protections takes about a fiftieth of the time of a hash. This needs Linux 6.7, and some
containers forbid it.

Shared memory cannot be watched, because another process writes it through its own page table. A
private mapping of a file, which is how safetensors loads weights, also changes with that file.
"""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import fcntl
import functools
import mmap
import os
import struct
from collections.abc import Hashable, Mapping
from operator import attrgetter
from typing import Generic, NamedTuple, TypeVar

from xxhash import xxh3_128_digest

from unbroken.core.host.mounts import file_system
from unbroken.core.host.os import NETWORK_FILE_SYSTEMS, proc_fields, userfaultfd

K = TypeVar("K", bound=Hashable)

_PAGE = mmap.PAGESIZE

_PAGEMAP_SCAN = 0xC0606610
_SCAN = struct.Struct("12Q")
_IS_WRITTEN, _IS_PRESENT, _IS_SWAPPED = 2, 8, 16

_UFFDIO_API = 0xC018AA3F
_UFFDIO_REGISTER = 0xC020AA00
_UFFDIO_WRITEPROTECT = 0xC018AA06
_API = struct.pack("3Q", 0xAA, 1 << 15, 0)  # with UFFD_FEATURE_WP_ASYNC
_REGISTER_MODE_WP = 2
_WRITEPROTECT_MODE_WP = 1


class _Mapping(NamedTuple):
    """A line of /proc/self/maps. Memory without a file has the inode 0."""

    start: int
    end: int
    is_shared: bool
    inode: int
    path: str


class _Watched(NamedTuple):
    """A range, as it was when the watch began.

    Attributes:
        path, stamp: The mapped file or "", and that file's inode, size and times.
        edges: A hash of the range's ends, which lie in pages that are not protected.
    """

    span: range
    path: str
    stamp: tuple[int, ...]
    edges: bytes


class PageWatch(Generic[K]):
    """Watches named ranges of addresses, each until its first write. For one thread.

    Call `add` before you read a range. What you have read stays true for as long as `check` returns
    the range. A range that cannot be watched, or has been unmapped, counts as written.
    """

    def __init__(self) -> None:
        self._watched: dict[K, _Watched] = {}
        self._fd: int | None = None

    def add(self, spans: Mapping[K, range]) -> None:
        """Begin to watch these ranges, each of several pages."""
        self.check()  # a new protection would hide a write to an older range that overlaps it
        with contextlib.suppress(OSError), open("/proc/self/mem", "rb", buffering=0) as memory:
            # A network card writes pinned pages without the page table.
            if proc_fields("/proc/self/status").get("VmPin") != "0 kB":
                return
            mappings = _read_mappings()
            shared = {one.inode for one in mappings if one.is_shared}
            is_remote = functools.cache(_is_remote)
            for key, span in spans.items():
                found = _mapping_of(span, mappings)
                if found is None or found.is_shared:
                    continue
                if found.inode and (found.inode in shared or is_remote(found.path)):
                    continue
                with contextlib.suppress(OSError):
                    self._begin(key, span, found, memory.fileno())

    def check(self) -> dict[K, range]:
        """Return the ranges that have not been written, and stop watching the others."""
        watched, self._watched = self._watched, {}
        if not watched:
            return {}
        stamp_of = functools.cache(_stamp_of)
        with (
            contextlib.suppress(OSError),
            open("/proc/self/pagemap", "rb", buffering=0) as table,
            open("/proc/self/mem", "rb", buffering=0) as memory,
        ):
            for key, one in watched.items():
                with contextlib.suppress(OSError):
                    self._register(one.span)  # fails if the addresses now belong to another watch
                    if (
                        _is_protected(one.span, table.fileno())
                        and stamp_of(one.path) == one.stamp
                        and _hash_edges(one.span, memory.fileno()) == one.edges
                    ):
                        self._watched[key] = one
        return {key: one.span for key, one in self._watched.items()}

    def close(self) -> None:
        """Stop watching, and lift the protections."""
        self._watched = {}
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _begin(self, key: K, span: range, mapping: _Mapping, memory_fd: int) -> None:
        path = mapping.path if mapping.inode else ""
        stamp = _stamp_of(path)
        if path and stamp[0] != mapping.inode:  # the name belongs to another file now
            return
        request = struct.pack("3Q", *_whole_pages(span), _WRITEPROTECT_MODE_WP)
        fcntl.ioctl(self._register(span), _UFFDIO_WRITEPROTECT, request)
        self._watched[key] = _Watched(span, path, stamp, _hash_edges(span, memory_fd))

    def _register(self, span: range) -> int:
        """Claim a range for this watch's userfaultfd, and return that descriptor."""
        if self._fd is None:
            self._fd = userfaultfd()
            # An older kernel refuses this, and then every other request.
            fcntl.ioctl(self._fd, _UFFDIO_API, _API)
        request = struct.pack("4Q", *_whole_pages(span), _REGISTER_MODE_WP, 0)
        fcntl.ioctl(self._fd, _UFFDIO_REGISTER, request)
        return self._fd


def _read_mappings() -> list[_Mapping]:
    """psutil's `memory_maps` walks all page tables, and leaves out the inodes."""
    mappings = []
    with open("/proc/self/maps", "rb") as file:
        for line in file:
            addresses, mode, _, _, inode, *path = os.fsdecode(line[:-1]).split(maxsplit=5)
            start, end = (int(one, 16) for one in addresses.split("-"))
            mappings.append(_Mapping(start, end, mode[3] != "p", int(inode), "".join(path)))
    return mappings


def _mapping_of(span: range, mappings: list[_Mapping]) -> _Mapping | None:
    """Return the mapping of a range. The kernel may list it in parts, which must be of one kind."""
    first = bisect.bisect(mappings, span.start, key=attrgetter("end"))
    parts = mappings[first : bisect.bisect_left(mappings, span.stop, key=attrgetter("start"))]
    return parts[0] if len({(one.is_shared, one.inode) for one in parts}) == 1 else None


def _is_remote(path: str) -> bool:
    """Another host's write may not show in the file's times, and an outage would block `stat`."""
    return file_system(path).startswith(NETWORK_FILE_SYSTEMS)


def _stamp_of(path: str) -> tuple[int, ...]:
    if not path:
        return ()
    found = os.stat(path)
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _whole_pages(span: range) -> tuple[int, int]:
    """Return the start and the size of the pages that lie wholly inside a range."""
    start = span.start + -span.start % _PAGE
    return start, (span.stop - start) // _PAGE * _PAGE


def _is_protected(span: range, table_fd: int) -> bool:
    """Return True if all whole pages of a range exist, and none is marked as written."""
    start, size_bytes = _whole_pages(span)
    pages = [start, start + size_bytes]
    found = (ctypes.c_uint64 * 3)()  # the first run of such pages, and its categories
    # A `pm_scan_arg` has the categories to invert, to require, to require one of, and to report.
    categories = _IS_WRITTEN, _IS_WRITTEN, _IS_PRESENT | _IS_SWAPPED, _IS_WRITTEN
    request = _SCAN.pack(_SCAN.size, 0, *pages, 0, ctypes.addressof(found), 1, 0, *categories)
    fcntl.ioctl(table_fd, _PAGEMAP_SCAN, request)
    return found[:2] == pages


def _hash_edges(span: range, memory_fd: int) -> bytes:
    """Hash both ends of a range, whose pages it shares with other data.

    The kernel reads them, so freed memory gives an error and no segmentation fault.
    """
    ends = (os.pread(memory_fd, _PAGE, start) for start in (span.start, span.stop - _PAGE))
    return xxh3_128_digest(b"".join(ends))
