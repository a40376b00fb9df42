"""The library's logger.

It writes to standard error: standard output belongs to the user's script and to `--json`. The
handler puts "WARNING: " or "ERROR: " before a message, so use `warning` only for what a person
should act on, and `info` for progress.
"""

from __future__ import annotations

import io
import logging
import os
import re
import sys
import threading
import weakref
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from unbroken.core.redaction import hide_secrets


class _AlwaysEnabled(logging.Logger):
    """A logger that only its level can silence.

    `dictConfig` and `fileConfig` disable all existing loggers by default, and `logging.disable`
    does so for the whole process. A script that quiets its libraries in these ways must still learn
    that it is not protected.
    """

    @property
    def disabled(self) -> bool:
        return False

    @disabled.setter
    def disabled(self, value: bool) -> None:
        pass

    def isEnabledFor(self, level: int) -> bool:
        return level >= self.getEffectiveLevel()


logger = logging.getLogger("unbroken")
logger.__class__ = _AlwaysEnabled  # the application may have created this logger before us

# Control characters except tab and newline, bidirectional overrides, and the surrogates of
# undecodable file names.
_UNSAFE = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")

_warned: weakref.WeakKeyDictionary[object, set[str]] = weakref.WeakKeyDictionary()

_refusals: list[str] = []
_refusals_lock = threading.Lock()


def warn_once(owner: object, text: str, *, about: str = "") -> None:
    """Log a warning, unless `owner` has logged one `about` the same thing."""
    subjects = _warned.setdefault(owner, set())
    if about not in subjects:
        subjects.add(about)
        logger.warning(text)


def terminal_safe(text: str) -> str:
    """Replace the characters that a terminal would interpret with their Python escapes."""
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)


def line_start(fd: int) -> str | None:
    """Return what to write first, so that a message does not continue another process's progress
    bar. None means that there is no way to tell, as for a pipe.
    """
    with suppress(OSError):  # no terminal
        if columns := os.get_terminal_size(fd).columns:
            # A row of spaces wraps only if the cursor was not at the start of its line.
            return " " * columns + "\r"
    with suppress(OSError):
        path = f"/proc/self/fd/{fd}"
        if os.path.isfile(path):
            with open(path, "rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - 1))
                return "" if log.read(1) in (b"", b"\n") else "\n"
    return None


def start_own_line(*, expects_bar: bool = False) -> None:
    """End an unfinished line on standard error, such as a progress bar.

    Call before a message on standard error. With `expects_bar`, a pipe gets a new line too,
    although that may leave an empty one.
    """
    with suppress(OSError, ValueError, AttributeError):  # the stream has no file
        sys.stderr.flush()
        start = line_start(sys.stderr.fileno())
        if start is None:
            start = "\n" if expects_bar else ""
        sys.stderr.write(start)


def print_refusal(text: str, *, expects_bar: bool = True) -> None:
    """Print the error with which unbroken ends a job, unless this process has printed it.

    The other ranks repeat a rank's error behind its number, and may shorten it.
    """
    words = re.sub(r"^rank \d+: ", "", text)
    with _refusals_lock, suppress(OSError, ValueError):  # the exit code must survive a full disk
        if not any(earlier.startswith(words) for earlier in _refusals):
            _refusals.append(words)
            start_own_line(expects_bar=expects_bar)
            print(
                f"unbroken: ERROR: {terminal_safe(hide_secrets(text))}", file=sys.stderr, flush=True
            )


def on_own_line(text: str, fd: int = 2) -> bytes:
    """Encode a message that is written straight to a file descriptor."""
    return f"{line_start(fd) or ''}{text}".encode(errors="replace")


def _above_progress_bars() -> AbstractContextManager[object]:
    """Clear tqdm's bars and draw them again afterwards.

    Otherwise a message continues the line of a trainer's bar.
    """
    tqdm = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
    # To wait for tqdm's lock could block a report of a hang. Without the lock, only the thread that
    # draws the bars may touch them.
    if tqdm is None or threading.current_thread() is not threading.main_thread():
        return nullcontext()
    cleared: AbstractContextManager[object] = tqdm.external_write_mode(file=sys.stderr, nolock=True)
    return cleared


class _LossyFile(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


def ignore_write_errors(name: str) -> None:
    """Make `sys.stdout` or `sys.stderr` drop what it cannot write.

    A full disk or a closed terminal must not end one of our processes.
    """
    stream = getattr(sys, name)
    if stream is not None and stream is getattr(sys, f"__{name}__"):
        lossy = io.BufferedWriter(_LossyFile(stream.fileno(), "w", closefd=False))
        setattr(
            sys,
            name,
            io.TextIOWrapper(lossy, stream.encoding, "backslashreplace", line_buffering=True),
        )


class _StandardError(logging.Handler):
    """Write to the current `sys.stderr`, which notebooks and forked workers replace
    after import.
    """

    def emit(self, record: logging.LogRecord) -> None:
        try:
            with _above_progress_bars():
                # The bar may be another rank's, or another thread's.
                if "tqdm.std" in sys.modules:
                    start_own_line()
                level = f"{record.levelname}: " if record.levelno >= logging.WARNING else ""
                sys.stderr.write(f"unbroken: {level}{terminal_safe(self.format(record))}\n")
                sys.stderr.flush()
        except (OSError, ValueError, RuntimeError):
            self.handleError(record)


def _without_secrets(record: logging.LogRecord) -> bool:
    """A filter of the logger, so that it covers an application's own handlers too."""
    record.msg, record.args = hide_secrets(record.getMessage()), ()
    return True


logger.addFilter(_without_secrets)
if logger.level == logging.NOTSET:
    logger.setLevel(logging.INFO)
if not logger.handlers:  # an application that configured this logger keeps its own set-up
    logger.addHandler(_StandardError())
    logger.propagate = False
