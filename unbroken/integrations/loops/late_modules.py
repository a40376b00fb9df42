"""Find the changed variables of a user's module that is first imported during the training.

    for step in range(num_steps):
        if step % 100 == 0:
            import curriculum
            curriculum.level += 1

Snapshots cover only the modules that were imported before the loop, so a restart imports
`curriculum` anew and loses `level`. At each snapshot, `LoopVariables` has such a module compared
with what it held at the first snapshot after its import. A cache that the module's first use has
filled therefore does not count as state.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import numpy as np
from torch import nn

from unbroken.integrations.loops.graph import LoopGraph
from unbroken.state.discovery import entries
from unbroken.state.discovery.encoder import state_of
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.discovery.kinds import Kind, kind_of


class LateModules:
    """Watches the project's modules that the set-up has not imported, for changes.

    Attributes:
        changed: The paths of the variables and objects that have changed, such as "bank.count".
    """

    def __init__(self, setup: LoopGraph) -> None:
        self.changed: set[str] = set()
        self._setup = setup
        self._graphs: list[_ModuleGraph] = []
        self._num_modules = 0

    def check(self) -> None:
        """Look for changes and for new modules. Call at each snapshot."""
        self.changed.update(path for graph in self._graphs for path in graph.changes())
        if len(sys.modules) != self._num_modules:
            self._num_modules = len(sys.modules)
            self._watch_new_modules()

    def _watch_new_modules(self) -> None:
        known = [self._setup, *self._graphs]
        modules = {
            name: module
            for name, module in list(sys.modules.items())
            if issubclass(type(module), ModuleType)
            and self._setup.is_from_project(module)
            and all(graph.path_of(module) is None for graph in known)
        }
        if modules:
            self._graphs.append(_ModuleGraph(self._setup, modules))


class _ModuleGraph(ObjectGraph):
    """The objects that late modules hold. It leaves out the set-up's objects, which are saved."""

    def __init__(self, setup: LoopGraph, modules: Mapping[str, ModuleType]) -> None:
        super().__init__()
        self._setup = setup
        # `from random import shuffle` leads to a global generator, which each snapshot has.
        self.register("random", vars(random)["_inst"])
        self.register("numpy.random", vars(np.random.mtrand)["_rand"])
        for name, module in modules.items():
            self.add(name, module)
        self.walk()
        self.watch()
        self._generator_states = {
            path: state_of(value)
            for path, value in self.with_state.items()
            if kind_of(value) is Kind.GENERATOR
        }

    def visit(self, path: str, value: Any) -> None:
        if self._setup.path_of(value) is None and not issubclass(type(value), nn.Module):
            super().visit(path, value)

    def entries_of(self, value: Any) -> dict[Any, Any] | None:
        return self._setup.entries_of(value)

    def is_from_project(self, code: Any) -> bool:
        return self._setup.is_from_project(code)

    def changes(self) -> Iterator[str]:
        """Yield the paths of what has changed since the walk."""
        for path, state in self._generator_states.items():
            if state_of(self.objects[path]) != state:
                yield path
        for path in self.written():
            value, before = self.holders[path]
            if isinstance(before, list) or kind_of(value) is Kind.DICT:
                yield path
                continue
            for name, child in (self.entries_of(value) or {}).items():
                # An import adds a module to its package.
                is_module = issubclass(type(child), ModuleType)
                if not is_module and not entries.is_same(child, before.get(name, ABSENT)):
                    yield f"{path}.{name}"
