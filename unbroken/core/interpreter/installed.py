"""Tell the modules that pip has installed from those of the user's project."""

from __future__ import annotations

import functools
import os


def is_in_site_packages(path: str) -> bool:
    return "site-packages" in path or "dist-packages" in path


def is_installed(module: str, path: str) -> bool:
    """Return True for a module that pip has installed.

    After `pip install --target`, only a `.dist-info` folder beside the module shows that.
    """
    return is_in_site_packages(path) or _has_record(_search_folder(module, path))


def _search_folder(module: str, path: str) -> str:
    """Return the entry of `sys.path` in which a module was found."""
    if os.path.basename(path) == "__init__.py":
        path = os.path.dirname(path)
    for _ in module.split("."):
        path = os.path.dirname(path)
    return path


@functools.cache
def _has_record(folder: str) -> bool:
    try:
        return any(entry.endswith(".dist-info") for entry in os.listdir(folder))
    except OSError:
        return False
