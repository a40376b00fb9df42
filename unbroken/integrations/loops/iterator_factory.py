"""Rebuild an iterator near its saved position, if the script keeps that position itself.

A restart normally reads a generator again from its first item, which may take hours late in a
pretraining. But many scripts look like this:

    loader = batches(state)
    while True:
        batch, state = next(loader)

Here `batches(state)` with a recent `state` starts close to the saved position. So every few items,
a `Bookmark` records those arguments of the call that have changed. A restart can repeat the call
with a bookmark's arguments, and read on from there.

The restart compares a few items with the first attempt's. That does not prove that the iterator has
no other state. So `Cursor.skip_to` takes this short cut only in place of minutes of reading, and
the log and the certificate mention it.
"""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple

from unbroken.data.summaries import size_bytes
from unbroken.integrations.loops import frames
from unbroken.integrations.loops.sites import last_name, own_nodes
from unbroken.state import packing

ITEMS_PER_BOOKMARK = 4
"""The number of items from one bookmark to the next."""

MAX_BYTES = 1 << 16
"""A larger argument is taken to be data, and not a position."""

_TRIAL_ITEMS = 4 * ITEMS_PER_BOOKMARK
"""A container that is unchanged after this many items is a setting, and is no longer watched."""


ChangedArguments = dict[str, tuple[bool, bytes]]
"""Maps an argument's source text, such as "self.state", to `(is_same_object, packed_value)`.

`is_same_object` is True if the original object was modified in place, and False if the variable was
assigned another object. The pairs are plain tuples because snapshots store them.
"""


class Bookmark(NamedTuple):
    """The arguments of the iterator's call, as they were just before one item.

    Attributes:
        taken: The number of items before that one.
        digests: The digests of that item, and of those that follow it up to the next bookmark.
        arguments: The arguments that differed from the original call's.
    """

    taken: int
    digests: tuple[str, ...]
    arguments: ChangedArguments


class IteratorFactory:
    """The expression that has made an iterator, with bookmarks for evaluating it again.

    Args:
        node: The expression, such as `batches(state)`.
        frame: The frame in which it was evaluated.
        arguments: The current values of the arguments that may be a position, by their source text.

    Attributes:
        text: The expression's source, for messages.
        bookmarks: The two newest bookmarks.
        outer_bookmarks: The bookmarks at the start of the outermost loop's current iteration, to
            which a restart goes first.
    """

    def __init__(self, node: ast.expr, frame: FrameType, arguments: Mapping[str, Any]) -> None:
        self.text = ast.unparse(node)
        self.bookmarks: list[Bookmark] = []
        self.outer_bookmarks: list[Bookmark] = []
        self._node = node
        self._frame = frame
        self._initial_arguments = {
            text: (value, packing.encode(value)) for text, value in arguments.items()
        }
        self._watched = list(arguments)

    def read_arguments(self, taken: int) -> ChangedArguments:
        """Return the arguments whose value now differs from the original one.

        `taken` is the number of items so far.
        """
        found = {}
        for text in list(self._watched):
            value, (first, initial_data) = (
                _value_of(text, self._frame),
                self._initial_arguments[text],
            )
            data = packing.encode(value) if size_bytes(value) <= MAX_BYTES else None
            if data is not None and data != initial_data:
                found[text] = value is first, data
            elif taken >= _TRIAL_ITEMS and type(value) not in packing.SCALARS:
                self._watched.remove(text)
        return found

    def record(self, taken: int, digest: str, arguments: ChangedArguments) -> None:
        """Record the digest of the item that follows `taken` items.

        `arguments` is the result of `read_arguments` just before that item, or empty. A new
        bookmark needs new arguments, and also an item that differs from the last bookmark's,
        because equal items would confirm any position.
        """
        last = self.bookmarks[-1] if self.bookmarks else Bookmark(-1, ("",), {})
        if arguments and arguments != last.arguments and digest != last.digests[0]:
            self.bookmarks = [*self.bookmarks[-1:], Bookmark(taken, (digest,), arguments)]
        elif (
            self.bookmarks
            and taken == last.taken + len(last.digests) < last.taken + ITEMS_PER_BOOKMARK
        ):
            self.bookmarks = [*self.bookmarks[:-1], last._replace(digests=(*last.digests, digest))]

    def state(self) -> dict[str, Any]:
        """Return the bookmarks, as entries for the cursor's saved state."""
        bookmarks = {"marks": self.bookmarks, "held_marks": self.outer_bookmarks}
        return {name: [tuple(one) for one in found] for name, found in bookmarks.items() if found}

    def load(self, saved: Mapping[str, Any]) -> None:
        """Take the bookmarks from a cursor's saved state."""
        self.bookmarks = [Bookmark(*one) for one in saved.get("marks", ())]
        self.outer_bookmarks = [Bookmark(*one) for one in saved.get("held_marks", ())]

    def bookmarks_between(self, first: int, last: int) -> list[Bookmark]:
        """Return the bookmarks strictly between two counts of items, from the oldest."""
        for bookmarks in (self.bookmarks, self.outer_bookmarks):
            if found := [bookmark for bookmark in bookmarks if first < bookmark.taken < last]:
                return found
        return []

    def make(self, bookmark: Bookmark) -> Iterator[Any]:
        """Evaluate the expression with a bookmark's arguments, and return the new iterator.

        An argument that the script had modified in place is modified in place here too.
        """
        values = {text: value for text, (value, _) in self._initial_arguments.items()}
        for text, (is_same_object, data) in bookmark.arguments.items():
            value = packing.decode(data)
            values[text] = _fill_in_place(values[text], value) if is_same_object else value
        return new_iterator(self._node, self._frame, values)


