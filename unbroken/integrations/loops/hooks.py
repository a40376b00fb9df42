"""The functions that rewritten training loops call. `rewrite` shows where each call is inserted.

The hooks forward the events of a training loop to the open `LoopRun`, and `loop` opens that run at
the outermost training loop. A hook changes nothing in a loop that does not train, in a thread other
than the main one, and in a DataLoader's worker.

The hooks find the script's frame with `sys._getframe(1)`. They must therefore be called directly by
the script, without a decorator or a helper in between.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType, ModuleType, TracebackType
from typing import TYPE_CHECKING, Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.integrations.loops.frames import is_under_construction, read_one
from unbroken.integrations.loops.late_opening import EnteredLoop, SetupEnded
from unbroken.integrations.loops.liveness import RETURNED
from unbroken.integrations.loops.sites import SOURCES, Bindings, Site, has_training_site
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.trainings import next_directory
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.own_checkpoints import is_turned_off

if TYPE_CHECKING:
    from unbroken.integrations.loops.run import LoopRun

MAX_MISSES = 100
"""How many times a loop's variables are searched for a callback that trains, before giving up.

One search is not enough: the same loop of an engine may run an evaluation before the training.
"""

_run: LoopRun | None = None
"""The run of the training that is under way, or None outside of training loops."""

_owner_pid = 0
"""The process that has opened `_run`. A forked child inherits the variable, but must not use it."""

_waiting: list[_LoopContext] = []
"""The running loops that train but have had no run yet, from the outermost. See `late_opening`."""

_searching = OptionalPart("the search for a loop that trains through a callback")


def loop(path: str, line: int) -> AbstractContextManager[None]:
    """Return the context manager for the `with` statement around the loop at this file and line.

    For a loop that does not train, the context manager does nothing.
    """
    site = SOURCES[path].sites.get(line) if path in SOURCES else None
    if site is None or not _hooks_are_active():
        return contextlib.nullcontext()
    # The usual case: the source shows that the loop trains.
    if site.is_training and not site.is_in_generator:
        return _LoopContext(site, sys._getframe(1))
    if _run is not None:
        # Inside a run, a generator's loop or an engine's inner loop may belong to that run.
        may_train = site.is_in_generator or site in _run.indirect_sites
        if may_train and _run.follows(site, sys._getframe(1)):
            return _LoopContext(site, sys._getframe(1))
    elif site.num_misses < MAX_MISSES:
        # Outside a run, only the loop's variables and its callers can tell.
        if (bindings := _find_bindings(site, sys._getframe(1))) is not None:
            return _LoopContext(site, sys._getframe(1), bindings)
        site.num_misses += 1
    return contextlib.nullcontext()


def _find_bindings(site: Site, frame: FrameType) -> Bindings | None:
    """Return the callbacks through which a loop trains, or None if it must not open a run.

    An error only causes a warning.
    """
    from unbroken.integrations.loops.generator_loops import is_only_run
    from unbroken.integrations.loops.indirect_loops import training_bindings

    def find() -> Bindings | None:
        if site.is_in_generator and not site.source.is_engine and not is_only_run(frame):
            return None
        return {} if site.is_training else training_bindings(site, frame)

    return _searching.call(find)


def over(line: int, iterable: Any) -> Any:
    """Return the iterable that a `for` statement uses in place of `iterable`.

    In a training loop, it yields the same items, and tells the run of each iteration.
    """
    if _waiting and _waiting[-1].is_at(sys._getframe(1), line):
        _waiting[-1].iterable = iterable
        return _waiting[-1]
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return iterable
    return _run.over(iterable)


def again(line: int) -> bool:
    """Tell the run of the next iteration of a `while` loop. Called before the loop's condition.

    Returns False to skip the loop, if an earlier launch has already finished this training.
    """
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return True
    return _run.next_iteration()


def ends_setup(line: int) -> tuple[type[BaseException], ...]:
    """Return the classes that the `except` clause around the body of the loop at `line` catches."""
    error = sys.exc_info()[1]
    is_for_loop = isinstance(error, SetupEnded) and error.args[0].is_at(sys._getframe(1), line)
    return (SetupEnded,) if is_for_loop else ()


def enters_else(line: int, is_jump: bool) -> bool:
    """Return False if a restart has skipped the loop at this line, and so must skip its `else`.

    With `is_jump`, it is asked about the `break` or `continue` at the end of that `else`, which is
    repeated if the first attempt has reached it.
    """
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return True
    return _run.enters_else(is_jump=is_jump)


def has_returned() -> bool:
    """Return True if a restart has restored the value with which a finished loop had returned."""
    return read_one(sys._getframe(1), RETURNED) is not None


def leaving(line: int, number: int, condition: Any) -> bool:
    """Return the truth of a condition that leaves a loop, as `LoopRun.tested_exit` decides it.

    `number` is the condition's index in `Site.exits` of the loop at `line`.
    """
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return bool(condition)
    return _run.tested_exit(number, is_true=bool(condition))


def cause(line: int, column: int, value: Any) -> Any:
    """Return `value`, an operand as in `done = a or b`, and tell the run if it is true.

    `line` and `column` are the operand's key in `Site.causes`.
    """
    if _run is not None and _hooks_are_active() and _is_true(value):
        _run.raised_flag(sys._getframe(1), (line, column))
    return value


def iterator(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Return `function(iterable)`, where `function` is whatever the script's name `iter` refers to.

    If the iterable is a loader, the result is a `Cursor`, which a restart can create again.
    """
    if function is not iter or not _hooks_are_active():
        return function(iterable)
    if _run is None and not _will_train():
        return iterator_in_setup(function, iterable)
    from unbroken.integrations.loops.cursors import iterate

    return iterate(iterable, is_in_run=_run is not None)


