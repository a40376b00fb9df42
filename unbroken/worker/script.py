"""Run a program as `python program args` would, and exit when the launcher does.

The program sees the same `sys.argv`, `sys.path[0]` and `__main__`, and its tracebacks show only its
own frames. An uncaught exception is also written to TORCHELASTIC_ERROR_FILE for the launcher. A
rank that has only lost a peer, or that repeats a traceback, prints only the message.
"""

from __future__ import annotations

import io
import json
import os
import runpy
import sys
import traceback
from datetime import datetime, timezone
from importlib.machinery import SourceFileLoader
from types import ModuleType, TracebackType
from typing import Any, NoReturn

from unbroken.compat.python import HAS_SAFE_PATH
from unbroken.core.attachment import add_bootstrap, attachment_in_force
from unbroken.core.errors import BelowFloor, HeldByTask, StepLost, UnbrokenError
from unbroken.core.os import die_with_parent
from unbroken.core.ports import environment
from unbroken.diagnosis.batch import describe_batch
from unbroken.worker import recording, stages
from unbroken.worker.last_words import has_own_hook, is_first_report, keep_stacks
from unbroken.worker.link import Staged
from unbroken.worker.restarting import Restarting, exit_process, exit_without_teardown
from unbroken.worker.spawned import support_spawned_ranks

USAGE = "usage: python -m unbroken.worker [-m | --exec] program [args]"


def main(argv: list[str]) -> NoReturn:
    """Run the program of `argv`; never returns."""
    _tie_to_launcher()
    if argv[:1] in (["-m"], ["--exec"]):
        how, argv = argv[0], argv[1:]
    else:
        how = "script"
    if not argv:
        sys.exit(USAGE)
    stages.begin()
    if (attachment := attachment_in_force()) is not None:
        install_hooks()
        # The trainer or its launcher may be in another process.
        if how == "--exec" or not attachment.is_rank:
            add_bootstrap()
    if how == "--exec":
        _execute(argv)
    sys.argv = argv
    support_spawned_ranks()
    keep_stacks()
    try:
        recording.begin(argv)
        if environment("UNBROKEN_POLICY", "barrier") != "barrier":
            # Other workers need not import it.
            from unbroken.worker.replacement_setup import begin_setup

            begin_setup()
        _run_module(argv[0]) if how == "-m" else _run_script(argv[0])
    except Restarting:
        exit_without_teardown(_exiting(0))
    except SystemExit as end:
        exit_process(_exiting(_hidden_code(end)))
    except BaseException as error:  # noqa: BLE001
        # Reported exactly as the interpreter would, then the process ends.
        _report(error)
        # The other ranks wait for the restart meanwhile.
        exit_without_teardown(_exiting(_exit_code(error)))
    exit_process(_exiting(0))


# Since 3.11, Python keeps its frames in chunks of 16 KiB, and unmaps a chunk when its first frame
# returns. A loop at the end of a chunk then takes a page fault for each call, and our frames below
# the script decide which loop that is. This frame is just over half of a chunk of 1 MiB, whose rest
# holds the script's frames.
main.__code__ = main.__code__.replace(co_stacksize=1 << 16)


def install_hooks() -> None:
    """Install the hooks of `--attach` in this process, if the job has that flag."""
    if attachment_in_force() is not None:
        from unbroken.worker.attach.import_hooks import install
        from unbroken.worker.attach.own_checkpoints import watch_restart

        install()
        watch_restart()


def _exiting(code: Any) -> Any:
    """Report and return the argument of `sys.exit`.

    A thread or an exit handler may still keep the process alive.
    """
    number = int(code or 0) if isinstance(code, int | None) else 1
    stages.enter(Staged("exit", exit_code=number & 0xFF))
    return code


def _execute(argv: list[str]) -> NoReturn:
    try:
        argv = recording.recorded_command(argv)
    except UnbrokenError as error:
        _report(error)
        sys.exit(error.exit_code)
    os.execvp(argv[0], argv)


def _exit_code(error: BaseException) -> int:
    """Return the interpreter's usual code, or an UnbrokenError's own so that the launcher does not
    retry a permanent failure.
    """
    if isinstance(error, UnbrokenError):
        return error.exit_code
    return 130 if isinstance(error, KeyboardInterrupt) else 1


def _hidden_code(end: SystemExit) -> Any:
    """Recover the original error and exit code when a framework, such as Hydra, catches it and
    exits with 1.
    """
    if isinstance(end.code, str):
        _write_error_file(end, None)
    hidden = end.__context__
    if end.code != 1 or not isinstance(hidden, Exception):
        return end.code
    _write_error_file(hidden, _programs_frames(hidden.__traceback__))
    return _exit_code(hidden)


