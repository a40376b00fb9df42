"""Tell which of thousands of dicts and objects have been written, without visiting them.

Snapshots use this to skip the modules and the script's objects that have not changed.

Up to Python 3.12, each write to a dict changes its version tag (PEP 509). One gather reads all
tags, in a twentieth of the time that a comparison of the contents takes. Python has no call for
that, so a self-test first shows that every kind of write is seen.

Whatever cannot be watched in this way counts as written each time, and its owner compares it.

Later versions have no tags. Their `PyDict_Watch` needs a callback in C: it may be called while an
exception is being raised, and a callback from ctypes then loses that exception and can crash the
interpreter.
"""

from __future__ import annotations

import ctypes
import functools
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from unbroken.core.interpreter.instances import has_dict

_WORD_BYTES = 8
_TAG_OFFSET = object.__basicsize__ + _WORD_BYTES  # it follows the number of entries
_DICTS = (dict, defaultdict)  # an OrderedDict's tag misses `move_to_end`
_CONSTANT = ctypes.c_uint64()  # is read in place of a word that does not exist
_NOWHERE = ctypes.addressof(_CONSTANT)


class WriteWatch:
    """Watches the entries of dicts, and the attributes in the `__dict__` of other objects.

    It keeps them alive until `forget`.
    """

    def __init__(self, holders: Sequence[Any]) -> None:
        self._holders = list(holders)
        self._dicts: list[Any] = [None] * len(holders)
        self._unwatched: set[int] = set()
        # For each holder, the addresses of its dict's version tag and of its pointer to that dict.
        self._addresses = np.full((len(holders), 2), _NOWHERE, np.int64)
        for position in range(len(holders)):
            self._locate(position)
        self._words = _words_at(self._addresses)

    def written(self) -> list[int]:
        """Return the positions of the holders that may have been written since the last call."""
        before, self._words = self._words, _words_at(self._addresses)
        positions, columns = (self._words != before).nonzero()
        for position in positions[columns == 1].tolist():  # it has been given another `__dict__`
            self._locate(position)
            self._words[position] = _words_at(self._addresses[position])
        return sorted({*self._unwatched, *positions.tolist()})

    def forget(self, position: int) -> None:
        """Let go of a holder. It never counts as written again."""
        self._addresses[position] = _NOWHERE
        self._words[position] = _CONSTANT.value
        self._holders[position] = self._dicts[position] = None
        self._unwatched.discard(position)

    def _locate(self, position: int) -> None:
        holder = self._holders[position]
        if can_watch(holder):
            self._addresses[position] = _addresses_of(holder)
            self._dicts[position] = _dict_of(holder)
        else:
            self._addresses[position] = _NOWHERE
            self._unwatched.add(position)


def can_watch(holder: Any) -> bool:
    """Return True for a dict, or an object whose `__dict__` is one. Slots are not watched."""
    kind: Any = type(holder)
    if not _are_tags_sound():
        return False
    if issubclass(kind, dict | list | deque | set | type):
        return kind in _DICTS
    if not has_dict(kind) or type(entries := _dict_of(holder)) is not dict:
        return False
    # A proxy's `__dict__` may be another object's, or a new one each time.
    pointer = _dict_pointer()(id(holder))
    return bool(pointer) and ctypes.c_uint64.from_address(pointer).value == id(entries)


def _dict_of(holder: Any) -> Any:
    return holder if type(holder) in _DICTS else object.__getattribute__(holder, "__dict__")


def _addresses_of(holder: Any) -> tuple[int, int]:
    entries = _dict_of(holder)
    pointer = _NOWHERE if entries is holder else _dict_pointer()(id(holder))
    return id(entries) + _TAG_OFFSET, pointer


@functools.cache
def _dict_pointer() -> Any:
    prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)
    return prototype(("_PyObject_GetDictPtr", ctypes.pythonapi))


@functools.cache
def _all_memory() -> NDArray[np.uint64]:
    """Return the address space from its second word on. Only live objects' words may be read."""
    words = (ctypes.c_uint64 * (1 << 56)).from_address(_WORD_BYTES)
    return np.frombuffer(memoryview(words), np.uint64)


def _words_at(addresses: NDArray[np.int64]) -> NDArray[np.uint64]:
    if not _are_tags_sound():
        return np.zeros(addresses.shape, np.uint64)
    return _gather(addresses)


def _gather(addresses: NDArray[np.int64]) -> NDArray[np.uint64]:
    return _all_memory().take(addresses // _WORD_BYTES - 1)


@functools.cache
def _are_tags_sound() -> bool:
    is_known = sys.implementation.name == "cpython" and sys.version_info < (3, 13)
    if not is_known or sys.maxsize < 1 << 32:
        return False

    class Probe:
        value: object = None

    probe = Probe()
    entries = vars(probe)
    writes: list[Callable[[], object]] = [
        # The interpreter specializes a store that it has run often.
        *[lambda: _store(probe)] * 100,
        lambda: entries.update(other=1),
        lambda: entries.pop("other"),
        lambda: delattr(probe, "value"),
        lambda: setattr(probe, "__dict__", {}),
    ]
    try:
        addresses = np.array(_addresses_of(probe))
    except AttributeError:  # an embedded interpreter may not export the function
        return False
    for write in writes:
        before = _gather(addresses)
        write()
        if np.array_equal(_gather(addresses), before):
            return False
    return True


def _store(probe: Any) -> None:
    probe.value = object()
