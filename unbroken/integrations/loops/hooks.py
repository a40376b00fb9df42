"""What rewritten code calls.

A hook does nothing in a loop that does not train, in another thread, and in a loader's worker.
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

from unbroken.core.interpreter import patch_table as declared
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.interpreter.patches import Patch
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.integrations.loops.frames import is_constructor_of
from unbroken.integrations.loops.sites import SOURCES, Bindings, Site, has_training_site
from unbroken.worker.attach.trainings import next_directory
from unbroken.worker.exits import uncatchable

if TYPE_CHECKING:
    from unbroken.integrations.loops.run import LoopRun

MAX_MISSES = 100
"""A loop is no longer suspected of training through its variables after so many entries without.

An engine's loop may evaluate first.
"""

_run: LoopRun | None = None
_owner_pid = 0
_searching = OptionalPart("the search for a loop that trains through a callback")


def loop(path: str, line: int) -> AbstractContextManager[None]:
    """Return the context that encloses a loop."""
    site = SOURCES[path].sites.get(line) if path in SOURCES else None
    if site is None or not _hooks_are_active():
        return contextlib.nullcontext()
    if site.is_training and not site.is_in_generator:
        return _LoopContext(site, sys._getframe(1))
    if _run is not None:
        may_train = site.is_in_generator or site in _run.indirect_sites
        if may_train and _run.follows(site, sys._getframe(1)):
            return _LoopContext(site, sys._getframe(1))
    elif site.num_misses < MAX_MISSES and (site.source.is_engine or not site.is_in_generator):
        if (bindings := _find_bindings(site, sys._getframe(1))) is not None:
            return _LoopContext(site, sys._getframe(1), bindings)
        site.num_misses += 1
    return contextlib.nullcontext()


def _find_bindings(site: Site, frame: FrameType) -> Bindings | None:
    from unbroken.integrations.loops.indirect_loops import training_bindings

    return _searching.call(lambda: training_bindings(site, frame))


def over(line: int, iterable: Any) -> Any:
    """Return what a `for` statement iterates over."""
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return iterable
    return _run.over(iterable)


def again(line: int) -> bool:
    """Called before the condition of a `while` statement.

    Returns False to skip the loop of a run that is finished.
    """
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _hooks_are_active():
        return True
    return _run.next_iteration()


def leaving(line: int, number: int, condition: Any) -> bool:
    """Return the truth of the condition of one of a loop's exits."""
    is_true = bool(condition)
    if _run is not None and _run.is_innermost(sys._getframe(1), line) and _hooks_are_active():
        _run.tested_exit(number, is_true=is_true)
    return is_true


def iterator(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Return `iter(iterable)`, in a form that a restart can create again if it is a loader's."""
    if function is not iter or not _hooks_are_active() or (_run is None and not _will_train()):
        return function(iterable)
    from unbroken.integrations.loops.cursors import iterate

    return iterate(iterable)


def iterator_in_loop(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Like `iterator`, but only during a run.

    One from the set-up is counted without the hook, and stored runs have that form.
    """
    return function(iterable) if _run is None else iterator(function, iterable)


def assigned_loss(value: Any) -> None:
    """Called after each assignment to `loss`, in a loop that has several."""
    if _run is not None and _hooks_are_active():
        _run.assigned_loss(sys._getframe(1), value)


def patch_data_loader(module: ModuleType) -> None:
    """Track a loader that begins one endless pass in its constructor, as YOLO's does.

    At the loop, its workers would be running.
    """
    attachment = attachment_in_force()
    if attachment is None or not attachment.loops:
        return
    plain_iter = module.DataLoader.__iter__

    @functools.wraps(plain_iter)
    def early_iter(loader: Any) -> Any:
        if (
            not is_constructor_of(loader, sys._getframe(1))
            or not _hooks_are_active()
            or not _will_train()
        ):
            return plain_iter(loader)
        from unbroken.integrations.loops.passes import LOADERS

        LOADERS.install()
        return LOADERS.iterate(loader, is_constructing=True)

    Patch(declared.EARLY_LOADERS, module.DataLoader, __iter__=early_iter)


class _LoopContext:
    def __init__(self, site: Site, frame: FrameType, bindings: Bindings | None = None) -> None:
        self._bindings = bindings
        self._site = site
        self._frame = frame
        self._is_root = self._is_level = False

    def __enter__(self) -> None:
        global _run, _owner_pid
        if _run is not None:
            _run.enter_level(self._site, self._frame)
            self._is_level = True
            return
        with uncatchable():
            if not _libraries_are_supported():
                return
            from unbroken.integrations.loops.opening import open_run

            _run, _owner_pid = open_run(self._site, self._frame, self._bindings), os.getpid()
        self._is_root = _run is not None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        global _run
        run, frame = _run, self._frame
        del self._frame
        if run is None or os.getpid() != _owner_pid:
            return
        if run.is_reading_generator:
            run.close_generator(frame, self._site)
        if error is not None and self._site.source.is_engine and _is_engine_termination(error):
            error = None
        if self._is_root:
            _run = None
            with uncatchable():
                run.end(error)
        elif self._is_level:
            run.leave_level(has_failed=error is not None)


def _will_train() -> bool:
    with uncatchable():
        return has_training_site() and _libraries_are_supported()


@functools.cache
def _libraries_are_supported() -> bool:
    """Loaders are tracked before any run is opened, so this comes before that too."""
    from unbroken.integrations.library_changes import fits_libraries

    attachment = attachment_in_force()
    assert attachment is not None, "the hooks check this first"
    directory = functools.partial(next_directory, attachment)
    return fits_libraries(directory, adapter="unbroken.integrations.loops.opening")


def _is_engine_termination(error: BaseException) -> bool:
    """Ignite leaves its loops with an exception after `terminate`, and at `max_iters`."""
    return type(error).__name__.startswith("_EngineTerminate")


def _hooks_are_active() -> bool:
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
