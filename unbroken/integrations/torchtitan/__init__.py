"""torchtitan: `loop` attaches to its training loop, and `checkpoints` stores its own checkpoints.

The names of `checkpoints` are available here. It is imported on first use, because an attached job
does not need it.
"""

import importlib.util
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from unbroken.integrations.torchtitan.checkpoints import Checkpointer

__all__ = ["Checkpointer"]

UNTESTED = (0, 6)
"""The first version that is not tested."""


def manager_of(trainer: Any) -> Any:
    """Return a trainer's checkpoint manager, or None if the job has turned its checkpoints off."""
    manager = getattr(getattr(trainer, "engine", trainer), "checkpointer", None)
    return manager if getattr(manager, "enable", True) else None


def __getattr__(name: str) -> Any:
    # `from package import submodule` comes here first, and must not import `checkpoints`.
    if name.startswith("__") or importlib.util.find_spec(f"{__name__}.{name}"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.checkpoints"), name)
