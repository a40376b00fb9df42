"""Recognize process ids and file descriptors, which mean nothing after a restart.

Both are small integers, as counters are. So a value counts only if its name ends like `pid` or `fd`
and it really is a process of this job or an open descriptor.
"""

from __future__ import annotations

import os
import re
from typing import Any

from unbroken.state.discovery import entries

_NAME = re.compile(r"(?i)(?<![a-z])(?:(?P<process>p?pid)|fd|fileno)(?:'\])?$")


def is_handle(path: str, value: Any) -> bool:
    """Return True if the variable or attribute names one of the job's processes or an open file."""
    if type(value) is not int or value <= 2 or (name := _NAME.search(path)) is None:
        return False
    try:
        if name["process"]:
            return value == os.getppid() or os.getsid(value) == os.getsid(0)
        os.fstat(value)
    except (OSError, OverflowError):
        return False
    return True


def holds_handle(value: Any) -> bool:
    """Return True for an object such as a `psutil.Process`."""
    attributes = entries.attributes_of(value) or {}
    return any(is_handle(str(name), child) for name, child in attributes.items())
