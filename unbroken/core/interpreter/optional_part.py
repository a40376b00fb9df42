"""Turn a part of unbroken off after an unexpected error in it, so that a bug of ours does not end a
job that works (I23).
"""

from __future__ import annotations

import contextlib
import os
import traceback
from collections.abc import Callable, Iterator
from typing import TypeVar

from unbroken.core.errors import describe
from unbroken.core.log import logger

T = TypeVar("T")

REPORT = "This is probably a bug in unbroken: please report it"

TURNED_OFF = "turned_off"
"""The name of the `Note` in which an agent tells a worker that a part has been turned off."""

PACKAGE = os.path.abspath(os.path.join(__file__, "../../..")) + os.sep


class OptionalPart:
    """Something that training can do without.

    Its first unexpected error turns it off for the rest of the process.

    Args:
        name: The subject of the warning, such as "hang detection".
        is_own: Returns True for an error of unbroken. Others propagate. By default all are ours.
        on_off: Gets the explanation, and tells the user. By default it is logged as a warning.
        stays_on: An error ends only its own call, and `on_off` hears of each.
    """

    def __init__(
        self,
        name: str,
        *,
        is_own: Callable[[Exception], bool] = lambda error: True,
        on_off: Callable[[str], None] | None = None,
        stays_on: bool = False,
    ) -> None:
        self.name = name
        self.is_off = False
        self.on_off = on_off or warn_of
        self._is_own = is_own
        self._stays_on = stays_on

    def call(self, action: Callable[[], T]) -> T | None:
        """Return the result of `action`, or None if the part is off or goes off."""
        if not self.is_off:
            # A step makes dozens of these calls, and the guard would be most of their cost.
            try:
                return action()
            except BaseException:
                with self.guard():
                    raise
        return None

    @contextlib.contextmanager
    def guard(self) -> Iterator[None]:
        """Run the block, also if the part is off already, and turn the part off if the
        block fails.
        """
        try:
            yield
        except Exception as error:
            if not self._is_own(error):
                raise
            self._turn_off(error)

    def _turn_off(self, error: Exception) -> None:
        if self.is_off:
            return
        self.is_off = not self._stays_on
        logger.debug("".join(traceback.format_exception(error)))
        effect = "has failed" if self._stays_on else "is turned off"
        self.on_off(
            f"{self.name} {effect} after an unexpected error{_place(error)} ({describe(error)})"
        )


def warn_of(text: str) -> None:
    """Log the warning about a part that is turned off."""
    logger.warning(f"{text}. Training continues. {REPORT}")


def _place(error: Exception) -> str:
    """Name the innermost line of unbroken in the error's traceback."""
    ours = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if frame.filename.startswith(PACKAGE)
    ]
    return f" at {ours[-1].filename.removeprefix(PACKAGE)}:{ours[-1].lineno}" if ours else ""
