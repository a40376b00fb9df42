"""Check that the installed version of a framework is supported."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from unbroken.core.errors import MissingExtra, Refused
from unbroken.core.floors import FLOORS, installed, numbers, require_floor


def require(package: str, below: tuple[int, ...], extra: str) -> str:
    """Return the installed version of `package`. Warns if it is `below` or newer, and so untested.

    Raises:
        MissingExtra: It is not installed.
        Refused: It is older than its floor.
    """
    version = installed(package)
    if version is None:
        raise MissingExtra(package, extra)
    require_floor(package, version)
    if numbers(version) >= below:
        tested = _range(package, below)
        advice = "Run `unbroken check` on your script to see whether it resumes exactly."
        warnings.warn(f"{package} {version} is newer than the versions that unbroken is tested with ({tested}). {advice}", stacklevel=2)
    return version


def require_hooks(owner: str, missing: Sequence[str], package: str, below: tuple[int, ...]) -> None:
    """Raise Refused if `owner`, a part of the framework, lacks something that the integration relies on."""
    if missing:
        raise Refused(f"{owner} has no {', '.join(missing)}: unbroken supports {_range(package, below)}")


def _range(package: str, below: tuple[int, ...]) -> str:
    return f"{package}>={'.'.join(map(str, FLOORS[package]))},<{'.'.join(map(str, below))}"
