"""Remove from a command what only belongs to one launch: addresses, job ids and the time.

Two launches can then be compared: a different `--master-port` does not make another training.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence

from unbroken.core.launch.timestamps import without_time

LIBRARIES = sys.stdlib_module_names | {
    *("unbroken", "joblib", "torch", "accelerate", "transformers", "trl", "deepspeed"),
    *("lightning", "pytorch_lightning", "lightning_fabric"),
}
"""The packages on a training's stack that are no part of its program."""

NO_SETTING = re.compile(r"resume|ckpt.path|(?:local|node|machine|global).rank")
"""Finds a name whose value says only where to resume, or which rank this is."""

SECRET_NAME = re.compile(r"(?i)(?:password|passwd|secret|(?:api|access).?key|[-_.]token|\bpin)$")
"""Finds a name whose value is a credential, which may be renewed."""

_ADDRESS_FLAG = re.compile(r"--(?:\w+[-_])*(?:port|addr|endpoint|rdzv[-_]id)[=\0][^\0]*")
_OF_THE_LAUNCH = re.compile(r"JOB_?ID$|^HOSTNAME$|TMPDIR$")
_MIN_CHARACTERS = 4


def without_addresses(argv: Sequence[str]) -> list[str]:
    return _ADDRESS_FLAG.sub("", "\0".join(argv)).split("\0")


def without_launch(word: str, variables: Mapping[str, str]) -> str:
    """Remove the job's id, its host and the time from a word."""
    for name, value in variables.items():
        if len(value) >= _MIN_CHARACTERS and _OF_THE_LAUNCH.search(name):
            word = word.replace(value, "")
    return without_time(word)
