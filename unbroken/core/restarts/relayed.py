"""Mark an error that only repeats another rank's, so that it is not held against this rank."""

from __future__ import annotations

_MARK = "_unbroken_is_relayed"


def relayed(error: Exception) -> Exception:
    """Return `error` with the mark. It keeps its class, which the script may catch."""
    vars(error)[_MARK] = True
    return error


def is_relayed(error: BaseException) -> bool:
    """Return True for a marked error, or one that was raised from it."""
    return any(hasattr(one, _MARK) for one in (error, error.__cause__))
