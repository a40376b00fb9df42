"""Let Transformer Engine load its FP8 scales without unpickling them.

With delayed scaling, a module's extra state is a pickle. From version 2.18, `set_extra_state`
refuses it unless the user allows all pickles, so a job would train until its first failure and then
never restart. Where it refuses, the pickle is parsed as data instead. Only plain values, float32
tensors and the library's recipes are built, and nothing that the pickle names is called.
"""

from __future__ import annotations

import enum
import sys
from typing import Any

import torch

from unbroken.core.errors import Damaged
from unbroken.core.interpreter.pickles import Global, Made, Table, describe_pickle
from unbroken.core.log import logger
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

OPT_IN_VARIABLE = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"

_LOADING_MODULES = ("transformer_engine.pytorch.module.base", "transformer_engine.pytorch.ops.op")
_RECIPES = "transformer_engine.common.recipe"
_UNREADABLE = (Damaged, ValueError, TypeError, LookupError, AttributeError, RuntimeError)


def allow_loading() -> None:
    """Patch Transformer Engine, if it is imported and refuses pickles.

    This covers every caller of `set_extra_state`.
    """
    for name in _LOADING_MODULES:
        module: Any = sys.modules.get(name)
        refuses_pickles = hasattr(module, "should_load_extra_state_pickle") and hasattr(
            module, "pickle"
        )
        if refuses_pickles and not isinstance(module.pickle, _SafePickle):
            safe = _SafePickle(module)
            Patch(
                declared.FP8_SCALES,
                module,
                pickle=safe,
                should_load_extra_state_pickle=safe.should_load,
            )


class _SafePickle:
    """Replaces the name `pickle` in one module of the library.

    What the library accepts by itself is loaded as before.
    """

    def __init__(self, module: Any) -> None:
        self._pickle = module.pickle
        self._should_load = module.should_load_extra_state_pickle
        self._parsed: dict[bytes, Any] = {}
        self._has_checked = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pickle, name)

    def should_load(self, data: bytes, context: str) -> bool:
        try:
            return bool(self._should_load(data, context))
        except RuntimeError as refusal:
            try:
                self._parsed[data] = _build(describe_pickle(data, context))
            except _UNREADABLE as error:
                raise refusal from error
            return True

    def loads(self, data: bytes) -> Any:
        if data in self._parsed:
            return self._parsed.pop(data)
        self._should_load(data, "a restore")  # raises unless the user has opted in
        return self._pickle.loads(data)

    def dumps(self, state: Any) -> Any:
        """Also try to read the first state back, so that the user hears of a problem before the
        first failure.
        """
        data = self._pickle.dumps(state)
        if not self._has_checked:
            self._has_checked = True
            try:
                self.should_load(data, "the FP8 state")
            except RuntimeError as refusal:
                logger.warning(
                    "a restart will fail, because Transformer Engine's FP8 state can "
                    f"only be unpickled ({refusal.__cause__}). Set {OPT_IN_VARIABLE}=1 if you "
                    "trust everyone who can write to the run folder."
                )
            self._parsed.pop(data, None)
        return data


def _build(value: Any) -> Any:
    if isinstance(value, Table):
        return {_build(key): _build(entry) for key, entry in value.pairs}
    if isinstance(value, list | tuple):
        return type(value)(map(_build, value))
    if isinstance(value, Made):
        return _build_object(value)
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise ValueError(f"it refers to {getattr(value, 'name', type(value).__name__)}")


def _build_object(made: Made) -> Any:
    if made.name == "torch._utils._rebuild_tensor_v2":
        return _build_tensor(*made.args[:4])
    if made.name == "builtins.getattr":  # some versions of Python store a member of an enum by name
        return _recipe_class(made.args[0]).__members__[made.args[1]]
    kind = _recipe_class(made.kind)
    if issubclass(kind, enum.Enum):
        return {member.value: member for member in kind}[_build(made.args[0])]
    if issubclass(kind, tuple):
        return tuple.__new__(kind, _build(made.args))
    built = object.__new__(kind)
    vars(built).update(_build(made.state) or {})
    return built


def _recipe_class(reference: Global) -> Any:
    """Return an imported class of the recipes' module, or a subclass of one such as Megatron's."""
    module, _, name = reference.name.rpartition(".")
    kind = vars(sys.modules[module]).get(name) if module in sys.modules else None
    if not isinstance(kind, type) or all(base.__module__ != _RECIPES for base in kind.__mro__):
        raise ValueError(f"it refers to {reference.name}")
    return kind


def _build_tensor(
    storage: Made, offset: int, shape: tuple[int, ...], strides: tuple[int, ...]
) -> torch.Tensor:
    """A storage is in torch's legacy format, which ends with the number of elements and their
    bytes.
    """
    (data,) = storage.args
    num_elements = torch.Size(shape).numel()
    start = len(data) - 4 * num_elements
    is_whole = start > 0 and data[:start].endswith(num_elements.to_bytes(8, "little"))
    if not is_whole or b"torch\nFloatStorage\n" not in data[:start]:
        raise ValueError("it holds a tensor that is a view, or not float32")
    if not num_elements:
        return torch.empty(shape, dtype=torch.float32, device="cpu")
    return torch.frombuffer(bytearray(data[start:]), dtype=torch.float32).as_strided(
        shape, strides, offset
    )
