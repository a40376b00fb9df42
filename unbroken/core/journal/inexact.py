"""The phrase that marks a resume as inexact.

Journals store it, and the certificate's grade follows from it: see docs/format.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

INEXACT_RESUME: Final = "inexact resume"
"""Part of the storage format. Never reword it."""


def is_inexact(texts: Iterable[str]) -> bool:
    """Return True if any of a journal's texts carries the phrase."""
    return any(INEXACT_RESUME in text for text in texts)
