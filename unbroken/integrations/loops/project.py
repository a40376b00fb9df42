"""Decide which modules belong to the *project*, the code whose loops get hooks.

The project is the user's own files, and any installed package that does the training for them.
Analysing a package slows its import. So an installed package is added only if the user's files have
no backward pass of their own, as with a console script. That is decided from the source text,
before the script's first import.

Most programs on a trainer have no loop of their own, and analysing them would only slow each start.
They get no hooks, unless the user passes `--loops`. If such a program does train in a loop, its
first step shows that, and `without_trainer` prints the command with the flag.
"""

from __future__ import annotations

import ast
import io
import os
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from itertools import starmap
from pathlib import Path
from types import FrameType

from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.interpreter.installed import is_in_site_packages, is_installed
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.integrations.loops.sites import ENGINES, SOURCES, Source, last_name
from unbroken.state.discovery.origins import LIBRARIES

FRAMEWORKS = ("accelerate", "deepspeed", "lightning", "torch", "transformers", "unbroken")
"""Packages that are never part of the project, even as a checkout or with `python -m`."""

_LIBRARY_FOLDERS = (os.path.join(sysconfig.get_path("stdlib"), ""), PACKAGE)
_NOT_LIBRARY_CODE = frozenset({"benchmarks", "examples", "test", "testing", "tests"})
_BACKWARD = b"backward("
_STEP = re.compile(rb"(?:opt|scaler)\w*\.step\(")

_TRAINER = re.compile(
    rb"\b(?:transformers|trl|\w*lightning|pl|L)\.\w*Trainer\(|LightningCLI\("
    rb"|class \w+\([^)]*\b(?:LightningModule|transformers\.\w*Trainer)\b"
    rb"|from (?:\w*transformers|trl|\w*lightning)\S* import (?:\([^)]*|.*)Trainer\b"
    rb"|(?:from|import) (?:megatron\.training|torchtitan|verl)\b"
)
_OWN_RUN = re.compile(
    rb"^\s*(?:from|import) (?:unbroken(?:\.integrations|(?![\w.]))"
    rb"|ray(?:\.| import .*\b)(?:train|tune)\b)",
    re.MULTILINE,
)
"""A script that imports our API opens its run itself. Ray runs loops where no hook is active."""

packages: set[str] = set()
"""The packages that are part of the project even if they are installed."""

has_hooks = False
"""Whether the project's files are compiled with hooks now. See `begin_program`."""


def is_loop_expected() -> bool:
    """Return True if the user has said with `--loops` that the program trains in a loop."""
    attachment = attachment_in_force()
    return attachment is not None and attachment.is_loop_expected


def begin_program(text: bytes, path: str) -> None:
    """Set `has_hooks` for the main program with this source.

    The script is read first, and then the user's files that it imports. The first file that shows
    one of the following decides. If none does, or with `--loops`, the program gets hooks.

    - It imports unbroken's API, or Ray Train or Tune: no hooks.
    - It uses a trainer: hooks only if the same file has a training loop too.
    - It calls `backward`: hooks.
    """
    global has_hooks
    has_hooks = True
    for file, source in () if is_loop_expected() else _own_files(text, path, set()):
        if _OWN_RUN.search(source):
            has_hooks = False
        elif _TRAINER.search(source):
            has_hooks = _has_loop(file, source)
        elif not _has_backward(file, source):
            continue
        return


def opens_its_own_run() -> bool:
    """Return True if a file that has been imported by now calls unbroken itself."""
    return not is_loop_expected() and any(_OWN_RUN.search(one.text) for one in SOURCES.values())


def includes(module: str, path: str) -> bool:
    """Return True if the module with this name and file is part of the project."""
    is_standard_library = path.startswith(_LIBRARY_FOLDERS) and not is_in_site_packages(path)
    if is_standard_library or module.partition(".")[0] in FRAMEWORKS:
        return False
    # `megatron.core` is a library, although it shares its top-level package with training programs.
    is_named = module.partition(".")[0] in packages and not module.startswith("megatron.core")
    return is_named or module.startswith(ENGINES) or not is_installed(module, path)


def training_packages(script: str) -> set[str]:
    """Return the installed packages that do the training for a script.

    These are the packages with a training loop that the script imports, directly or through the
    user's other modules. The result is empty if the script or one of those modules calls `backward`
    itself.
    """
    installed: set[str] = set()
    if any(starmap(_has_backward, _own_files(read(script), script, installed))):
        return set()
    return set(filter(has_training_loop, installed))


def missing_flags(frame: FrameType) -> list[str]:
    """Return the flags that would give hooks to the code which is training in `frame`.

    `without_trainer` prints them when a job makes its first step without a run.
    """
    stack = (one for one, _ in traceback.walk_stack(frame))
    files = {one.f_code.co_filename: str(one.f_globals.get("__name__")) for one in stack}
    others = {name.partition(".")[0] for path, name in files.items() if not includes(name, path)}
    if found := sorted(filter(has_training_loop, others - {*FRAMEWORKS, "__main__"})):
        return [f"--loops-in {package}" for package in found]
    return ["--loops"] if not has_hooks or opens_its_own_run() else []


