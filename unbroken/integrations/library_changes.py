"""Let a new attached job train unprotected if an installed library lacks a name that we need (I23).

For example, a new release of transformers may rename a private method that our adapter wraps.
Every entry point asks `fits_libraries` before it changes anything. All ranks have the same
libraries, so they decide alike without a message.

This file needs no private name itself.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from unbroken.compat.private_names import missing_names
from unbroken.core.errors import MissingNames, Refused, describe
from unbroken.core.interpreter.floors import FLOORS, installed, too_old
from unbroken.core.log import logger
from unbroken.worker.attach.trainings import has_run, may_train_plain
from unbroken.worker.attach.unprotected import train_without_run
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.link import WentPlain, tell
from unbroken.worker.stepped_down import is_plain, step_downs

_PACKAGE_OF_DRIVER = {
    ("accelerate", "Accelerator"): "accelerate",
    ("accelerate", "DeepSpeedPlugin"): "deepspeed",
    ("deepspeed", "DeepSpeedEngine"): "deepspeed",
    ("lightning", "Fabric"): "lightning",
    ("lightning", "DeepSpeedStrategy"): "deepspeed",
    ("pytorch_lightning", "DeepSpeedStrategy"): "deepspeed",
    ("lightning_fabric", "Fabric"): "pytorch-lightning",
    ("megatron", "MegatronOptimizer"): "megatron-core",
}
"""Maps a class that runs training steps, by top-level module and name, to the package it uses."""


def fits_libraries(
    directory: str | os.PathLike[str] | Callable[[], str],
    objects: Iterable[object] = (),
    *,
    adapter: str = "",
    prepare: Callable[[], object] = lambda: None,
    options: Mapping[str, Any] | None = None,
) -> bool:
    """Return True if a job can be protected. Otherwise warn, and return False.

    It is also False if the launcher has stepped down to the plain command.

    Args:
        directory: The run folder, or a function that finds it if it is needed.
        objects: The job's objects that are known so far. Their classes decide what is needed.
        adapter: A module of ours that must be importable.
        prepare: Is called last, and may raise MissingNames too.
        options: Those that the script has passed.

    Raises:
        Refused: The folder holds a run, the script relies on our saves, or the user has ruled out
            training without a run.
    """

    def folder() -> str:
        return directory() if callable(directory) else os.fspath(directory)

    if step_downs() and is_plain(folder()):  # the launcher has warned of it
        train_without_run(folder(), "an error in unbroken has prevented its run")
        tell(WentPlain())
        return False
    try:
        _require_names(objects, adapter)
        prepare()
    except MissingNames as error:
        if has_run(folder()):
            raise Refused(
                f"{folder()} holds a run that cannot be resumed, because {error}. Install the "
                "versions that it was trained with, or a newer unbroken"
            ) from error
        wish = (options or {}).get("if_unprotected")
        go_on_unprotected(folder(), str(error), _remedy(error), wish)
        return False
    return True


def require_libraries(objects: Iterable[object]) -> None:
    """Raise Refused unless a job with these objects can be protected."""
    try:
        _require_names(objects, "")
    except MissingNames as error:
        raise _refusal(str(error), _remedy(error)) from error


def warn_of_old_libraries(objects: Iterable[object]) -> None:
    """Warn of each library that runs these objects' steps and is below its minimum version (floor).

    The floors do not apply to other uses. For example, a script's own loop may train a model of any
    version of transformers. A trainer's own version is checked by its adapter.
    """
    if process_rank() != 0:
        return
    classes = {
        (str(base.__module__).partition(".")[0], base.__name__)
        for one in objects
        for base in type(one).__mro__
    }
    for package in sorted({_PACKAGE_OF_DRIVER[key] for key in classes & _PACKAGE_OF_DRIVER.keys()}):
        if text := too_old(package, installed(package)):
            logger.warning(f"{text}.")


def live_objects(*given: Any) -> list[object]:
    """Return these objects and the members of these lists and dicts, layers and weights too."""
    from torch.nn import Module

    found: list[object] = []
    for value in given:
        if isinstance(value, dict | list | tuple):
            found += live_objects(*(value.values() if isinstance(value, dict) else value))
        elif isinstance(value, Module):
            found += [*value.modules(), *value.parameters()]
        else:
            found.append(value)
    return found


def _require_names(objects: Iterable[object], adapter: str) -> None:
    if missing := missing_names(objects):
        raise _lack_of(missing, f"the installed libraries have no {', '.join(missing)}")
    try:
        if adapter:
            importlib.import_module(adapter)
    except (ImportError, AttributeError) as error:
        names = [getattr(error, "name", None) or ""]
        raise _lack_of(names, f"{adapter} cannot be imported ({describe(error)})") from error


def _lack_of(names: Iterable[str], message: str) -> MissingNames:
    error = MissingNames(message)
    error.names = tuple(names)
    return error


def go_on_unprotected(directory: str, cause: str, remedy: str, wish: str | None = None) -> None:
    """Warn, and train without a run. Call on all ranks.

    Raises:
        Refused: The folder holds a run, the script relies on our saves, or `wish` or the option
            `if_unprotected` is "stop".
    """
    # This import is slow, and each process that imports a trainer imports this file too.
    from unbroken.training.config import Options, configure

    wish = wish or configure(None, None, Options()).if_unprotected
    if wish == "stop" or has_run(directory) or not may_train_plain(directory):
        raise _refusal(cause, remedy)
    train_without_run(directory, cause)
    if process_rank() == 0:
        logger.warning(f"the job trains without snapshots, because {cause}. {remedy}.")


def _refusal(cause: str, remedy: str) -> Refused:
    return Refused(f"the job cannot be protected, because {cause}. {remedy}")


def _remedy(error: MissingNames) -> str:
    """Return what to install. A library may lack a name because it is too new, or too old.

    Only the libraries that lack a name count, because the job may not use the others.
    """
    lacking = {name.partition(".")[0] for name in error.names}
    for package in FLOORS:
        module = package.replace("-", "_").removesuffix("_core")  # megatron-core has `megatron`
        if module in lacking and (text := too_old(package, installed(package))):
            return f"{text}. Upgrade it"
    return "Install a newer unbroken, or an earlier version of that library"
