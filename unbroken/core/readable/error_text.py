"""Prepare the text of an error for logs, reports and JSON."""

from __future__ import annotations

import re

_OWN_CLASS = re.compile(r"^(exit code \d+: )?unbroken(\.\w+)+: ")


def without_class(printed: str) -> str:
    """Strip a prefix such as "unbroken.core.errors.Refused: ". Other errors keep their class."""
    return _OWN_CLASS.sub("", printed)


def encodable(text: str) -> str:
    """Escape the surrogates of a file name that the locale cannot read. JSON has no such text."""
    return text.encode(errors="backslashreplace").decode()
