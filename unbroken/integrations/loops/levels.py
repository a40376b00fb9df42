"""The training loops that are running, and the variables of their frames.

A *level* is one execution of a training loop. With an epoch loop around a batch loop, there are two
levels, and each epoch creates a new inner one.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.integrations.loops.liveness import Names
from unbroken.integrations.loops.saving import Capture
from unbroken.integrations.loops.sites import Site
from unbroken.integrations.loops.ways import Way


@dataclass(eq=False)
class Level:
    """One training loop while it runs.

    A restart goes back to the start of an outer loop's iteration, the *top*, and runs the code from
    there to the inner loop again. Several fields exist for that.

    Attributes:
        site: The loop's statement in the source.
        frame: The frame that executes the loop.
        ordinal: How many training loops the enclosing loop's iteration had entered before this one.
        updates_before: The run's count of optimizer updates when the loop was entered.
        cursor: For a `for` statement, the wrapper that counts its items.
        first: For a loop over a `range`, its first number. A restart keeps that number, although a
            script that loads its own checkpoint may now write `range(start_epoch, ...)` with
            another one. If `generator` is set, this is the number of items so far instead.
        stop, step: The number that follows that range's last one, and the distance between two.
        has_run_out: The `for` statement has taken all items, and has not been left by `break`.
        num_entered: How many training loops the current iteration has entered.
        last_way: The statements through which it has reached the last of those. See `way_to`.
        top: The encoded variables at the start of the current iteration, if `has_inner`. It is
            empty if the iteration has begun as a part of the set-up (see `late_opening`).
        top_streams: The states of the global random generators at that moment.
        top_loaders: `LoaderTracker.own_state` of each loader at that moment, by path.
        remade: The objects that cannot be saved but existed when the loop was entered, by id. They
            are not lost, because a restart runs the code that has made them.
        assigned: The variables that a restart will have bound when it enters this loop, because the
            code before the loop assigns them or the enclosing loop's `top` restores them.
        generator: The generator that a `for` statement reads, if that generator's loops are the
            next levels. See `generator_loops`.
        raised: The stop variables, such as `done`, that one of `Site.causes` has made true. Each
            maps to that condition if it is a pause, such as a time limit, and else to None.
        has_inner: Whether another training loop may run inside this one.
    """

    site: Site
    frame: FrameType
    ordinal: int
    updates_before: int
    cursor: Cursor | None = None
    first: int | None = None
    stop: int | None = None
    step: int = 1
    has_run_out: bool = False
    num_entered: int = 0
    last_way: Way = ()
    top: Capture | None = None
    top_streams: dict[str, Any] = field(default_factory=dict)
    top_loaders: dict[str, Any] = field(default_factory=dict)
    remade: dict[int, Any] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    generator: Any = None
    raised: dict[str, ast.expr | None] = field(default_factory=dict)
    has_inner: bool = False

    @property
    def length(self) -> int | None:
        """How many numbers the loop's `range` has, unless a snapshot cannot hold so many."""
        if self.first is None or self.stop is None or abs(self.stop) > sys.maxsize:
            return None
        return (self.stop - self.first) // self.step

    @property
    def is_about_to_end(self) -> bool:
        """Whether this is a loop over a `range` without a further item, and without an `else`."""
        if self.cursor is None or self.first is None or self.site.node.orelse:
            return False
        return self.first + self.cursor.count * self.step == self.stop

    @property
    def live_at_head(self) -> Names:
        """The variables that are live (may still be read) between two iterations."""
        return self.site.source.liveness(self.site.scope).at_head(self.site.node)

    @property
    def live_around(self) -> Names:
        """The variables that are live before the loop, between its iterations or after it."""
        return self.site.source.liveness(self.site.scope).around(self.site.node) | self.live_at_head

    def drop_overwritten(self, inner: Level) -> None:
        """Drop from `top` the unsaved objects that were replaced, unread, on the way to `inner`.

        For example, the previous epoch's loader is live if an inner loop builds the next one,
        because that loop might not run. A restart goes into that loop, so it does not need the old
        loader. Call it when `inner` has been entered.
        """
        if self.top is None or not self.top.unsaved:
            return
        line = inner.site.node.lineno if inner.frame is self.frame else self.frame.f_lineno
        names = self.site.source.liveness(self.site.scope).overwritten(self.site.node, line)
        self.top.drop_unsaved(names, held_ids=inner.remade)

    @property
    def live_after(self) -> Names:
        """The variables that are live once the loop has ended."""
        return self.site.source.liveness(self.site.scope).after(self.site.node)


class Stack:
    """The live variables of the call stack, from the outermost level's frame to the innermost's.

    For example, `main` may have the epoch loop and call `train_epoch`, which has the batch loop.
    Frames of libraries in between are left out.

    Args:
        levels: The running loops, from the outermost.
        innermost: The names to use in the innermost frame. In the other frames, the names follow
            from the line that each is executing.
    """

    def __init__(self, levels: list[Level], innermost: Names) -> None:
        frame = levels[-1].frame
        self._frames = [(frame, innermost)]
        self._levels = levels
        while frame is not levels[0].frame and frame.f_back is not None:
            frame = frame.f_back
            if (names := frames.live_in(frame)) is not None:
                self._frames.insert(0, (frame, names))

    @property
    def functions(self) -> list[str]:
        """The name of each frame's function, from the outermost."""
        return [frame.f_code.co_name for frame, _ in self._frames]

    def read(self) -> list[dict[str, Any]]:
        """Return each frame's live variables, from the outermost frame.

        A stop variable that a pause has set reads as 0, or a restart would leave the loop at once.
        """
        found = {frame: frames.read(frame, names) for frame, names in self._frames}
        for level in self._levels:
            for flag, cause in level.raised.items():
                if cause is not None and flag in found.get(level.frame, ()):
                    # The product is a zero, and a tensor stays a tensor.
                    found[level.frame][flag] = found[level.frame][flag] * False
        return list(found.values())

    def cursors(self) -> Iterator[tuple[FrameType, str, Cursor]]:
        """Yield the frame, the name and the value of each live variable that holds a cursor."""
        for frame, names in self._frames:
            for name, value in frames.read(frame, names).items():
                if type(value) is Cursor:
                    yield frame, name, value

    def write(self, assigned: list[dict[str, Any]]) -> None:
        """Assign variables. `assigned` has one dict for each frame, like the result of `read`."""
        for (frame, _), values in zip(self._frames, assigned, strict=False):
            frames.write(frame, values)

    def count_iterators(self, known: Mapping[int, Cursor]) -> None:
        """Wrap each plain iterator among the variables in a cursor, so that its items are counted.

        Call it when an inner loop is entered, for iterators that were made at the start of the
        epoch. `known` has the cursors that exist already, by their iterator's id.
        """
        found = self.read()
        cursors = {
            id(value): known.get(id(value)) or Cursor().start(value)
            for variables in found
            for value in variables.values()
            if is_raw_iterator(value)
        }
        if cursors:
            replaced = [
                {name: cursors[id(one)] for name, one in variables.items() if id(one) in cursors}
                for variables in found
            ]
            self.write(replaced)
