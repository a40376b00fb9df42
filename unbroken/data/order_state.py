"""Save and restore the state that a user's samplers, dataset and collate function keep in their attributes.

Random number generators are saved for all of them. For samplers, so is every attribute that has changed since the run was opened, such
as an epoch counter or a list shuffled in place. Unchanged attributes come from the script. A dataset's other attributes are left alone,
because they usually describe caches and open files.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container, Iterator, Mapping
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import msgspec
import numpy as np
import torch
from blake3 import blake3
from torch.utils.data import Dataset, IterableDataset

from unbroken.state import tensors
from unbroken.state.generators import BY_NAME, KINDS

MAX_OBJECTS = 256
"""The search stops after this many objects below the samplers, and again below the dataset and collate function."""

_OPAQUE_TYPES = (type, ModuleType, FunctionType, torch.nn.Module, torch.Tensor, *KINDS)
_OPAQUE_PACKAGES = {"datasets", "litdata", "lightning", "logging", "multiprocessing", "pandas", "streaming", "threading", "unbroken"}
_SCALARS = {type(None), bool, int, float, str, bytes}
_COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, deque)}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, set, dict, int, float)}


class OrderState:
    """The stateful objects below a DataLoader. Keeps a copy of the samplers' lists and arrays, and compares them on each `read`."""

    def __init__(self, loader: Any, previous: OrderState | None = None) -> None:
        """Find the objects. `previous` belongs to a loader that this one replaces, and with which it may share samplers."""
        base = getattr(loader, "base_dataloader", loader)
        self._dataset = getattr(base, "dataset", base)
        self.samplers = _search([getattr(base, "batch_sampler", None), getattr(base, "sampler", None)], stop_at=self._dataset)
        sources = _search([self._dataset, getattr(base, "collate_fn", None)])
        self._objects = self.samplers | {f"data {key}": value for key, value in sources.items()}
        known = previous._initial if previous else {}
        self._initial: dict[int, dict[str, tuple[Any, bytes | None]]] = {}
        for key, owner in self._objects.items():
            found = {name: (value, encode(value)) for name, value in self._attributes(key)}
            self._initial[id(owner)] = known.get(id(owner), found)

    def read(self) -> dict[str, Any]:
        """Return a copy of the state."""
        attributes = {key: changed for key in self._objects if self._has_attributes(key) and (changed := self._changed(key)) is not None}
        return self.read_generators() | {"attributes": attributes}

    def read_generators(self) -> dict[str, Any]:
        """Return the part of the state that is cheap enough to copy for every batch."""
        found: dict[str, Any] = {}
        for key, owner in self._objects.items():
            for name, value in vars(owner).items():
                if kind := KINDS.get(type(value)):
                    found.setdefault(key, {})[name] = kind.name, kind.take(value)
        return {"generators": found}

    def write(self, saved: Mapping[str, Any], *, is_resplit: bool = False) -> None:
        """Restore what `read` or `read_generators` returned.

        Args:
            saved: The state. Objects that no longer exist are ignored.
            is_resplit: Restore only generators and scalars. Lists of indices belong to the old batch size or rank.
        """
        for key, owner in self._objects.items():
            if key in saved.get("attributes", {}):
                self._write_attributes(key, saved["attributes"][key], saved["generators"].get(key, {}), is_resplit)
            live = vars(owner)
            for name, (kind, state) in saved["generators"].get(key, {}).items():
                if KINDS.get(type(live.get(name))) is BY_NAME[kind]:
                    BY_NAME[kind].put(live[name], state)
                else:
                    live[name] = BY_NAME[kind].make(state)

    def _write_attributes(self, key: str, changed: Mapping[str, tuple[bool, bytes]], generators: Container[str], is_resplit: bool) -> None:
        """Write the changed attributes and reset the others: the sampler may have been iterated since the run was opened."""
        live, initial = vars(self._objects[key]), self._initial[id(self._objects[key])]
        for name in dict(self._attributes(key)).keys() - initial.keys() - changed.keys():
            del live[name]
        unchanged = {name: (True, data) for name, (_, data) in initial.items() if data is not None and name not in generators}
        for name, (in_place, data) in {**unchanged, **changed}.items():
            if name in live and encode(live[name]) == data:
                continue
            value = decode(data)
            if not is_resplit or type(value) in _SCALARS:
                live[name] = _fill(initial[name][0], value) if in_place and name in initial else value

    def _has_attributes(self, key: str) -> bool:
        """Samplers have attributes to save, and so has an iterable dataset that counts its own epochs."""
        owner = self._objects[key]
        return key in self.samplers or (isinstance(owner, IterableDataset) and not hasattr(owner, "set_epoch"))

    def _attributes(self, key: str) -> Iterator[tuple[str, Any]]:
        for name, value in vars(self._objects[key]).items():
            if (key in self.samplers or name in ("epoch", "_epoch")) and value is not self._dataset and type(value) not in KINDS:
                yield name, value

    def _changed(self, key: str) -> dict[str, tuple[bool, bytes]] | None:
        """Encode the changed attributes, and note which were changed in place. Returns None if one cannot be encoded."""
        changed = {}
        initial = self._initial[id(self._objects[key])]
        for name, value in self._attributes(key):
            first, first_data = initial.get(name, (None, None))
            data = encode(value)
            if data is None:
                if value is not first or first_data is not None:
                    return None  # restoring a flag without the iterator or file that it describes would break the sampler
            elif data != first_data:
                changed[name] = value is first, data
        return changed


