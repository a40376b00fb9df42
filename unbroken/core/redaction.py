"""The one filter for secrets in what unbroken prints, journals or sends.

It hides a value with a credential's name (`--hf_token X`, `"password": "X"`), the user information
and signatures of a URL, and tokens of well-known forms. A value that this process was given under
such a name, as an argument or a variable, is hidden wherever it appears.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from typing import Any

HIDDEN = "HIDDEN"

MIN_CHARS = 8
"""A shorter value could be any word or number of a message."""

_NAME = (
    r"(?:passw(?:or)?d|passphrase|secret|credentials?|token|(?:api|access|secret|account)[_-]?key)"
)
_SECRET_NAME = re.compile(rf"(?i){_NAME}$")
_NAMED = re.compile(rf"""(?i){_NAME}["']?(?:\s?[=:]\s?| )["']?([^\s"',;&]{{{MIN_CHARS},}})""")
_SHAPED = re.compile(
    r"(?<=://)[^/\s:@]*:[^/\s]+(?=@)|\bhf_[A-Za-z0-9]{30,}|\bsk-[\w-]{32,}|\bgh[pousr]_\w{30,}|"
    r"(?<=[Bb]earer )[\w.~+/=-]{16,}|(?<=[?&]sig=)[^&\s]+|(?<=Signature=)[^&\s]+"
)
_ORDINARY = re.compile(r"[a-z_.-]+|[A-Z_]+|[\d.]+|[<\[$].*|[./~].*")
"""A word, a constant, a number, a special token or variable, or a path."""


def hide_secrets(text: str) -> str:
    """Return `text` with `HIDDEN` in place of each secret."""
    if len(text) < MIN_CHARS:
        return text
    # The launch record does not observe `os.environb`, so it takes no secret for an input.
    variables = (os.fsdecode(os.environb.get(name, b"")) for name in _secret_names(*os.environb))
    values = {*variables, *_NAMED.findall(" ".join(sys.argv)), *_NAMED.findall(text)}
    for value in sorted(filter(_may_be_secret, values), key=len, reverse=True):
        text = text.replace(value, HIDDEN)
    return _SHAPED.sub(HIDDEN, text)


def names_secret(name: str) -> bool:
    """Return True for a name such as `api_key` or `HF_TOKEN`."""
    return _SECRET_NAME.search(name) is not None


@functools.lru_cache(maxsize=1)
def _secret_names(*names: bytes) -> list[bytes]:
    """Return the variables among `names` that hold secrets."""
    return [name for name in names if names_secret(os.fsdecode(name))]


def _may_be_secret(value: str) -> bool:
    return len(value) >= MIN_CHARS and not _ORDINARY.fullmatch(value.rstrip(".:)"))


def hide_in_values(value: Any) -> Any:
    """Like `hide_secrets`, for each text in nested dicts and lists."""
    match value:
        case str():
            return hide_secrets(value)
        case dict():
            return {name: hide_in_values(inner) for name, inner in value.items()}
        case list():
            return list(map(hide_in_values, value))
    return value