def iterator_in_generator(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Like `iterator`, in a generator with a callback. One that only yields data gets no cursor."""
    if not _hooks_are_active():
        return function(iterable)
    from unbroken.integrations.loops.generator_loops import is_only_run

    frame = sys._getframe(1)
    may_train = is_only_run(frame) if _run is None else _run.has_generator(frame)
    return iterator(function, iterable) if may_train else function(iterable)


def iterator_in_setup(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Like `iterator`, but it makes a cursor only before a run is open. See `setup_iterators`."""
    if function is not iter or _run is not None or not _hooks_are_active():
        return function(iterable)
    from unbroken.integrations.loops import setup_iterators

    with uncatchable():
        is_tracked = setup_iterators.should_track(iterable) and _libraries_are_supported()
    return setup_iterators.track(iterable) if is_tracked else iter(iterable)


def assigned_loss(value: Any) -> None:
    """Offer a value as the step's training loss. `losses.StepLoss` chooses among the offers."""
    if _run is not None and _hooks_are_active():
        _run.assigned_loss(sys._getframe(1), value)


def patch_data_loader(module: ModuleType) -> None:
    """Patch `DataLoader` as torch is imported, to see the iterators that constructors make.

    YOLO's loader begins one endless pass in its constructor. When the training loop is entered,
    that loader's workers are already running, and it would be too late to track it.
    """
    attachment = attachment_in_force()
    if attachment is None or not attachment.loops:
        return
    plain_iter = module.DataLoader.__iter__

    @functools.wraps(plain_iter)
    def early_iter(loader: Any) -> Any:
        if not is_under_construction(loader) or not _hooks_are_active() or not _will_train():
            return plain_iter(loader)
        from unbroken.integrations.loops.loader_methods import is_in_plain_iter
        from unbroken.integrations.loops.loader_registry import LOADERS

        if is_in_plain_iter(loader):  # the patch of `LOADERS` is above this one, and has called it
            return plain_iter(loader)
        LOADERS.install()
        return LOADERS.iterate(loader)

    Patch(declared.EARLY_LOADERS, module.DataLoader, __iter__=early_iter)


def patch_join(module: ModuleType) -> None:
    """Patch `Join` as torch is imported, because its block may begin before the training loop."""
    if (attachment := attachment_in_force()) is not None and attachment.loops:
        from unbroken.training.own_loops.joins import wrap_join

        wrap_join()


class _LoopContext(EnteredLoop):
    """The context manager around one execution of a training loop.

    The outermost loop (the root) opens the run, and closes it at the end. A loop inside it only
    adds a level to that run.
    """

    _is_root = _is_level = False

    def __enter__(self) -> None:
        if _waiting and all(outer.is_in_body for outer in _waiting):
            self._open_outer_run()
        if _run is not None:
            _run.enter_level(self.site, self.frame)
            self._is_level = True
        elif not self._open() and self.site.has_inner and not self.site.is_in_generator:
            _waiting.append(self)

    def _open_outer_run(self) -> None:
        """Give the run to the outermost waiting loop that has got its optimizer by now, if any."""
        loops = list(_waiting)
        while loops and not (loops[0].parameters and loops[0]._open(inner=self.site)):
            del loops[0]
        for outer in loops:
            assert _run is not None
            if not outer._is_root:
                outer.__enter__()
            if _run.is_innermost(outer.frame, outer.site.node.lineno):
                _run.join_iteration(outer)

    def _open(self, inner: Site | None = None) -> bool:
        global _run, _owner_pid
        with uncatchable():
            # Once unbroken has had to give up an outer loop's run, the loops inside that one must
            # not open runs either. Each would take the folder of a later training.
            if is_turned_off() or not _libraries_are_supported():
                return False
            from unbroken.integrations.loops.opening import open_run

            _run = open_run(self, inner)
            _owner_pid = os.getpid()
        if _run is not None:
            self._is_root = True
            _waiting.clear()
        return self._is_root

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        global _run
        # Do not keep the frame, which holds all of the script's variables.
        run, frame = _run, self.frame
        del self.frame, self.iterable, self.items
        if self in _waiting:
            _waiting.remove(self)
        if run is None or os.getpid() != _owner_pid:
            return
        if run.is_reading_generator:
            run.close_generator(frame, self.site)
        if error is not None and self.site.source.is_engine and _is_engine_termination(error):
            error = None
        if self._is_root:
            _run = None
            with uncatchable():
                run.end(error)
        elif self._is_level:
            run.leave_level(has_failed=error is not None)


def _is_true(value: Any) -> bool:
    """Like `bool`, but False for an array, which the script may reduce before it tests the flag."""
    with contextlib.suppress(ValueError, RuntimeError):
        return bool(value)
    return False


def _will_train() -> bool:
    """Return True if a training loop has been compiled, and it can be protected."""
    with uncatchable():
        return has_training_site() and _libraries_are_supported()


@functools.cache
def _libraries_are_supported() -> bool:
    """Return True if the installed libraries have the private names that we need, or else warn.

    Loaders may be tracked before any run is opened, so this is checked before both.
    """
    from unbroken.integrations.library_changes import fits_libraries

    attachment = attachment_in_force()
    assert attachment is not None, "the hooks check this first"
    directory = functools.partial(next_directory, attachment)
    return fits_libraries(directory, adapter="unbroken.integrations.loops.opening")


def _is_engine_termination(error: BaseException) -> bool:
    """Return True for the exception by which Ignite leaves its loops, which is no failure.

    Ignite raises it after `terminate()`, and at `max_iters`.
    """
    return type(error).__name__.startswith("_EngineTerminate")


def _hooks_are_active() -> bool:
    """Return True in the main thread of a process that has loop hooks and has imported torch.

    It is False in a DataLoader's worker, and in any child that was forked during a run.
    """
    if threading.current_thread() is not threading.main_thread():
        return False
    if _run is not None:
        return os.getpid() == _owner_pid
    data = sys.modules.get("torch.utils.data")
    attachment = attachment_in_force()  # None inside a trainer
    return (
        data is not None
        and data.get_worker_info() is None
        and attachment is not None
        and attachment.loops
    )
