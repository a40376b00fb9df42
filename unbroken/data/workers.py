"""Resume the random number generators of DataLoader workers, so that augmentation repeats after a
restart.

Each worker sends its generator state along with each batch (about 10 KB). In a *round*, each worker
loads one batch. A restart seeds each new worker with the state that it had after the last full
round, and loads at most `num_workers - 1` batches a second time.

A persistent worker also sends its state when its stream ends, because a stream may empty a buffer
or count the epoch after its last batch.

An augmentation may create its generator on first use, as imgaug's operators do. So a worker
searches again now and then, and a restarted worker loads samples until it has the same generators.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, IterDataPipe, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from unbroken.core.journal.inexact import Finding
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock
from unbroken.data.dataset_state import (
    DatasetState,
    Fetches,
    Losses,
    announce_left,
    is_built_since,
)
from unbroken.data.failed import FailedBatch, tolerate_in_worker
from unbroken.data.fetch_watch import begin_noting_files
from unbroken.data.loader_graph import LoaderGraph
from unbroken.data.order_state import OrderState
from unbroken.data.sampler_wrapper import Wrapper
from unbroken.data.source import WorkerStart, end_workers
from unbroken.data.worker_copies import Assigned, WorkerCopies
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.packing import decode, encode
from unbroken.state.rng import HostRngState, RngState

_EPOCH_NAMES = ("epoch", "_epoch")

_SEARCH_SHARE = 0.005
"""The share of a worker's time that further searches for generators may take."""

_WARM_UP_SAMPLES = (1, 8, 128)
"""How many samples a restarted worker loads before each search for the generators that it lacks."""

_TorchStreamEnd: Any = getattr(torch_worker, "_IterableDatasetStopIteration", object)
"""If torch renames it, this module must still import, so that `private_names` can report that."""


@dataclass(frozen=True)
class _StreamEnd(_TorchStreamEnd):  # type: ignore[misc]
    """Torch's message that a worker's stream has ended, with the worker's state."""

    state: bytes
    report: bytes


@dataclass
class _InWorker:
    """Runs in a DataLoader's worker, in place of the user's `worker_init_fn` and `collate_fn`.

    `init` restores the worker's saved state, and `collate` attaches its new state to each batch.
    """

    user_init: Callable[[int], None]
    user_collate: Callable[[Any], Any]
    saved: dict[int, bytes]
    is_persistent: bool
    tolerates_errors: bool
    assigned: Assigned | None
    _next_search_s: float = 0.0

    @cached_property
    def _sources(self) -> tuple[int, RngState, OrderState]:
        """The worker's number, its global generators, and the generators below its dataset.

        Deleting this property makes the next access search the dataset again.
        """
        info: Any = get_worker_info()
        clock = SystemClock()
        began_s = clock.monotonic()
        loader = SimpleNamespace(dataset=info.dataset, collate_fn=self.user_collate)
        objects = OrderState(loader, is_worker=True)
        self._next_search_s = began_s + (clock.monotonic() - began_s) / _SEARCH_SHARE
        return info.id, HostRngState(), objects

    def _create_generators(self, saved: Mapping[str, Any]) -> None:
        """Load samples until the saved generators exist.

        The restore then sets the generators and the dataset's saved attributes. Other effects of
        those fetches, such as a written file, stay.
        """
        dataset: Any = getattr(get_worker_info(), "dataset", None)
        for num_samples in () if isinstance(dataset, IterableDataset) else _WARM_UP_SAMPLES:
            if not self._sources[2].lacks_generators(saved):
                return
            with contextlib.suppress(Exception):  # it may have other keys, or a bad sample
                for number in range(num_samples):
                    dataset[number % len(dataset)]
            del self._sources

    @cached_property
    def _dataset(self) -> DatasetState:
        info: Any = get_worker_info()
        return DatasetState(
            LoaderGraph([info.dataset, self.user_collate]).members,
            Fetches.IN_THIS_WORKER,
            is_stream=isinstance(info.dataset, IterableDataset),
        )

    def init(self, worker: int) -> None:
        self.user_init(worker)
        dataset = self._dataset  # records its attributes before the restore
        if self.tolerates_errors:
            tolerate_in_worker()
        if isinstance(getattr(get_worker_info(), "dataset", None), IterableDataset):
            _ = self._sources  # record its attributes before `__iter__` changes them
            if self.is_persistent:
                Patch(
                    declared.STREAM_ENDS,
                    torch_worker,
                    _IterableDatasetStopIteration=self._end_stream,
                )
        if self.saved.get(worker):
            self._create_generators(state := decode(self.saved[worker]))
            _, streams, objects = self._sources
            streams.write(state["streams"])
            objects.write(state)
            dataset.write(state.get("dataset", b""))
            if "seed" in state:
                # WorkerInfo forbids assignment.
                object.__setattr__(get_worker_info(), "seed", state["seed"])
            for name, epoch in state.get("epochs", {}).items():
                setattr(getattr(get_worker_info(), "dataset", None), name, epoch)
        self._begin_fetch()

    def _begin_fetch(self) -> None:
        if self._dataset.has_objects:
            self._dataset.begin_fetch()
            begin_noting_files()

    def collate(self, samples: Any) -> Any:
        batch = samples if isinstance(samples, FailedBatch) else self.user_collate(samples)
        self._dataset.end_fetch()
        return batch, *self._read()

    def _end_stream(self, _worker: int) -> _StreamEnd:
        self._dataset.end_fetch()
        self._dataset.end_stream()
        return _StreamEnd(*self._read())

    def _read(self) -> tuple[int, Any, Any]:
        """Return the worker's number, its state after a fetch, and the report on its dataset."""
        info: Any = get_worker_info()
        is_stream = isinstance(info.dataset, IterableDataset)
        # A stream's objects remember their first attributes, so they must stay.
        if not is_stream and SystemClock().monotonic() > self._next_search_s:
            vars(self).pop("_sources", None)
        worker, streams, objects = self._sources
        state = objects.read() if is_stream else objects.read_generators()
        state["streams"] = streams.read()
        if dataset := self._dataset.read():
            state["dataset"] = dataset
        self._begin_fetch()
        if self.is_persistent:
            state["seed"] = info.seed
        if self.assigned is not None:
            state["assigned"] = self.assigned
        if self.is_persistent and not is_stream:
            # `WorkerCopies` misses a `set_epoch` before the loader was first seen, and in the runs
            # of 0.5.0 and earlier.
            attributes = getattr(info.dataset, "__dict__", {})
            state["epochs"] = {
                name: attributes[name] for name in _EPOCH_NAMES if type(attributes.get(name)) is int
            }
        losses = self._dataset.losses
        report = losses.attributes, losses.refilled, self._dataset.left
        return worker, encode(state), encode(report) if any(report) else b""


