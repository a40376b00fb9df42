"""What Python 3.10 lacks."""

from __future__ import annotations

import sys
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

HAS_SAFE_PATH = bool(getattr(sys.flags, "safe_path", False))
"""Whether this interpreter keeps the script's folder off `sys.path`."""


def finished(future: Future[T], timeout_s: float) -> Future[T]:
    """Wait for a future and return it.

    Raises the built-in TimeoutError, which differs from that of futures in Python 3.10.
    """
    from concurrent import futures

    try:
        future.exception(timeout_s)
    except futures.TimeoutError:
        raise TimeoutError from None
    return future


if sys.version_info >= (3, 11):
    SAFE_PATH_FLAGS: tuple[str, ...] = ("-P",)

    def add_note(error: BaseException, note: str) -> None:
        """Add a line that a traceback prints below the error."""
        error.add_note(note)

    def parse_time(text: str) -> datetime:
        """Parse an RFC 3339 time."""
        return datetime.fromisoformat(text)

    def parse_toml(text: str) -> dict[str, Any]:
        """Parse a TOML document. Raises ValueError."""
        import tomllib

        return tomllib.loads(text)

    def module_flags(module: str) -> list[str]:
        """Return the flags that run a module.

        With PYTHONSAFEPATH, it imports nothing from the working directory.
        """
        return ["-m", module]

else:
    SAFE_PATH_FLAGS: tuple[str, ...] = ()

    def add_note(error: BaseException, note: str) -> None:
        vars(error).setdefault("__notes__", []).append(note)
        # A traceback does not print notes, so the note joins the message. Other arguments, such as
        # a missing key, must stay as they are.
        if error.args == (str(error),):
            error.args = (f"{error}\n{note}",)
        else:
            print(f"unbroken: {type(error).__name__}: {note}", file=sys.stderr)

    def parse_time(text: str) -> datetime:
        return datetime.fromisoformat(f"{text[:-1]}+00:00" if text.endswith("Z") else text)

    def parse_toml(text: str) -> dict[str, Any]:
        import tomli

        document: dict[str, Any] = tomli.loads(text)
        return document

    def module_flags(module: str) -> list[str]:
        code = (
            "import sys; del sys.path[0]; import runpy; runpy.run_module(sys.argv.pop(1), "
            "run_name='__main__', alter_sys=True)"
        )
        return ["-c", code, module]
