"""Watch, describe and rebuild the data that a library keeps where no walk can read it.

    scores = pandas.DataFrame(0.0, index=names, columns=["total"])
    scores.loc[name, "total"] += loss

This covers pandas' tables, OmegaConf's settings, those of transformers, sparse tensors, files in
memory, and the arrays that no tensor can share, such as those of text. Three things stand for them:

    stamp   A hash or copy that differs once the value has been written. `audit` compares stamps.
    parts   A list that describes the value, such as `["series", values, index, name]`. The encoder
            can save it, and `build` makes the value from it. The names in it are stored.
    edits   The settings that have changed. Settings are saved as edits, and not as parts.
"""

from __future__ import annotations

import functools
import io
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from xxhash import xxh3_64_digest

from unbroken.state import packing

STREAMS = (io.BytesIO, io.StringIO)
_TABLES = ("DataFrame", "Series")
_SETTINGS = ("DictConfig", "ListConfig")
_MODEL_SETTINGS = ("PreTrainedConfig", "PretrainedConfig", "GenerationConfig", "TrainingArguments")
_MAX_SETTING_ITEMS = 256
"""A longer list or dict in a model's settings, such as its labels, is not watched."""

_BUFFERS = ("_ndarray", "_data", "_mask", "_pa_array")
"""The attributes in which the columns of pandas keep their values."""

_CELL = "pandas scalar"


def is_table_class(cls: Any) -> bool:
    return cls.__name__ in _TABLES and _is_from(cls, "pandas")


def is_settings_class(cls: Any) -> bool:
    return (cls.__name__ in _SETTINGS and _is_from(cls, "omegaconf")) or _is_model_settings(cls)


@functools.lru_cache(maxsize=4096)
def _is_model_settings(cls: Any) -> bool:
    bases = (base for base in cls.__mro__ if base.__name__ in _MODEL_SETTINGS)
    return any(_is_from(base, "transformers") for base in bases)


def is_stamped_class(cls: Any) -> bool:
    return is_table_class(cls) or is_settings_class(cls) or cls in STREAMS


def _is_from(cls: Any, package: str) -> bool:
    return str(cls.__module__).partition(".")[0] == package


# -- noticing a change -----------------------------------------------------------------------------


class _Pinned:
    """Keeps an object whose address is in a stamp alive, so that no other gets that address.

    All instances are equal, so that only the address beside one is compared.
    """

    def __init__(self, value: Any) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Pinned)

    __hash__ = None  # type: ignore[assignment]


def stamp_of(value: Any) -> Any:
    """Return what compares unequal, in this process, once the value has been written."""
    if is_settings_class(type(value)):
        return settings_of(value)
    if type(value) in STREAMS:
        return value.closed or (hash(value.getvalue()), value.tell())
    if is_table_class(type(value)):
        columns = [value] if value.ndim == 1 else [column for _, column in value.items()]
        buffers = [getattr(one.array, name, None) for one in columns for name in _BUFFERS]
        return [stamp_of(part) for part in (*value.axes, *buffers) if part is not None]
    if isinstance(value, np.ma.MaskedArray):
        return stamp_of(value.data), stamp_of(np.ma.getmaskarray(value))
    if not isinstance(value, np.ndarray):  # pandas replaces labels and Arrow's arrays
        return id(value), _Pinned(value)
    if value.dtype.kind == "T":
        return value.tolist()
    digest = value.shape, value.dtype, xxh3_64_digest(np.asarray(value).tobytes())
    if value.dtype.kind != "O" or not value.size:
        return digest
    # These bytes are addresses. A cell such as a list may also change in place.
    is_nested = type(value.flat[0]) in (list, dict, set)
    return digest, _Pinned(value.copy()), is_nested and packing.fingerprint_of(value.tolist())


# -- tables and arrays -----------------------------------------------------------------------------


