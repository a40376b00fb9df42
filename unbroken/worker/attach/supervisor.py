"""Register a trainer, or a launcher inside the command, with the outer `unbroken run`.

That process (the *supervisor*) may not be its parent, because a shell script can lie between them.
"""

from __future__ import annotations

import functools
import os
import signal
import threading

from unbroken.core.host.os import pidfd, wait_any
from unbroken.core.launch.attachment import Attachment
from unbroken.worker.attach.placeholder import announce_training
from unbroken.worker.attached_link import Training, ask
from unbroken.worker.link import Joined, tell

POLL_S = 3600.0


def join(attachment: Attachment, joined: Joined) -> int:
    """Ask for the supervisor's stop signals, and arrange to die with it.

    Returns how many trainings its program has finished.
    """
    if tell(joined, attachment.link) is None:
        return 0
    _die_with(attachment.supervisor, os.getpid())
    if not attachment.is_managed:  # the placeholder is the driver's, perhaps on another host
        announce_training()
    return ask(attachment.link, Training(None, has_one_node=False)).index


@functools.cache
def _die_with(supervisor: int, pid: int) -> None:
    """Start a thread that kills `pid` when the supervisor ends.

    The kernel's parent-death signal cannot do this, because a shell or another wrapper may be the
    parent.
    """

    def watch() -> None:
        while not wait_any([fd], POLL_S):
            pass
        os.kill(pid, signal.SIGKILL)

    try:
        fd = pidfd(supervisor)
    except ProcessLookupError:  # this process is in a container, which has its own pids
        return
    threading.Thread(target=watch, name="unbroken-supervisor", daemon=True).start()
