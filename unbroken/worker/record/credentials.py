"""Recognise files that may hold a credential, such as a script with an API key in it.

The launch record copies the job's code and settings to the run folder, for restarts on other nodes.
The content of such a file stays in the launcher's private folder instead.

A false match costs little: a spare node then stops if that file has been edited, instead of getting
its first content.
"""

from __future__ import annotations

import os
import re

_NAMES = (
    rb"passw(?:or)?d|passphrase|secret|credential|token(?![is])|key(?![sw])|auth(?!or[^i])|"
    rb"webhook|cookie|pwd|pass\b|dsn\b"
)

_SEPARATOR = (
    rb"""["'\]]*[ \t]{0,40}(?::[ \t]*str[ \t]*)?"""
    rb"""(?:[:=]|,[^\n]{0,40}default=|, *(?=["'])| (?=\S{0,40}\d))"""
)
_ASSIGNMENT = re.compile(rb"(?:%s)(?=[\w-]{0,40}%s\s*([^\n]{0,200}))" % (_NAMES, _SEPARATOR))
_QUOTED = re.compile(rb"""[\[(\s]*[bfr]?["']+([^"']*)""")
_BARE = re.compile(rb"[^\s()\[\]{},]+(?=\s|$)")
_HARMLESS = re.compile(
    rb"|<.*>|\[\w+\]|\$\{?\w.*|none|null|true|false|-?\d{1,3}|[a-z_]+(?:\.[a-z_]+)+"
)
_WORD = re.compile(rb"[a-z_./-]{1,24}|\d{1,6}")

_SHAPES = re.compile(
    rb"://[^/\s:@]*:[^/\s@]+@|hf_[a-z0-9]{30}|sk-[\w-]{32}|private key-|bearer \w|"
    rb"hooks\.slack\.com|/api/(?:v\d+/)?webhooks/\d|/bot/v2/hook/|/(?:robot|webhook)/send\?|"
    rb"[?&]sig(?:nature)?="
)
_LONG_WORD = re.compile(rb"[A-Za-z0-9+]{20,}")
_MOST_LOWERCASE = 0.65
"""The share of lowercase letters in a random word. An identifier has more."""

_FILES = re.compile(
    r"\.env\b|(?:^|[._-])(?:netrc|secrets?|credentials?|token|keys?|passwords?|pem)(?:$|\.)"
)


def is_credential_file(path: str) -> bool:
    """Return True for a name such as `.env` or `hf_token.txt`.

    A restart must read its present content, which may have been renewed.
    """
    return _FILES.search(os.path.basename(path).lower()) is not None


def has_credentials(content: bytes) -> bool:
    """Return True for a value with a credential's name, a well-known form, or a long
    random word.
    """
    content = content.replace(b"\0", b"")  # UTF-16 too
    lowered = content.lower()
    if _SHAPES.search(lowered) or any(map(_is_secret, _ASSIGNMENT.finditer(lowered))):
        return True
    return any(map(_is_random, _LONG_WORD.findall(content)))


def _is_random(word: bytes) -> bool:
    return not word.isdigit() and sum(map(str.islower, word.decode())) < _MOST_LOWERCASE * len(word)


def _is_secret(assignment: re.Match[bytes]) -> bool:
    if quoted := _QUOTED.match(assignment[1]):
        value = quoted[1]
    elif bare := _BARE.match(assignment[1]):
        value = bare[0]
    else:
        value = b""
    # In training code, a key or a token is usually a column's name or a token's id.
    before = assignment.string[max(0, assignment.start() - 8) : assignment.start()]
    is_qualified = any(
        word in before for word in (b"api", b"access", b"hf", b"hub", b"wandb", b"private")
    )
    is_ambiguous = assignment[0].startswith((b"key", b"token")) and not is_qualified
    if is_ambiguous and _WORD.fullmatch(value):
        return False
    return not _HARMLESS.fullmatch(value)
