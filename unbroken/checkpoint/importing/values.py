"""Build values from the description of a `torch.save` pickle.

No name in the file is imported or called.

Tensors, arrays and built-in containers are built by the functions in this module. An instance of
any other class is read as data: a `Namespace`, dataclass or OmegaConf node becomes a dict or list,
a path becomes a string, an enum member its value, a class its name.

In a description (`core/interpreter/pickles.py`), a `Made` is a recorded call and a `Global` a name.
A `Table` is a dict, and an `Elsewhere` refers to a tensor's storage.
"""

from __future__ import annotations

import posixpath
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from unbroken.core.interpreter.pickles import Elsewhere, Global, Made, Table
from unbroken.state.tensors import DTYPES

_STORAGES = {
    "Double": "float64",
    "Float": "float32",
    "Half": "float16",
    "BFloat16": "bfloat16",
    "Long": "int64",
    "Int": "int32",
    "Short": "int16",
    "Char": "int8",
    "Byte": "uint8",
    "Bool": "bool",
    "ComplexDouble": "complex128",
    "ComplexFloat": "complex64",
    "storage.Untyped": "uint8",
}
STORAGE_DTYPES = {f"torch.{name}Storage": DTYPES[dtype] for name, dtype in _STORAGES.items()}

_NUMPY = ("numpy._core.multiarray", "numpy.core.multiarray")
ARRAYS = frozenset(f"{module}._reconstruct" for module in _NUMPY)
SCALARS = frozenset(f"{module}.scalar" for module in _NUMPY)


def _tensor(storage: torch.Tensor, offset: int, size: Any, stride: Any, *rest: Any) -> torch.Tensor:
    """Stand in for torch's `_rebuild_tensor` functions.

    `rest` holds requires_grad and hooks, then optionally a dtype and the conjugate and negative
    bits.
    """
    dtype = next((one for one in rest[2:] if isinstance(one, torch.dtype)), storage.dtype)
    flags = next((one for one in rest[2:] if isinstance(one, dict)), {})
    # `as_strided` checks that the view lies inside the storage.
    tensor = _typed(storage.untyped_storage(), dtype).as_strided(size, stride, offset)
    tensor = tensor.conj() if flags.get("conj") else tensor
    return torch._neg_view(tensor) if flags.get("neg") else tensor


def _typed(storage: torch.UntypedStorage, dtype: torch.dtype) -> torch.Tensor:
    return torch.empty(0, dtype=dtype, device="cpu").set_(storage)


def _parameter(data: torch.Tensor, requires_grad: bool, *_: Any) -> torch.Tensor:
    return torch.nn.Parameter(data, requires_grad)


TENSORS: dict[str, Callable[..., Any]] = {
    **{f"torch._utils._rebuild_tensor{version}": _tensor for version in ("", "_v2", "_v3")},
    **{f"torch._utils._rebuild_parameter{version}": _parameter for version in ("", "_with_state")},
}
BUILDERS: dict[str, Callable[..., Any]] = {
    **TENSORS,
    **dict.fromkeys(ARRAYS, lambda *_: np.empty(0, np.int8)),
    **dict.fromkeys(
        SCALARS,
        lambda dtype, data: np.frombuffer(data, dtype, 1)[0] if dtype.itemsize else dtype.type(),
    ),
    "numpy.dtype": lambda code, *_: np.dtype(code, copy=True),
    "torch._tensor._rebuild_from_type_v2": lambda name, _kind, args, _state: TENSORS[name](*args),
    "torch.serialization._get_layout": str,
    "torch.Size": torch.Size,
    "torch.device": torch.device,
    "collections.OrderedDict": OrderedDict,
    "collections.Counter": Counter,
    "_codecs.encode": lambda text, _: text.encode("latin1"),
    "builtins.bytearray": lambda data=b"", *_: bytearray(
        data.encode("latin1") if isinstance(data, str) else memoryview(data)
    ),
    "builtins.set": set,
    "builtins.complex": complex,
}


class ValueBuilder:
    """Builds each described object once, so shared tensors stay shared.

    `storage` returns the bytes of a storage by its key.
    """

    def __init__(self, storage: Callable[[str], torch.UntypedStorage]) -> None:
        self._storage = storage
        self._built: dict[int, Any] = {}

    def build(self, described: Any) -> Any:
        """Return the value of a description whose size and calls the caller has checked."""
        if isinstance(described, Global):
            return DTYPES.get(described.name.removeprefix("torch."), described.name)
        if not isinstance(described, list | tuple | Table | Made | Elsewhere):
            return described
        if id(described) not in self._built:
            self._built[id(described)] = self._container(described)
        return self._built[id(described)]

    def _container(self, described: Any) -> Any:
        if isinstance(described, list | tuple):
            return type(described)(map(self.build, described))
        if isinstance(described, Elsewhere):
            _, kind, key, *_ = described.id
            return _typed(self._storage(key), STORAGE_DTYPES[kind.name])
        entries = {self.build(key): self.build(value) for key, value in described.pairs}
        if isinstance(described, Table):
            return entries
        args, state, items = map(self.build, (described.args, described.state, described.items))
        if described.name not in BUILDERS:
            return entries or items or _as_data(described.name, args, state)
        value = BUILDERS[described.name](*args)
        if isinstance(value, np.ndarray | np.dtype) and state is not None:
            value.__setstate__(state)  # type: ignore[union-attr]
        elif isinstance(value, dict | set):
            value.update(entries or items)
        return value


def _as_data(name: str, args: Any, state: Any) -> Any:
    if name.startswith("pathlib."):
        return posixpath.join("", *args)
    if name.startswith("omegaconf.") and isinstance(state, dict):
        return state.get("_content", state.get("_val"))
    if state is not None:
        return state
    if not args or name == "collections.defaultdict":
        return {}
    return args[-1] if len(args) == 1 or name == "builtins.getattr" else args
