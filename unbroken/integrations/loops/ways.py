"""Tell whether a statement holds the result of one training loop while it runs the next.

    for round_ in range(rounds):
        weights = [client.fit(model) for client in clients]

While the second client trains, the first one's result is in no variable, but on the interpreter's
stack. A restart into the second loop would compute it again, from other weights, and could not
correct it. Such a loop therefore gets no snapshots, and the next one follows the statement.
"""

from __future__ import annotations

import ast
from types import FrameType
from typing import NamedTuple

from unbroken.integrations.loops import frames
from unbroken.integrations.loops.liveness import Scope


class Place(NamedTuple):
    """The statement that a frame of the project is executing."""

    scope: Scope
    statement: ast.stmt | None


Way = tuple[Place, ...]


def way_to(frame: FrameType, outer: FrameType) -> Way:
    """Return the places of the frames from `outer` down to `frame`."""
    callers = [frame]
    while callers[-1] is not outer and callers[-1].f_back is not None:
        callers.append(callers[-1].f_back)
    scopes = ((frames.scope_of(one), one) for one in reversed(callers))
    return tuple(Place(scope, _statement_of(one)) for scope, one in scopes if scope)


def holds_earlier_result(before: Way, now: Way) -> bool:
    """Return True unless the ways to two loops part at two plain statements of one function."""
    for depth, (one, other) in enumerate(zip(before, now, strict=False)):
        if one != other:
            adds = any(isinstance(place.statement, ast.AugAssign) for place in now[depth:])
            return adds or one.scope is not other.scope
    return True


def _statement_of(frame: FrameType) -> ast.stmt | None:
    inner_first = reversed(frames.nodes_at_line(frame))
    return next((one for one in inner_first if isinstance(one, ast.stmt)), None)
