"""Store configuration objects and other structured values as dicts, without pickle.

A value becomes a dict of its fields, with the name of its class under `CLASS_KEY`. Loading looks
the class up among the modules that are already imported and sets the fields directly: it imports
nothing and calls no user-defined `__init__` or `__setstate__`. Only a tensor subclass is built by
its own `__tensor_unflatten__`. If the class is not available, the value stays a dict, which is
saved to the same bytes again.
"""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import io
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch

from unbroken.core.interpreter.instances import has_dict
from unbroken.state import wrappers

CLASS_KEY = "__unbroken_class__"

Fields = dict[Any, Any]

_FACTORIES = {
    repr(factory): factory for factory in (None, bool, int, float, str, list, dict, set, tuple)
}
_SPECIAL_METHODS = {
    "__call__",
    "__getattr__",
    "__getstate__",
    "__setstate__",
    "__reduce__",
    "__reduce_ex__",
    "__iter__",
    "__fspath__",
}


class _Codec(NamedTuple):
    """How one type is stored: `fields` takes a value apart, and `create` builds it from its class
    and fields. `fill` updates a mutable value in place.
    """

    fields: Callable[[Any], Fields]
    create: Callable[[Any, Fields], Any]
    fill: Callable[[Any, Fields], Any] | None = None


def describe(value: Any) -> Fields | None:
    """Return the class name and fields of a structured value, or None for any other value.

    Raises:
        TypeError: The value is structured, but could not be rebuilt. The message gives the reason
            only.
    """
    kind: type = type(value)
    codec = _codec(kind)
    if codec is None or (kind is torch.Tensor and not value.is_sparse):
        return None
    module = {"__mp_main__": "__main__", "pathlib._local": "pathlib"}.get(
        kind.__module__, kind.__module__
    )
    name = f"{module}:{kind.__qualname__}"
    if _find_class(name) is None:
        raise TypeError(
            f"a value of type {kind.__qualname__}; define its class at module level, or add "
            "state_dict() and load_state_dict()"
        )
    return {CLASS_KEY: name, **codec.fields(value)}


def create(described: Fields, into: Any = None) -> Any:
    """Invert `describe`. A mutable `into` of the stored class is updated in place and returned."""
    kind = _find_class(described.get(CLASS_KEY))
    codec = None if kind is None else _codec(kind)
    if codec is None:
        return described
    fields = {key: value for key, value in described.items() if key != CLASS_KEY}
    return (
        codec.fill(into, fields)
        if codec.fill is not None and type(into) is kind
        else codec.create(kind, fields)
    )


def can_create(name: str) -> bool:
    """Return True if `create` finds the class with this stored name."""
    kind = _find_class(name)
    return kind is not None and _codec(kind) is not None


def is_mutable(value: Any) -> bool:
    """Return True for a structured value that `create` can update in place."""
    kind: type = type(value)
    codec = _codec(kind)
    return codec is not None and codec.fill is not None


def as_data(value: Any) -> Any:
    """Replace a structured value by its content, for exports.

    Other values are returned unchanged.
    """
    fields = describe(value)
    if fields is None:
        return value
    del fields[CLASS_KEY]
    return fields.get("$value", fields)


def _find_class(name: Any) -> type | None:
    if not isinstance(name, str):
        return None
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # getattr would let a lazy module import
    return found if isinstance(found, type) else None


@lru_cache(maxsize=1024)
def _codec(kind: type) -> _Codec | None:
    if kind in _BY_TYPE:
        return _BY_TYPE[kind]
    if hasattr(kind, "__del__"):  # `__del__` would run on fields that come from a file
        return None
    package = kind.__module__.partition(".")[0]
    is_library = package in sys.stdlib_module_names
    candidates = (
        (wrappers.is_wrapper_type(kind), _WRAPPER),
        (issubclass(kind, Enum), _ENUM),
        (issubclass(kind, PurePath) and is_library, _PATH),
        (issubclass(kind, tuple) and hasattr(kind, "_fields"), _NAMED_TUPLE),
        (package == "omegaconf" and kind.__name__ in ("DictConfig", "ListConfig"), _OMEGACONF),
        (
            issubclass(kind, dict) and not issubclass(kind, defaultdict) and not is_library,
            _DICT_SUBCLASS,
        ),
        (any(base.__module__ == "pydantic.main" for base in kind.__mro__), _ATTRIBUTES),
        (not is_library and _holds_only_attributes(kind), _ATTRIBUTES),
    )
    return next((codec for matches, codec in candidates if matches), None)


def _holds_only_attributes(kind: Any) -> bool:
    if kind.__new__ is not object.__new__:
        return False
    if dataclasses.is_dataclass(kind) or issubclass(kind, argparse.Namespace):
        return True
    return has_dict(kind) and not any(
        _SPECIAL_METHODS & vars(base).keys() for base in kind.__mro__[:-1]
    )


def _slots(value: Any) -> dict[str, Any]:
    bases = [base for base in type(value).__mro__ if "__slots__" in vars(base)]
    return {
        name: slot
        for base in bases
        for name, slot in vars(base).items()
        if type(slot).__name__ == "member_descriptor"
    }


