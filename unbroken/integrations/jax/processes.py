"""Let the processes of a JAX job agree, through the key-value store of `jax.distributed`.

Device collectives are not used, because a background thread cannot order them with those of the
training step.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any, TypeVar

import jax
from jax._src.distributed import global_state  # JAX has no public access to its key-value store
from msgspec import Raw, Struct, msgpack

from unbroken.core import errors
from unbroken.core.errors import Damaged, SaveFailed, UnbrokenError, Unreadable
from unbroken.core.limits import MAX_DESCRIPTION_CHARS, PERSIST_TIMEOUT_S

T = TypeVar("T")
U = TypeVar("U")

_channels = itertools.count()


class _Failure(Struct, frozen=True, tag=True):
    process: int
    kind: str
    text: str
    path: str = ""


class _Value(Struct, frozen=True, tag=True):
    data: Raw


class Processes:
    """A channel between all processes, for one thread.

    They must create their channels, and call each, in the same order.

    Args:
        alone: Involve no other process.
    """

    def __init__(self, *, alone: bool) -> None:
        self.index: int = 0 if alone else jax.process_index()
        self.count: int = 1 if alone else jax.process_count()
        self._prefix = f"unbroken/{next(_channels)}" if self.count > 1 else ""
        self._round = 0
        self._shared: Exception | None = None

    def together(self, action: Callable[[], T]) -> T:
        """Run `action` on every process and return its own result. If one fails, all raise."""
        results: list[T] = []
        self.decide(lambda: results.append(action()), type(None), lambda _: None, type(None))
        return results[0]

    def decide(
        self,
        report: Callable[[], T],
        report_type: Any,
        choose: Callable[[list[T]], U],
        choice_type: Any,
    ) -> U:
        """Run `report` on every process and `choose` on process 0, and return the choice
        everywhere.

        If one fails, all raise.

        `report` may use this channel too. A process that fails before such an inner round reports
        its error in that round.
        """
        if self.count == 1:
            return choose([report()])
        own: Exception | None = None
        message: _Value | _Failure
        try:
            message = _Value(Raw(msgpack.encode(report())))
        except Exception as error:
            if error is self._shared:
                raise
            own, message = error, self._describe(error)
        self._round += 1
        if self.index:
            self._put(f"{self._round}/{self.index}", message)
            message = self._get(f"{self._round}/0")
        else:
            reports = [
                message,
                *(self._get(f"{self._round}/{index}") for index in range(1, self.count)),
            ]
            # All processes have reported, so all have read the previous round, which can go.
            self._client.key_value_delete(f"{self._prefix}/{self._round - 1}")
            values = [
                msgpack.decode(one.data, type=report_type)
                for one in reports
                if isinstance(one, _Value)
            ]
            try:
                failures = (one for one in reports if isinstance(one, _Failure))
                message = next(failures, None) or _Value(Raw(msgpack.encode(choose(values))))
            except Exception as error:  # noqa: BLE001
                # Raised below, after the others have been told.
                own, message = error, self._describe(error)
            self._put(f"{self._round}/0", message)
        if isinstance(message, _Failure):
            self._shared = (
                own if own is not None and message.process == self.index else _error(message)
            )
            raise self._shared
        choice: U = msgpack.decode(message.data, type=choice_type)
        return choice

    @property
    def _client(self) -> Any:
        return global_state.client

    def _put(self, key: str, message: _Value | _Failure) -> None:
        self._client.key_value_set_bytes(f"{self._prefix}/{key}", msgpack.encode(message))

    def _get(self, key: str) -> _Value | _Failure:
        try:
            raw = self._client.blocking_key_value_get_bytes(
                f"{self._prefix}/{key}", int(PERSIST_TIMEOUT_S * 1000)
            )
        except RuntimeError as error:
            raise SaveFailed(
                f"process {key.partition('/')[2]} did not answer. All processes must save and "
                "load together"
            ) from error
        message: _Value | _Failure = msgpack.decode(raw, type=_Value | _Failure)
        return message

    def _describe(self, error: Exception) -> _Failure:
        if isinstance(error, Damaged):
            return _Failure(
                self.index, type(error).__name__, error.reason[:MAX_DESCRIPTION_CHARS], error.path
            )
        return _Failure(self.index, type(error).__name__, str(error)[:MAX_DESCRIPTION_CHARS])


def _error(failure: _Failure) -> Exception:
    """Rebuild another process's error.

    Only process 0 can condemn a checkpoint, because another's view of storage may be stale.
    """
    text = f"process {failure.process}: {failure.text}"
    if failure.path:
        return (Damaged if (failure.process, failure.kind) == (0, "Damaged") else Unreadable)(
            failure.path, text
        )
    kind = getattr(errors, failure.kind, None)
    if isinstance(kind, type) and issubclass(kind, UnbrokenError):
        return kind(text)
    return SaveFailed(f"process {failure.process}: {failure.kind}: {failure.text}")
