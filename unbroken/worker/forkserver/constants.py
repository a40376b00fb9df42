"""Describe the constants that a module's import has made, to compare them between two processes.

A script sets `settings.THRESHOLD = 0.1`, and then imports a module that copies the constant. The
fork server imports that module without the script's line, so its copy has the old value. The same
happens with whatever else an import reads, such as `sys.argv` or the default dtype. Nothing shows
all those reads, so the results are compared.

No code of the library runs here, because a lazy object would load itself.
"""

from __future__ import annotations

import enum
import os
import re
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from types import FunctionType
from typing import Any

from unbroken.worker.modules import namespace_of

MAX_ITEMS = 64

_OF_THE_PROCESS = re.compile(
    r"[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}|0x[0-9a-f]{8}|/tmp\w{8}|/site-packages|/bin/python"
)
_LONGEST_SETTING = 100
_LARGEST_SETTING = 10**6
"""A larger number may be a time, an address, a hash or a random id."""


def constants(name: str, namespace: Mapping[str, Any]) -> Iterator[str]:
    """Yield a text for each plain global, default argument and attribute of a module."""
    for key, value in namespace.items():
        kind = type(value)
        if key.startswith("__"):
            continue
        if kind is FunctionType:
            is_own = value.__globals__.get("__name__") == name
            defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
            text = _text(defaults, " ".join(value.__code__.co_varnames)) if is_own else ""
        elif issubclass(kind, type):
            attributes = vars(type)["__dict__"].__get__(value) or {}  # a static type may have none
            text = _entries(attributes) if attributes.get("__module__") == name else ""
        elif kind is dict:
            text = _entries(value)
        elif kind.__module__ == name and kind.__dictoffset__ and not issubclass(kind, enum.Enum):
            text = _entries(object.__getattribute__(value, "__dict__"))
        elif kind is str and not key.isupper():  # it may be left over from a loop over a set
            text = _text(value) if _is_imported(name, key, value) else ""
        else:
            text = _text(value, key)
        if text:
            yield f"{key} {text}"


def _is_imported(name: str, key: str, value: str) -> bool:
    """Return True if another module of the package has this value under the same name."""
    package = name.partition(".")[0]
    others = (one for one in list(sys.modules) if one.startswith(package) and one != name)
    return any(namespace_of(other).get(key) is value for other in others)


def _entries(found: Mapping[Any, Any]) -> str:
    """Describe the numbers in a dict or a namespace.

    Other values are left out, because other modules add their names to a shared registry.
    """
    if len(found) > MAX_ITEMS:
        return ""
    texts = (
        f"{key}={_text(value, key)}"
        for key, value in list(found.items())
        if type(key) is str and type(value) in (bool, int, float)
    )
    return " ".join(sorted(texts))


def _text(value: Any, name: str = "") -> str:
    """Describe a plain value, or return "" if it may belong to this process."""
    kind = type(value)
    if kind is int:
        # The value alone does not tell: in a container, a pid is as small as 64.
        is_pid = "pid" in name.lower() and value == os.getpid()
        return "" if abs(value) > _LARGEST_SETTING or is_pid else str(value)
    if kind is float:
        is_clock = not value.is_integer() and abs(value - time.monotonic()) < 1
        return "" if abs(value) > _LARGEST_SETTING or is_clock else repr(value)
    if kind is str or issubclass(kind, PurePath):
        text = str(value)
        is_setting = len(text) <= _LONGEST_SETTING and not _OF_THE_PROCESS.search(text)
        # Many libraries note the working directory, which a shell script may have changed.
        return text.removeprefix(os.getcwd()) if is_setting else ""
    if kind is tuple and len(value) <= MAX_ITEMS:
        # It may have been made from a set.
        return ",".join(sorted(_text(item, name) for item in value))
    is_of_torch = kind.__module__ == "torch" and kind.__name__ in ("dtype", "device")
    return str(value) if kind is bool or is_of_torch else ""
