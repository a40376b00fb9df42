"""Notice the counters in libraries' objects that a restart does not bring back.

Such an object is not saved, because its attributes may describe native memory or the process. A
counter is an integer that its class increments, such as the draws of SciPy's `Sobol`. Snapshots
record those that have moved, and a restart compares them.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import sys
from collections.abc import Container, Mapping
from typing import Any

from torch.utils.data import DataLoader

from unbroken.data.dataset_state import STATISTICS
from unbroken.state.discovery import origins
from unbroken.state.discovery.kinds import Kind, kind_of

_OF_THE_PROCESS = {*sys.stdlib_module_names, "unbroken"}
"""The counters of these packages describe files, buffers and calls."""

_OF_ACCUMULATION = {"Accelerator": {"step"}}
"""Only its remainder by the number of micro-batches matters, which is 0 between two steps."""


class LibraryCounters:
    """Create it before a restore.

    Args:
        objects: By path, all that the training can reach.
        saved_ids: The objects that an adapter saves.
    """

    def __init__(self, objects: Mapping[str, Any], saved_ids: Container[int]) -> None:
        watched = {
            id(value): (path, vars(value))
            for path, value in reversed(list(objects.items()))  # the nearest path names it
            if id(value) not in saved_ids and _is_left_out(value)
        }
        self._first: list[tuple[str, Any, dict[str, Any], str, int]] = [
            (f"{path}.{name}", type(objects[path]), attributes, name, value)
            for path, attributes in watched.values()
            for name, value in attributes.items()
            if type(value) is int and not STATISTICS.search(name)
        ]

    def read(self) -> dict[str, int]:
        """Return, by path, the counters that have moved."""
        return {
            path: now
            for path, kind, attributes, name, first in self._first
            if (now := attributes.get(name)) is not first
            and type(now) is int
            and now != first
            and name in _incremented_by(kind)
        }

    def differing(self, saved: Mapping[str, int]) -> list[str]:
        """Return the paths of those that are not as in a result of `read`."""
        now = self.read()
        return [path for path, value in saved.items() if now.get(path) != value]


def _is_left_out(value: Any) -> bool:
    """Models, optimizers, schedulers and loaders are saved in other ways."""
    kind: Any = type(value)
    return (
        kind_of(value) is Kind.OBJECT
        and bool(kind.__dictoffset__)
        and not origins.is_open_class(kind)
        and not origins.belongs_to_process(kind)
        and str(kind.__module__).partition(".")[0] not in _OF_THE_PROCESS
        and not hasattr(kind, "state_dict")
        and not isinstance(value, DataLoader)  # or a stand-in for one
    )


@functools.lru_cache(maxsize=256)
def _incremented_by(kind: type) -> frozenset[str]:
    """Return the attributes that stand on the left of `+=` in the methods of a class."""
    members = (member for base in kind.__mro__ for member in vars(base).values())
    names = set()
    for method in filter(inspect.isfunction, members):
        instructions = dis.get_instructions(inspect.unwrap(method))
        for previous, store in itertools.pairwise(one for one in instructions if _matters(one)):
            if store.opname == "STORE_ATTR" and (
                previous.argrepr == "+=" or previous.opname == "INPLACE_ADD"
            ):
                names.add(store.argval)
    return frozenset(names - _OF_ACCUMULATION.get(kind.__name__, set()))


def _matters(instruction: dis.Instruction) -> bool:
    return instruction.opname not in ("SWAP", "ROT_TWO", "EXTENDED_ARG")
