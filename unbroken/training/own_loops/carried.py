"""For `unbroken check`: find the script's variables that carry data from one iteration to the next,
such as a prefetched batch.

Such a variable is set before the loop, and is either replaced in it or is an iterator. That is no
proof, so the names are shown only when a resume has gone wrong.
"""

from __future__ import annotations

import inspect
import io
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import torch


class CarriedVariables:
    """Watches the variables of the function that runs the loop.

    Args:
        frame: A frame of the generator that gives the loop its batches.
        saved: The dicts whose values a snapshot holds.
        path: The file for the names, one on each line.
    """

    def __init__(self, frame: FrameType, saved: list[Mapping[str, Any]], path: str) -> None:
        # Go up to the loop's function, past our generators and wrappers such as tqdm.
        while frame.f_back is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
            frame = frame.f_back
        self._frame = frame
        self._saved = saved
        self._path = path
        self._before = {name: _arrays(value) for name, value in frame.f_locals.items()}

    def write(self) -> None:
        """Write the names of the unsaved variables that may carry data. Call between iterations."""
        saved = {
            id(one)
            for values in self._saved
            for value in values.values()
            for one in (value, *_arrays(value))
        }
        names = []
        for name, value in self._frame.f_locals.items():
            if name not in self._before or id(value) in saved:
                continue
            known = saved | set(map(id, self._before[name]))
            is_replaced = bool(self._before[name]) and any(
                id(array) not in known for array in _arrays(value)
            )
            if is_replaced or _is_data_iterator(value):
                names.append(name)
        Path(self._path).write_text("\n".join(sorted(names)), encoding="utf-8")


def _arrays(value: Any) -> list[Any]:
    """Return the tensors and arrays that are in `value`, or directly below it."""
    if isinstance(value, dict):
        value = list(value.values())
    members = value if isinstance(value, list | tuple) else [value]
    return [member for member in members if isinstance(member, torch.Tensor | np.ndarray)]


def _is_data_iterator(value: Any) -> bool:
    return (
        isinstance(value, Iterator)
        and not isinstance(value, io.IOBase)
        and not getattr(value, "gi_running", False)
    )