def is_left_to_trainer(package: str) -> bool:
    """Return True for an installed package that trains on a supported trainer, such as TRL."""
    texts = () if is_loop_expected() else map(read, _files_of(package))
    return any(map(_TRAINER.search, texts))


def has_training_loop(package: str) -> bool:
    """Return True if an installed package contains a training loop. Imports nothing.

    Parsing is slow, so only the files whose name or text suggests training are parsed.
    """
    paths = _files_of(package)
    likely = {path for path in paths if _BACKWARD in read(path)}
    if not likely or is_left_to_trainer(package):
        return False
    named = {path for path in paths if "train" in os.path.basename(path)}
    likely.update(path for path in paths if _STEP.search(read(path)))
    sources: list[Source] = []
    # Files with "train" in their name usually settle the question, so they are parsed first.
    for group in (named, likely - named):
        sources += filter(None, map(parsed, group))
        if any(site.trains_with(sources) for source in sources for site in source.sites.values()):
            return True
    return False


def read(path: str) -> bytes:
    """Return the content of a source file, or empty bytes if it cannot be read."""
    try:
        with io.open_code(os.path.abspath(path)) as file:
            return file.read()
    except OSError:
        return b""


def parsed(path: str, text: bytes | None = None) -> Source | None:
    """Analyse a file without adding it to the project. Returns None if it is not valid Python."""
    try:
        with without_collections():
            return Source(path, read(path) if text is None else text)
    except (SyntaxError, ValueError, RecursionError):
        return None


def _has_backward(path: str, text: bytes) -> bool:
    return _BACKWARD in text and any(
        isinstance(node, ast.Call) and last_name(node) == "backward" for node in _nodes(path, text)
    )


def _nodes(path: str, text: bytes) -> Iterable[ast.AST]:
    """Return all nodes of a file, or none if it is not valid Python."""
    try:
        return ast.walk(ast.parse(text, path))
    except (SyntaxError, ValueError, RecursionError):
        return ()


def _has_loop(path: str, text: bytes) -> bool:
    """Return True if a loop in this file trains without the help of other files."""
    source = parsed(path, text) if _BACKWARD in text else None
    return source is not None and any(site.trains_with([source]) for site in source.sites.values())


def _own_files(text: bytes, script: str, installed: set[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and the text of a script and of the user's files that it imports, nearest
    first. The installed packages that they import are added to `installed`.
    """
    folders = [os.path.dirname(os.path.realpath(script)), *sys.path]
    paths = [script]
    for path in paths:  # the list grows
        source = text if path == script else read(path)
        yield path, source
        for module, found in _imports(source, path, folders):
            if is_installed(module, found):
                installed.add(module.partition(".")[0])
            elif found not in paths:
                paths.append(found)


def _imports(text: bytes, path: str, folders: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the file of each module that a file imports, without executing anything.

    Absolute imports are searched in `folders`. Well-known libraries are left out.
    """
    for node in _nodes(path, text):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _locate(alias.name, folders)
        elif isinstance(node, ast.ImportFrom):
            where = (
                [os.path.normpath(os.path.join(path, *[os.pardir] * node.level))]
                if node.level
                else folders
            )
            for alias in node.names:
                yield from _locate(f"{node.module or ''}.{alias.name}".lstrip("."), where)


def _locate(name: str, folders: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the file of each module along a dotted name: `a`, `a.b`, then `a.b.c`.

    It stops at the first part that is no module, such as a function in `from a import function`.
    """
    parts = name.split(".")
    if parts[0] in LIBRARIES:
        return
    for length, part in enumerate(parts, 1):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return
        if spec.origin is not None and spec.origin.endswith(".py"):
            yield ".".join(parts[:length]), spec.origin
        if spec.submodule_search_locations is None:
            return
        folders = [os.path.join(folder, part) for folder in folders]


def _files_of(package: str) -> list[str]:
    """Return the source files of an installed package, or none for a well-known library."""
    spec = None if package in LIBRARIES else PathFinder.find_spec(package)
    if spec is None:
        return []
    # Search only installed folders. A folder of the user's may hold a whole dataset.
    folders = [
        folder for folder in spec.submodule_search_locations or () if is_installed(package, folder)
    ]
    return list(_files_in(folders)) or [str(spec.origin)]


def _files_in(folders: Iterable[str]) -> Iterator[str]:
    """Yield the Python files below these folders, apart from tests, examples and benchmarks."""
    for folder in folders:
        for path in Path(folder).rglob("*.py"):
            if _NOT_LIBRARY_CODE.isdisjoint(path.relative_to(folder).parts):
                yield str(path)
