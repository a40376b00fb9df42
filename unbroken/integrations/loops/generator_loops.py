"""Follow the training loops of a generator whose items a `for` statement takes.

    for step, loss in enumerate(train()):

Reading such a generator again would repeat its training. So the statement counts as a level with a
single iteration, and the generator's loops are the levels inside it. A restart enters them at their
saved places, and only the number of items has to be kept.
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
    """Stands in for the iterable of such a statement. `level.first` counts its items.

    Args:
        start: The first number of `enumerate`, or None without it.
        is_resuming: Whether a restart has yet to reach its saved position.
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
        while self._is_resuming():  # the statement has had these before the snapshot
            item = next(self._items)
        count = self._level.first or 0
        self._level.first = count + 1
        return item if self._start is None else (self._start + count, item)


def follow_generator(
    level: Level, iterable: Any, is_resuming: Callable[[], bool]
) -> GeneratorItems | None:
    """Return the stand-in and set `level.generator`, if this is a new generator that trains.

    It may be inside `tqdm`, and that inside `enumerate`. Other wrappers have state of their own.
    """
    site = level.site
    if not isinstance(site.node, ast.For) or not _is_made_in_place(site.node.iter):
        return None
    start = None
    if type(iterable) is enumerate:
        iterable, start = cast(Any, iterable).__reduce__()[1]
    generator = _inside_progress_bar(iterable)
    if not _is_unstarted_training_generator(generator) or any(
        is_pause(site, one.condition) for one in site.exits
    ):
        return None
    level.generator = generator
    return GeneratorItems(level, iter(iterable), start, is_resuming)


def runs_in(generator: Any, frame: FrameType) -> bool:
    """Return True for the frame of a generator, or of one that it has entered with `yield from`."""
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
        if frame is generator.gi_frame:
            return True
        caller = frame.f_back
        if not _is_at_yield_from(caller):
            return False
        frame = caller
    return False


def _is_at_yield_from(frame: FrameType) -> bool:
    scope = frames.scope_of(frame)
    return scope is not None and any(
        isinstance(node, ast.YieldFrom) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0)
        for node in ast.walk(scope)
    )


def _is_made_in_place(node: ast.expr) -> bool:
    """No variable then holds the generator, which may be closed when the statement ends."""
    while isinstance(node, ast.Call) and last_name(node) in ("enumerate", "tqdm") and node.args:
        node = node.args[0]
    return isinstance(node, ast.Call)


def _inside_progress_bar(value: Any) -> Any:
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
