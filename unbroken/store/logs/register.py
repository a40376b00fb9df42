"""A *register*: a small stored value that is replaced by compare-and-swap.

A caller reads the value with its version, and its write succeeds only if that version is still
current. Leases and the launcher's board are built on this. The storage service provides the
atomicity.
"""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple, Protocol

from unbroken.core.errors import Permanent, StoreError, Transient
from unbroken.core.ports import Tier
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.traits import replace_object, traits_of

MAX_VALUE_BYTES = 64 << 10
_KEPT = 4
"""How many versions stay, so that a reader rarely finds the one that it has listed deleted."""

_HINT = ".oldest"
_HINT_EVERY = 256
"""A listing has to skip at most this many deleted versions. For a lease, that is 13 minutes."""


class Versioned(NamedTuple):
    """A value and its version. A register that was never written has version 0."""

    version: int = 0
    value: bytes = b""


class Register(Protocol):
    """The interface of a register in a folder, a bucket or etcd.

    All methods raise StoreError or OSError if the service cannot be reached.
    """

    def read(self) -> Versioned:
        """Return the current value."""

    def swap(self, version: int, value: bytes) -> bool:
        """Write `value` if the register still has `version`.

        At most one of several callers gets True.
        """

    def clear(self) -> None:
        """Remove the value, so that `read` returns an empty one."""

    def beside(self, name: str) -> Register:
        """Return another register of the same service, whose key is this one's and `name`."""


class TierRegister:
    """A register in a folder or bucket.

    Each version is one object under `prefix`, written with put-if-absent. Old ones are deleted.

    A bucket with versioning keeps a marker for each deleted object, and a listing must pass over
    all of them: 28,800 after one day of a lease. In a bucket, `prefix/.oldest` therefore has a
    *hint*, a recent version at which listings begin. A wrong hint only costs time.

    Overwriting one object with `If-Match` would need no listing. But some servers lack that
    condition, and others allow an object only 10,000 versions, which a lease uses up in 8 hours.
    """

    def __init__(self, tier: Tier, prefix: str) -> None:
        self._tier = tier
        self._prefix = prefix
        self._hint = 0  # as of the last `read`

    def read(self) -> Versioned:
        self._hint = self._read_hint()
        versions = self._versions()
        found, version = Versioned(), max(versions, default=1)
        with contextlib.suppress(FileNotFoundError):
            while True:  # a listing may lag
                found = Versioned(version, self._tier.read(self._path(version), 0, MAX_VALUE_BYTES))
                version += 1
        if versions and not found.version:
            raise Transient(f"{self._prefix} changed while it was read")
        return found

    def swap(self, version: int, value: bytes) -> bool:
        try:
            self._tier.create(self._path(version + 1), [value])
        except FileExistsError:
            return False
        self._hint = min(self._hint, version + 1)
        versions = self._versions()
        for old in versions[:-_KEPT]:
            self._tier.delete(self._path(old))
        self._advance_hint(min(versions[-_KEPT:], default=0))
        # A caller that was suspended can recreate a version that was deleted long ago, and has then
        # lost although its `create` succeeded.
        return max(versions, default=0) <= version + 1

    def renew(self, version: int) -> bool:
        """Like a `swap` that keeps the value, but much cheaper in a folder.

        After False, use `read` and `swap`. Versions are deleted oldest first, so a caller that was
        suspended finds its own version deleted or the next one taken.
        """
        return isinstance(self._tier, DiskTier) and self._tier.relink(
            self._path(version), self._path(version + 1), self._path(max(0, version + 1 - _KEPT))
        )

    def clear(self) -> None:
        if not self._read_hint():
            for version in self._versions():
                self._tier.delete(self._path(version))
        elif (now := self.read()).value:
            # Counting from 1 again would put all the markers back into the listings.
            self.swap(now.version, b"")

    def beside(self, name: str) -> TierRegister:
        return TierRegister(self._tier, f"{self._prefix}-{name}")

    def _versions(self) -> list[int]:
        """List the versions from the hint on. If there are none, drop the hint and list all."""
        if self._hint > 0:
            bucket: Any = self._tier
            if found := _numbers(bucket.list_after(self._prefix, self._path(self._hint - 1))):
                return found
        self._hint = 0
        return _numbers(self._tier.list(self._prefix))

    def _read_hint(self) -> int:
        if traits_of(self._tier).lists_after:
            with contextlib.suppress(FileNotFoundError, Permanent, ValueError):
                return int(self._tier.read(f"{self._prefix}/{_HINT}", 0, 20))
        return 0

    def _advance_hint(self, oldest: int) -> None:
        if traits_of(self._tier).lists_after and oldest - self._hint >= _HINT_EVERY:
            with contextlib.suppress(StoreError):  # the next swap tries again
                replace_object(self._tier, f"{self._prefix}/{_HINT}", [b"%d" % oldest])

    def _path(self, version: int) -> str:
        return f"{self._prefix}/{version:012d}"


def _numbers(paths: list[str]) -> list[int]:
    names = (path.rpartition("/")[2] for path in paths)
    return sorted(int(name) for name in names if name.isdecimal())
