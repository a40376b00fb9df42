"""Read Python stacks: which line is the script's, and what the libraries below it are doing.

Reports of a hang or an error use this to point to "train.py:80 (evaluate)" instead of a line deep
inside PyTorch. A stack lists its innermost frame first.
"""

from __future__ import annotations

import os
import re
import sys
import sysconfig
import threading
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import NamedTuple

MAX_FRAMES = 128
MAX_NAME_CHARS = 80

BACKWARD = "_engine_run_backward"
LOADER_WORKER = "_worker_loop"

_OWN_FOLDER = os.path.dirname(os.path.dirname(__file__)) + "/"
_COMMAND_FOLDERS = {sysconfig.get_path("scripts"), sysconfig.get_path("scripts", "posix_user")}
_LIBRARIES = "torch|deepspeed|accelerate|transformers|lightning|pytorch_lightning|peft|trl"
_SEARCH_PATH = "|".join(re.escape(entry.rstrip("/")) for entry in sys.path if os.path.isabs(entry))
_INSTALLED = re.compile(rf".*/(?:site|dist)-packages/|(?:{_SEARCH_PATH})/(?=(?:{_LIBRARIES})/)")
"""Matches the folder in which a library is installed.

A checkout, or a library installed with `--target`, is recognised by its name. That needs no look at
the disk, which may be what hangs.
"""

_STANDARD = re.compile(r"<frozen |.*/lib(?:64)?/python3\.\d+t?/")
_DUMPED_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')


class Frame(NamedTuple):
    """A line of code that is being executed."""

    file: str
    line: int
    function: str

    @property
    def module(self) -> str:
        """The path within the library, such as "torch/optim/adam.py".

        "" for the script and the standard library.
        """
        if self.file.startswith(_OWN_FOLDER):
            return "unbroken/" + self.file.removeprefix(_OWN_FOLDER)
        installed = _INSTALLED.match(self.file)
        return self.file[installed.end() :] if installed else ""

    @property
    def is_standard(self) -> bool:
        """True in the standard library."""
        return not self.module and bool(_STANDARD.match(self.file))

    @property
    def is_script(self) -> bool:
        """True in the user's own code."""
        return not self.module and not self.is_standard

    def __str__(self) -> str:
        name = (self.module or os.path.basename(self.file))[-MAX_NAME_CHARS:]
        return (
            f"{name}:{self.line}"
            if self.function == "<module>"
            else f"{name}:{self.line} ({self.function[:MAX_NAME_CHARS]})"
        )


Stack = tuple[Frame, ...]


def script_line(stack: Sequence[Frame]) -> str:
    """Name the script's innermost line.

    If the whole program is installed, name the innermost line outside PyTorch.
    """
    candidates = [
        frame for frame in stack if frame.is_script or frame.module.startswith("unbroken/cli/demo/")
    ]
    candidates += [
        frame
        for frame in stack
        if frame.module and not frame.module.startswith(("torch/", "unbroken/"))
    ]
    # A console script in bin/ only calls its package, so its frame is the last choice.
    candidates.sort(key=lambda frame: os.path.dirname(frame.file) in _COMMAND_FOLDERS)
    return str(candidates[0]) if candidates else ""


def place_of(stack: Sequence[Frame]) -> str:
    """Name the script's innermost line and, if it has called a library, the line there."""
    line, innermost = script_line(stack), next(iter(without_standard(stack)), None)
    if innermost is None or str(innermost) == line:
        return line
    return f"{line}, inside {innermost}" if line else str(innermost)


def without_standard(stack: Sequence[Frame]) -> Stack:
    """Leave out the standard library, where every wait looks the same."""
    return tuple(frame for frame in stack if not frame.is_standard)


def is_in(stack: Iterable[Frame], *paths: str) -> bool:
    """Return True if the file of some frame contains one of `paths`."""
    return any(path in frame.file for frame in stack for path in paths)


def training_stack(main: Stack, others: Iterable[Stack]) -> Stack:
    """Return the main thread's stack, continued in autograd's thread if that runs Python code.

    On an accelerator, the backward pass runs in such a thread, while the main thread waits.
    """
    if not main or main[0].function != BACKWARD:
        return main
    native = (stack for stack in others if stack and not is_in(stack[-1:], "/threading.py"))
    return next(native, ()) + main


def current_stack(thread_id: int) -> Stack:
    """Return the `training_stack` of another thread of this process."""
    stacks = {
        ident: _walk(frame)
        for ident, frame in sys._current_frames().items()
        if ident != threading.get_ident()
    }
    return training_stack(stacks.pop(thread_id, ()), stacks.values())


def own_stack() -> Stack:
    """Return the stack of the calling thread."""
    return _walk(sys._getframe(1))


def parse_dump(text: str) -> Stack:
    """Return the `training_stack` from the output of `faulthandler`, which writes the main thread
    last.
    """
    *others, main = dumped_threads(text)
    return training_stack(main, others)


def dumped_threads(text: str) -> list[Stack]:
    """Return all stacks in the output of `faulthandler`."""
    threads: list[list[Frame]] = [[]]
    for line in text.splitlines():
        if "most recent call first" in line:
            threads.append([])
        elif found := _DUMPED_FRAME.fullmatch(line):
            threads[-1].append(Frame(found[1], int(found[2]), found[3]))
    return list(map(tuple, threads))


def loader_work(stack: Stack) -> Stack:
    """Return the frames in which a DataLoader's worker makes a batch, or nothing if it is idle.

    The frames outside the worker's loop are left out, because a forked worker inherits them.
    """
    functions = [frame.function for frame in stack]
    inner = stack[: functions.index(LOADER_WORKER)] if LOADER_WORKER in functions else ()
    return inner if without_standard(inner) else ()


def _walk(frame: FrameType | None) -> Stack:
    frames = []
    while frame is not None:
        frames.append(Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name))
        frame = frame.f_back
    if len(frames) > MAX_FRAMES:
        del frames[MAX_FRAMES // 2 : -MAX_FRAMES // 2]
    return tuple(frames)
