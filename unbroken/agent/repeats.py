"""Leave out the long fields of a message that its connection has just carried.

They rarely change from one checkpoint to the next.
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
"""Values that these fields never have otherwise.

A placement is empty if one node writes all, as after a rescue.
"""


class Repeats:
    """One end of one direction of a connection.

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
    """Return an equal object that other nodes may share, since replicas report the same."""
    return holdings
