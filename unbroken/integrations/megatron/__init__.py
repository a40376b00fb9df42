"""Megatron: `loop` attaches to its training loop, and `checkpoints` stores its own checkpoints.

The names of `checkpoints` are available here. It is imported on first use, because an attached job
does not need it.
"""

import importlib.util
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from unbroken.integrations.megatron.checkpoints import load, save

__all__ = ["load", "save"]


def __getattr__(name: str) -> Any:
    # `from package import submodule` comes here first, and must not import `checkpoints`.
    if name.startswith("__") or importlib.util.find_spec(f"{__name__}.{name}"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.checkpoints"), name)
