"""Find the state that a script keeps in globals, class attributes and function attributes.

    SEEN = Counter()

    class Curriculum(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            SEEN["steps"] += 1

No attribute of the callback leads to `SEEN`, but the bytecode of its method mentions that name. So
`SEEN` is added to the graph of the script's objects, with the path "__main__.SEEN".

Only the globals that reachable code mentions are added. Searching all globals of a large project
would be slow, and hardly any of them is state.

`HeldGraph` runs the follower after it has walked the objects' attributes, and again for the hooks.
The *project* is the user's own code, as opposed to libraries.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Mapping
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Protocol

from unbroken.state.discovery import origins
from unbroken.training.own_loops.held.loop_variables import LoopVariables


class Graph(Protocol):
    """What the follower needs of the graph. `HeldGraph` implements and describes these members."""

    loop_variables: LoopVariables

    def is_from_project(self, code: Any) -> bool: ...

    def is_searched_class(self, cls: Any) -> bool: ...

    def add(self, path: str, value: Any, parent: str, key: Any = None) -> Any: ...

    def add_namespace(self, code: Any) -> str: ...

    def add_attributes(self, path: str, code: Any) -> None: ...

    def watch_globals(self, module: ModuleType, global_names: set[str]) -> None: ...

    def walk(self) -> None: ...


class CodeFollower:
    """Adds to `graph` what the script's functions and classes lead to.

    Args:
        pending: The functions and classes that the graph has met. The graph appends more of them
            while it visits the added objects.
    """

    def __init__(self, graph: Graph, pending: deque[Any]) -> None:
        self._graph = graph
        self._pending = pending
        self._followed_ids: set[int] = set()
        self._added_globals: dict[ModuleType, set[str]] = defaultdict(set)

    def follow(self, loop_frame: FrameType | None) -> None:
        """Follow the code of the script's loop, if there is one, and then all pending code.

        `loop_frame` runs a training loop that the script has written itself. It is None if a
        trainer runs the loop. `graph.walk` visits the added objects, which may queue more code.
        """
        if loop_frame is not None:
            self._add_globals(loop_frame.f_globals, loop_frame.f_code)
        self._graph.walk()
        while self._pending:
            code = self._pending.popleft()
            if id(code) not in self._followed_ids:
                self._followed_ids.add(id(code))
                self._follow_one(code)
            self._graph.walk()
        for module, names in self._added_globals.items():
            self._graph.watch_globals(module, names)

    def _follow_one(self, code: Any) -> None:
        """Follow a function or a class, unless it is a library's."""
        graph = self._graph
        if type(code) is FunctionType and graph.is_from_project(code):
            self._add_globals(code.__globals__, code.__code__)
            if vars(code):  # as after `function.calls = 0`
                graph.add_attributes(graph.add_namespace(code), code)
        elif issubclass(type(code), type) and graph.is_searched_class(code):
            self._add_class(code)

    def _add_class(self, cls: Any) -> None:
        """Add the attributes and methods of a class, and queue its bases."""
        graph = self._graph
        path = graph.add_namespace(cls)
        graph.add_attributes(path, cls)
        self._pending += cls.__bases__
        # `add_attributes` does not look into these descriptors, and skips names with "__".
        for name, member in vars(cls).items():
            if type(member) in (staticmethod, classmethod, property):
                function = member.fget if type(member) is property else member.__func__
                graph.add(f"{path}.{name}", function, path)
            elif name == "__call__":
                graph.add(f"{path}.{name}", member, path)

    def _add_globals(self, namespace: Mapping[str, Any], code: CodeType) -> None:
        """Add the globals that `code` mentions. `namespace` has the globals that `code` runs with.

        Does nothing if `namespace` does not belong to a loaded module, as after an `exec`.
        """
        home = sys.modules.get(str(namespace.get("__name__")))
        if home is None or vars(home) is not namespace:
            return
        graph = self._graph
        mentioned = [name for name in origins.names_in(code) if not name.startswith("__")]
        modules = [home]
        for module in modules:  # the list grows
            path = graph.add_namespace(module)
            for name in mentioned:
                value: Any = vars(module).get(name)
                if issubclass(type(value), ModuleType):
                    # `settings.scale` mentions both names. Look for "scale" in `settings` too.
                    if value not in modules and graph.is_from_project(value):
                        modules.append(value)
                    continue
                # A name that the module lacks is watched too, because training may assign it. The
                # variables of a loop at a module's top level are globals, which the graph has added
                # already, and whose assignments are not saved.
                is_added = name in self._added_globals[module]
                if not is_added and not graph.loop_variables.includes(vars(module), name):
                    self._added_globals[module].add(name)
                    graph.add(f"{path}.{name}", value, path, name)
