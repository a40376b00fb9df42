"""Check that the installed version of a framework is supported."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from importlib import metadata

from unbroken.core.errors import MissingExtra, Refused


def require(package: str, lowest: tuple[int, ...], below: tuple[int, ...], extra: str) -> str:
    """Return the installed version of `package`. Warns if it is `below` or newer, and so untested.

    Raises:
        MissingExtra: It is not installed.
        Refused: It is older than `lowest`.
    """
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        raise MissingExtra(package, extra) from None
    numbers = tuple(int(part) for part in re.findall(r"\d+", version.split("+")[0])[:3])
    tested = _range(package, lowest, below)
    if numbers < lowest:
        raise Refused(f"{package} {version} is installed, but unbroken supports {tested}: pip install 'unbroken[{extra}]'")
    if numbers >= below:
        advice = "Run `unbroken check` on your script to see whether it resumes exactly."
        warnings.warn(f"{package} {version} is newer than the versions that unbroken is tested with ({tested}). {advice}", stacklevel=2)
    return version


def require_hooks(owner: str, missing: Sequence[str], package: str, lowest: tuple[int, ...], below: tuple[int, ...]) -> None:
    """Raise Refused if `owner`, a part of the framework, lacks something that the integration relies on."""
    if missing:
        raise Refused(f"{owner} has no {', '.join(missing)}: unbroken supports {_range(package, lowest, below)}")


def _range(package: str, lowest: tuple[int, ...], below: tuple[int, ...]) -> str:
    return f"{package}>={'.'.join(map(str, lowest))},<{'.'.join(map(str, below))}"
