"""Make `unbroken run` die by SIGINT after Ctrl-C, so that a shell's `&&` and loops stop.

A SIGINT from another program keeps the exit code of a stop. Only the signal's `si_code` tells the
two apart, and Python's handlers do not get it. A terminal signals its whole foreground process
group, so a small helper process in that group, the *witness*, keeps SIGINT blocked, and reads it
when asked.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys

ANSWER_TIMEOUT_S = 5.0

_WITNESS = """
import os, signal
if os.read(0, 1):
    info = signal.sigtimedwait([signal.SIGINT], 0)
    os.write(0, b"y" if info and info.si_code == 128 else b"n")  # SI_KERNEL
"""


class Keyboard:
    """Watches for Ctrl-C from its creation on. Without a terminal, it starts no process."""

    def __init__(self) -> None:
        self._witness: socket.socket | None = None
        self._was_interrupted = False
        with contextlib.suppress(OSError):
            os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
            self._witness, theirs = socket.socketpair()
            self._witness.settimeout(ANSWER_TIMEOUT_S)
            with theirs:
                os.posix_spawn(
                    sys.executable,
                    [sys.executable, "-I", "-S", "-c", _WITNESS],
                    os.environ,
                    file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), fd) for fd in range(3)],
                    setsigmask=[signal.SIGINT],
                )

    def was_interrupted(self) -> bool:
        """Return True if Ctrl-C was pressed before the first call."""
        witness = self._witness
        self._witness = None
        if witness is not None:
            with witness, contextlib.suppress(OSError):
                witness.send(b"?", socket.MSG_NOSIGNAL)
                self._was_interrupted = witness.recv(1) == b"y"
        return self._was_interrupted

    def die_if_interrupted(self) -> None:
        """Die by SIGINT after Ctrl-C. Bash takes any exit code, even 130, for a handled signal."""
        if not self.was_interrupted():
            return
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        signal.raise_signal(signal.SIGINT)
