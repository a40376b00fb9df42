"""Parse the option `if_changed`, with which a user lets a changed job continue its run.

A start that finds a change, such as other data, is refused. Each kind of change has one word that
allows only that kind, as in `UNBROKEN_IF_CHANGED=data,edits`.
"""

from __future__ import annotations

import contextlib
import enum

from unbroken.core.options.settings import early_option


class Permission(enum.Enum):
    """One word of `if_changed`. docs/restarts.md lists them."""

    SETTINGS = "settings"
    DATA = "data"
    SPLIT = "split"
    ARGUMENTS = "arguments"
    EDITS = "edits"
    SKIPPED = "skipped"
    PREPARATION = "preparation"
    MOVES = "moves"
    REWRITES = "rewrites"
    OVERWRITTEN = "overwritten"
    LOST = "lost"


Permissions = frozenset[Permission]

EVERYTHING: Permissions = frozenset(Permission)
"""What "continue" stands for."""


def parse_permissions(value: object) -> Permissions:
    """Parse "stop", "continue" or words with commas between them. Raises ValueError."""
    known = {"stop": frozenset[Permission](), "continue": EVERYTHING}
    known |= {one.value: frozenset({one}) for one in Permission}
    words = [word.strip().lower() for word in str(value).split(",")]
    if not known.keys() >= set(words):
        listed = ", ".join(one.value for one in Permission)
        raise ValueError(f'expected "stop", "continue", or some of these with commas: {listed}')
    return frozenset().union(*(known[word] for word in words))


def check_permissions(value: object) -> str:
    """Return the option's value in its usual spelling. Raises ValueError."""
    allowed = parse_permissions(value)
    return "continue" if allowed == EVERYTHING else _listed(allowed) or "stop"


def permissions_in_force() -> Permissions:
    """Return what the environment or unbroken.toml allows. A bad value is reported elsewhere."""
    with contextlib.suppress(ValueError):
        return parse_permissions(early_option("run", "if_changed") or "stop")
    return frozenset()


def allowing(*needed: Permission) -> str:
    """Return `UNBROKEN_IF_CHANGED=...` with `needed` and all that is already allowed."""
    return f"UNBROKEN_IF_CHANGED={_listed(permissions_in_force().union(needed))}"


def _listed(allowed: Permissions) -> str:
    return ",".join(one.value for one in Permission if one in allowed)
