"""Resume the random number generators of DataLoader workers, so that augmentation repeats after a restart.

Each worker sends its generator state along with each batch (about 10 KB). A restart seeds each new worker with the state that it had after
the last full round of batches, and loads at most `num_workers - 1` batches a second time.
"""

from __future__ import annotations

import copy
import os
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from unbroken.core.log import logger
from unbroken.data.order_state import OrderState
from unbroken.data.packing import decode, encode
from unbroken.data.source import WorkerStart, end_workers
from unbroken.state.rng import Streams


@dataclass
class _InWorker:
    """Wraps the user's `worker_init_fn` and `collate_fn`."""

    user_init: Callable[[int], None]
    user_collate: Callable[[Any], Any]
    saved: dict[int, bytes]
    is_persistent: bool

    @cached_property
    def _sources(self) -> tuple[int, Streams, OrderState]:
        info: Any = get_worker_info()
        return info.id, Streams(0, torch.device("cpu")), OrderState(SimpleNamespace(dataset=info.dataset, collate_fn=self.user_collate))

    def init(self, worker: int) -> None:
        self.user_init(worker)
        if isinstance(getattr(get_worker_info(), "dataset", None), IterableDataset):
            _ = self._sources  # record its attributes before `__iter__` changes them
        if self.saved.get(worker):
            state, (_, streams, objects) = decode(self.saved[worker]), self._sources
            streams.write(state["streams"])
            objects.write(state)
            if "seed" in state:
                object.__setattr__(get_worker_info(), "seed", state["seed"])  # WorkerInfo forbids assignment

    def collate(self, samples: Any) -> Any:
        batch, (worker, streams, objects) = self.user_collate(samples), self._sources
        info: Any = get_worker_info()
        state = objects.read() if isinstance(info.dataset, IterableDataset) else objects.read_generators()
        return batch, worker, encode(state | {"streams": streams.read()} | ({"seed": info.seed} if self.is_persistent else {}))


class _Batches:
    """Stands in for a DataLoader's iterator. Yields plain batches, and writes the workers' generators to `state` after each round."""

    def __init__(self, inner: Any, num_workers: int, state: dict[int, bytes]) -> None:
        self._last_worker = num_workers - 1
        self._inner, self._state, self._latest = inner, state, dict(state)
        # This keeps `inner` out of garbage cycles, where its queues would close first and torch would wait 5 s for each worker.
        weakref.finalize(self, _end_own_workers, inner, os.getpid())

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        try:
            batch, worker, state = next(self._inner)
        except StopIteration:
            self._state.update(self._latest)
            raise
        self._latest[worker] = state
        if worker == self._last_worker:
            self._state.update(self._latest)
        return batch

    def drain(self) -> None:
        """Receive the prefetched batches without requesting more."""
        self._inner._sampler_iter = iter(())
        for _ in self:
            pass

    def _reset(self, loader: DataLoader[Any]) -> None:
        """Start another epoch. `DataLoader.__iter__` calls this for persistent workers."""
        self.drain()
        self._inner._index_sampler = loader._index_sampler
        self._inner._reset(loader)


def _end_own_workers(iterator: Any, owner: int) -> None:
    if os.getpid() == owner:  # not in a forked child
        end_workers(iterator)


class ResumableWorkers:
    """Iterates over a loader with workers. Persistent workers are shared with the script's other uses of the loader.

    Attributes:
        state: Each worker's generators after the last full round, to be saved and restored in place.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.state: dict[int, bytes] = {}
        self._loader: Any = loader
        self._persistent: _Batches | None = None

    def iterate(self) -> Iterator[Any]:
        """Start an epoch. The sampler must skip a multiple of `num_workers` batches, so that each batch goes to the same worker."""
        if self._loader._iterator is None:
            return self._start()
        if self._persistent is None:
            logger.warning(
                "the loader's persistent workers were started before run.batches() and are replaced, so their random augmentation "
                "differs from that of the script without unbroken"
            )
            self.start_persistent()
        return iter(self._loader)

    def start_persistent(self) -> None:
        """Start idle persistent workers where plain PyTorch would have them already. Uses neither the sampler nor the global generators."""
        if self._loader.persistent_workers and self._persistent is None:
            sampler = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
            self._start(generator=torch.Generator().manual_seed(torch.initial_seed()), **{sampler: []})

    def continue_stream(self) -> Iterator[Any]:
        """Start a later epoch of an iterable dataset. Unlike `start_persistent` and `iterate`, this calls its `__iter__` only once."""
        if self._loader._iterator is None:
            return self._start(generator=torch.Generator().manual_seed(torch.initial_seed()))
        return self.iterate()

    def begin_epoch(self) -> None:
        """Forget the state, unless the workers persist."""
        if not self._loader.persistent_workers:
            self.state.clear()

    def drain(self) -> None:
        """Bring `state` up to date with the batches that persistent workers have prefetched."""
        if self._persistent is not None:
            self._persistent.drain()

    def _start(self, **overrides: Any) -> _Batches:
        loader = copy.copy(self._loader)
        hooks = _InWorker(WorkerStart(loader.worker_init_fn), loader.collate_fn, dict(self.state), loader.persistent_workers)
        vars(loader).update(worker_init_fn=hooks.init, collate_fn=hooks.collate, _iterator=None, **overrides)
        batches = _Batches(iter(loader), loader.num_workers, self.state)
        if loader.persistent_workers:
            self._loader._iterator = self._persistent = batches
        return batches