def _tie_to_launcher() -> None:
    """Arrange to die with the launcher. A different parent pid means that it has died already."""
    launcher = int(environment("UNBROKEN_LAUNCHER_PID", "0"))
    if launcher:
        die_with_parent()
        if os.getppid() != launcher:
            sys.exit(f"launcher {launcher} is gone")


def _run_script(path: str) -> None:
    """Run a file as `__main__`, which stays in place until the process ends (threads and exit
    handlers may look at it).
    """
    if os.path.isdir(path) or not os.path.exists(path):
        runpy.run_path(path, run_name="__main__")
        return
    path = os.path.abspath(path)
    importer = _loop_importer()
    with io.open_code(path) as file:
        code = (importer and importer.script_code(path)) or compile(file.read(), path, "exec")
    if not HAS_SAFE_PATH:
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    module = ModuleType("__main__")
    module.__file__ = path
    module.__loader__ = SourceFileLoader("__main__", path)
    module.__dict__.update(__builtins__=__builtins__, __annotations__={})
    sys.modules["__main__"] = module
    exec(code, module.__dict__)


def _run_module(name: str) -> None:
    """Run a module as `python -m` does."""
    if importer := _loop_importer():
        importer.add_package(name)
    runpy.run_module(name, run_name="__main__", alter_sys=True)


def _loop_importer() -> ModuleType | None:
    """Return the module that rewrites training loops.

    The hooks have imported it if the job has `--loops`.
    """
    return sys.modules.get("unbroken.integrations.loops.importer")


def _report(error: BaseException) -> None:
    """Print the traceback without our frames, and record the error for exit handlers and the
    launcher.
    """
    if isinstance(error, BelowFloor):
        _write_error_file(error, None)
        print(f"unbroken: {error}", file=sys.stderr)
        return
    frames = _programs_frames(error.__traceback__)
    _write_error_file(error, frames)
    says_nothing_new = _is_consequence(error) or not is_first_report(error, frames)
    if says_nothing_new and not has_own_hook():
        error.__cause__, frames = None, None  # this also hides its context
    sys.last_type, sys.last_value, sys.last_traceback = (
        type(error),
        error.with_traceback(frames),
        frames,
    )
    sys.excepthook(type(error), error, frames)


def _is_consequence(error: BaseException) -> bool:
    """Return True for an error that another process has caused, and whose text says all."""
    if isinstance(error, StepLost):
        return error.__cause__ is not None
    # A worker that does not fail need not import it.
    from unbroken.diagnosis.errors import is_consequence

    return isinstance(error, HeldByTask) or is_consequence(error)


def warm_file() -> str:
    """Return the fork server's source file, whose frames are at the bottom of a forked worker's
    stack.
    """
    module = sys.modules.get("unbroken.worker.forkserver.server")
    return getattr(module, "__file__", None) or ""


def _programs_frames(frames: TracebackType | None) -> TracebackType | None:
    ours = (__file__, runpy.run_path.__code__.co_filename, warm_file())
    while frames is not None and frames.tb_frame.f_code.co_filename in ours:
        frames = frames.tb_next
    return frames


def _in_words(error: BaseException) -> str:
    """Return an exception's message and notes, without the source location that a SyntaxError
    prints first.
    """
    lines = traceback.format_exception_only(error)
    return "".join(lines[-1:] if isinstance(error, SyntaxError) else lines).strip()


def _write_error_file(error: BaseException, frames: TracebackType | None) -> None:
    """Write the error atomically in TorchElastic's format.

    A failure to write must not hide the error itself.
    """
    path = environment("TORCHELASTIC_ERROR_FILE")
    if not path or os.path.exists(path):
        return
    extra = {
        "py_callstack": "".join(traceback.format_exception(type(error), error, frames)),
        "timestamp": str(int(datetime.now(timezone.utc).timestamp())),
        # An extension: tells the launcher whether a retry can help.
        "kinds": " ".join(kind.__name__ for kind in type(error).__mro__),
        "batch": describe_batch(frames),
    }
    try:
        text = json.dumps({"message": {"message": _in_words(error), "extraInfo": extra}})
        with open(f"{path}.part", "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(f"{path}.part", path)
    except OSError as why:
        print(f"unbroken: could not write {path}: {why}", file=sys.stderr)
