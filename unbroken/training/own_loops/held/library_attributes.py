"""Find the attributes of a library's modules, classes and objects that the script's source assigns.

    timm.layers.config._USE_FUSED_ATTN = 0
    collator.mlm_probability = 0.3
    layer.mask = scores > threshold

The search for state does not look into libraries, because most of what they change is their own
bookkeeping. What the script assigns there is the script's state, so the graph watches those names.

The source is searched as text, because the code of a module's top level is gone once it has run. A
match in a comment only makes the graph watch an attribute that never changes.
"""

from __future__ import annotations

import functools
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import nn

from unbroken.core.redaction import names_secret
from unbroken.state.discovery import entries, origins

_ASSIGNED = re.compile(r"\.(?<!\bself\.)(\w+) *[-+*/]?=(?!=)")
_OWNER = re.compile(r"(?:\w+\.)*\w*")


class AssignedNames:
    """What the source of the loaded project assigns, other than on `self`.

    Attributes:
        names: The attributes, on any object.
        settings: Those that name no secret. A renewed `openai.api_key` must not be stored.
        by_namespace: The settings of each library's module or class. Python's own library and
            the trackers are left out, because `sys.stdout` and the like describe the process.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.settings: set[str] = set()
        self.by_namespace: dict[Any, set[str]] = defaultdict(set)
        for module in list(sys.modules.values()):
            if type(module) is ModuleType and origins.is_from_project(module):
                for owner, name in _assignments_in(vars(module).get("__file__") or ""):
                    self.names.add(name)
                    if names_secret(name):
                        continue
                    self.settings.add(name)
                    if _is_library_namespace(found := _resolve(owner, vars(module))):
                        self.by_namespace[found].add(name)


class NewAttributes:
    """Finds the attributes with these names that training adds to a library's layers, by path.

    A model has thousands of layers, and hardly any gets one. So only their sizes are compared.
    """

    def __init__(self, layers: Mapping[str, nn.Module], names: Set[str]) -> None:
        self._layers = layers
        self._names = names
        self._size = self._total_size()
        self._first = set(self._present())
        self._added: list[tuple[str, str]] = []

    def changed(self) -> Iterator[tuple[str, str, Any]]:
        """Yield the layer's path, the name and the value of each."""
        if (size := self._total_size()) != self._size:
            self._size = size
            self._added = [place for place in self._present() if place not in self._first]
        for path, name in self._added:
            if path in self._layers and name in vars(self._layers[path]):
                yield path, name, vars(self._layers[path])[name]

    def _total_size(self) -> int:
        return sum(map(len, map(vars, self._layers.values())))

    def _present(self) -> Iterator[tuple[str, str]]:
        for path, layer in self._layers.items():
            cls: Any = type(layer)
            for name in sorted(
                (vars(layer).keys() & self._names) - origins.library_attributes(cls)
            ):
                yield path, name


@functools.lru_cache(maxsize=8192)
def _assignments_in(file: str) -> list[tuple[str, str]]:
    """Return ("timm.layers", "scale") for `timm.layers.scale = 2`, and so on."""
    try:
        text = Path(file).read_text(errors="replace") if file.endswith(".py") else ""
    except OSError:
        return []
    found: dict[tuple[str, str], None] = {}
    for match in _ASSIGNED.finditer(text):
        line = text[text.rfind("\n", 0, match.start()) + 1 : match.start()]
        owner = _OWNER.match(line[::-1])
        found[owner[0][::-1] if owner else "", match[1]] = None
    return [(owner, name) for owner, name in found if not name.startswith("__")]


def _resolve(dotted: str, variables: Mapping[str, Any]) -> Any:
    """Follow a name through modules and classes. A function may have imported its first part."""
    first, *others = dotted.split(".")
    found = variables.get(first, sys.modules.get(first))
    for name in others:
        is_namespace = issubclass(type(found), ModuleType | type)
        found = (entries.read(found) or {}).get(name) if is_namespace else None
    return found


def _is_library_namespace(value: Any) -> bool:
    if not issubclass(type(value), ModuleType | type) or origins.is_from_project(value):
        return False
    module = str(value.__module__ if issubclass(type(value), type) else value.__name__)
    is_pythons = module.partition(".")[0] in sys.stdlib_module_names
    return not is_pythons and not origins.is_module_of_process(module)