def _attributes(value: Any) -> Fields:
    return dict(getattr(value, "__dict__", {})) | {
        name: getattr(value, name) for name in _slots(value) if hasattr(value, name)
    }


def _set_attributes(value: Any, fields: Fields) -> Any:
    slots = _slots(value)
    getattr(value, "__dict__", {}).clear()
    for name, field in fields.items():
        if name in slots:
            slots[name].__set__(value, field)
        else:
            vars(value)[name] = field
    return value


def _dict_fields(value: Any) -> Fields:
    attributes = getattr(value, "__dict__", {})
    return {"$value": dict(value), "attributes": None if attributes is value else dict(attributes)}


def _dict_base(kind: type) -> Any:
    return OrderedDict if issubclass(kind, OrderedDict) else dict


def _fill_dict(value: Any, fields: Fields) -> Any:
    base = _dict_base(type(value))
    base.clear(value)
    for key, item in fields["$value"].items():
        base.__setitem__(value, key, item)
    attributes = fields.get("attributes", {})
    if attributes is None:  # the `self.__dict__ = self` idiom
        object.__setattr__(value, "__dict__", value)
    elif attributes:
        _set_attributes(value, attributes)
    return value


def _defaultdict_fields(value: defaultdict[Any, Any]) -> Fields:
    if repr(value.default_factory) not in _FACTORIES:
        raise TypeError(
            "a defaultdict whose factory is not a built-in type; convert it with dict()"
        )
    return {"$value": dict(value), "factory": repr(value.default_factory)}


def _omegaconf_fields(value: Any) -> Fields:
    container = sys.modules["omegaconf"].OmegaConf.to_container(value, resolve=False)
    return {
        "$value": container,
        "flags": {name: value._get_node_flag(name) for name in ("struct", "readonly")},
    }


def _create_omegaconf(kind: Any, fields: Fields) -> Any:
    return kind(
        fields["$value"],
        flags={name: flag for name, flag in fields["flags"].items() if flag is not None},
    )


def _fill_omegaconf(value: Any, fields: Fields) -> Any:
    if _omegaconf_fields(value) != fields:
        value._set_value(fields["$value"])
        value._set_flag(list(fields["flags"]), list(fields["flags"].values()))
    return value


def _sparse_fields(value: torch.Tensor) -> Fields:
    return {
        "indices": value._indices(),
        "values": value._values(),
        "size": value.shape,
        "coalesced": value.is_coalesced(),
    }


def _create_sparse(_: Any, fields: Fields) -> torch.Tensor:
    return torch.sparse_coo_tensor(
        fields["indices"],
        fields["values"],
        fields["size"],
        device="cpu",
        is_coalesced=fields["coalesced"],
        check_invariants=True,
    )


def _create_stream(_: Any, fields: Fields) -> io.BytesIO:
    stream = io.BytesIO(fields["$value"])
    stream.seek(fields["position"])
    return stream


def _arguments(*names: str) -> _Codec:
    return _Codec(
        lambda value: {name: getattr(value, name) for name in names},
        lambda kind, fields: kind(*map(fields.__getitem__, names)),
    )


_ATTRIBUTES = _Codec(
    _attributes, lambda kind, fields: _set_attributes(object.__new__(kind), fields), _set_attributes
)
_DICT_SUBCLASS = _Codec(
    _dict_fields,
    lambda kind, fields: _fill_dict(_dict_base(kind).__new__(kind), fields),
    _fill_dict,
)
_WRAPPER = _Codec(wrappers.fields, wrappers.create)
_ENUM = _Codec(lambda value: {"$value": value.value}, lambda kind, fields: kind(fields["$value"]))
_PATH = _Codec(lambda value: {"$value": str(value)}, _ENUM.create)
_NAMED_TUPLE = _Codec(
    lambda value: value._asdict(),
    lambda kind, fields: tuple.__new__(kind, [fields[name] for name in kind._fields]),
)
_OMEGACONF = _Codec(_omegaconf_fields, _create_omegaconf, _fill_omegaconf)
_DATE = _Codec(
    lambda value: {"$value": value.isoformat()},
    lambda kind, fields: kind.fromisoformat(fields["$value"]),
)
_BY_TYPE: dict[type, _Codec] = {
    argparse.Namespace: _ATTRIBUTES,
    SimpleNamespace: _Codec(_attributes, lambda kind, fields: kind(**fields), _set_attributes),
    defaultdict: _Codec(
        _defaultdict_fields,
        lambda kind, fields: kind(_FACTORIES[fields["factory"]], fields["$value"]),
        _fill_dict,
    ),
    datetime.date: _DATE,
    datetime.datetime: _DATE,
    datetime.timedelta: _arguments("days", "seconds", "microseconds"),
    io.BytesIO: _Codec(
        lambda value: {"$value": value.getvalue(), "position": value.tell()}, _create_stream
    ),
    range: _arguments("start", "stop", "step"),
    torch.Tensor: _Codec(_sparse_fields, _create_sparse),
}