def new_iterator(node: ast.expr, frame: FrameType, values: Mapping[str, Any]) -> Iterator[Any]:
    """Evaluate an expression with a frame's variables, and return an iterator over the result.

    `values` replaces some names in the expression, by their source text.
    """
    node = _ArgumentSubstitution(values).visit(copy.deepcopy(node))
    names = {name.id for name in ast.walk(node) if isinstance(name, ast.Name)}
    variables = frame.f_globals | frames.read(frame, frozenset(names))
    code = compile(
        ast.fix_missing_locations(ast.Expression(node)), frame.f_code.co_filename, "eval"
    )
    iterator: Iterator[Any] = iter(eval(code, variables | {_ARGUMENTS_VARIABLE: values}))  # noqa: S307
    return iterator


def last_assigned(name: str, frame: FrameType) -> ast.expr | None:
    """Return the expression of the last assignment to `name` above the frame's current line.

    Returns None if the frame's function has no such assignment.
    """
    scope, found = frames.scope_of(frame), None
    for node in own_nodes(scope) if scope else ():
        match node:
            case ast.Assign(targets=[ast.Name(id=target)]) | ast.AnnAssign(ast.Name(id=target)):
                found = node.value if target == name and node.lineno < frame.f_lineno else found
    return found


def factory_of(node: ast.expr, frame: FrameType) -> IteratorFactory | None:
    """Return the factory for an iterator, given its expression or the variable that holds it.

    Returns None if the call has no small argument of plain data, or if an argument is itself an
    iterator. An expression with `islice` has none either, because the limit would count from zero
    again.
    """
    if isinstance(node, ast.Name):
        assigned = last_assigned(node.id, frame)
        if assigned is None:
            return None
        node = assigned
    if "islice" in map(last_name, ast.walk(node)):
        return None
    values = {text: _value_of(text, frame) for text in map(ast.unparse, _arguments_in(node))}
    if any(issubclass(type(value), Iterator) for value in values.values()):
        return None
    small = {
        text: value
        for text, value in values.items()
        if value is not _UNKNOWN
        and size_bytes(value) <= MAX_BYTES
        and packing.encode(value) is not None
    }
    return IteratorFactory(node, frame, small) if small else None


_ARGUMENTS_VARIABLE = "__unbroken_arguments__"
_UNKNOWN = object()


class _ArgumentSubstitution(ast.NodeTransformer):
    """Rewrites `batches(state)` as `batches(__unbroken_arguments__["state"])`."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def visit(self, node: ast.AST) -> Any:
        if _is_dotted_name(node) and (text := ast.unparse(node)) in self._values:
            return ast.Subscript(
                ast.Name(_ARGUMENTS_VARIABLE, ast.Load()), ast.Constant(text), ast.Load()
            )
        return self.generic_visit(node)


def _arguments_in(node: ast.expr) -> Iterator[ast.expr]:
    """Yield the arguments of all calls in an expression that are names, such as `a` or `a.b`."""
    for call in ast.walk(node):
        if isinstance(call, ast.Call):
            yield from filter(_is_dotted_name, [*call.args, *(one.value for one in call.keywords)])


def _is_dotted_name(node: ast.AST) -> bool:
    while isinstance(node, ast.Attribute):
        node = node.value
    return isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)


def _value_of(text: str, frame: FrameType) -> Any:
    """Return the value of a dotted name in a frame, or `_UNKNOWN`. It runs no property."""
    name, *attributes = text.split(".")
    value = frames.read(frame, frozenset([name])).get(name, frame.f_globals.get(name, _UNKNOWN))
    for attribute in attributes:
        value = getattr(value, "__dict__", {}).get(attribute, _UNKNOWN)
    return value


def _fill_in_place(live: Any, value: Any) -> Any:
    """Give `live` the content of `value` if their types match, and return the object to use.

    Nested dicts keep their identity too, because the generator may write into them.
    """
    if type(live) is dict and type(value) is dict:
        value = {key: _fill_in_place(live.get(key), one) for key, one in value.items()}
    return packing.fill(live, value) if type(live) is type(value) else value