class WorkerStates:
    """The generators that a loader's workers have reported, by worker.

    Attributes:
        latest: Each worker's state after its newest batch.
        rounds: The states after the last two full rounds, by the number of the epoch's batches up
            to there. Two are kept, because a framework may fetch one batch ahead of training.
    """

    def __init__(self, latest: Mapping[int, bytes]) -> None:
        self.latest = dict(latest)
        self.rounds: dict[int, dict[int, bytes]] = {}
        self._position = 0

    def begin(self, position: int) -> None:
        """Start an epoch whose first batch has this number."""
        self.rounds = {position: dict(self.latest)}
        self._position = position

    def add(self, worker: int, state: bytes, *, ends_round: bool) -> None:
        """Record a batch."""
        self.latest[worker] = state
        self._position += 1
        if ends_round:
            self.rounds = dict([*self.rounds.items(), (self._position, dict(self.latest))][-2:])


def needs_epoch_start(states: Mapping[int, bytes], at_start: Mapping[int, bytes]) -> bool:
    """Return True if a restart must load the epoch again, for what its workers have built.

    Args:
        states: The workers' states where the restart would begin to load.
        at_start: Those at the start of the epoch.
    """
    return is_built_since(_datasets_of(states), _datasets_of(at_start))


def _datasets_of(states: Mapping[int, bytes]) -> list[bytes]:
    return [decode(state).get("dataset", b"") for state in states.values() if state]


