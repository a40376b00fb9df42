"""Unwrap the loader that `ray.train.torch.prepare_data_loader` returns, without importing Ray.

Ray's wrapper is a DataLoader with copies of the attributes of the script's loader, which it reads
one batch ahead. Replacing the wrapper's sampler would have no effect, and a snapshot would count a
batch that was not trained on. So the inner loader is tracked instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def unwrap_ray(loader: Any) -> tuple[Any, Callable[[Any], Any]]:
    """Return the loader that does the reading, and the function that moves its batches to the
    device. Other loaders are left alone.
    """
    if not (type(loader).__module__.startswith("ray.train.") and hasattr(loader, "_dataloader")):
        return loader, lambda batch: batch

    def to_device(batch: Any) -> Any:
        moved = loader._move_to_device(batch)
        loader._wait_for_batch(moved)
        return moved

    return loader._dataloader, to_device
