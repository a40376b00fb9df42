"""DeepSpeed: `checkpoints` stores an engine's own checkpoints.

Its names are available here, and it is imported on first use.
"""

import importlib.util
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from unbroken.integrations.deepspeed.checkpoints import load_checkpoint, save_checkpoint

__all__ = ["load_checkpoint", "save_checkpoint"]


def __getattr__(name: str) -> Any:
    # `from package import submodule` comes here first, and must not import `checkpoints`.
    if name.startswith("__") or importlib.util.find_spec(f"{__name__}.{name}"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.checkpoints"), name)
