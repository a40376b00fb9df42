"""The nested training loops that are running, and the variables of their frames."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.cursors import Cursor, is_raw_iterator
from unbroken.integrations.loops.liveness import Names
from unbroken.integrations.loops.saving import Capture
from unbroken.integrations.loops.sites import Site


@dataclass(eq=False)
class Level:
    """One loop that is running.

    Attributes:
        ordinal: How many training loops the enclosing loop's iteration had entered before this one.
        updates_before: The number of updates when it was entered.
        cursor: Of a `for` statement.
        first: The first number of a `range`. A script that resumes by itself may choose another
            one. With `generator`, the number of its items so far.
        generator: The generator that a `for` statement reads, if its loops are the next levels.
        has_inner: Whether another training loop may run inside this one.
        top, top_streams: The variables and the generators when the present iteration began, if it
            may enter another level.
        top_loaders: By path, `LoaderTracker.own_state` at that moment.
        remade: By id, the unsaved objects that were there when it was entered. A restart runs the
            code that has made them.
        assigned: The variables that this code assigns, or that were restored before it.
    """

    site: Site
    frame: FrameType
    ordinal: int
    updates_before: int
    cursor: Cursor | None = None
    first: int | None = None
    num_entered: int = 0
    top: Capture | None = None
    top_streams: dict[str, Any] = field(default_factory=dict)
    top_loaders: dict[str, Any] = field(default_factory=dict)
    remade: dict[int, Any] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    generator: Any = None
    has_inner: bool = False

    @property
    def live_at_head(self) -> Names:
        return self.site.source.liveness(self.site.scope).at_head(self.site.node)

    @property
    def live_around(self) -> Names:
        """Also what the `for` statement iterates over, and what is read after the loop."""
        return self.site.source.liveness(self.site.scope).around(self.site.node) | self.live_at_head

    @property
    def live_after(self) -> Names:
        return self.site.source.liveness(self.site.scope).after(self.site.node)


class Stack:
    """The project's frames from the outermost level to the innermost, each with the names that are
    live in it.
    """

    def __init__(self, levels: list[Level], innermost: Names) -> None:
        frame = levels[-1].frame
        self._frames = [(frame, innermost)]
        while frame is not levels[0].frame and frame.f_back is not None:
            frame = frame.f_back
            if (names := frames.live_in(frame)) is not None:
                self._frames.insert(0, (frame, names))

    def read(self) -> list[dict[str, Any]]:
        return [frames.read(frame, names) for frame, names in self._frames]

    def cursors(self) -> Iterator[tuple[FrameType, str, Cursor]]:
        """Yield the variables that hold a cursor."""
        for frame, names in self._frames:
            for name, value in frames.read(frame, names).items():
                if type(value) is Cursor:
                    yield frame, name, value

    def write(self, assigned: list[dict[str, Any]]) -> None:
        for (frame, _), values in zip(self._frames, assigned, strict=False):
            frames.write(frame, values)

    def count_iterators(self) -> None:
        """Replace the iterators that the code at the start of an epoch has made with cursors."""
        found = self.read()
        cursors = {
            id(value): Cursor().start(value)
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
