"""Note which environment variables a set-up looks up by name.

A variable that the script reads, as in `os.environ["LR"]`, may be a setting. `same_training` needs
to know that when it compares two launches.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from types import FrameType
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch, real_caller


class VariableReads(ExitStack):
    """Watches `os.environ` until it is closed. A copy of the whole environment reads no variable.

    Attributes:
        readers: For each name, the files of the code that has looked it up.
    """

    def __init__(self) -> None:
        super().__init__()
        self.readers: dict[str, set[str]] = {}
        self._given = dict(os.environb)
        environ: Any = os.environ
        encode, decode = environ.encodekey, environ.decodekey
        listed: dict[str, str] = {}

        def decodekey(key: bytes) -> str:
            name: str = decode(key)
            listed[name] = name
            return name

        def encodekey(name: str) -> bytes:
            key: bytes = encode(name)
            caller = real_caller(sys._getframe(1))
            # A copy looks up the very strings that it has got from the iterator.
            if caller.f_code.co_name == "__getitem__" and listed.get(name) is not name:
                self.readers.setdefault(name, set()).add(_outside_os(caller))
            return key

        self.enter_context(
            Patch(declared.VARIABLE_READS, environ, encodekey=encodekey, decodekey=decodekey)
        )

    def assigned(self) -> set[str]:
        """Return the variables that the program has changed itself."""
        given, now = self._given, dict(os.environb)
        return {os.fsdecode(key) for key in given | now if given.get(key, b"") != now.get(key, b"")}


def _outside_os(frame: FrameType) -> str:
    """Return the file of the innermost caller that is neither `os` nor a hot standby's hook."""
    passed = ("os", "collections.abc", "posixpath", "unbroken.worker.standby.parking")
    while frame.f_back is not None and frame.f_globals.get("__name__") in passed:
        frame = real_caller(frame.f_back)
    return frame.f_code.co_filename
