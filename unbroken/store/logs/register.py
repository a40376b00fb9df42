"""A *register*: a small stored value that is replaced by compare-and-swap.

A caller reads the value with its version, and its write succeeds only if that version is still
current. Leases and the launcher's board are built on this. The storage service provides the
atomicity.
"""

from __future__ import annotations

import contextlib
from typing import NamedTuple, Protocol

from unbroken.core.errors import Transient
from unbroken.core.ports import Tier
from unbroken.store.tiers.disk import DiskTier

MAX_VALUE_BYTES = 64 << 10
_KEPT = 4
"""How many versions stay, so that a reader rarely finds the one that it has listed deleted."""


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
        """Delete the register."""

    def beside(self, name: str) -> Register:
        """Return another register of the same service, whose key is this one's and `name`."""


class TierRegister:
    """A register in a folder or bucket.

    Each version is one object under `prefix`, written with put-if-absent.
    """

    def __init__(self, tier: Tier, prefix: str) -> None:
        self._tier = tier
        self._prefix = prefix

    def read(self) -> Versioned:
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
        versions = self._versions()
        for old in versions[:-_KEPT]:
            self._tier.delete(self._path(old))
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
        for version in self._versions():
            self._tier.delete(self._path(version))

    def beside(self, name: str) -> TierRegister:
        return TierRegister(self._tier, f"{self._prefix}-{name}")

    def _versions(self) -> list[int]:
        names = (path.rpartition("/")[2] for path in self._tier.list(self._prefix))
        return sorted(int(name) for name in names if name.isdecimal())

    def _path(self, version: int) -> str:
        return f"{self._prefix}/{version:012d}"
