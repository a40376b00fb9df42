"""What differs in older versions of Accelerate."""

from __future__ import annotations

import inspect
from typing import Any


def self_stepping_engine(accelerator: Any) -> Any:
    """Return the DeepSpeed engine if it decides by its own count when to update, as before
    Accelerate 1.8.

    Otherwise return None.

    After an epoch that ends inside an accumulation, such an engine updates at other batches than
    `sync_gradients` says.
    """
    wrapper = getattr(accelerator, "deepspeed_engine_wrapped", None)
    if wrapper is None or "sync_gradients" in inspect.signature(wrapper.backward).parameters:
        return None
    return wrapper.engine


def has_updated(engine: Any) -> bool:
    """Return True if the last batch of a self-stepping engine has ended an update."""
    return bool(engine.micro_steps % engine.gradient_accumulation_steps() == 0)
