"""Find the *tags* that training sets: a script's own attributes on a tensor or an optimizer.

    parameter.org = parameter.data.clone()    a binary network keeps its real weights there
    optimizer.num_skipped += 1

A model has thousands of parameters, and most have no tag. So the graph does not watch them one by
one, as it does other objects. `Tags` compares the attributes of all of them in one pass.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch.optim import Optimizer

from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.graph import ABSENT

_OF_LIBRARIES = ("_", "ds_", "grad_sample", "main_grad", "summed_grad")
"""The prefixes of what DeepSpeed, Opacus and Transformer Engine keep on parameters."""


def tags_of(value: Any) -> dict[str, Any]:
    """Return those attributes of a library's object that no library has put there."""
    cls: Any = type(value)
    own = origins.assigned_by_project(cls) if issubclass(cls, Optimizer) else ()
    found = {
        name: one
        for name, one in vars(value).items()
        if name in own or not name.startswith(_OF_LIBRARIES)
    }
    return {name: one for name, one in found.items() if name not in origins.library_attributes(cls)}


class Tags:
    """Compares the tags of some objects, by path, with those that the set-up has given them."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = objects
        self._attributes = list(map(vars, objects.values()))
        self._contents = entries.Contents(self._attributes)
        self._first = self._now = self._read()

    def changed(self) -> Iterator[tuple[str, str, Any]]:
        """Yield the object's path, the name and the value of each changed tag, or `ABSENT`."""
        if not self._contents.are_unchanged():
            self._contents, self._now = entries.Contents(self._attributes), self._read()
        for (path, name), value in (dict.fromkeys(self._first, ABSENT) | self._now).items():
            is_new = (path, name) not in self._first
            is_assigned = is_new or not entries.is_same(self._first[path, name], value)
            if is_assigned and path in self._objects:  # the graph may have forgotten a tensor
                yield path, name, value

    def _read(self) -> dict[tuple[str, str], Any]:
        return {
            (path, name): tag
            for path, value in self._objects.items()
            if vars(value)
            for name, tag in tags_of(value).items()
        }
