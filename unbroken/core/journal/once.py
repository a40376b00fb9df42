"""The keys of `run.once(key)`, which lets a script do something only once across restarts."""

from __future__ import annotations

from collections.abc import Iterable

from unbroken.core.limits import MAX_ONCE_KEY_CHARS, MAX_ONCE_KEYS


class OnceKeys:
    """The keys that have been used, in order."""

    def __init__(self, used: Iterable[str] = ()) -> None:
        self._keys: dict[str, None] = dict.fromkeys(used)

    def first(self, key: str) -> bool:
        """Return True if this key is new. Raises ValueError beyond MAX_ONCE_KEYS keys."""
        if key in self._keys:
            return False
        if len(self._keys) >= MAX_ONCE_KEYS:
            raise ValueError(
                f"run.once({key[:80]!r}): there are {MAX_ONCE_KEYS} keys already; every "
                "checkpoint keeps them all"
            )
        self._keys[key] = None
        return True


def check_key(key: str) -> None:
    """Raise TypeError or ValueError for an invalid key."""
    if not isinstance(key, str):
        raise TypeError(
            f"run.once() got a {type(key).__name__}: give a text, such as run.once('config')"
        )
    if not 0 < len(key) <= MAX_ONCE_KEY_CHARS or not key.isprintable():
        raise ValueError(
            f"run.once({key[:80]!r}): a key has 1 to {MAX_ONCE_KEY_CHARS} printable characters"
        )
