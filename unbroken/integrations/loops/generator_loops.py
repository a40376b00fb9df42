"""Support training loops that are inside a generator.

Such a loop is judged like any other: by names, or by the callbacks in its variables. But a restart
does not yield the earlier items again, so it also matters what the *reader* has done with them:

    for loss in train(): ...    the reader's variables are saved with those of the generator
    list(train())               the reader keeps nothing, so the generator's loop opens the run
    losses = list(train())      the reader's state cannot be saved, so the loop gets no run

In the first case, the reader's loop opens the run:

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
from collections.abc import Callable, Iterable, Iterator
from types import FrameType, GeneratorType
from typing import TYPE_CHECKING, Any, cast

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.indirect_loops import training_bindings
from unbroken.integrations.loops.pauses import is_pause
from unbroken.integrations.loops.sites import SOURCES, last_name

if TYPE_CHECKING:  # it needs private names of torch, which the hooks have not checked yet
    from unbroken.integrations.loops.levels import Level

_CONTAINERS = ("list", "tuple", "deque")
"""They take all items of an iterator, and run none of the script's code in between."""


def _counted_items(
    level: Level, items: Iterator[Any], start: int | None, is_resuming: Callable[[], bool]
) -> Iterator[Any]:
    """Yield the items of a training generator, and count them in `level.first` for snapshots.

    Args:
        level: The running `for` statement.
        items: The generator, or the iterator of a progress bar around it.
        start: The first number of the `enumerate` that this replaces, or None without one.
        is_resuming: Returns True while a restart has not reached its saved position. The
            statement's body has had the items on that way before the snapshot.
    """
    for item in items:
        if not is_resuming():
            count = level.first or 0
            level.first = count + 1
            yield item if start is None else (start + count, item)


def follow_generator(
    level: Level, iterable: Any, is_resuming: Callable[[], bool]
) -> Iterator[Any] | None:
    """If a `for` statement reads a new generator that trains, return its replacement, or else None.

    It also sets `level.generator`. The generator may be inside `tqdm`, and that inside `enumerate`.
    Other wrappers are not supported, because they have state of their own.
    """
    site = level.site
    # If the statement itself calls the generator function, no variable holds the generator, so it
    # may be closed when the statement ends.
    if site.iterable_call is None:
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
    return _counted_items(level, iter(iterable), start, is_resuming)


def runs_in(levels: Iterable[Level], frame: FrameType) -> bool:
    """Return True if a generator's frame belongs to a level, directly or through `yield from`."""
    own = [one.frame for one in levels if one.site.is_in_generator]
    own += [one.generator.gi_frame for one in levels if one.generator is not None]
    while own and frame not in own:
        caller = frame.f_back
        if caller is None or not any(
            isinstance(one, ast.YieldFrom) for one in frames.nodes_at_line(caller)
        ):
            return False
        frame = caller
    return bool(own)


def is_only_run(frame: FrameType) -> bool:
    """Return True if the reader of a generator's frame runs it to its end, and drops its items."""
    if (reader := frame.f_back) is None:
        return False
    statements = [one for one in frames.nodes_at_line(reader) if isinstance(one, ast.stmt)]
    match [one for one in statements if not hasattr(one, "body")]:
        case [ast.Expr(ast.YieldFrom(ast.Call() as made))]:
            return last_name(made) == frame.f_code.co_name and is_only_run(reader)
        case [ast.Expr(ast.Call(function, [ast.Call() as made, *_]))]:
            return last_name(made) == frame.f_code.co_name and last_name(function) in _CONTAINERS
    return False


def _inside_progress_bar(value: Any) -> Any:
    """Return the iterable inside a tqdm bar or its iterator, or else `value` itself."""
    if type(value) is GeneratorType and value.gi_frame and value.__qualname__ == "tqdm.__iter__":
        value = value.gi_frame.f_locals["self"]
    return value.iterable if type(value).__module__.startswith("tqdm.") else value


def _is_unstarted_training_generator(value: Any) -> bool:
    """Return True for a generator that has not begun, and has a training loop."""
    if type(value) is not GeneratorType or inspect.getgeneratorstate(value) != inspect.GEN_CREATED:
        return False
    frame = cast(FrameType, value.gi_frame)
    scope = frames.scope_of(frame)
    return scope is not None and any(
        site.scope is scope and (site.is_training or training_bindings(site, frame))
        for site in SOURCES[frame.f_code.co_filename].sites.values()
    )
