"""Iterate over a script's own loader exactly as a `for` loop does, and resume in the middle of an epoch."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from unbroken.core.errors import EnvironmentChanged
from unbroken.data.positioned import PositionedLoader
from unbroken.data.workers import ResumableWorkers
from unbroken.state.rng import Streams

_END = object()


class PlainLoader:
    """A DataLoader, or any iterable that can be iterated once per epoch. It draws the same random numbers as without this wrapper.

    Args:
        loader: The training loader.
        digest_of: Hashes a batch.

    Attributes:
        inexact: Why a restart may not reproduce the data, or "".
    """

    def __init__(self, loader: Any, digest_of: Callable[[Any], str]) -> None:
        self._loader, self._digest_of = loader, digest_of
        self._position = PositionedLoader(loader, seed=None, rank=0)
        has_workers = self._position.can_skip and loader.num_workers > 0
        is_persistent = isinstance(loader, DataLoader) and loader.persistent_workers and not hasattr(loader, "state_dict")
        self._workers = ResumableWorkers(loader) if has_workers or is_persistent else None
        self._at_epoch_start: dict[int, bytes] = {}
        """The workers' state from which an iterable dataset is read again."""
        self._saved: Mapping[str, Any] = {}
        self._is_resplit = self._is_converted = False
        self.inexact = "" if has_workers or isinstance(loader, list | tuple) else self._position.inexact
        self._is_stream, self._host = bool(self.inexact), Streams(0, torch.device("cpu"))
        self._latest: Mapping[str, Any] = {}
        self._mismatch = ""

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
        latest = {"latest": self._latest} if self._latest else {}
        workers = self._at_epoch_start if self._is_stream or self._workers is None else self._workers.state
        return {"position": self._position.state(), "workers": dict(workers)} | latest

    def resplit(self, saved: Mapping[str, Any], epoch: int, done: int) -> int | None:
        """See `PositionedLoader.resplit`."""
        converted = self._position.resplit(saved["position"], epoch, done)
        self._is_converted = converted is not None
        return converted

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool) -> None:
        """Restore the samplers. Call it before the script's own code at the start of the epoch."""
        self._saved, self._latest, self._is_resplit = saved["position"], saved.get("latest", {}), is_resplit
        self._position.restore(self._saved, is_resplit=is_resplit)
        if self._workers is not None and not is_resplit:
            self._workers.state.update(saved["workers"])
            self._at_epoch_start = dict(saved["workers"])

    def iterate(self, epoch: int, done: int, streams: Streams) -> Iterator[tuple[Any, str]]:
        """Return (batch, digest) for `epoch` after the first `done`. If `done` is not 0, `streams` must be as at the checkpoint."""
        position, workers = self._position, self._workers
        if workers is not None and epoch and not self._is_stream:
            workers.start_persistent()
        if not done:
            position.begin(epoch, streams)
            if workers is not None:
                workers.begin_epoch()
            return self._fetch(self._open(epoch))
        now = streams.read()
        reloaded = done if not position.can_skip else done % self._loader.num_workers if workers else 0
        position.enter(epoch, streams, self._saved, done - reloaded)
        batches = self._open(epoch)
        if self._is_resplit and position.can_skip and not self._is_converted:  # the sampler needs the generators of the epoch's start
            return self._fetch(islice(batches, reloaded, None))
        if self._latest and not self._is_resplit:
            self._read_again(batches, done)
        else:
            deque(islice(batches, reloaded), maxlen=0)
        position.catch_up(streams, now, self._saved)
        return self._fetch(batches)

    def mismatch(self) -> str:
        """See `PositionedLoader.mismatch`."""
        return self._mismatch or self._position.mismatch()

    def _open(self, epoch: int) -> Iterator[Any]:
        if self._workers is None:
            return iter(self._loader)
        return self._workers.continue_stream() if self._is_stream and epoch else self._workers.iterate()

    def _fetch(self, batches: Iterator[Any]) -> Iterator[tuple[Any, str]]:
        while True:
            before = self._host.read() if self._is_stream else {}
            if (batch := next(batches, _END)) is _END:
                return
            digest = self._digest_of(batch)
            self._latest = {"streams": before, "digest": digest} if self._is_stream else {}
            yield batch, digest

    def _read_again(self, batches: Iterator[Any], done: int) -> None:
        """Read an iterable dataset up to the saved position, and compare the last batch with the one that was trained on."""
        deque(islice(batches, done - 1), maxlen=0)
        self._host.write(self._latest["streams"])  # augmentation may share the global generators with the model
        if self._digest_of(next(batches, None)) != self._latest["digest"]:
            self._mismatch = f"the dataset ({type(getattr(self._loader, 'dataset', self._loader)).__name__}) did not repeat its samples"
            warnings.warn(
                f"inexact resume: {self._mismatch}, so this epoch may repeat or omit some. "
                "Shuffle with a generator of its own, or give it state_dict() and load_state_dict().",
                EnvironmentChanged,
                stacklevel=4,
            )
        self._position.restore_objects(self._saved)

    def end_epoch(self) -> None:
        """Account for batches that were prefetched before a `break`."""
        if self._workers is not None:
            self._workers.drain()
            self._at_epoch_start = dict(self._workers.state)

    def close(self) -> None:
        """Give the loader its own sampler back."""
        self._position.remove()
