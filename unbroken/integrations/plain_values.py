"""Convert a trainer's counters and buffers to values that a rank's state can hold, and back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch


def copied(value: Any) -> Any:
    """Containers are copied, and are plain ones; a tensor in them is never changed in place."""
    if isinstance(value, Mapping):
        return {key: copied(inner) for key, inner in value.items()}
    return [copied(inner) for inner in value] if isinstance(value, list) else value


def filled(live: Any, saved: Any, device: torch.device) -> Any:
    """Move the tensors in `saved` to the device.

    Live dicts are filled in place, because some are defaultdicts.
    """
    if torch.is_tensor(saved):
        return saved.to(device)
    if isinstance(saved, list):
        return [filled(None, inner, device) for inner in saved]
    if not isinstance(saved, dict):
        return saved
    live = live if isinstance(live, dict) else {}
    entries = {key: filled(live.get(key), value, device) for key, value in saved.items()}
    live.clear()
    live.update(entries)
    return live


def plain(value: Any) -> Any:
    """A number of NumPy or torch as one of Python."""
    return value.item() if torch.is_tensor(value) or type(value).__module__ == "numpy" else value
