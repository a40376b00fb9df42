"""Read and write many keys of torch's TCPStore in short requests, because its CPU time grows faster
than the length of a request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

KEYS_PER_REQUEST = 256


def get_many(store: Any, keys: Sequence[str]) -> list[bytes]:
    """Wait for the keys, and return their values."""
    return [value for batch in _batches(keys) for value in store.multi_get(batch)]


def set_many(store: Any, values: Mapping[str, bytes | str]) -> None:
    """Set the keys in order. Other clients may read in between."""
    for batch in _batches(list(values)):
        store.multi_set(batch, [values[key] for key in batch])


def has_all(store: Any, keys: Sequence[str]) -> bool:
    """Return True if all the keys exist."""
    return all(map(store.check, _batches(keys)))


def _batches(keys: Sequence[str]) -> list[list[str]]:
    return [
        list(keys[start : start + KEYS_PER_REQUEST])
        for start in range(0, len(keys), KEYS_PER_REQUEST)
    ]
