"""Tell from its source whether a script may call unbroken itself."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

_LIBRARY_FOLDERS = {"site-packages", "dist-packages"}


def may_import_unbroken(program: str, *, is_module: bool) -> bool:
    """Follow the imports of a script or module through the project's files.

    Returns True also if that cannot be told. An installed library counts if it requires unbroken.
    """
    roots = [Path(os.path.realpath(program)).parent] * (not is_module) + [Path.cwd()]
    roots += [Path(one) for one in sys.path if _LIBRARY_FOLDERS.isdisjoint(Path(one).parts)]
    unread = list(_files_of(f"{program}.__main__", roots)) if is_module else [Path(program)]
    seen = set(unread)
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
            if package == "unbroken":
                return True
            if package not in sys.stdlib_module_names:
                folders = list(path.resolve().parents)[level - 1 : level] if level else roots
                new = set(_files_of(name, folders)) - seen
                seen |= new
                unread += new
    requirements = (line for one in metadata.distributions() for line in one.requires or ())
    return any(line.startswith("unbroken") and "extra" not in line for line in requirements)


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
