"""Shorten the messages between agents, by omitting long fields that have not changed.

For example, each checkpoint's tasks list the same nodes. From the second task on, the sender puts a
placeholder in `parts`, and the receiver fills in the list that it got last. `network.py` applies
this to every connection.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

from msgspec.structs import replace

from unbroken.agent.peer_messages import CopyPart, Done, Task, Write
from unbroken.checkpoint.protocol import Holdings

M = TypeVar("M")

_OMITTED: dict[str, Any] = {"parts": (), "placement": b"=", "holdings": Holdings(b"", ())}
"""The placeholders: values that these fields never have otherwise.

An empty placement cannot be one, because it means that one node writes all, as after a rescue.
"""


class Repeats:
    """Remembers the last value of each long field, at one end of one direction of a connection.

    Use a new one if a message that it has shortened could not be sent.
    """

    def __init__(self) -> None:
        self._last: dict[str, Any] = {}

    def shorten(self, message: M) -> M:
        """Return the message to send."""
        return self._map(message, self._shorten)  # type: ignore[no-any-return]

    def complete(self, message: M) -> M:
        """Undo `shorten` on a message that has arrived."""
        return self._map(message, self._complete)  # type: ignore[no-any-return]

    def _map(self, message: Any, convert: Callable[[str, Any], Any]) -> Any:
        if not isinstance(message, (Task, CopyPart, Done)):
            return message
        if isinstance(message, (Task, CopyPart)):
            message = replace(message, parts=convert("parts", message.parts))
        if isinstance(message, Task) and isinstance(message.request, Write):
            ticket = replace(
                message.request.ticket,
                placement=convert("placement", message.request.ticket.placement),
            )
            message = replace(message, request=replace(message.request, ticket=ticket))
        if isinstance(message, Done) and message.report.holdings is not None:
            message = replace(
                message,
                report=replace(
                    message.report, holdings=convert("holdings", message.report.holdings)
                ),
            )
        return message

    def _shorten(self, name: str, value: Any) -> Any:
        is_repeated = self._last.get(name) == value
        self._last[name] = value
        return _OMITTED[name] if is_repeated else value

    def _complete(self, name: str, value: Any) -> Any:
        if value != _OMITTED[name]:
            self._last[name] = _shared(value) if name == "holdings" else value
        return self._last.get(name, value)


@lru_cache(1024)
def _shared(holdings: Holdings) -> Holdings:
    """Return one shared object for equal holdings, which all replicas of a node report."""
    return holdings
