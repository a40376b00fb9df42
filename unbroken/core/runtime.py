"""The per-user directory that holds the sockets, locks and logs of node agents."""

from __future__ import annotations

import contextlib
import os
import stat

from unbroken.core.errors import Refused
from unbroken.core.ports import environment

MAX_ADDRESS_BYTES = 107
"""Length of a Unix socket's path."""


def runtime_directory() -> str:
    """Where sockets, locks and logs of agents lie: made with mode 0700 if missing; Refused if it is
    not safely ours.
    """
    base = environment("XDG_RUNTIME_DIR")
    path = os.path.join(base, "unbroken") if base and os.path.isdir(base) else ""
    if not path or len(os.fsencode(path)) > MAX_ADDRESS_BYTES - 30:
        path = f"/tmp/unbroken-{os.geteuid()}"
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, 0o700)
    found = os.lstat(path)
    if not stat.S_ISDIR(found.st_mode):
        raise Refused(
            f"{path} is not a directory (a link is not followed): remove it, or set "
            "XDG_RUNTIME_DIR to a directory you own"
        )
    if found.st_uid != os.geteuid():
        raise Refused(
            f"{path} belongs to another user ({found.st_uid}): remove it, or set XDG_RUNTIME_DIR "
            "to a directory you own"
        )
    if found.st_mode & 0o077:
        os.chmod(path, 0o700)
    return path
