"""The job's command as the journal keeps it for the dashboard, without credentials."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import sys
from collections.abc import Sequence

from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.redaction import HIDDEN, hide_secrets
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.record.credentials import has_credentials

MAX_CHARS = 4000

_SECRET_FLAG = re.compile(r"(?i)pass(?:w|phrase|$)|secret|credential|(?:token|key|auth|pwd|pin)$")
_NAMED = re.compile(r"([-+]*[A-Za-z][\w.-]*=).*", re.DOTALL)


def own_command() -> str:
    """Return the arguments of `unbroken run` in an attached job, and else those of the script."""
    attachment = attachment_in_force()
    if attachment is None and (training := nearest_training()) is not None:
        attachment = training.attachment
    if attachment is not None and attachment.arguments:
        return shown(["unbroken", "run", *shlex.split(attachment.arguments)])
    return shown(sys.argv)


def shown(words: Sequence[str]) -> str:
    """Quote a command for a shell, and replace each value that may be a credential."""
    pairs = itertools.pairwise(["", *words])
    text = shlex.join(_without_secret(before, word) for before, word in pairs)
    return os.fsencode(hide_secrets(text)).decode(errors="replace")[:MAX_CHARS]


def _without_secret(before: str, word: str) -> str:
    named = _NAMED.fullmatch(word)
    is_value = before.startswith("-") and "=" not in before and not word.startswith("--")
    if is_value and _SECRET_FLAG.search(before):
        return HIDDEN
    if (named and _SECRET_FLAG.search(named[1][:-1])) or has_credentials(os.fsencode(word)):
        is_name_plain = named is not None and not has_credentials(os.fsencode(named[1]))
        return f"{named[1]}{HIDDEN}" if named and is_name_plain else HIDDEN
    return word
