"""Tell an unsavable object that holds training state from one that the script can make again.

    if self.average is None:
        self.average = Average(model, should_update=re.compile("weight$"))
    if self.scorer is None:
        self.scorer = Scorer(load_judge(), load_tokenizer())

Training creates both. Each has tensors, and a part that no snapshot can hold, so a restart lacks
both and the script makes them anew. That is right for the scorer, whose tensors never change, and
wrong for the average. So such an object's tensors are compared from snapshot to snapshot.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch

from unbroken.training.own_loops.batch_digest import content_digest, thinned

_NUM_TENSORS = 16
_NUM_ELEMENTS = 1024
"""The size of the sample. Versions would not show a write through `.data`."""


class UnsavedData:
    """Remembers, by path, a digest of each unsavable object from when it was first seen."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[weakref.ref[Any], str]] = {}

    def has_changed(self, path: str, value: Any, tensors: Sequence[torch.Tensor]) -> bool:
        """Return True if an earlier snapshot has seen this very object with other `tensors`."""
        if not tensors or not type(value).__weakrefoffset__:
            return False
        sample = list(tensors[:: len(tensors) // _NUM_TENSORS + 1])
        digest = content_digest(thinned(sample, _NUM_ELEMENTS))
        if path not in self._first or self._first[path][0]() is not value:
            self._first[path] = weakref.ref(value), digest
        return self._first[path][1] != digest
