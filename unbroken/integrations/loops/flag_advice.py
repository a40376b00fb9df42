"""Work out which flags would protect a job that trains without snapshots.

When such a job makes its first step, `without_trainer` prints a warning. This module inspects the
call stack at that moment, so that the warning can suggest `--loops` and `--loops-in PACKAGE`.
"""

from __future__ import annotations

import gc
import sys
import traceback
from types import FrameType, ModuleType

from torch.optim import Optimizer

from unbroken.core.interpreter.installed import is_installed
from unbroken.integrations.loops import project
from unbroken.integrations.loops.sites import SOURCES


def packages_to_name(frame: FrameType) -> list[str] | None:
    """Return the installed packages that `--loops-in` must name to protect the loop around `frame`.

    Returns an empty list if `--loops` alone is enough, and None if `--loops` cannot protect the
    loop.
    """
    if not any(issubclass(type(value), Optimizer) for value in gc.get_objects()):
        return None

    lines = []
    packages = set()
    for caller, line in traceback.walk_stack(frame):
        path = caller.f_code.co_filename
        module = str(caller.f_globals.get("__name__"))
        if project.may_include(module, path):
            lines.append((path, line))
            if module not in ("__main__", "__mp_main__") and is_installed(module, path):
                packages.add(module.partition(".")[0])

    paths = {path for path, _ in lines} | _files_with_steps(packages)
    sources = {
        path: source for path in paths if (source := SOURCES.get(path) or project.parsed(path))
    }
    around = (
        site for path, line in lines if path in sources for site in sources[path].sites_around(line)
    )
    if any(source.is_engine for source in sources.values()):
        return []
    hooks = {".backward": [hook for one in sources.values() for hook in one.backward_hooks]}
    if not any(
        site.trains_with(sources.values(), hooks) and not site.is_in_generator for site in around
    ):
        return None
    return sorted(packages - project.packages)


def _files_with_steps(packages: set[str]) -> set[str]:
    """Return the imported files of the project and of `packages` that call `step` or `backward`.

    The stack shows only one of the two calls. The other may be in a file that is not on the stack.
    """
    found = set()
    for name, module in list(sys.modules.items()):
        path = vars(module).get("__file__") if type(module) is ModuleType else None
        if not isinstance(path, str) or not path.endswith(".py"):
            continue
        if name.partition(".")[0] in packages or project.includes(name, path):
            text = project.read(path)
            if b"step(" in text or b"backward(" in text:
                found.add(path)
    return found
