"""Compile the script and the project's own modules with hooks, however Python comes to run them. No bytecode with hooks is cached."""

from __future__ import annotations

import functools
import io
import os
import runpy
import sys
import sysconfig
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from unbroken.core.optional_part import PACKAGE
from unbroken.integrations.loops.rewrite import compile_with_hooks

_LIBRARY_FOLDERS = (os.path.join(sysconfig.get_path("stdlib"), ""), PACKAGE)
_INSTALLED = ("site-packages", "dist-packages")
_FRAMEWORKS = ("accelerate", "deepspeed", "lightning", "torch", "transformers", "unbroken")
"""Never part of the project, even as a checkout or as the package of `python -m`."""

_packages: set[str] = set()
"""The package that `python -m` runs is the project, even if it is installed."""


@functools.cache
def install() -> None:
    """Hook imports, and `runpy`, through which `multiprocessing` starts the script again."""
    get_code, from_file = SourceFileLoader.get_code, runpy._get_code_from_file  # type: ignore[attr-defined]

    def get_code_with_hooks(loader: SourceFileLoader, name: str) -> CodeType | None:
        return (hooked_code(loader.path) if _is_projects(name, loader.path) else None) or get_code(loader, name)

    def from_file_with_hooks(*args: Any) -> Any:
        found = from_file(*args)
        if isinstance(found, tuple):  # before Python 3.12
            return hooked_code(found[1]) or found[0], found[1]
        return hooked_code(found.co_filename) or found

    SourceFileLoader.get_code = get_code_with_hooks  # type: ignore[method-assign, assignment]
    vars(runpy)["_get_code_from_file"] = from_file_with_hooks


def patch_interpreter(module: ModuleType) -> None:
    """Call with `sys` while the interpreter starts. It compiles its main script in C, so an audit hook runs the script in its place."""
    install()
    if module.argv[0].endswith(".py") and not hasattr(module.modules["__main__"], "__file__"):
        sys.addaudithook(_run_instead)


def hooked_code(path: str) -> CodeType | None:
    """Return the code of a file with hooks, or None if it needs none."""
    if not path.endswith(".py") or not os.path.isfile(path):
        return None
    with io.open_code(os.path.abspath(path)) as file:
        return compile_with_hooks(file.read(), path)


def add_package(module: str) -> None:
    """Count the package of this module as part of the project."""
    _packages.add(module.partition(".")[0])


def _is_projects(name: str, path: str) -> bool:
    if path.startswith(_LIBRARY_FOLDERS) and not any(part in path for part in _INSTALLED):
        return False
    package = name.partition(".")[0]
    if package in _FRAMEWORKS:
        return False
    if package in _packages:
        return True
    # A library is installed, also with `pip install --target`, if its record lies beside it.
    return not any(part in path for part in _INSTALLED) and not _has_record(_folder_of(name, path))


def _folder_of(name: str, path: str) -> str:
    """Return the entry of `sys.path` in which a module was found."""
    for _ in range(name.count(".") + 1 + (os.path.basename(path) == "__init__.py")):
        path = os.path.dirname(path)
    return path


@functools.cache
def _has_record(folder: str) -> bool:
    try:
        return any(entry.endswith(".dist-info") for entry in os.listdir(folder))
    except OSError:
        return False


def _run_instead(event: str, args: tuple[Any, ...]) -> None:
    if event != "cpython.run_file" or (code := hooked_code(args[0])) is None:
        return
    variables = vars(sys.modules["__main__"])
    variables.update(__file__=args[0], __cached__=None, __loader__=SourceFileLoader("__main__", args[0]))
    try:
        exec(code, variables)
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001  reported as the interpreter would, without this frame
        frames = error.__traceback__.tb_next if error.__traceback__ else None
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error.with_traceback(frames), frames
        sys.excepthook(type(error), error, frames)
        raise SystemExit(130 if isinstance(error, KeyboardInterrupt) else getattr(error, "exit_code", 1)) from None
    raise SystemExit(0)


_run_instead.__cantrace__ = True  # type: ignore[attr-defined]  # or debuggers would not see the script
