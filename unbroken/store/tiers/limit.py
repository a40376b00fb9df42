"""A tier wrapper that limits the combined bandwidth of reads and writes.

The agent's background verification of checkpoints (`agent/scrub.py`) reads through it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator

from unbroken.core.ports import Buffer, Clock, SystemClock, Tier
from unbroken.store.tiers.wrapper import WrappedTier

_SLICE_BYTES = 1 << 20


class LimitTier(WrappedTier):
    """Limits `tier` to `bytes_per_s` over all threads, with bursts of up to one second's worth.

    A write waits before its bytes are sent. A read waits afterwards, because its length is not
    known before. Put a RetryTier outside this wrapper and not inside: `create` passes its parts on
    as an iterator, which cannot be retried.
    """

    def __init__(self, tier: Tier, bytes_per_s: float, *, clock: Clock | None = None) -> None:
        if not bytes_per_s > 0:
            raise ValueError(
                f"a limit of {bytes_per_s} bytes/s: it must be positive; for no limit use the "
                "tier itself"
            )
        super().__init__(tier)
        self._rate = bytes_per_s
        self._clock = clock or SystemClock()
        self._lock = threading.Lock()
        self._tokens = bytes_per_s
        self._at = self._clock.monotonic()

    def __repr__(self) -> str:
        return f"LimitTier({self._tier!r}, {self._rate:g})"

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        return self._tier.create(path, self._paid(parts))

    def append(self, path: str, data: Buffer) -> None:
        self._pay(len(memoryview(data).cast("B")))
        self._tier.append(path, data)

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        data = self._tier.read(path, offset, length)
        self._pay(len(data))
        return data

    def _paid(self, parts: Iterable[Buffer]) -> Iterator[Buffer]:
        for part in parts:
            view = memoryview(part).cast("B")
            for start in range(0, len(view), _SLICE_BYTES):
                block = view[start : start + _SLICE_BYTES]
                self._pay(len(block))
                yield block

    def _pay(self, num_bytes: int) -> None:
        """Take tokens, going into debt if necessary, and wait until it is repaid.

        Callers are therefore served in order.
        """
        with self._lock:
            now = self._clock.monotonic()
            self._tokens = min(self._rate, self._tokens + (now - self._at) * self._rate) - num_bytes
            self._at = now
            debt = -self._tokens
        if debt > 0:
            self._clock.sleep(debt / self._rate)
