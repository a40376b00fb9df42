"""Read and hash a data set's rows, so that `data.py` can compare them with an earlier launch's.

The rows are read from the *columns* that store them: `TensorDataset(x, y)` has the columns `x` and
`y`. The data set's `__getitem__` is never called, because it may draw random numbers or open files.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch.utils.data import Dataset, Subset
from xxhash import xxh3_64_intdigest

from unbroken.state.tensors import host_bytes

MIN_ROWS = 8
MAX_DEPTH = 4
MAX_FIELDS = 16
_INTEGERS = {int, bool}


class Column(NamedTuple):
    """One field of all rows, such as the labels. `row(i)` returns one value, and `rows()` all."""

    name: str
    length: int
    row: Callable[[int], Any]
    rows: Callable[[], Iterable[Any]]


def columns_of(data: Any, name: str = "", depth: int = 0) -> Iterator[Column]:
    """Yield the tensors, arrays, lists and tables that a data set consists of.

    The indices of a `Subset` or a shuffle are left out.
    """
    if depth > MAX_DEPTH:
        return
    if is_table(data):
        for field in sorted(data.data.column_names):
            yield _arrow_column(f"{name}/{field}", data.data.column(field))
    elif type(data).__name__ == "DataFrame" and hasattr(data, "iloc"):
        for field, series in list(data.items())[:MAX_FIELDS]:
            yield from columns_of(series.to_numpy(), f"{name}/{field}", depth + 1)
    elif isinstance(data, np.ndarray) or type(data) is torch.Tensor:
        if data.ndim and len(data) >= MIN_ROWS:
            yield Column(
                name, len(data), data.__getitem__, lambda: map(data.__getitem__, range(len(data)))
            )
    elif type(data) in (list, tuple) and len(data) >= MIN_ROWS and not isinstance(data[0], Dataset):
        yield from _fields(data, name)
    else:
        for key, child in _children(data, is_outermost=not depth):
            yield from columns_of(child, f"{name}/{key}", depth + 1)


def is_table(data: Any) -> bool:
    """Return True for a `datasets.Dataset`."""
    return any(
        kind.__module__ == "datasets.arrow_dataset" and kind.__name__ == "Dataset"
        for kind in type(data).__mro__
    )


def row_hash(value: Any, *, is_whole: bool = False) -> tuple[int, bool]:
    """Return a row's hash, and whether it has floats.

    Floats are hashed coarsely, because other hardware may compute other last bits. Only four floats
    of each array count, unless the hash `is_whole`.
    """
    parts: list[Any] = []
    has_floats = _add(value, parts, 0, is_whole)
    return xxh3_64_intdigest(b"".join(parts)), has_floats


def exact_hash(value: Any) -> int:
    """Hash a sample of a row's floats with all their bits, which `row_hash` rounds away."""
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if type(value) in (list, tuple):
        return xxh3_64_intdigest(repr(list(map(exact_hash, value[:MAX_FIELDS]))).encode())
    is_tensor = type(value) is torch.Tensor and value.layout is torch.strided and not value.is_meta
    if is_tensor or (isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "f"):
        flat = value.reshape(-1)
        return xxh3_64_intdigest(repr(flat[:: len(flat) // MAX_FIELDS | 1].tolist()).encode())
    return xxh3_64_intdigest(repr(value).encode()) if isinstance(value, float) else 0


def indices_of(data: Any, count: int, depth: int = 0) -> Iterator[np.ndarray[Any, Any]]:
    """Yield the first `count` indices of each `Subset` in a data set, and of each table that is
    shuffled or split.
    """
    if is_table(data):
        if getattr(data, "_indices", None) is not None:
            yield data._indices.column(0).slice(0, count).to_numpy().astype(np.int64)
    elif depth <= MAX_DEPTH:
        if isinstance(data, Subset):
            yield _as_integers(data.indices[:count])
        for _, child in _children(data, is_outermost=not depth):
            yield from indices_of(child, count, depth + 1)


def _as_integers(indices: Any) -> np.ndarray[Any, Any]:
    on_host = indices.cpu() if isinstance(indices, torch.Tensor) else indices
    return np.asarray(on_host, np.int64).reshape(-1)  # `nonzero()` gives a column


def _children(data: Any, *, is_outermost: bool) -> list[tuple[Any, Any]]:
    if isinstance(data, Mapping):
        return (
            sorted(data.items(), key=lambda entry: str(entry[0])) if len(data) <= MAX_FIELDS else []
        )
    if type(data) in (list, tuple):
        return list(enumerate(data[:MAX_FIELDS]))
    if (is_outermost or isinstance(data, Dataset)) and hasattr(data, "__dict__"):
        return sorted((key, child) for key, child in vars(data).items() if key != "indices")
    return []


def _fields(rows: Any, name: str) -> Iterator[Column]:
    first, keys = rows[0], [None]
    if isinstance(first, Mapping):
        keys = sorted(first, key=str)
    elif type(first) is tuple and len(first) <= MAX_FIELDS:
        keys = list(range(len(first)))  # type: ignore[arg-type]
    for key in keys[:MAX_FIELDS]:
        row = partial(_field, rows, key)
        yield Column(
            name if key is None else f"{name}/{key}",
            len(rows),
            row,
            partial(map, row, range(len(rows))),
        )


def _field(rows: Any, key: Any, number: int) -> Any:
    try:
        return rows[number] if key is None else rows[number][key]
    except (LookupError, TypeError):
        return None


def _arrow_column(name: str, array: Any) -> Column:
    is_numbers = str(getattr(array.type, "value_type", "")).startswith(
        ("int", "uint", "float", "double")
    )

    def value(scalar: Any) -> Any:
        return (
            scalar.values.to_numpy(zero_copy_only=False)
            if is_numbers and scalar.is_valid
            else scalar.as_py()
        )

    return Column(name, len(array), lambda number: value(array[number]), lambda: map(value, array))


def _add(value: Any, parts: list[Any], depth: int, is_whole: bool) -> bool:
    """Append the bytes of a value. Returns True if it has floats."""
    if isinstance(value, str):  # of a path, only the name counts: a job may stage its files
        is_path = os.sep in value and value == "".join(value.split())
        parts.append((os.path.basename(value) if is_path else value).encode(errors="replace"))
    elif isinstance(value, float) or (
        isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "f"
    ):
        flat = np.asarray(value).reshape(-1)
        parts.append(_coarse(flat if is_whole else _four_of(flat)))
        return True
    elif isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biu":
        parts.append(value.tobytes())
    elif type(value) is torch.Tensor and value.layout is torch.strided and not value.is_meta:
        if value.is_floating_point():
            floats = value.detach().reshape(-1)
            chosen = floats if is_whole else _four_of(floats)
            parts.append(_coarse(chosen.float().cpu().numpy()))
            return True
        parts.append(host_bytes(value))
    elif isinstance(value, bytes | int):
        parts.append(value if isinstance(value, bytes) else str(value).encode())
    elif depth < MAX_DEPTH and isinstance(value, Mapping):
        return _add([value[key] for key in sorted(value, key=str)], parts, depth + 1, is_whole)
    elif depth < MAX_DEPTH and type(value) in (list, tuple):
        kinds = set(map(type, value))
        if kinds == {float}:
            return _add(np.array(value), parts, depth, is_whole)
        if not kinds <= _INTEGERS:
            return sum(_add(child, parts, depth + 1, is_whole) for child in value) > 0
        parts.append(msgspec.json.encode(value))
    return False


def _four_of(flat: Any) -> Any:
    return flat[:: len(flat) // 4 | 1][:4]


def _coarse(values: np.ndarray[Any, Any]) -> bytes:
    """Return the sign, the exponent and three more bits of each element."""
    with np.errstate(all="ignore"):
        bits = values.astype(np.float32).view(np.uint32)
    return bytes(((bits + (1 << 19)) >> 20).tobytes())
