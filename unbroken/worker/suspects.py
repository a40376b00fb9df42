"""Tell the launcher which part of unbroken has caused a worker's error, if one has (I33).

There are three kinds of evidence:

1. The error has left a named part of a restore (`core/interpreter/restore_parts.py`).
2. Its traceback ends in the work of one of our hooks, and not in the function that the hook has
   replaced, or it is our refusal of a feature. `suspect_by_traceback` looks at each error that
   ends a worker.
3. The script has raised it just after a restore (`training/own_loops/restore_errors.py`).

The launcher then tries a restart without that part (`core/restarts/step_down.py`), so a wrong
suspicion costs two restarts, and nothing else.

A *part* is a `StepDown`, such as one hook, the data position, or all snapshots of a run. A *row* is
a hook's declaration in `patching/table.py`.
"""

from __future__ import annotations

import dis
import re
import signal
import sys
import traceback
from collections.abc import Sequence
from types import CodeType

from unbroken.core.errors import CheckFailed, Damaged, StepLost, UnbrokenError, Unsound, Unsupported
from unbroken.core.interpreter.meter import UNMETERED_CODE
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.options.permissions import Permission, allowing, permissions_in_force
from unbroken.core.options.settings import early_choice
from unbroken.core.ports import failpoint
from unbroken.core.readable.error_text import encodable
from unbroken.core.restarts.step_down import SHORTCUTS, StepDown, Suspect
from unbroken.diagnosis.stacks import Frame
from unbroken.patching.patch import Declaration, is_replaced, row_of
from unbroken.patching.table import ROWS
from unbroken.store.tiers.choose import absolute
from unbroken.worker import exits
from unbroken.worker.attach.trainings import has_trained, may_train_plain, nearest_training
from unbroken.worker.error_report import STARTERS
from unbroken.worker.link import Suspected, tell
from unbroken.worker.plain_command import fallback_advice, has_trained_steps
from unbroken.worker.stepped_down import is_plain

MAX_TEXT_CHARS = 80
"""The launcher matches a suspect to its error by this many characters of the error's text."""

_EPOCH_AGAIN = (
    "To read that data from the start of its epoch, which repeats samples, set {allowing}"
)

_CYCLE = slice(-120, -20)
"""The frames of an endless recursion that are surely part of its cycle."""

_STATE_METHODS = ("state_dict", "get_extra_state", "__getstate__")

_QUOTED_NAME = re.compile(r"'(\w+)'")

_PASSED_ON = (OSError, ImportError, SyntaxError, FloatingPointError)
"""A hook passes these on from a built-in function, which has no frame in the traceback. Our search
for the origin of a NaN raises the last one about the script.
"""

_TRANSPARENT = tuple(
    f"{PACKAGE}{name}.py"
    for name in ("patching/patch", "core/interpreter/meter", "worker/exits", "worker/spawned")
)
"""These files only pass calls on."""

_reported: BaseException | None = None


def watch_errors() -> None:
    """Look at each error that leaves a training or ends this process. Idempotent."""
    if suspect_by_traceback not in exits.observers:
        exits.observers.append(suspect_by_traceback)


def is_reported(error: BaseException) -> bool:
    """Return True if a suspect has been named for this error."""
    return error is _reported


def may_be_ours(error: BaseException) -> bool:
    """Return False for an outage, a lack of memory, a lost peer, a signal or a deliberate error."""
    from unbroken.diagnosis.errors import kind_of_exception

    # The other failed checks are about the stored bytes, and leaving a part out cannot help.
    is_failed_restore = isinstance(error, CheckFailed) and not isinstance(error, Damaged | Unsound)
    is_deliberate = isinstance(error, UnbrokenError | StepLost | Warning) and not is_failed_restore
    if not isinstance(error, Exception) or is_deliberate or is_from_outside(error):
        return False
    return kind_of_exception(error) in ("script", "data")


def is_from_outside(error: BaseException) -> bool:
    """Return True for an injected fault, and for the error of a signal handler or of a kernel.

    A handler runs wherever the main thread is, and a kernel's failed assertion is raised by the
    next call that waits for the device. So both may surface in our frames.
    """
    from unbroken.diagnosis.error_rules import ASSERTION_TRIGGERED

    if isinstance(error, RuntimeError) and re.search(ASSERTION_TRIGGERED, str(error)):
        return True
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    codes = {failpoint.__code__, *(getattr(handler, "__code__", None) for handler in handlers)}
    return not codes.isdisjoint(_codes(error))


def is_callers_mistake(error: BaseException) -> bool:
    """Return True if a script has called unbroken with a bad argument, or with unreadable state."""
    # An attached script has passed us no arguments, and would not have been asked for its state.
    if has_trained():
        return False
    if any(
        code.co_name in _STATE_METHODS and not code.co_filename.startswith(PACKAGE)
        for code in _codes(error)
    ):
        return True
    is_plain_error = type(error) in (ValueError, TypeError, RuntimeError)
    return is_plain_error and _file_with_raise(error).startswith(PACKAGE)


def is_raised_by_script(error: BaseException) -> bool:
    """Return True for the error of a `raise` or an `assert` in the program's own code."""
    file = _file_with_raise(error)
    return bool(file) and not file.startswith(PACKAGE) and Frame(file, 0, "").is_script


def _file_with_raise(error: BaseException) -> str:
    """Return the file whose `raise` or `assert` has made the error, or "" if an operation has."""
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    if last is None or dis.opname[last.tb_frame.f_code.co_code[last.tb_lasti]] != "RAISE_VARARGS":
        return ""
    return last.tb_frame.f_code.co_filename


