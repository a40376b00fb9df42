"""Save the epoch numbers that a streaming library keeps outside its dataset's plain attributes.

A restart reads a stream again from the start of its epoch, and the stream shuffles by a number that
it counts itself:

    MosaicML Streaming    `dataset.next_epoch`, a property that reads shared memory
    LitData               `loader.current_epoch` and `dataset.current_epoch`
    torchdata's nodes     `epoch` of a node, which it increments if it has `_started`
    a script's loader     `loader.epoch`, which its `__iter__` increments
    a script's dataset    a `multiprocessing.Value` or a shared tensor, which its workers increment

The `state_dict` of these libraries' loaders cannot lead to the start of an epoch. Before the first
batch it still describes the previous epoch, and torchdata's begins a pass when it is called.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from multiprocessing.sharedctypes import Synchronized
from typing import Any

import torch

_COUNTER_NAME = re.compile(r"_*((next|current|cur|shared)_)?epoch(_(count|counter|index|idx))?")
_MAX_OWNERS = 64

Counts = dict[str, int]
"""The counters' values, by the owner's number and the counter's name, as in "1.next_epoch"."""


class EpochCounters:
    """The epoch counters of a loader, and with `is_stream` those of the datasets that it reads."""

    def __init__(self, loader: Any, *, is_stream: bool) -> None:
        self._places = {
            f"{number}.{name}": (owner, name)
            for number, owner in enumerate(_owners(loader) if is_stream else [loader])
            for name in _counter_names(owner, is_loader=owner is loader)
        }
        self._restored: Counts = {}
        self._at_restore: Counts = {}

    def read(self) -> Counts:
        """Return the counters' values, with those of `restore` until the next epoch begins."""
        found = {}
        for key, (owner, name) in self._places.items():
            with contextlib.suppress(Exception):  # a property may need a running iteration
                counter = getattr(owner, name)
                found[key] = int(counter.value if isinstance(counter, Synchronized) else counter)
        # The script may have set a counter since the restore, as with `set_epoch`.
        return found | {
            key: count
            for key, count in self._restored.items()
            if key in found and found[key] == self._at_restore.get(key)
        }

    def restore(self, counts: Mapping[str, int]) -> None:
        """Restore a snapshot's values. A shared counter is written only by `begin`.

        The ranks of a node may share a counter. One rank's worker could read the snapshot's value,
        while another rank is on its way back to the start of the epoch.
        """
        for key, (owner, name) in self._places.items():
            if key in counts and type(vars(owner).get(name)) in (int, bool):
                _write(owner, name, counts[key])
        self._restored = {}
        self._at_restore = self.read()
        self._restored = dict(counts)

    def begin(self, counts: Mapping[str, int] | None = None) -> Counts:
        """Prepare an epoch, and return the values that it begins with.

        To resume an epoch, pass as `counts` what `begin` returned when that epoch first began.
        """
        wanted = dict(self.read() if counts is None else counts)
        self._restored = {}
        for key, now in self.read().items():
            if wanted.get(key, now) != now:
                _write(*self._places[key], wanted[key])
        return wanted


def _owners(loader: Any) -> list[Any]:
    """Return the loader, its dataset, and the datasets that this one wraps or combines."""
    found = [loader]
    for owner in found:
        attributes = getattr(owner, "__dict__", {})
        inner = [attributes.get(name) for name in ("dataset", "_dataset", "root", "source")]
        for name in ("datasets", "_datasets", "source_nodes"):
            many = attributes.get(name)
            many = list(many.values()) if type(many) is dict else many
            inner += many if isinstance(many, list | tuple) else []
        found += [one for one in inner if one is not None][: _MAX_OWNERS - len(found)]
    return found


def _counter_names(owner: Any, *, is_loader: bool) -> Iterator[str]:
    is_node = type(owner).__module__.startswith("torchdata.nodes.")
    for name, value in getattr(owner, "__dict__", {}).items():
        is_shared = isinstance(value, Synchronized) or (
            type(value) is torch.Tensor and value.numel() == 1 and not value.is_floating_point()
        )
        # `OrderState` has a dataset's plain `epoch`, and knows when the script sets it.
        is_plain = type(value) is int and (is_loader or is_node or name.lstrip("_") != "epoch")
        is_counter = (is_shared or is_plain) and _COUNTER_NAME.fullmatch(name)
        if is_counter or (is_node and name == "_started"):
            yield name
    for name in filter(_COUNTER_NAME.fullmatch, dir(type(owner))):
        if getattr(getattr(type(owner), name), "fset", None) is not None:
            yield name


def _write(owner: Any, name: str, count: int) -> None:
    counter = getattr(owner, name)
    if isinstance(counter, Synchronized):
        counter.value = count
    elif isinstance(counter, torch.Tensor):
        counter.fill_(count)
    else:
        setattr(owner, name, bool(count) if type(counter) is bool else count)
