"""Track the variables of a training loop that the script has written itself.

    average = copy.deepcopy(model)
    for batch in run.batches():
        logits = model(batch)
        update(average, model)

The objects that the variables hold when training begins, such as `average`, are searched for state.
An assignment to a variable is never saved, because most variables hold a batch or its logits. Once
the loop assigns a variable, its initial value is dropped, so that the memory can be freed.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Mapping
from types import CodeType, FrameType
from typing import Any

from unbroken.state.discovery import entries
from unbroken.state.discovery.graph import ABSENT
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.training.own_loops.held.roots import frame_of

_INTERNAL_PREFIXES = ("__", "@")
"""These begin Python's own names, such as `__file__`, and names that source code cannot spell."""


class LoopVariables:
    """The variables of the function or module `loop`. There are none until `read` is called.

    Attributes:
        initial_values: By name, the values of the variables that have not been assigned since
            `read`. The names are sorted, because the order of the search decides the stored paths.
    """

    def __init__(self, loop: CodeType | None) -> None:
        self.initial_values: dict[str, Any] = {}
        self._loop = loop
        self._names: set[str] = set()
        self._namespace_id: int | None = None

    def read(self, frame: FrameType) -> None:
        """Remember the present values of the variables in the loop's frame."""
        namespace = frame.f_locals
        is_top_level = namespace is frame.f_globals
        self._names = _top_level_variables(frame.f_code) if is_top_level else set(namespace)
        self._namespace_id = id(namespace)
        self.initial_values = {
            name: namespace[name]
            for name in sorted(self._names)
            if name in namespace and not name.startswith(_INTERNAL_PREFIXES)
        }

    def includes(self, namespace: Mapping[str, Any], name: str) -> bool:
        """Return True if `namespace[name]` is a variable of the loop.

        A global of a module is one if the loop runs at the top level of that module.
        """
        return id(namespace) == self._namespace_id and name in self._names

    def drop_assigned(self) -> list[str]:
        """Drop the initial values of the variables that were assigned or deleted since the last
        call, and return the variables' names.

        Does nothing unless the loop is running in this thread.
        """
        frame = frame_of(self._loop) if self.initial_values else None
        if frame is None:
            return []
        namespace = frame.f_locals
        assigned = [
            name
            for name, initial in self.initial_values.items()
            if not entries.is_same(namespace.get(name, ABSENT), initial)
        ]
        for name in assigned:
            del self.initial_values[name]
        # Before Python 3.13, a function's `f_locals` is a copy that the frame keeps. The copy would
        # keep this step's tensors alive during the next step, so they are deleted from it.
        is_copy = type(namespace) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
        # Under a debugger, Python writes the copy back, which would delete the real variables.
        is_written_back = sys.gettrace() or sys.getprofile()
        if is_copy and not is_written_back:
            for name in namespace.keys() - self.initial_values.keys():
                if kind_of(namespace[name]) is not Kind.SCALAR:
                    del namespace[name]
        return assigned


def _top_level_variables(code: CodeType) -> set[str]:
    """Return the names that a module assigns at its top level.

    A name that one of the module's functions declares `global` is left out, because Python assigns
    such a name with `STORE_GLOBAL` everywhere.
    """
    return {
        instruction.argval
        for instruction in dis.get_instructions(code)
        if instruction.opname == "STORE_NAME"
    }
