"""Parse the option `variables`, with which the user overrides what discovery saves.

"trainer.pool,-monitor" saves `trainer.pool`, and leaves `monitor` as the restarted script makes it.
"""

from __future__ import annotations

from typing import Any, NamedTuple


class Variables(NamedTuple):
    """The paths to save, and those to leave to the script. A path includes all that is below it."""

    saved: tuple[str, ...] = ()
    left: tuple[str, ...] = ()

    def leaves(self, path: str) -> bool:
        """Return True if the user has left this path to the script, with "-"."""
        return _is_below(path, self.left)

    def names(self, path: str) -> bool:
        """Return True if the user has decided on this path, so that it needs no warning."""
        return _is_below(path, self.saved + self.left)


NO_VARIABLES = Variables()


def parse_variables(given: Any) -> Variables:
    """Parse "name,-name", or a list of such names."""
    words = given.split(",") if isinstance(given, str) else given
    if isinstance(words, list | tuple) and all(isinstance(word, str) for word in words):
        names = [word.strip() for word in words if word.strip()]
        saved = tuple(name for name in names if not name.startswith("-"))
        left = tuple(name[1:] for name in names if name.startswith("-"))
        if all(name[:1].isidentifier() for name in saved + left) and not set(saved) & set(left):
            return Variables(saved, left)
    raise ValueError(
        'give each variable once, with "-" before one that is left to the script, such as '
        '"trainer.pool,-monitor"'
    )


def _is_below(path: str, names: tuple[str, ...]) -> bool:
    # Under --loops, the held state has the loop's variables below "script".
    return any(
        f"{one}.".startswith((f"{name}.", f"{name}[", f"{name} "))
        for name in names
        for one in (path, path.removeprefix("script."))
    )
