"""List our patches and hooks, and try those of the installed libraries, for `unbroken doctor`."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import sys
from importlib.util import find_spec

from msgspec import Struct

from unbroken.core.errors import describe
from unbroken.patching import table
from unbroken.patching.patch import applied_patches
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.attach import import_hooks


class ModulePatch(Struct, frozen=True, kw_only=True):
    """What is done to one module at its import.

    Attributes:
        targets: The attributes that are replaced.
        error: Why the patch does not fit the installed version, or "".
    """

    module: str
    purpose: str
    targets: list[str]
    error: str = ""


class DeclaredPatch(Struct, frozen=True, kw_only=True):
    """One row of `patching/table.py`, as `doctor --patches --json` prints it.

    Attributes:
        feature: The title of the group that it belongs to.
        off: How to turn that group off.
    """

    name: str
    feature: str
    targets: list[str]
    purpose: str
    phases: list[str]
    is_permanent: bool
    off: str


def declared_patches() -> list[DeclaredPatch]:
    """Return every patch and hook, whether its library is installed or not."""
    return [
        DeclaredPatch(
            name=name.lower(),
            feature=row.feature.title,
            targets=row.expanded_targets(),
            purpose=row.purpose,
            phases=[phase.value for phase in row.phases],
            is_permanent=row.is_permanent,
            off=row.feature.off,
        )
        for name, row in table.ROWS.items()
    ]


def describe_phases(patch: DeclaredPatch) -> str:
    """Say when a patch can be in place, such as "all but first set-up; never removed"."""
    missing = [phase.value for phase in ProcessPhase if phase.value not in patch.phases]
    if not missing:
        text = "all"
    elif len(missing) < len(patch.phases) - 1:
        text = f"all but {', '.join(missing)}"
    else:
        text = ", ".join(patch.phases) or "not in a job"
    return f"{text}; never removed" if patch.is_permanent else text


def patched_libraries() -> list[str]:
    """Return the installed libraries that have patches, without importing them."""
    libraries = {module.partition(".")[0] for module in import_hooks.PATCHES}
    return sorted(name for name in libraries if name in sys.modules or find_spec(name) is not None)


def try_patches() -> list[ModulePatch]:
    """Import each of those libraries, apply its patches and undo them."""
    libraries = patched_libraries()
    return [
        _try(module) for module in import_hooks.PATCHES if module.partition(".")[0] in libraries
    ]


def _try(module: str) -> ModulePatch:
    function = import_hooks.PATCHES[module]
    patch = getattr(import_hooks.module_of(function), function.partition(":")[2])
    before = applied_patches()
    error = ""
    try:
        with contextlib.redirect_stdout(sys.stderr):  # some libraries print at import
            patch(importlib.import_module(module))
    except Exception as failure:  # noqa: BLE001  a job would train without this patch
        error = describe(failure)
    applied = [one for one in applied_patches() if one not in before]
    targets = [target for one in applied for target in one.targets]
    for one in reversed(applied):
        one.undo()
    purpose = (inspect.getdoc(patch) or "").partition("\n")[0].partition(". ")[0].rstrip(".")
    return ModulePatch(module=module, purpose=purpose, targets=targets, error=error)