def report_suspect(
    error: BaseException,
    part: StepDown,
    directory: str,
    if_unprotected: str | None,
    *,
    guessed_step: int | None = None,
) -> None:
    """Name the part that has caused an error. The first call for an error counts.

    Args:
        directory: The run folder.
        if_unprotected: The run's option, which a script may have passed itself, if it is known.
        guessed_step: The step in which the script has raised it, if the part is only a guess.
    """
    global _reported
    if is_reported(error):
        return
    _reported = error
    may_step_down = _may_do_without(part, directory, if_unprotected)
    way_out = fallback_advice(directory)
    if part.level == "data":
        way_out = f"{_EPOCH_AGAIN.format(allowing=allowing(Permission.DATA))}\n{way_out}".strip()
    suspect = Suspect(part=part, is_guess=guessed_step is not None, may_step_down=may_step_down)
    text = str(error).strip().partition("\n")[0][:MAX_TEXT_CHARS] or type(error).__name__
    tell(Suspected(suspect, encodable(text), way_out, guessed_step))


def _may_do_without(part: StepDown, directory: str, if_unprotected: str | None) -> bool:
    """Return True if the launcher may restart without this part, and need not ask the user.

    It may give up the run itself only before a step has finished.
    """
    if part == SHORTCUTS:
        return True
    if (if_unprotected or early_choice("run", "if_unprotected")) == "stop" or trial_in_force():
        return False
    if part.level == "data":
        return Permission.DATA in permissions_in_force()
    return part.level == "hook" or (may_train_plain(directory) and not has_trained_steps(directory))


def whole_run(directory: str) -> StepDown:
    """Return the part that stands for all that a run does in this process."""
    return StepDown("snapshots", absolute(directory))


def suspect_by_traceback(
    error: BaseException,
    directory: str = "",
    if_unprotected: str | None = None,
    *,
    at_work: StepDown | None = None,
) -> None:
    """Report the hook in whose own work an error was raised, if there is one.

    Args:
        directory, if_unprotected: See `report_suspect`. An attached job can do without them.
        at_work: The part of a restore that the hooks are carrying out, if any.
    """
    is_unsupported = isinstance(error, Unsupported)
    is_ours, row = (True, None) if is_unsupported else _origin(error)
    if not is_ours or is_reported(error):
        return
    training = nearest_training()
    directory = directory or ("" if training is None else training.directory)
    # An unsupported feature may cost only an attached training its run. A script that has asked for
    # a run by itself can drop the feature instead.
    is_waived = has_trained() and may_train_plain(directory)
    if not directory or (is_unsupported and not is_waived):
        return
    # A hook that protection needs is still in place once the job trains without its run.
    if row is not None and (row.is_optional or is_plain(directory)):
        name = next(name for name, one in ROWS.items() if one is row)
        part = StepDown("hook", name.lower())
    else:
        part = at_work or whole_run(directory)
    report_suspect(error, part, directory, if_unprotected)


def _origin(error: BaseException) -> tuple[bool, Declaration | None]:
    """Return whether our own code has raised an error, and in which row of `patching/table.py`."""
    if isinstance(error, (*_PASSED_ON, UnbrokenError)) or not may_be_ours(error):
        return False, None
    if is_callers_mistake(error):
        return False, None
    codes = _codes(error)
    if isinstance(error, RecursionError):  # the innermost frame is a matter of chance
        codes = list(filter(_is_our_work, codes[_CYCLE]))
    is_ours, row = _owner(codes)
    # Lightning wraps the errors of its loggers.
    if not is_ours and error.__cause__ is not None and error.__cause__.__cause__ is None:
        return _origin(error.__cause__)
    return is_ours or _is_about_our_iterator(error), row


def _codes(error: BaseException) -> list[CodeType]:
    return [frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)]


def _owner(codes: Sequence[CodeType]) -> tuple[bool, Declaration | None]:
    """Follow a traceback inwards. Returns whether it ends in our work, and in that of which row.

    A library's frame belongs to its caller: a hook that calls torch wrongly is at fault.
    """
    is_ours, row = False, None
    for code in codes:
        if code is UNMETERED_CODE or _is_programs(code):
            is_ours, row = False, None
        elif _is_our_work(code):
            is_ours, row = True, row_of(code) or row
    return is_ours, row


def _is_our_work(code: CodeType) -> bool:
    file = code.co_filename
    return file.startswith(PACKAGE) and not file.startswith((*_TRANSPARENT, *STARTERS))


def _is_programs(code: CodeType) -> bool:
    """Return True for code that the plain command runs too, regardless of its caller."""
    if code.co_filename.startswith(PACKAGE):
        return False
    # `reraise` brings the error of a DataLoader's worker.
    is_entry = is_replaced(code) or code.co_name in ("<module>", "reraise")
    return is_entry or Frame(code.co_filename, 0, code.co_name).is_script


def _is_about_our_iterator(error: BaseException) -> bool:
    """Return True if the program has missed a method of an iterator that stands in for its own."""
    # As in "object of type 'Pass' has no len()".
    names = _QUOTED_NAME.findall(str(error)) if isinstance(error, TypeError) else []
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("unbroken.")]
    kinds = [vars(module).get(name) for module in modules for name in names]
    if isinstance(error, AttributeError):
        kinds.append(type(error.obj))
    return any(
        hasattr(kind, "__next__") and kind.__module__.startswith("unbroken.") for kind in kinds
    )
