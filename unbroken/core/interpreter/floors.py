"""The lowest supported version of each training library, and the error below it."""

from __future__ import annotations

import re
import sys
from types import TracebackType

from unbroken.core.errors import BelowFloor

FLOORS: dict[str, tuple[int, ...]] = {
    "torch": (2, 6),
    "transformers": (4, 46),
    "accelerate": (1, 0),
    "deepspeed": (0, 15),
    "lightning": (2, 5),
    "pytorch-lightning": (2, 5),
    "megatron-core": (0, 16),
    "torchtitan": (0, 3),
}


def installed(package: str) -> str | None:
    """Return the version of a package without importing it, or None."""
    from importlib import metadata  # it takes 20 ms, which most commands can save

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def numbers(version: str) -> tuple[int, ...]:
    """Return (2, 8, 0) for "2.8.0a0+5228986"."""
    return tuple(int(part) for part in re.findall(r"\d+", version.split("+", maxsplit=1)[0])[:3])


def too_old(package: str, version: str | None) -> str:
    """Describe a version that is below the floor. Returns "" for any other, and for none."""
    if version is None or numbers(version) >= FLOORS[package]:
        return ""
    floor = ".".join(map(str, FLOORS[package]))
    return f"{package} {version} is installed, but unbroken needs {package} {floor} or newer"


def require_floor(package: str, version: str | None) -> None:
    """Raise BelowFloor for a version below the floor.

    If nothing catches it, the process prints one line and exits with its code.
    """
    if text := too_old(package, version):
        _omit_traceback()
        raise BelowFloor(f"{text}. Upgrade it, or run the job without unbroken.")


def require_torch() -> None:
    """Raise BelowFloor if torch is older than the lowest supported version.

    Call before importing the modules that need a supported torch. A missing torch is left to those
    imports.
    """
    require_floor(
        "torch", getattr(sys.modules.get("torch"), "__version__", None) or installed("torch")
    )


def _omit_traceback() -> None:
    report = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not isinstance(error, BelowFloor):
            report(kind, error, trace)
            return
        print(f"unbroken: {error}", file=sys.stderr)
        if sys.excepthook is hook and not hasattr(sys, "ps1"):
            raise SystemExit(error.exit_code)  # the interpreter takes its exit code from here

    sys.excepthook = hook
