"""Support training loops that are inside a generator, which a `for` statement reads:

    def train():
        for batch in loader:
            ...                 # backward and step
            yield loss

    for step, loss in enumerate(train()):
        print(step, loss)

A restart normally puts an iterator in position by reading it again. Here that would repeat the
training. So the outer `for` statement is treated as a loop with a single iteration, and the
generator's loops as the loops nested in it. A restart enters those at their saved positions. For
the outer statement, only the number of items has to be saved, for `enumerate`.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterator
from types import FrameType, GeneratorType
from typing import Any, cast

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.pauses import is_pause
from unbroken.integrations.loops.sites import SOURCES, last_name


class GeneratorItems:
    """Replaces the iterable of a `for` statement that reads a training generator.

    It counts the items in `level.first`, which snapshots store.

    Args:
        level: The running `for` statement.
        items: The generator, or the iterator of a progress bar around it.
        start: The first number of `enumerate`, which this class replaces, or None without it.
        is_resuming: Returns True while a restart has not reached its saved position.
    """

    def __init__(
        self,
        level: Level,
        items: Iterator[Any],
        start: int | None,
        is_resuming: Callable[[], bool],
    ) -> None:
        self._level = level
        self._items = items
        self._start = start
        self._is_resuming = is_resuming

    def __iter__(self) -> GeneratorItems:
        return self

    def __next__(self) -> Any:
        item = next(self._items)
        # Drop what the generator yields on its way to the saved position. The statement's body has
        # had those items before the snapshot.
        while self._is_resuming():
            item = next(self._items)
        count = self._level.first or 0
        self._level.first = count + 1
        return item if self._start is None else (self._start + count, item)


def follow_generator(
    level: Level, iterable: Any, is_resuming: Callable[[], bool]
) -> GeneratorItems | None:
    """If a `for` statement reads a new generator that trains, return its replacement, or else None.

    It also sets `level.generator`. The generator may be inside `tqdm`, and that inside `enumerate`.
    Other wrappers are not supported, because they have state of their own.
    """
    site = level.site
    if not isinstance(site.node, ast.For) or not _is_made_in_place(site.node.iter):
        return None
    start = None
    if type(iterable) is enumerate:
        # `__reduce__` gives the iterator inside an `enumerate`, and its next number.
        iterable, start = cast(Any, iterable).__reduce__()[1]
    generator = _inside_progress_bar(iterable)
    if not _is_unstarted_training_generator(generator) or any(
        is_pause(site, condition) for condition in site.leaving_conditions
    ):
        return None
    level.generator = generator
    return GeneratorItems(level, iter(iterable), start, is_resuming)


def runs_in(generator: Any, frame: FrameType) -> bool:
    """Return True if `frame` is the generator's own, or one it has entered with `yield from`."""
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
        if frame is generator.gi_frame:
            return True
        caller = frame.f_back
        if not _is_at_yield_from(caller):
            return False
        frame = caller
    return False


def _is_at_yield_from(frame: FrameType) -> bool:
    """Return True if the frame's current line is part of a `yield from`."""
    scope = frames.scope_of(frame)
    return scope is not None and any(
        isinstance(node, ast.YieldFrom) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0)
        for node in ast.walk(scope)
    )


def _is_made_in_place(node: ast.expr) -> bool:
    """Return True if the `for` statement itself calls the generator function.

    No variable then holds the generator, so it may be closed when the statement ends.
    """
    while isinstance(node, ast.Call) and last_name(node) in ("enumerate", "tqdm") and node.args:
        node = node.args[0]
    return isinstance(node, ast.Call)


def _inside_progress_bar(value: Any) -> Any:
    """Return the iterable inside a tqdm bar or its iterator, or else `value` itself."""
    if type(value) is GeneratorType and value.gi_frame and value.__qualname__ == "tqdm.__iter__":
        value = value.gi_frame.f_locals["self"]
    return value.iterable if type(value).__module__.startswith("tqdm.") else value


def _is_unstarted_training_generator(value: Any) -> bool:
    """Return True for a generator that has not begun, and has a training loop."""
    if type(value) is not GeneratorType or inspect.getgeneratorstate(value) != inspect.GEN_CREATED:
        return False
    source = SOURCES.get(value.gi_code.co_filename)
    scope = None if source is None else source.scope_of(value.gi_code)
    return source is not None and any(
        site.scope is scope and site.is_training for site in source.sites.values()
    )
