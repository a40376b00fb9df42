"""Look at the modules that a worker loads, and at what loading does to the global random
generators.

The fork server uses this to decide which imports it may do in advance, and the launch record to
repeat the draws of generators that the script has not seeded.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import sys
import sysconfig
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.patching.patch import Declaration, Patch

_LIBRARY_FOLDERS = (
    os.path.join(sysconfig.get_path("stdlib"), ""),
    os.path.join(Path(__file__).parents[1], ""),
)

_TWISTER_WORDS = 624
_MAX_BLOCKS = 16
"""A generator that has produced more blocks of `_TWISTER_WORDS` numbers than this cannot be told
from a seeded one.
"""


def around_each_load(
    declaration: Declaration,
    wrapper: Callable[[Callable[[ModuleSpec], Any], ModuleSpec], Any],
) -> Callable[[], None]:
    """Call `wrapper(load, spec)` to load each module from now on.

    Returns a function that ends this.
    """
    # The public hooks see neither the end of an import nor all lazy imports.
    bootstrap: Any = sys.modules["importlib._bootstrap"]
    return Patch(
        declaration, bootstrap, _load_unlocked=functools.partial(wrapper, bootstrap._load_unlocked)
    ).undo


def is_installed(spec: ModuleSpec) -> bool:
    """Return True for a module of Python, of unbroken or of an installed package.

    This is stricter than `core.interpreter.installed`, because a restart must not take an edited
    module for pip's.
    """
    origin = spec.origin if spec.has_location else None
    if origin is None or origin.startswith(_LIBRARY_FOLDERS) or is_in_site_packages(origin):
        return True
    depth = spec.name.count(".") + (spec.submodule_search_locations is not None)
    *folder, top = origin.split("/")[: len(origin.split("/")) - depth] or [""]
    return top in _installed_in("/".join(folder))


@functools.cache
def _installed_in(folder: str) -> frozenset[str]:
    """Return the top-level files and folders that `pip install --target` has put there."""
    found: set[str] = set()
    with contextlib.suppress(OSError):
        for record in Path(folder).glob("*.dist-info/RECORD"):
            found.update(
                line.partition(",")[0].partition("/")[0]
                for line in record.read_text(errors="replace").splitlines()
            )
    return frozenset(found)


def namespace_of(name: str) -> dict[str, Any]:
    """Return a module's globals without triggering a lazy module."""
    module = sys.modules.get(name)
    namespace: dict[str, Any] = (
        object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
    )
    return namespace


def twister_states() -> dict[str, tuple[int, ...]]:
    """Return the global generators of Python and NumPy.

    Each is a Mersenne Twister: a key, followed by a position in it.
    """
    states = {"python": random.getstate()[1]}
    if get_state := namespace_of("numpy.random").get("get_state"):
        state = get_state(legacy=False)["state"]
        states["numpy"] = (
            (*state["key"].tolist(), state["pos"]) if "key" in state else (hash(repr(state)),)
        )
    return states


def twister_keys() -> dict[str, tuple[int, ...]]:
    """Return the keys of `twister_states`."""
    return {name: state[:_TWISTER_WORDS] for name, state in twister_states().items()}


def next_keys(key: tuple[int, ...]) -> set[int]:
    """Return the hashes of a twister's key and of those that follow.

    The key changes only when a block of numbers is used up.
    """
    generator, hashes = random.Random(), set()
    generator.setstate((3, (*key, _TWISTER_WORDS), None))
    for _ in range(_MAX_BLOCKS):
        hashes.add(hash(generator.getstate()[1][:_TWISTER_WORDS]))
        generator.getrandbits(32 * _TWISTER_WORDS)
    return hashes
