"""Count the samples of a dataset, or of a batch in whatever form its collate function gives."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch


def num_samples(data: Any) -> int:
    """Return the length of a collated batch's first tensor, array or list of scalars, or else 1."""
    try:
        while type(data) is not torch.Tensor:
            if type(data) is dict or isinstance(data, Mapping):
                data = list(data.values())
            elif isinstance(data, torch.Tensor | np.ndarray):
                break
            elif not isinstance(data, list | tuple):
                return 1
            if not data or isinstance(data[0], str | bytes | int | float):
                return max(1, len(data))
            data = data[0]
        return int(data.shape[0]) if data.ndim else 1
    except Exception:  # noqa: BLE001  (a nested tensor has no shape, and a lazy mapping may fail)
        return 1


def length_of(dataset: Any) -> int:
    """Return the number of samples, or -1 for a stream."""
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):
        return -1
