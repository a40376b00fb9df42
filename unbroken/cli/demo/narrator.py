"""The lines that the demo reports to its caller."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from msgspec import Struct

Kind = Literal["act", "note", "strike", "good", "bad", "progress"]


class Told(Struct, frozen=True):
    """One output line.

    "act" starts a section, "strike" is an injected fault, and "progress" is shown only until the
    next line.
    """

    kind: Kind
    text: str


Tell = Callable[[Told], Any]
