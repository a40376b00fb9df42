"""Decide whether a launch may continue a `for` loop over a `range` that has finished.

    for epoch in range(args.epochs):
        ...
        if num_bad_epochs >= args.patience:
            break

A run that has used up its range goes on with more epochs. One that has left by this `break` goes on
with more patience, because the plain command would then have begun the next epoch.

A *patience test* is such an `if counter >= limit: break`, also with `>` or `==`, at the end of the
loop's body. A launch continues if its limit is higher than any that the saved counter would meet.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from typing import Any

from unbroken.integrations.loops.exit_causes import evaluate
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.sites import last_name

_OUTPUT_FUNCTIONS = ("print", "write", "info", "warning")


class LoopEnd:
    """How the outermost loop has ended. Create it when the loop is entered, before a restore."""

    def __init__(self, root: Level) -> None:
        self._root = root
        # The patience tests and their limits at this launch, by their index in `Site.exits`.
        self._tests = {
            number: test
            for number, one in enumerate(root.site.exits)
            if isinstance(test := one.condition, ast.Compare)
            and [type(op) for op in test.ops] in ([ast.Gt], [ast.GtE], [ast.Eq])
            and _is_last(test, root.site.node.body)
        }
        self._limits = {
            number: self._integer(test.comparators[0]) for number, test in self._tests.items()
        }
        self._patience: list[int] | None = None
        """The index of the test that has ended the loop, and the highest limit that would have."""

    def note_break(self, number: int) -> None:
        """Call when the condition `Site.exits[number]` has just been true."""
        if (limit := self._limits.get(number)) is None:
            return
        test = self._tests[number]
        waited = self._integer(test.left)
        if waited is not None and self._integer(test.comparators[0]) == limit:
            # A counter of 5 meets `>= 5`, but only `> 4`.
            self._patience = [number, waited - isinstance(test.ops[0], ast.Gt)]

    def state(self) -> dict[str, Any] | None:
        """Return what `continues` needs, or None if no launch can go on. The keys are stored.

        "stop" is the first number of the range that the loop has not begun.
        """
        root = self._root
        if root.first is None or root.stop is None or root.site.node.orelse:
            return None
        if root.has_run_out:
            return {"stop": root.stop}
        if self._patience is None or root.cursor is None:
            return None
        return {"stop": root.first + root.cursor.count * root.step, "patience": self._patience}

    def continues(self, saved: Mapping[str, Any], iterable: Any) -> bool:
        """Return True if this launch's loop over `iterable` would not have ended at `saved`."""
        if "patience" in saved:
            number, highest_reached = saved["patience"]
            limit = self._limits.get(number)
            if limit is None or limit <= highest_reached:
                return False
        return type(iterable) is range and bool(range(saved["stop"], iterable.stop, iterable.step))

    def _integer(self, node: ast.expr) -> int | None:
        frame = self._root.frame
        value = evaluate(node, frame.f_globals | dict(frame.f_locals))
        return value if type(value) is int else None


def _is_last(test: ast.expr, body: Sequence[ast.stmt]) -> bool:
    """Return True for an `if test: break` that ends the iteration, and at most prints something."""
    match body:
        case [*_, ast.If(condition, [*before, ast.Break()], [])] if condition is test:
            return all(
                isinstance(one, ast.Expr) and last_name(one.value) in _OUTPUT_FUNCTIONS
                for one in before
            )
        case [*_, ast.If(_, first, second)]:
            return _is_last(test, first) or _is_last(test, second)
    return False