def parts_of(value: Any) -> list[Any] | None:
    """Describe a value for `build`, or return None if that cannot make it."""
    cls: Any = type(value)
    if is_table_class(cls) and value.ndim == 1:
        return ["series", _values(value), _labels(value.index), value.name]
    if is_table_class(cls):
        columns = [_values(column) for _, column in value.items()]
        return ["frame", columns, _labels(value.index), _labels(value.columns)]
    if _is_from(cls, "pandas") and isinstance(value, sys.modules["pandas"].Index):
        return _labels(value)
    if cls in STREAMS and value.closed:
        return ["closed stream", STREAMS.index(cls)]
    if cls in STREAMS:
        return ["stream", value.getvalue(), value.tell()]
    if cls is torch.Tensor and value.is_sparse and not value.requires_grad:
        return ["coo", value._indices(), value._values(), value.shape, value.is_coalesced()]
    if cls in (np.datetime64, np.timedelta64) or _plain_cell(value) is not value:
        return ["cell", parts_of(np.array([value]))]
    if cls is np.ma.MaskedArray:
        return ["masked", parts_of(value.data), parts_of(np.ma.getmaskarray(value))]
    if cls is not np.ndarray:
        return None
    if value.dtype.kind in "OT":
        return ["cells", value.dtype.kind, value.shape, list(map(_plain_cell, value.flat))]
    if value.dtype.hasobject:
        return None
    np.save(stream := io.BytesIO(), value, allow_pickle=False)
    return ["npy", stream.getvalue()]


def build(parts: list[Any]) -> Any:
    """Invert `parts_of`. Raises KeyError if the script has not imported pandas."""
    match parts:
        case ["npy", data]:
            return np.load(io.BytesIO(data), allow_pickle=False)
        case ["cells", kind, shape, cells]:
            flat = np.fromiter(map(_live_cell, cells), object, len(cells))
            return flat.astype(kind).reshape(shape)
        case ["stream", content, position]:
            stream = io.BytesIO(content) if type(content) is bytes else io.StringIO(content)
            stream.seek(position)
            return stream
        case ["closed stream", index]:
            with STREAMS[index]() as stream:
                return stream
        case ["coo", indices, values, shape, is_coalesced]:
            options = {"is_coalesced": is_coalesced, "check_invariants": False}
            return torch.sparse_coo_tensor(indices, values, shape, **options)
        case ["cell", array]:
            return build(array)[0]
        case ["masked", data, mask]:
            return np.ma.MaskedArray(build(data), build(mask))
    pandas = sys.modules["pandas"]
    match parts:
        case ["series", values, index, name]:
            return build(values).set_axis(build(index)).rename(name)
        case ["frame", columns, index, names]:
            by_position = dict(enumerate(map(build, columns)))
            frame = pandas.DataFrame(by_position, range(len(labels := build(index))))
            return frame.set_axis(labels).set_axis(build(names), axis=1)
        case ["values", dtype, array]:
            return pandas.Series(build(array), dtype=dtype)
        case ["category", codes, categories, is_ordered]:
            values = pandas.Categorical.from_codes(build(codes), build(categories), is_ordered)
            return pandas.Series(values)
        case ["range", numbers, name]:
            return pandas.RangeIndex.from_range(numbers, name)
        case ["labels", [level], [name]]:
            return pandas.Index(values := build(level), values.dtype, name=name)
        case ["labels", levels, names]:
            return pandas.MultiIndex.from_arrays(list(map(build, levels)), names=names)
    raise KeyError(parts[0])


def _values(column: Any) -> list[Any]:
    """Describe the values of a `Series` or a flat `Index`."""
    dtype = column.dtype
    if dtype.name == "category":
        codes = parts_of(column.array.codes)
        return ["category", codes, _labels(dtype.categories), dtype.ordered]
    array = column.to_numpy(None if isinstance(dtype, np.dtype) else object)
    return ["values", str(dtype), parts_of(array)]


def _labels(index: Any) -> list[Any]:
    if type(index).__name__ == "RangeIndex":
        return ["range", range(index.start, index.stop, index.step), index.name]
    levels = [_values(index.get_level_values(level)) for level in range(index.nlevels)]
    return ["labels", levels, list(index.names)]