def _search(roots: list[Any], stop_at: Any = None) -> dict[str, Any]:
    """Find objects through attributes. Keys are class names, because frameworks add wrappers when the number of processes changes."""
    found: dict[str, Any] = {}
    seen, counts, queue = {id(stop_at)}, Counter[str](), deque(roots)
    while queue and len(found) < MAX_OBJECTS:
        value = queue.popleft()
        if id(value) in seen or isinstance(value, _OPAQUE_TYPES):
            continue
        seen.add(id(value))
        kind = type(value)
        if isinstance(value, MethodType):
            queue.append(value.__self__)
        elif isinstance(value, partial):
            queue += [value.func, *value.args, *value.keywords.values()]
        elif isinstance(value, list | tuple | dict):
            if len(value) <= MAX_OBJECTS:
                queue += value.values() if isinstance(value, dict) else value
        elif "Sampler" not in kind.__name__ and (
            kind.__module__.partition(".")[0] in _OPAQUE_PACKAGES or (stop_at is not None and isinstance(value, Dataset))
        ):
            continue
        elif hasattr(value, "__dict__") and not hasattr(value, "callback_handler"):  # the latter is a whole Hugging Face Trainer
            found[f"{kind.__name__} {counts[kind.__name__]}"] = value
            counts[kind.__name__] += 1
            queue += vars(value).values()
    return found


def _fill(live: Any, value: Any) -> Any:
    """Write into `live` if possible, because a running iterator or the script may hold a reference to it."""
    if isinstance(live, list | deque):
        live.clear()
        live.extend(value)
    elif isinstance(live, dict | set):
        live.clear()
        live.update(value)
    elif isinstance(live, np.ndarray | torch.Tensor) and live.shape == value.shape:
        live[...] = value
    else:
        return value
    return live


def fingerprint_of(value: Any) -> bytes | None:
    """Hash plain data, such as a batch of indices. Returns None for anything else."""
    data = encode(value)
    return None if data is None else blake3(data).digest(length=16)


def encode(value: Any) -> bytes | None:
    """Encode plain data as one byte string, or return None. A checkpoint would otherwise store one piece per index."""
    try:
        return msgspec.msgpack.encode(_pack(value))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return None


def decode(data: bytes) -> Any:
    """Invert `encode`."""
    return _unpack(msgspec.msgpack.decode(data))


def _pack(value: Any) -> Any:
    kind = type(value)
    if kind is int and value.bit_length() > 63:  # the state of a NumPy generator
        return ["int", hex(value)]
    if kind in _SCALARS:
        return value
    if kind in _COLLECTIONS.values():
        items = list(value) if set(map(type, value)) <= _SCALARS else [_pack(item) for item in value]
        return [kind.__name__, items, getattr(value, "maxlen", None)]
    if kind in (dict, Counter) or (kind is defaultdict and value.default_factory in _FACTORIES.values()):
        flavour = value.default_factory.__name__ if kind is defaultdict else "Counter" if kind is Counter else ""
        return ["dict", flavour, _pack(list(value)), ["list", [_pack(item) for item in value.values()], None]]
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufUS":
        return ["array", value.dtype.str, value.shape, value.tobytes()]
    if kind is torch.Tensor and value.layout is torch.strided:
        raw = np.frombuffer(tensors.host_bytes(value), np.uint8)
        return ["tensor", tensors.name_of(value.dtype), list(value.shape), value.device.type, _pack(raw)]
    raise TypeError(kind)


def _unpack(packed: Any) -> Any:
    match packed:
        case ["int", digits]:
            return int(digits, 16)
        case ["dict", flavour, keys, values]:
            table = dict(zip(_unpack(keys), _unpack(values), strict=True))
            return Counter(table) if flavour == "Counter" else defaultdict(_FACTORIES[flavour], table) if flavour else table
        case ["array", dtype, shape, raw]:
            return np.frombuffer(raw, dtype).reshape(shape).copy()[()]
        case ["tensor", dtype, shape, device, raw]:
            flat, kind = torch.from_numpy(_unpack(raw)), tensors.DTYPES[dtype]
            return (flat.view(kind) if len(flat) else flat.to(kind)).view(shape).to(device)
        case ["deque", items, maxlen]:
            return deque(map(_unpack, items), maxlen)
        case [name, items, _]:
            return _COLLECTIONS[name](map(_unpack, items))
    return packed
