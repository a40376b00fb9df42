"""Report the exception that ends a worker, and hide ours from an attached script (I28).

Such a script knows nothing of restarts and stops. Its `except` would take our request for a failed
training and go on, and its `finally` would save an unfinished model as the final one.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, NoReturn

from unbroken.core.errors import SaveFailed, StepLost, UnbrokenError
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.log import print_refusal
from unbroken.core.ports import environment
from unbroken.core.readable.error_text import encodable, without_class
from unbroken.core.restarts.failures import FINAL_EXIT_CODES
from unbroken.worker import stages
from unbroken.worker.error_report import error_report, in_words, programs_frames
from unbroken.worker.last_words import has_own_hook, is_first_report
from unbroken.worker.link import LAUNCH_FILE, Failed, Refusing, Staged, tell
from unbroken.worker.rank_errors import tell_last_error
from unbroken.worker.restarting import exit_without_unwinding

observers: list[Callable[[BaseException], None]] = []
"""Each is called with an error that leaves one of our blocks, or that ends the process."""


@contextlib.contextmanager
def uncatchable(
    is_attached: bool = True, leave: Callable[[BaseException], None] = lambda error: None
) -> Iterator[None]:
    """End the process here if unbroken raises a request to restart, stop or give up in the block.

    The launcher gets the same report and exit code as for an uncaught exception. Other exceptions
    pass, and so do all in a process without a launcher.

    Args:
        is_attached: Whether the script is attached. One that calls unbroken may catch its errors.
        leave: Tells the other ranks of the error.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        if is_attached and _is_own_request(error) and environment(LAUNCH_FILE):
            _exit_for(error, leave)
        _observe(error)
        raise


def exit_at_once(error: Exception) -> None:
    """End the process as if this error were uncaught. Returns if there is no launcher."""
    if environment(LAUNCH_FILE):
        _exit_for(error, lambda error: None)


def _observe(error: BaseException) -> None:
    for observer in observers:
        with contextlib.suppress(Exception):  # a second error must not hide this one
            observer(error)


def _is_own_request(error: BaseException) -> bool:
    if isinstance(error, SystemExit | FloatingPointError):
        *_, (innermost, _) = traceback.walk_tb(error.__traceback__)
        return innermost.f_code.co_filename.startswith(PACKAGE)
    # After a failed save, the script's own copy may be the only one.
    return isinstance(error, StepLost | UnbrokenError) and not isinstance(error, SaveFailed)


def _exit_for(error: BaseException, leave: Callable[[BaseException], None]) -> NoReturn:
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        exit_without_unwinding(report_exit(error.code))
    try:
        with contextlib.suppress(Exception):  # a second error must not hide this one
            leave(error)
        report_error(error.with_traceback(_whole_traceback(error)))
    finally:  # an exception hook may raise SystemExit
        exit_without_unwinding(report_exit(exit_code_of(error)))


def _whole_traceback(error: BaseException) -> TracebackType | None:
    """Return the traceback that the error would have at the top of the program."""
    frames = error.__traceback__
    known = {frame for frame, _ in traceback.walk_tb(frames)}
    for frame, line in traceback.walk_stack(sys._getframe()):
        if frame not in known and frame.f_code.co_filename not in (__file__, contextlib.__file__):
            frames = TracebackType(frames, frame, frame.f_lasti, line)
    return frames


def report_exit(code: Any) -> Any:
    """Report and return the argument of `sys.exit`.

    A thread or an exit handler may still keep the process alive.
    """
    number = int(code or 0) if isinstance(code, int | None) else 1
    stages.enter(Staged("exit", exit_code=number & 0xFF))
    return code


def exit_code_of(error: BaseException) -> int:
    """Return the interpreter's usual code, or an UnbrokenError's own so that the launcher does not
    retry a permanent failure.
    """
    if isinstance(error, UnbrokenError):
        return error.exit_code
    return 130 if isinstance(error, KeyboardInterrupt) else 1


def report_error(error: BaseException) -> None:
    """Print the traceback without our frames, and record the error for exit handlers and the
    launcher.
    """
    frames = programs_frames(error.__traceback__)
    write_error_file(error, frames)
    is_reported = report_refusal(error)
    is_news = is_reported or (not _needs_no_traceback(error) and is_first_report(error, frames))
    if not is_news and not has_own_hook():
        error.__cause__, frames = None, None  # this also hides its context
    sys.last_type, sys.last_value, sys.last_traceback = (
        type(error),
        error.with_traceback(frames),
        frames,
    )
    if not is_reported:
        sys.excepthook(type(error), error, frames)


def report_refusal(error: BaseException) -> bool:
    """Have the text printed once if unbroken ends the job with this error.

    Returns False for other errors, and if the script has an exception hook that must see it.
    """
    if exit_code_of(error) not in FINAL_EXIT_CODES or has_own_hook():
        return False
    cause = error.__cause__
    if (
        cause
        and not isinstance(cause, UnbrokenError)
        and is_first_report(cause, cause.__traceback__)
    ):
        traceback.print_exception(cause)
    text = encodable(without_class(in_words(error)))
    if tell(Refusing(text)) is None and is_first_report(error, None):
        print_refusal(text, expects_bar="tqdm.std" in sys.modules)
    return True


def _needs_no_traceback(error: BaseException) -> bool:
    """Return True for the consequence of another process's error."""
    if isinstance(error, StepLost):
        return error.__cause__ is not None
    # The import is here because a worker that does not fail never needs it.
    from unbroken.diagnosis.errors import is_consequence

    return is_consequence(error)


def write_error_file(error: BaseException, frames: TracebackType | None) -> None:
    """Write the error atomically in TorchElastic's format.

    A failure to write must not hide the error itself.
    """
    tell_last_error(error)
    _observe(error)
    path = environment("TORCHELASTIC_ERROR_FILE")
    if os.path.exists(path):
        return
    text = error_report(error, frames)
    if path:
        store_error(path, text)
    else:  # the launcher may be on another host
        tell(Failed(text))


def store_error(path: str, text: str) -> None:
    """Write an error file atomically, unless there is one: the first error stays."""
    if not path or os.path.exists(path):
        return
    try:
        with open(f"{path}.part", "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(f"{path}.part", path)
    except OSError as why:
        print(f"unbroken: could not write {path}: {why}", file=sys.stderr)
