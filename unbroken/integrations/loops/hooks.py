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

from unbroken.core.attachment import attachment_in_force
from unbroken.core.patches import Patch
from unbroken.integrations.loops.frames import is_constructor_of
from unbroken.integrations.loops.sites import SOURCES, Site, has_training_site
from unbroken.worker.attach.trainings import next_directory
from unbroken.worker.exits import uncatchable

if TYPE_CHECKING:
    from unbroken.integrations.loops.run import LoopRun

_run: LoopRun | None = None
_owner = 0


def loop(path: str, line: int) -> AbstractContextManager[None]:
    """Return the context that encloses a loop."""
    site = SOURCES[path].sites.get(line) if path in SOURCES else None
    if site is None or not _is_wanted() or not site.is_training:
        return contextlib.nullcontext()
    return _Entered(site, sys._getframe(1))


def over(line: int, iterable: Any) -> Any:
    """Return what a `for` statement iterates over."""
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _is_wanted():
        return iterable
    return _run.over(iterable)


def again(line: int) -> bool:
    """Called before the condition of a `while` statement.

    Returns False to skip the loop of a run that is finished.
    """
    if _run is None or not _run.is_innermost(sys._getframe(1), line) or not _is_wanted():
        return True
    return _run.next_iteration()


def leaving(line: int, number: int, condition: Any) -> bool:
    """Return the truth of the condition of one of a loop's exits."""
    is_true = bool(condition)
    if _run is not None and _run.is_innermost(sys._getframe(1), line) and _is_wanted():
        _run.tested_exit(number, is_true=is_true)
    return is_true


def iterator(function: Callable[[Any], Any], iterable: Any) -> Any:
    """Return `iter(iterable)`, in a form that a restart can create again if it is a loader's."""
    if function is not iter or not _is_wanted() or (_run is None and not _will_train()):
        return function(iterable)
    from unbroken.integrations.loops.cursors import iterate

    return iterate(iterable)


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
        if not is_constructor_of(loader, sys._getframe(1)) or not _is_wanted() or not _will_train():
            return plain_iter(loader)
        from unbroken.integrations.loops.passes import LOADERS

        LOADERS.install()
        return LOADERS.iterate(loader, is_constructing=True)

    Patch(module.DataLoader, __iter__=early_iter)


class _Entered:
    def __init__(self, site: Site, frame: FrameType) -> None:
        self._site = site
        self._frame = frame
        self._is_root = self._is_level = False

    def __enter__(self) -> None:
        global _run, _owner
        if _run is not None:
            _run.enter(self._site, self._frame)
            self._is_level = True
            return
        with uncatchable():
            if not _fits():
                return
            from unbroken.integrations.loops.run import open_run

            _run, _owner = open_run(self._site, self._frame), os.getpid()
        self._is_root = _run is not None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        global _run
        run = _run
        del self._frame
        if run is None or os.getpid() != _owner:
            return
        if self._is_root:
            _run = None
            with uncatchable():
                run.end(error)
        elif self._is_level:
            run.leave_level(has_failed=error is not None)


def _will_train() -> bool:
    with uncatchable():
        return has_training_site() and _fits()


@functools.cache
def _fits() -> bool:
    """Loaders are tracked before any run is opened, so this comes before that too."""
    from unbroken.integrations.library_changes import fits_libraries

    attachment = attachment_in_force()
    assert attachment is not None, "the hooks check this first"
    directory = functools.partial(next_directory, attachment)
    return fits_libraries(directory, adapter="unbroken.integrations.loops.run")


def _is_wanted() -> bool:
    if threading.current_thread() is not threading.main_thread():
        return False
    if _run is not None:
        return os.getpid() == _owner
    data = sys.modules.get("torch.utils.data")
    attachment = attachment_in_force()  # None inside a trainer
    return (
        data is not None
        and data.get_worker_info() is None
        and attachment is not None
        and attachment.loops
    )
