"""Tell from its source whether a script may import unbroken itself.

Options such as `--policy` need a script that uses `Run`. If an attached script cannot be one, the
launcher refuses them or warns before it starts any worker.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
from collections.abc import Iterator
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

_LIBRARY_FOLDERS = {"site-packages", "dist-packages"}
_IMPORT = re.compile(rb"\b(from|import) unbroken\b")
_LOADERS = {"importlib", "runpy", "hydra"}
"""With these, a script can import a module that its source does not name."""


def may_import_unbroken(program: str, *, is_module: bool) -> bool:
    """Follow the imports of a script or module through the project's files.

    Returns True also if that cannot be told. An installed library counts if it requires unbroken,
    or if the project imports it and one of its files imports unbroken.
    """
    roots = [Path(os.path.realpath(program)).parent] * (not is_module) + [Path.cwd()]
    unread = list(_files_of(f"{program}.__main__", roots)) if is_module else [Path(program)]
    seen = set(unread)
    libraries: set[Path] = set()
    if not unread:
        return True
    while unread:
        path = unread.pop()
        try:
            imports = list(_imports_in(ast.parse(path.read_bytes())))
        except (OSError, SyntaxError, ValueError):
            return True
        for name, level in imports:
            package = "" if level else name.partition(".")[0]
            if package == "unbroken" or package in _LOADERS:
                return True
            if package not in sys.stdlib_module_names:
                parents = list(path.resolve().parents)
                places = [] if level else _places_of(package)
                own = [path for path in places if _LIBRARY_FOLDERS.isdisjoint(path.parts)]
                libraries |= {*places} - {*own}
                folders = parents[level - 1 : level] or [*roots, *(path.parent for path in own)]
                new = set(_files_of(name, folders)) - seen
                seen |= new
                unread += new
    requirements = (line for one in metadata.distributions() for line in one.requires or ())
    is_required = any(line.startswith("unbroken") and "extra" not in line for line in requirements)
    return is_required or any(map(_imports_unbroken, libraries))


def _imports_unbroken(library: Path) -> bool:
    for path in library.rglob("*.py") if library.is_dir() else [library]:
        with contextlib.suppress(OSError):
            if b"unbroken" in (text := path.read_bytes()) and _IMPORT.search(text):
                return True
    return False


def _places_of(package: str) -> list[Path]:
    """Return the folders or the file that Python would import for a name."""
    with contextlib.suppress(ImportError, ValueError):
        if (spec := find_spec(package)) is not None:
            return list(map(Path, spec.submodule_search_locations or [spec.origin or ""]))
    return []


def _imports_in(tree: ast.AST) -> Iterator[tuple[str, int]]:
    """Yield the name of each module that may be imported, and its number of leading dots."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, 0) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            prefix = f"{node.module}." if node.module else ""
            yield from ((prefix + alias.name, node.level) for alias in node.names)


def _files_of(name: str, roots: list[Path]) -> Iterator[Path]:
    """Yield the files of a module and of the packages that it is in."""
    for base in roots:
        for part in name.split("."):
            base /= part  # noqa: PLW2901
            yield from filter(os.path.isfile, (Path(f"{base}.py"), base / "__init__.py"))
