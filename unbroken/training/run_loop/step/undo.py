"""Undo the loop body's changes to `extras`, so that a failed step can be retried.

Generators and plain values are saved and restored. Modules, such as an EMA model, are too large to
copy each step: they are only monitored, and a step that changed one cannot be retried. Other
objects must change only after `run.step`.
"""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any

import numpy as np
import torch
from torch import nn

from unbroken.core.journal.records import Piece
from unbroken.state.flatten import flatten, has_state, write_item
from unbroken.state.restore import load_into

MAX_KEPT_BYTES = 64 << 10
"""Size limit for saving one entry of `extras`, such as a counter, history or generator."""


class Undo:
    """Rolls extras back to the start of a step.

    `mark` costs 26 us per generator, 8 us per plain value and 1.3 us per module tensor.
    """

    def __init__(self, extras: MutableMapping[str, Any]) -> None:
        self._extras = extras
        self._kept: dict[str, dict[str, tuple[Piece, bytes]]] = {}
        self._watched: dict[str, list[int]] = {}

    def mark(self) -> None:
        """Record the state at the start of a step."""
        self._kept.clear()
        self._watched.clear()
        for name, value in self._extras.items():
            if isinstance(value, nn.Module):
                self._watched[name] = _versions(value)
            elif not has_state(value):
                self._keep(name, value)

    def changed(self) -> list[str]:
        """Return the watched extras that have changed since `mark`."""
        return [
            name
            for name, before in self._watched.items()
            if _versions(self._extras[name]) != before
        ]

    def back(self) -> None:
        """Restore the state recorded by `mark`."""
        for name, pieces in self._kept.items():
            entry = {name: self._extras[name]}
            load_into(pieces, entry)
            self._extras[name] = entry[name]

    def _keep(self, name: str, value: Any) -> None:
        if isinstance(value, torch.Tensor | np.ndarray) and value.nbytes > MAX_KEPT_BYTES:
            return
        items = flatten({name: value}, shards=True)
        if sum(item.nbytes for item in items) <= MAX_KEPT_BYTES:
            self._kept[name] = {}
            for item in items:
                data = bytearray(item.nbytes)
                write_item(item, memoryview(data))
                self._kept[name][item.piece.pointer] = (item.piece, bytes(data))


def _versions(module: nn.Module) -> list[int]:
    return [tensor._version for tensor in (*module.parameters(), *module.buffers())]
