"""The keys of `run.once`, saved in checkpoints so that a restart does not repeat their side effects.

They are stored in rank 0's own piece `/once`, and only if there are any. They do not affect the state root, by which runs are compared.
"""

from __future__ import annotations

from collections.abc import Mapping

from unbroken.core.limits import MAX_ONCE_KEY_CHARS, MAX_ONCE_KEYS
from unbroken.core.ports import Buffer
from unbroken.core.records import Piece
from unbroken.state.tree import Item, flatten, rebuild

POINTER = "/once"


class Once:
    """The keys that `run.once` has used in the surviving lineage. Kept on rank 0."""

    def __init__(self) -> None:
        self._keys: dict[str, None] = {}

    def first(self, key: str) -> bool:
        """Return True if this key is new. Raises ValueError beyond MAX_ONCE_KEYS keys."""
        if key in self._keys:
            return False
        if len(self._keys) >= MAX_ONCE_KEYS:
            raise ValueError(f"run.once({key[:80]!r}): there are {MAX_ONCE_KEYS} keys already; every checkpoint keeps them all")
        self._keys[key] = None
        return True

    def pieces(self) -> list[Item]:
        """Return the keys as pieces, or nothing if there are none."""
        return flatten("\n".join(self._keys), POINTER, kind="once", scope="rank", layer="scheduling") if self._keys else []

    def restore(self, pieces: Mapping[str, tuple[Piece, Buffer]]) -> None:
        """Restore the keys from this rank's pieces."""
        self._keys = dict.fromkeys(rebuild(pieces, POINTER).split("\n")) if POINTER in pieces else {}


def check_key(key: str) -> None:
    """Raise TypeError or ValueError for an invalid key."""
    if not isinstance(key, str):
        raise TypeError(f"run.once() got a {type(key).__name__}: give a text, such as run.once('config')")
    if not 0 < len(key) <= MAX_ONCE_KEY_CHARS or not key.isprintable():
        raise ValueError(f"run.once({key[:80]!r}): a key has 1 to {MAX_ONCE_KEY_CHARS} printable characters")
