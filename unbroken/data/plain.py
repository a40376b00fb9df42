"""Iterate over a script's own loader exactly as a `for` loop does, and resume in the middle of an epoch."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from unbroken.data.positioned import PositionedLoader
from unbroken.data.workers import ResumableWorkers
from unbroken.state.rng import Streams


class PlainLoader:
    """A DataLoader, or any iterable that can be iterated once per epoch. It draws the same random numbers as without this wrapper.

    Attributes:
        inexact: Why a restart may not reproduce the data, or "".
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._position = PositionedLoader(loader, seed=None, rank=0)
        has_workers = self._position.can_skip and loader.num_workers > 0
        self._workers = ResumableWorkers(loader) if has_workers else None
        self._saved: Mapping[str, Any] = {}
        self._is_resplit = self._is_converted = False
        self.inexact = "" if has_workers or isinstance(loader, list | tuple) else self._position.inexact

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch, if it is known."""
        try:
            return len(self._loader)
        except TypeError:
            return None

    def metadata(self) -> dict[str, Any]:
        """Return what a restart compares with the checkpoint."""
        dataset: Any = getattr(self._loader, "dataset", None)
        return {"batch": getattr(self._loader, "batch_size", 0) or 0, "num_samples": len(dataset) if hasattr(dataset, "__len__") else -1}

    def state(self) -> dict[str, Any]:
        return {"position": self._position.state(), "workers": dict(self._workers.state) if self._workers else {}}

    def resplit(self, saved: Mapping[str, Any], epoch: int, done: int) -> int | None:
        """See `PositionedLoader.resplit`."""
        converted = self._position.resplit(saved["position"], epoch, done)
        self._is_converted = converted is not None
        return converted

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool) -> None:
        """Restore the samplers. Call it before the script's own code at the start of the epoch."""
        self._saved, self._is_resplit = saved["position"], is_resplit
        self._position.restore(self._saved, is_resplit=is_resplit)
        if self._workers is not None and not is_resplit:
            self._workers.state.update(saved["workers"])

    def iterate(self, epoch: int, done: int, streams: Streams) -> Iterator[Any]:
        """Return the batches of `epoch` after the first `done`. If `done` is not 0, `streams` must be as at the checkpoint."""
        position, workers = self._position, self._workers
        if workers is not None and epoch:
            workers.start_persistent()
        if not done:
            position.begin(epoch, streams)
            if workers is not None:
                workers.begin_epoch()
            return workers.iterate() if workers else iter(self._loader)
        now = streams.read()
        reloaded = done % self._loader.num_workers if workers else 0 if position.can_skip else done
        position.enter(epoch, streams, self._saved, done - reloaded)
        batches = workers.iterate() if workers else iter(self._loader)
        if self._is_resplit and position.can_skip and not self._is_converted:  # the sampler needs the generators of the epoch's start
            return islice(batches, reloaded, None)
        deque(islice(batches, reloaded), maxlen=0)
        position.catch_up(streams, now, self._saved)
        return batches

    def end_epoch(self) -> None:
        """Account for batches that were prefetched before a `break`."""
        if self._workers is not None:
            self._workers.drain()

    def close(self) -> None:
        """Give the loader its own sampler back."""
        self._position.remove()