def _plain_cell(cell: Any) -> Any:
    name = type(cell).__name__
    is_of_pandas = name in ("NAType", "NaTType", "Timestamp", "Timedelta")
    return {_CELL: [name.removesuffix("Type"), str(cell)]} if is_of_pandas else cell


def _live_cell(cell: Any) -> Any:
    if type(cell) is not dict or _CELL not in cell:
        return cell
    pandas, (name, text) = sys.modules["pandas"], cell[_CELL]
    times = {"Timestamp": pandas.Timestamp, "Timedelta": pandas.Timedelta}
    return times[name](text) if name in times else {"NA": pandas.NA, "NaT": pandas.NaT}[name]


def fill(live: Any, value: Any) -> Any:
    """Give a table, a stream or an array the content of `value`, because others may refer to it.

    Returns `live`, or `value` if that does not fit.
    """
    if is_table_class(type(live)):
        type(live).__init__(live, value)
        return live
    if type(live) in STREAMS and value.closed:
        live.close()
        return live
    if type(live) in STREAMS and not live.closed:
        live.seek(0)
        live.truncate()
        live.write(value.getvalue())
        live.seek(value.tell())
        return live
    if torch.is_tensor(live):
        return live.copy_(value) if live.shape == value.shape else value
    is_writable = isinstance(live, np.ndarray) and live.flags.writeable
    return packing.fill(live, value) if is_writable and live.dtype == value.dtype else value


# -- settings --------------------------------------------------------------------------------------


def settings_of(config: Any) -> Any:
    """Return settings as dicts and lists, without resolving OmegaConf's references."""
    cls: Any = type(config)
    if not _is_model_settings(cls):
        return sys.modules["omegaconf"].OmegaConf.to_container(config)
    public = {name: value for name, value in vars(config).items() if name[0] != "_"}
    return _plain_settings(public)


def _plain_settings(value: Any) -> Any:
    """Copy the scalars, containers and further settings in a model's settings. Others are `...`."""
    cls: Any = type(value)
    if cls in (dict, list, tuple) and len(value) <= _MAX_SETTING_ITEMS:
        items = value.values() if cls is dict else value
        copies = [one if type(one) in packing.SCALARS else _plain_settings(one) for one in items]
        if cls is dict:
            return dict(zip(value, copies, strict=True))
        # An edit replaces a list as a whole, so the copy must be able to stand for it.
        return cls(copies) if list(map(type, copies)) == list(map(type, value)) else ...
    return settings_of(value) if _is_model_settings(cls) else ...


def edits_of(before: Any, now: Any, keys: tuple[Any, ...] = ()) -> Iterator[list[Any]]:
    """Yield `[keys, value]` for each changed setting, and `[keys]` for each deleted one.

    Only these are restored, so a later launch can still change any of the other settings.
    """
    if type(before) is not dict or type(now) is not dict:
        if now is not ... and (type(before) is not type(now) or before != now):
            yield [keys, now]
        return
    yield from ([(*keys, key)] for key in before if key not in now)
    for key, value in now.items():
        yield from edits_of(before.get(key, ...), value, (*keys, key))


def apply_edit(config: Any, keys: tuple[Any, ...], *value: Any) -> None:
    """Apply a result of `edits_of`."""
    cls: Any = type(config)
    if _is_model_settings(cls):
        holder = vars(config)
        for key in keys[:-1]:
            holder = holder[key] if type(holder[key]) is dict else vars(holder[key])
        if value:
            holder[keys[-1]] = value[0]
        else:
            holder.pop(keys[-1], None)
        return
    omegaconf = sys.modules["omegaconf"]
    parent = functools.reduce(lambda node, key: node[key], keys[:-1], config)
    with omegaconf.read_write(parent), omegaconf.open_dict(parent):
        live = parent._get_node(keys[-1]) if keys else parent
        if not value:
            parent.pop(keys[-1], None)
        elif isinstance(live, omegaconf.ListConfig) and type(value[0]) is list:
            live[:] = value[0]
        else:
            parent[keys[-1]] = value[0]