class _Batches(Wrapper):
    """Stands in for a DataLoader's iterator.

    Yields plain batches, and writes the workers' generators to `states`.
    """

    def __init__(self, inner: Any, states: WorkerStates, losses: Losses) -> None:
        self._inner = inner
        self.on_batch: Callable[[Any], None] = _ignore
        self.states = states
        self.losses = losses
        self._ends: list[_StreamEnd] = []
        if isinstance(inner._dataset, IterableDataset):
            _collect_stream_ends(inner, self._ends)
        # This keeps `inner` out of garbage cycles, where its queues would close first and torch
        # would wait 5 s for each worker.
        weakref.finalize(self, _end_own_workers, inner, os.getpid())

    def __iter__(self) -> _Batches:
        return self

    def __len__(self) -> int:
        return len(self._inner)

    def __next__(self) -> Any:
        try:
            batch, worker, state, report = next(self._inner)
        except StopIteration:
            self._record_ends()
            raise
        self._record_report(report)
        self.states.add(worker, state, ends_round=worker == self._inner._num_workers - 1)
        self.on_batch(batch)
        return batch

    def _record_report(self, report: bytes) -> None:
        if report:
            lost, refilled, left = decode(report)
            self.losses.add(lost, refilled=refilled)
            announce_left(left)

    def _record_ends(self) -> None:
        """Call after the last batch. The end of a stream may have arrived before it was read."""
        for end in self._ends:
            self._record_report(end.report)
            self.states.latest[end.worker_id] = end.state
        self._ends.clear()

    def drain(self) -> None:
        """Receive and drop the prefetched batches, without requesting more."""
        self._inner._sampler_iter = iter(())
        for _, worker, state, _ in self._inner:
            self.states.latest[worker] = state
        self._record_ends()

    def prefetched(self) -> dict[int, bytes]:
        """Wait for the prefetched batches and return the generators after them.

        The script can still read these batches.
        """
        inner = self._inner
        # torchdata's iterator stores its prefetched batches differently.
        is_plain = getattr(inner, "_in_order", True) and not hasattr(inner, "state_dict")
        if inner._shutdown or isinstance(inner._dataset, IterableDataset) or not is_plain:
            return {}
        while inner._tasks_outstanding:  # as torch files a batch that arrives out of order
            number, data = inner._get_data()
            inner._tasks_outstanding -= 1
            inner._task_info[number] += (data,)
        return {
            worker: data[2]
            for _, (worker, data) in sorted(inner._task_info.items())
            if isinstance(data, list | tuple)
        }

    def _reset(self, loader: DataLoader[Any]) -> None:
        """Start another epoch. `DataLoader.__iter__` calls this for persistent workers."""
        self.drain()
        self._inner._index_sampler = loader._index_sampler
        self._inner._reset(loader)


def _ignore(batch: Any) -> None: ...


def _collect_stream_ends(iterator: Any, ends: list[_StreamEnd]) -> None:
    """Add the workers' last messages to `ends`, before torch's iterator drops them."""
    receive = weakref.WeakMethod(iterator._get_data)  # see `_Batches` on garbage cycles

    def get_data() -> Any:
        method = receive()
        assert method is not None, "only the iterator calls this function"
        number, data = method()
        if isinstance(data, _StreamEnd):
            ends.append(data)
        return number, data

    vars(iterator)["_get_data"] = get_data


def _end_own_workers(iterator: Any, owner: int) -> None:
    if os.getpid() == owner:  # not in a forked child
        end_workers(iterator)


