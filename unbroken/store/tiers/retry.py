"""Retry transient failures for a limited time.

Before a write is repeated, check whether it succeeded.
"""

from __future__ import annotations

import builtins
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

import tenacity

from unbroken.core.errors import Permanent, Transient
from unbroken.core.ports import Buffer, Clock, Nonces, SystemClock, SystemNonces, Tier
from unbroken.store.tiers.traits import size_of
from unbroken.store.tiers.wrapper import WrappedTier

T = TypeVar("T")

_COMPARED_BYTES = 8 << 20


def retried(
    act: Callable[[], T],
    total_s: float,
    clock: Clock,
    nonces: Nonces,
    *,
    first_s: float = 0.1,
    max_s: float = 5.0,
) -> T:
    """Call `act` until it raises no Transient error, with the pauses that `RetryTier` describes."""
    deadline_s, backoff = clock.monotonic() + total_s, tenacity.wait_exponential(first_s, max_s)
    return tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(Transient),
        wait=lambda state: backoff(state) * (0.5 + int(nonces.nonce()[:8], 16) / (1 << 33)),
        stop=lambda state: clock.monotonic() + state.upcoming_sleep > deadline_s,
        sleep=clock.sleep,
        reraise=True,
    )(act)


class RetryTier(WrappedTier):
    """Retries Transient errors for `total_s`, with exponential backoff from `first_s` to `max_s`.

    Other errors are raised immediately.

    Each pause is jittered to 50-100 %, so writers that failed together do not retry together. A
    `create` from an iterator is not retried. A retried `create` that finds its own bytes has
    succeeded, so two writers must never write equal objects to one name; ours include the writer's
    id. An `append` is retried only if none of it was written, and raises Permanent if part was.
    That costs one `size` per `append`.
    """

    def __init__(
        self,
        tier: Tier,
        *,
        total_s: float = 60.0,
        first_s: float = 0.1,
        max_s: float = 5.0,
        clock: Clock | None = None,
        nonces: Nonces | None = None,
    ) -> None:
        if not 0 < first_s <= max_s or total_s < 0:
            raise ValueError(
                f"pauses from {first_s} s to {max_s} s within {total_s} s: use 0 < first_s <= "
                "max_s and total_s >= 0"
            )
        super().__init__(tier)
        # Without this lock, another thread's append could look like part of a failed one.
        self._appending = threading.Lock()
        self._total_s = total_s
        self._first_s = first_s
        self._max_s = max_s
        self._clock = clock or SystemClock()
        self._nonces = nonces or SystemNonces()

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        if isinstance(parts, Iterator):
            return self._tier.create(path, parts)
        is_unsure = False

        def act() -> int:
            nonlocal is_unsure
            try:
                return self._tier.create(path, parts)
            except Transient:
                is_unsure = True
                raise
            except FileExistsError:
                size = self._size_if_same(path, parts) if is_unsure else None
                if size is None:
                    raise
                return size

        return self._again(act)

    def append(self, path: str, data: Buffer) -> None:
        before: int | None = None

        def act() -> None:
            nonlocal before
            if before is None:
                before = size_of(self._tier, path) or 0
            elif self._has_been_added(path, before, data):  # by the attempt that has failed
                return
            self._tier.append(path, data)

        with self._appending:
            self._again(act)

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        return self._again(lambda: self._tier.read(path, offset, length))

    def size(self, path: str) -> int:
        return self._again(lambda: self._tier.size(path))

    def sweep(self) -> list[str]:
        return self._again(self._tier.sweep)

    def list(self, prefix: str) -> list[str]:
        return self._again(lambda: self._tier.list(prefix))

    def list_after(self, prefix: str, after: str) -> builtins.list[str]:
        return self._again(lambda: WrappedTier.list_after(self, prefix, after))

    def sizes(self, prefix: str) -> dict[str, int]:
        return self._again(lambda: WrappedTier.sizes(self, prefix))

    def folders(self, prefix: str) -> builtins.list[str]:
        return self._again(lambda: self._tier.folders(prefix))

    def delete(self, path: str) -> None:
        self._again(lambda: self._tier.delete(path))

    def delete_many(self, paths: Sequence[str]) -> None:
        self._again(lambda: WrappedTier.delete_many(self, paths))

    def _again(self, act: Callable[[], T]) -> T:
        return retried(
            act, self._total_s, self._clock, self._nonces, first_s=self._first_s, max_s=self._max_s
        )

    def _has_been_added(self, path: str, before: int, data: Buffer) -> bool:
        """Return True if a failed append took effect.

        Raises Permanent if it did so partly, because a retry would corrupt the object.
        """
        now = size_of(self._tier, path)
        if now == before + memoryview(data).nbytes and self._tier.read(path, before) == bytes(data):
            return True
        if (now or 0) == before:
            return False
        raise Permanent(
            f"{path}: {now} bytes after an append to {before} that failed: it was written only in "
            "part"
        )

    def _size_if_same(self, path: str, parts: Iterable[Buffer]) -> int | None:
        """The object's size when its bytes are those of `parts`."""
        offset = 0
        for part in parts:
            view = memoryview(part).cast("B")
            for start in range(0, len(view), _COMPARED_BYTES):
                block = view[start : start + _COMPARED_BYTES]
                if self._tier.read(path, offset, len(block)) != block:
                    return None
                offset += len(block)
        return offset if self._tier.size(path) == offset else None
