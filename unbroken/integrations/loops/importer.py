"""Intercept Python's compilation of the user's code, so that it is compiled with loop hooks.

Code reaches the compiler in three ways, and each has its own interception:

    import module                       `SourceFileLoader.get_code` is patched
    python -m module, multiprocessing   two functions of `runpy` are patched
    python train.py                     an audit hook runs the script in the interpreter's place

`project` decides which modules count as the user's, and `rewrite` adds the hooks. Bytecode with
hooks is never cached on disk, so a later run without unbroken does not see it.
"""

from __future__ import annotations

import functools
import os
import runpy
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.integrations.loops import project
from unbroken.integrations.loops.rewrite import compile_with_hooks
from unbroken.integrations.loops.sites import has_training_site, steps_in_backward
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.exits import exit_code_of

_searching = OptionalPart("the search for an installed training loop")
"""Turns an error in the search into a warning, because the script can run without the search."""


@functools.cache
def install() -> None:
    """Patch the import system and `runpy`. Further calls do nothing.

    `runpy` runs `python -m`, and `multiprocessing` uses it to start the script again in a child.
    """
    project.has_hooks = True
    get_code = SourceFileLoader.get_code
    from_file = vars(runpy)["_get_code_from_file"]
    module_details = vars(runpy)["_get_module_details"]

    def get_code_with_hooks(loader: SourceFileLoader, name: str) -> CodeType | None:
        gets_hooks = project.has_hooks and project.includes(name, loader.path)
        hooked = hooked_code(loader.path) if gets_hooks else None
        return hooked or get_code(loader, name)

    def from_file_with_hooks(*args: Any) -> Any:
        found = from_file(*args)
        # Before Python 3.12, the result is the code and the file name.
        if isinstance(found, tuple):
            return script_code(found[1]) or found[0], found[1]
        return script_code(found.co_filename) or found

    def module_details_with_hooks(name: str, *args: Any, **kwargs: Any) -> Any:
        # For `python -m package.train`: an installed package that trains must join the project
        # before `module_details` imports it.
        _searching.call(lambda: _begin_module(name))
        details = module_details(name, *args, **kwargs)
        # `details` is the module's name, spec and code.
        path = details[2].co_filename
        if project.has_hooks and project.includes(name, path):
            _add_training_packages(path)
        return details

    Patch(declared.LOOP_COMPILER, SourceFileLoader, get_code=get_code_with_hooks)
    Patch(
        declared.LOOP_COMPILER,
        runpy,
        _get_code_from_file=from_file_with_hooks,
        _get_module_details=module_details_with_hooks,
    )
    # The packages that the user has named with `--loops-in`.
    if (attachment := attachment_in_force()) is not None:
        for package in attachment.loops_in:
            add_package(package)


@functools.cache
def patch_interpreter(module: ModuleType) -> None:
    """Install all interceptions. Call with the module `sys`, while the interpreter starts.

    The interpreter compiles its main script in C, where no patch reaches. So if a script file is
    still to be run, an audit hook is added that runs it instead.
    """
    install()
    if os.path.isfile(module.argv[0]) and not hasattr(module.modules["__main__"], "__file__"):
        sys.addaudithook(_run_main_script_with_hooks)


def script_code(path: str) -> CodeType | None:
    """Return the main script's code with hooks, or None if it needs none.

    If the script leaves the training to an installed package, that package joins the project first.
    """
    _searching.call(lambda: project.begin_program(project.read(path), path))
    if not project.has_hooks:
        return None
    _add_training_packages(path)
    return hooked_code(path)


def hooked_code(path: str) -> CodeType | None:
    """Return the code of a file with hooks, or None if it needs none.

    Once a training loop has been compiled, this also marks the process as a training program.
    """
    code = compile_with_hooks(project.read(path), path)
    if code is not None:
        from unbroken.worker.attach.placeholder import expect_training, is_training_program

        if not is_training_program() and (has_training_site() or steps_in_backward()):
            expect_training()
    return code


def add_package(module: str) -> None:
    """Add the top-level package of `module` to the project, so that its loops get hooks."""
    project.packages.add(module.partition(".")[0])


def add_rank_module(module: str) -> None:
    """Add the package of a module that a launcher runs as a rank, and that therefore trains."""
    if not _searching.call(lambda: project.is_left_to_trainer(module.partition(".")[0])):
        add_package(module)


def is_added(module: str) -> bool:
    """Return True if the package of this module has been added to the project."""
    return project.has_hooks and module.partition(".")[0] in project.packages


def _begin_module(name: str) -> None:
    """Treat `python -m name` as a script in the working directory that imports the module."""
    project.begin_program(f"import {name}.__main__".encode(), os.path.abspath("-m"))
    may_add = project.has_hooks and not is_added(name)
    if may_add and project.has_training_loop(name.partition(".")[0]):
        add_package(name)


def _add_training_packages(script: str) -> None:
    _searching.call(lambda: project.packages.update(project.training_packages(script)))


def _run_main_script_with_hooks(event: str, args: tuple[Any, ...]) -> None:
    """An audit hook that runs the main script with loop hooks, just before the interpreter would.

    It ends with `SystemExit`, so that the interpreter does not run the script a second time. For
    any other event, and for a script that needs no hooks, it returns at once.
    """
    if event != "cpython.run_file" or (code := script_code(args[0])) is None:
        return
    variables = vars(sys.modules["__main__"])
    variables.update(
        __file__=args[0], __cached__=None, __loader__=SourceFileLoader("__main__", args[0])
    )
    try:
        exec(code, variables)
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001
        # Report the error as the interpreter would, and leave this frame out of the traceback.
        frames = error.__traceback__.tb_next if error.__traceback__ else None
        sys.last_type, sys.last_value, sys.last_traceback = (
            type(error),
            error.with_traceback(frames),
            frames,
        )
        sys.excepthook(type(error), error, frames)
        raise SystemExit(exit_code_of(error)) from None
    raise SystemExit(0)


# Python turns tracing off inside audit hooks, which would hide the whole script from debuggers.
_run_main_script_with_hooks.__cantrace__ = True  # type: ignore[attr-defined]
