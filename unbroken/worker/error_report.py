"""Describe an exception for the launcher, in the format of TorchElastic's error files."""

from __future__ import annotations

import json
import runpy
import traceback
from collections.abc import Callable
from datetime import datetime, timezone
from types import TracebackType

from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.readable.error_text import encodable
from unbroken.core.restarts.relayed import is_relayed
from unbroken.diagnosis.batch import describe_batch

STARTERS = (
    runpy.run_path.__code__.co_filename,
    *(f"{PACKAGE}worker/{name}.py" for name in ("__main__", "script", "forkserver/server")),
)

unwrappers: list[Callable[[BaseException], BaseException]] = []
"""Each returns the error that a framework has brought from another process, or its argument."""


def error_report(error: BaseException, frames: TracebackType | None) -> str:
    """Return the content of an error file."""
    extra = {
        "py_callstack": encodable("".join(traceback.format_exception(type(error), error, frames))),
        "timestamp": str(int(datetime.now(timezone.utc).timestamp())),
        # An extension: tells the launcher whether a retry can help.
        "kinds": " ".join(kind.__name__ for kind in type(error).__mro__),
        "batch": describe_batch(frames),
        "relayed": "yes" if is_relayed(error) else "",
    }
    return json.dumps({"message": {"message": encodable(in_words(error)), "extraInfo": extra}})


def programs_frames(frames: TracebackType | None) -> TracebackType | None:
    """Leave out the frames that only start the program."""
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(STARTERS):
        frames = frames.tb_next
    return frames


def in_words(error: BaseException) -> str:
    """Return an exception's message and notes, without the source location that a SyntaxError
    prints first.
    """
    for unwrap in unwrappers:
        error = unwrap(error)
    lines = traceback.format_exception_only(error)
    return "".join(lines[-1:] if isinstance(error, SyntaxError) else lines).strip()
