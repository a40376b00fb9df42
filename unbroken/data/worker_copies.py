"""Give restarted persistent workers the dataset that the first ones had.

Such a worker copies the dataset once, and never sees what the script changes in it afterwards. If
the script sets `dataset.size = 64` in epoch 0 and 128 in epoch 5, the workers keep 64. Workers that
a restart starts in epoch 6 would copy 128, so `ResumableWorkers` puts 64 back while they start.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from unbroken.data.attribute_history import ABSENT, is_of_process
from unbroken.data.dataset_state import Name, is_watched
from unbroken.data.loader_graph import LoaderGraph
from unbroken.data.summaries import size_bytes
from unbroken.state.packing import SCALARS, decode, encode

MAX_BYTES = 1 << 12
"""The largest value that is stored. The limit is low, because workers send it with each batch."""

MAX_KEPT_BYTES = 1 << 20
"""The content of a container or an array up to this size is kept, to undo an edit in place."""

_LOADER = "loader"

Assigned = dict[Name, bytes | None]
"""The attributes that the script had assigned when the first workers started, with their values if
these could be stored.
"""


class WorkerCopies:
    """Remembers the attributes below a loader as the script's set-up has made them."""

    def __init__(self, loader: Any) -> None:
        members = LoaderGraph([loader.dataset, loader.collate_fn]).members
        self._live = {key: vars(owner) for key, owner in members.items() if is_watched(owner)}
        self._classes = {key: type(owner) for key, owner in members.items()}
        self._initial = {key: dict(live) for key, live in self._live.items()}
        self._contents = {
            (key, name): encode(value)
            for key, initial in self._initial.items()
            for name, value in initial.items()
            if _is_copied(value)
        }
        self._live[_LOADER], self._initial[_LOADER] = (
            vars(loader),
            {"collate_fn": loader.collate_fn},
        )

    def assigned(self) -> Assigned:
        """Return what the script has assigned since its set-up. Call as the first workers start."""
        return {
            name: encode(value) if _is_setting(value) else None
            for name, value in self._changed().items()
        }

    @contextmanager
    def as_at_first_start(self, assigned: Assigned) -> Iterator[None]:
        """Put the first workers' values back while new ones start. Unstored values stay as is."""
        earlier = {
            name: self._as_set_up(*name) for name in self._changed().keys() - assigned.keys()
        }
        earlier |= {
            (key, name): decode(data)
            for (key, name), data in assigned.items()
            if data is not None and key in self._live
        }
        present = {(key, name): self._live[key].get(name, ABSENT) for key, name in earlier}
        self._assign(earlier)
        try:
            yield
        finally:
            self._assign(present)

    def _as_set_up(self, key: str, name: str) -> Any:
        value, content = self._initial[key].get(name, ABSENT), self._contents.get((key, name))
        return value if content is None or encode(value) == content else decode(content)

    def _changed(self) -> dict[Name, Any]:
        found = {}
        for key, live in self._live.items():
            for name in sorted({*self._initial[key], *(() if key == _LOADER else live)}):
                value = live.get(name, ABSENT)
                is_new = value is not self._as_set_up(key, name)
                if is_new and not is_of_process(self._classes.get(key, object), name, value):
                    found[key, name] = value
        return found

    def _assign(self, values: dict[Name, Any]) -> None:
        for (key, name), value in values.items():
            if value is ABSENT:
                self._live[key].pop(name, None)
            else:
                self._live[key][name] = value


def _is_copied(value: Any) -> bool:
    """Return True for small data that is not in shared memory, where workers would see an edit."""
    if isinstance(value, torch.Tensor):
        is_own = type(value) is torch.Tensor and value.layout is torch.strided
        is_own = is_own and not value.is_nested and not value.is_shared()  # type: ignore[no-untyped-call]
    elif isinstance(value, np.ndarray):
        is_own = value.flags.owndata
    else:
        is_own = type(value) in (list, dict, set) and _has_only_scalars(value)
    return is_own and size_bytes(value) <= MAX_KEPT_BYTES


def _has_only_scalars(container: Any) -> bool:
    items = container.values() if type(container) is dict else container
    return len(container) <= MAX_KEPT_BYTES // 8 and SCALARS.issuperset(map(type, items))


def _is_setting(value: Any) -> bool:
    """Return True for a few scalars. A tensor may be in shared memory, where workers do see it."""
    items = value if type(value) in (list, tuple) and len(value) <= MAX_BYTES else [value]
    return SCALARS.issuperset(map(type, items)) and size_bytes(value) <= MAX_BYTES
