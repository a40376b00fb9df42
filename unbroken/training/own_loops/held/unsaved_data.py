"""Tell an unsavable object that holds training state from one that the script can make again.

    if self.average is None:
        self.average = Average(model, should_update=re.compile("weight$"))
    if self.scorer is None:
        self.scorer = Scorer(load_judge(), load_tokenizer())

Training creates both. Each has tensors, and a part that no snapshot can hold, so a restart lacks
both and the script makes them anew. That is right for the scorer, whose tensors never change, and
wrong for the average. So such an object's tensors are compared from snapshot to snapshot.

An iterator over a second loader cannot be saved either. If each step takes a batch from it, as from
unlabelled data, a restart would use those samples again. If it is read only now and then, as for
sample images, nothing depends on its position.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from unbroken.data.dataset_state import is_tracked
from unbroken.data.positioned_batches import PositionedBatches
from unbroken.state.discovery.iterators import inner_iterators
from unbroken.training.own_loops.batch_digest import content_digest, thinned

_NUM_TENSORS = 16
_NUM_ELEMENTS = 1024
"""The size of the sample. Versions would not show a write through `.data`."""

_MIN_STEPS = 2


class UnsavedData:
    """Remembers, by path, how each unsavable object was when it was first seen."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[weakref.ref[Any], str]] = {}
        self._positions: WeakKeyDictionary[Any, tuple[int, int]] = WeakKeyDictionary()
        """For a loader's iterator, the step and the number of its batches."""
        self._fed: set[str] = set()

    def has_changed(self, path: str, value: Any, tensors: Sequence[torch.Tensor]) -> bool:
        """Return True if an earlier snapshot has seen this very object with other `tensors`."""
        if not tensors or not type(value).__weakrefoffset__:
            return False
        sample = list(tensors[:: len(tensors) // _NUM_TENSORS + 1])
        digest = content_digest(thinned(sample, _NUM_ELEMENTS))
        if path not in self._first or self._first[path][0]() is not value:
            self._first[path] = weakref.ref(value), digest
        return self._first[path][1] != digest

    def feeds_steps(self, path: str, iterator: Any, step: int) -> bool:
        """Return True once an iterator at this path has taken a loader's batch for each step."""
        for one in inner_iterators(iterator):
            if issubclass(type(one), _BaseDataLoaderIter) and not _may_be_positioned(one):
                first_step, num_before = self._positions.setdefault(one, (step, one._num_yielded))
                if one._num_yielded - num_before >= step - first_step >= _MIN_STEPS:
                    self._fed.add(path)
        return path in self._fed


def _may_be_positioned(batches: Any) -> bool:
    """Return True for what may be the iterator of the training loader, whose position is saved."""
    is_ours = is_tracked(batches._dataset) or isinstance(batches._index_sampler, PositionedBatches)
    return is_ours or hasattr(batches, "state_dict")