class ResumableWorkers:
    """Starts a DataLoader's workers so that they report their state, and can be given a saved one.

    It creates the loader's iterators between `attach` and `remove`, whichever code iterates.

    Persistent workers are always tracked. Others are tracked only in the iteration that follows
    `begin`.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader: Any = loader
        self.states: WorkerStates = (
            loader._iterator.states if isinstance(loader._iterator, _Batches) else WorkerStates({})
        )
        self.before_start: Callable[[], None] = lambda: None
        self.on_batch: Callable[[Any], None] = _ignore
        """Gets each batch of the iteration that follows `begin`."""
        self._is_expected = self._were_running = False
        self.tolerates_errors = False
        """Whether workers deliver a `FailedBatch` instead of an exception."""
        self._losses: Losses = (
            loader._iterator.losses if isinstance(loader._iterator, _Batches) else Losses()
        )
        self._copies = WorkerCopies(loader) if loader.persistent_workers else None
        self._assigned: Assigned | None = None

    @property
    def mismatch(self) -> list[Finding]:
        """Names the attributes of the workers' datasets that a restart has not restored."""
        return self._losses.mismatch

    @property
    def are_running(self) -> bool:
        """Whether an uninterrupted run has persistent workers now.

        If so, its next iteration draws no seed for them.
        """
        return bool(
            self.loader.persistent_workers
            and (self._were_running or self.loader._iterator is not None)
        )

    def attach(self) -> None:
        """Take over the creation of the loader's iterators. Idempotent."""
        vars(self.loader)["_get_iterator"] = self._get_iterator

    def remove(self) -> None:
        """Undo `attach`. Idempotent."""
        if vars(self.loader).get("_get_iterator") == self._get_iterator:
            del vars(self.loader)["_get_iterator"]

    def load(self, states: Mapping[int, bytes], *, are_running: bool) -> None:
        """Give the next workers these generators.

        Persistent ones are replaced, and end when nobody holds their iterator.
        """
        self.states = WorkerStates(states)
        if self.loader.persistent_workers:
            self.loader._iterator = None
            self._were_running = are_running

    def read(self) -> dict[int, bytes]:
        """Return the generators with which persistent workers would begin their next iteration."""
        iterator = self.loader._iterator
        return self.states.latest | (
            iterator.prefetched() if isinstance(iterator, _Batches) else {}
        )

    def begin(self, position: int, states: Mapping[int, bytes] | None = None) -> None:
        """Treat the next iteration as a training epoch that starts at batch `position`.

        Workers that it starts get `states`.
        """
        self.attach()
        self._is_expected = True
        if states is not None:
            self.states.latest = dict(states)
        elif not self.loader.persistent_workers:
            self.states = WorkerStates({})
        if self.loader.persistent_workers and not isinstance(
            self.loader._iterator, _Batches | None
        ):
            logger.warning(
                "The training loader's persistent workers were started before the run and are "
                "replaced, so their random augmentation differs from that of the script without "
                "unbroken."
            )
            self.loader._iterator = self._start(**self._idle_options())
            self._were_running = False
        self.drain()
        self.states.begin(position)
        if isinstance(self.loader._iterator, _Batches):
            self.loader._iterator.on_batch = self.on_batch

    def drain(self) -> None:
        """Bring `states.latest` up to date with the batches that persistent workers have
        prefetched, and drop these.
        """
        if self.loader.persistent_workers and isinstance(self.loader._iterator, _Batches):
            self.loader._iterator.drain()

    def _get_iterator(self) -> Any:
        loader = self.loader
        if not (loader.persistent_workers or self._is_expected):
            return type(loader)._get_iterator(loader)
        self.before_start()
        were_running = self._were_running
        self._were_running = False
        self._is_expected = False
        if not were_running:
            self._assigned = None if self._copies is None else self._copies.assigned()
            return self._start()
        # An uninterrupted run would reuse its workers here, and draw no seed for them. So start
        # them without a draw from the script's generator, and then begin the epoch as it would.
        # A stream's workers cannot start idle: they would call its `__iter__` once too often.
        if isinstance(loader.dataset, IterDataPipe):
            return self._start_again(generator=_draw_pipe_seed(loader.generator))
        if isinstance(loader.dataset, IterableDataset):
            return self._start_again(generator=_spare_generator())
        batches = self._start_again(**self._idle_options())
        batches._reset(loader)
        return batches

    def _start_again(self, **overrides: Any) -> _Batches:
        """Start the successors of persistent workers, with the dataset that those had."""
        saved = next(filter(None, self.states.latest.values()), None)
        self._assigned = None if saved is None else decode(saved).get("assigned")
        if self._copies is None or self._assigned is None:
            return self._start(**overrides)
        with self._copies.as_at_first_start(self._assigned):
            return self._start(**overrides)

    def _idle_options(self) -> dict[str, Any]:
        """With these, workers start without using the sampler or the script's generators."""
        sampler = "sampler" if self.loader.batch_sampler is None else "batch_sampler"
        return {"generator": _spare_generator(), sampler: []}

    def _start(self, **overrides: Any) -> _Batches:
        loader = self.loader
        user_hooks = WorkerStart(loader.worker_init_fn), loader.collate_fn
        hooks = _InWorker(
            *user_hooks,
            dict(self.states.latest),
            loader.persistent_workers,
            self.tolerates_errors,
            self._assigned,
        )
        self._losses.add_left_out(_datasets_of(hooks.saved))
        overrides |= {"worker_init_fn": hooks.init, "collate_fn": hooks.collate}
        own = {name: getattr(loader, name) for name in overrides}
        vars(loader).update(overrides)  # DataLoader forbids assignment after construction
        try:
            batches = _Batches(type(loader)._get_iterator(loader), self.states, self._losses)
        finally:
            vars(loader).update(own)
        batches.on_batch = self.on_batch
        return batches


def _draw_pipe_seed(generator: torch.Generator | None) -> torch.Generator:
    """Draw the seed of a DataPipe's pass, as torch does for running workers.

    Returns a spare generator whose first draw is that seed. New workers take it from there.
    """
    generator = generator or torch.default_generator
    spare = torch.Generator()
    spare.set_state(generator.get_state())
    torch.empty((), dtype=torch.int64).random_(generator=generator)
    return spare


def _spare_generator() -> torch.Generator:
    return torch.Generator().manual_seed(torch.initial_seed())
