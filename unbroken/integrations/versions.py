"""Check that the installed version of a framework is supported.

A version below the minimum (its *floor*) is refused, and an untested newer one causes a warning.
The *shortcuts* are the patches of `fast_start`, which stay off on untested versions.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Iterable, Sequence
from typing import Any

from unbroken.core.errors import MissingExtra, MissingNames, Refused
from unbroken.core.interpreter.floors import FLOORS, installed, numbers, require_floor
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.worker import stepped_down

Version = tuple[int, ...]

SHORTCUTS_BELOW: dict[str, Version] = {"transformers": (5, 28), "deepspeed": (0, 21)}
"""The first versions on which the patches of `fast_start` are not tested.

They rely on what private methods do between two collectives. No check of names shows a change
there, and it could leave a weight unset, so each minor version counts.
"""

_warned: set[tuple[str, str]] = set()


def require(package: str, below: Version, extra: str) -> str:
    """Return the installed version of `package`. Warns if it is untested.

    `below` is the first version that is not tested, and `extra` our extra that installs it.

    Raises:
        MissingExtra: It is not installed.
        Refused: It is older than its floor.
    """
    version = installed(package)
    if version is None:
        raise MissingExtra(package, extra)
    require_floor(package, version)
    if numbers(version) >= below:
        _warn_of_untested(package, version, _range(package, (), below))
    return version


def check_version(package: str, lowest: Version, below: Version) -> None:
    """Like `require`, for a package that is imported already.

    A checkout without metadata passes, and a warning is given once.
    """
    version = installed(package)
    if version is None:
        return
    supported = _range(package, lowest, below)
    if package in FLOORS:
        require_floor(package, version)
    if numbers(version) < lowest:
        raise Refused(
            f"{package} {version} is installed, but its adapter supports {supported}. Upgrade it, "
            "or run without --attach"
        )
    is_untested = bool(below) and numbers(version) >= below
    if is_untested and (package, version) not in _warned:
        _warn_of_untested(package, version, supported)


def untested_for_shortcuts(*packages: str) -> list[str]:
    """Return those of the packages that are too new for a patch that only saves time.

    Such a patch stays off, because it could do harm.
    """
    versions = {package: installed(package) for package in packages}
    return [
        f"{package} {version}"
        for package, version in versions.items()
        if version and numbers(version) >= SHORTCUTS_BELOW[package]
    ]


def allows_shortcuts() -> bool:
    """Return True if the patches of `fast_start` may be applied. Otherwise, log once why not."""
    untested = untested_for_shortcuts(*SHORTCUTS_BELOW)
    if untested and environment("RANK", "0") == "0":
        _log_shortcuts_off(" and ".join(untested))
    return not untested and stepped_down.allows_shortcuts()


@functools.cache
def _log_shortcuts_off(untested: str) -> None:
    logger.info(
        f"Each start reads and broadcasts all initial weights, because unbroken's quicker start "
        f"under ZeRO 3 is not tested with {untested}."
    )


def require_hooks(
    owner: str, missing: Sequence[str], package: str, below: Version, lowest: Version = ()
) -> None:
    """Raise MissingNames if `owner`, a part of the framework, lacks something that the integration
    relies on.
    """
    if not missing:
        return
    remedy = f" (unbroken supports {_range(package, lowest, below)})" if package else ""
    raise MissingNames(f"{owner} has no {', '.join(missing)}{remedy}")


def require_attributes(
    owner: Any, names: Iterable[str], package: str, lowest: Version, below: Version
) -> None:
    """Raise MissingNames if an object of the framework lacks one of these attributes.

    A name may be a path, such as "config.training.steps".
    """
    missing = list(dict.fromkeys(filter(None, (_first_missing(owner, name) for name in names))))
    require_hooks(f"this {type(owner).__name__}", missing, package, below, lowest)


def _first_missing(owner: Any, path: str) -> str:
    """Return the path up to its first attribute that is missing, or ""."""
    names = path.split(".")
    for count, name in enumerate(names, 1):
        if not hasattr(owner, name):
            return ".".join(names[:count])
        owner = getattr(owner, name)
    return ""


def _warn_of_untested(package: str, version: str, tested: str) -> None:
    _warned.add((package, version))
    advice = "Run `unbroken check` on your script to see whether it resumes exactly."
    warnings.warn(
        f"{package} {version} is newer than the versions that unbroken is tested with ({tested}). "
        f"{advice}",
        stacklevel=3,
    )


def _range(package: str, lowest: Version, below: Version) -> str:
    limits = {">=": lowest or FLOORS.get(package), "<": below}
    return package + ",".join(
        sign + ".".join(map(str, limit)) for sign, limit in limits.items() if limit
    )
