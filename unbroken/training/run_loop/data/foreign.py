"""Adapters for "foreign" loaders, which define their own order: DataLoaders with a torch sampler,
and objects with a state_dict.

Each batch of such a loader is one unit, so a unit's contents depend on the world size. The run
resumes exactly at the same world size and is refused at any other.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count, islice
from typing import Any

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
)

from unbroken.core.order.streams import MAX_SEED, sample_seed, stream_seed
from unbroken.data.batch_size import num_samples
from unbroken.data.source import (
    Grade,
    IndexedUnits,
    SampleKey,
    Unit,
    UnitDataset,
    UnitIndex,
    WorkerStart,
    end_workers,
    kept_streams,
    loader_settings,
    seed_streams,
)
from unbroken.training.run_loop.data.mixed import unkeyed

FIX = (
    "let unbroken choose the order, for example\n"
    "    DataLoader(dataset, batch_size=8, sampler=unbroken.Sampler(dataset, global_batch=64, "
    "seed=7))\n"
    "or\n"
    "    unbroken.Batches(dataset, global_batch=64, seed=7)"
)


def refuse(what: str) -> ValueError:
    """Return the error for a loader whose position cannot be restored, with a suggested fix."""
    return ValueError(f"{what}: its position cannot be restored exactly; {FIX}")


def plain_batches(loader: DataLoader[Any]) -> BatchSampler:
    """Return the DataLoader's BatchSampler.

    Raises ValueError if anything else determines its batches.
    """
    batches = loader.batch_sampler
    known = hasattr(loader, "state_dict")  # torchdata's loader, whose batches are torch's
    if not isinstance(batches, BatchSampler) or not (known or type(batches) is BatchSampler):
        raise refuse("a DataLoader without batches, or with a batch_sampler of its own")
    if not (known or type(loader).__iter__ is DataLoader.__iter__):
        raise refuse(f"{type(loader).__name__} changes how a DataLoader iterates")
    return batches


class _Share:
    """Base class for a rank's loader that yields one unit per batch, for unlimited epochs."""

    grade: Grade = "equal-world-size"

    def __init__(self, units: int | None, rank: int, world_size: int) -> None:
        self.units_given = units
        self.rank = rank
        self.world_size = world_size
        self.block = range(0)

    def recorded(self) -> dict[str, Any]:
        return {}

    def num_steps(self) -> int | None:
        """Return None, because the loader is endless or its length is unknown."""
        return None

    def default_units(self, world_size: int) -> int:
        """Return the user's `units`, which is the only definition of a step for a
        foreign loader.
        """
        if self.units_given is None:
            raise ValueError(
                "this loader needs units=: each of its batches is one unit, so give the number of "
                f"batches per step on all ranks, a multiple of the world size (units={world_size} "
                "is one batch per rank and step)"
            )
        return self.units_given

    def bind(self, *, units: int, block: range, rank: int, world_size: int) -> None:
        """Assign this rank's units.

        Raises ValueError unless all ranks take the same number of batches per step.
        """
        if units % world_size:
            raise ValueError(
                f"units={units} is not a multiple of world_size={world_size}: all ranks must load "
                "the same number of batches, so use "
                f"units={-(-units // world_size) * world_size}, another number of ranks, or "
                "unbroken.Batches"
            )
        if (rank, world_size) != (self.rank, self.world_size):
            raise ValueError(
                f"created for rank {self.rank} of {self.world_size}, bound to rank {rank} of "
                f"{world_size}"
            )
        assert len(block) == units // world_size, "an equal share is a contiguous block"
        self.units_given = units
        self.block = block


class _TorchOrder:
    """Yields one rank's batches in a torch sampler's order, from any position.

    Augmentation is seeded by (seed, epoch, position).
    """

    def __init__(self, batches: BatchSampler, rank: int, world_size: int) -> None:
        self.sampler: Any = batches.sampler
        self.batches = batches
        self.per_epoch = len(self.batches)
        if not self.per_epoch:
            raise ValueError(
                "the DataLoader has no batch: the data set is empty, or smaller than one batch "
                "with drop_last=True"
            )
        self.rank = rank
        self.world_size = world_size
        self.seed = getattr(self.sampler, "seed", 0) & MAX_SEED

    def facts(self) -> dict[str, Any]:
        return {
            "loader": type(self.sampler).__name__,
            "batch_size": self.batches.batch_size,
            "drop_last": self.batches.drop_last,
            "sampler_drop_last": getattr(self.sampler, "drop_last", False),
            "shuffle": getattr(self.sampler, "shuffle", False),
            "sampler_seed": getattr(self.sampler, "seed", 0),
            "seed": self.seed,
            "world_size": self.world_size,
        }

    def indices(self, block: range, first_step: int) -> Iterator[UnitIndex]:
        """One batch per unit of the block and step."""
        batches = self._keys(*divmod((first_step - 1) * len(block), self.per_epoch))
        for step in count(first_step):
            for unit in block:
                yield UnitIndex(step, unit, next(batches))

    def _keys(self, first_epoch: int, skip: int) -> Iterator[list[SampleKey]]:
        size = self.batches.batch_size
        for epoch in count(first_epoch):
            if isinstance(self.sampler, DistributedSampler):
                self.sampler.set_epoch(epoch)
            for number, ids in enumerate(islice(iter(self.batches), skip, None), start=skip):
                # These are the samples' positions in the epoch, which the ranks take in turn.
                places = count((number * size * self.world_size) + self.rank, self.world_size)
                yield [
                    SampleKey(sample, sample_seed(self.seed, epoch, place))
                    for sample, place in zip(ids, places, strict=False)
                ]
            skip = 0


class IndexedLoader(_Share, IndexedUnits):
    """A DataLoader with a DistributedSampler or SequentialSampler.

    A resume recomputes the order and skips batches without loading them.
    """

    def __init__(
        self, loader: DataLoader[Any], *, units: int | None, rank: int, world_size: int
    ) -> None:
        _Share.__init__(self, units, rank, world_size)
        batches = plain_batches(loader)
        _check_sampler(batches.sampler, rank, world_size)
        self._order = _TorchOrder(batches, rank, world_size)
        dataset: Any = unkeyed(loader.dataset)
        self._num_samples = len(dataset)
        IndexedUnits.__init__(
            self, UnitDataset(dataset, loader.collate_fn, keyed=True), loader_settings(loader)
        )

    def facts(self) -> dict[str, Any]:
        return {
            "kind": "foreign",
            "ids": "sampler",
            "num_samples": self._num_samples,
        } | self._order.facts()

    @property
    def steps_per_epoch(self) -> float:
        return self._order.per_epoch * self.world_size / self.default_units(self.world_size)

    def epoch_of(self, step: int) -> int:
        return self.position(step)[0]

    def position(self, step: int) -> tuple[int, int]:
        """(epoch, batch in it) of this rank's first unit of `step`."""
        return divmod(
            (step - 1) * (self.default_units(self.world_size) // self.world_size),
            self._order.per_epoch,
        )

    def units(self) -> Iterator[Unit]:
        order = self._order
        return self._stream.open(
            order.indices(self.block, self._step),
            stream_seed(order.seed, self._step, self.rank, "workers"),
        )


def _check_sampler(sampler: Any, rank: int, world_size: int) -> None:
    if type(sampler) is SequentialSampler:
        if world_size > 1:
            raise ValueError(
                f"without a sampler each of the {world_size} ranks would train on the same "
                "samples: use sampler=torch.utils.data.DistributedSampler(dataset), or " + FIX
            )
    elif type(sampler) is DistributedSampler:
        if (sampler.num_replicas, sampler.rank) != (world_size, rank):
            raise ValueError(
                f"the DistributedSampler is for rank {sampler.rank} of {sampler.num_replicas}, "
                f"this process is rank {rank} of {world_size}"
            )
    else:
        random = (
            " (shuffle=True), a random order that changes at each start"
            if type(sampler) is RandomSampler
            else ""
        )
        raise refuse(f"the loader's order comes from {type(sampler).__name__}{random}")


def _check_stream(dataset: Any) -> None:
    """Raise ValueError for a Hugging Face stream whose state_dict omits buffered rows."""
    kinds = set()
    stages = [getattr(dataset, "_ex_iterable", None)]
    while stages:
        if (stage := stages.pop()) is not None:
            kinds.add(type(stage).__name__)
            stages += [getattr(stage, "ex_iterable", None), *getattr(stage, "ex_iterables", ())]
    if "BufferShuffledExamplesIterable" in kinds:
        raise ValueError(
            f"shuffle() of {type(dataset).__name__} would lose what is in its buffer at each "
            "restart: shuffle in blocks instead, by the map() that "
            "docs/python.md#shards-and-streams shows, or load it map-style for unbroken.Batches"
        )
    if kinds & {"MappedExamplesIterable", "FilteredExamplesIterable"} and any(
        "Arrow" in kind for kind in kinds
    ):
        version = sys.modules["datasets"].__version__
        if tuple(map(int, version.split(".")[:2])) < (5, 2):
            raise ValueError(
                f"with datasets {version}, map(), filter() and batch() of a stream that is read "
                "from files may lose rows at each restart: pip install 'datasets>=5.2', or "
                "transform the rows in the loader's collate_fn"
            )


class StatefulLoader(_Share):
    """Adapts an object with `__iter__`, `state_dict` and `load_state_dict`, such as torchdata's
    StatefulDataLoader.

    The loader's state is trusted. Sample ids are unknown, so samples are numbered consecutively.
    The current step's units are kept for a retry. Starting an epoch does not advance the global
    RNGs, because a mid-epoch resume starts one extra iterator. Costs one `state_dict()` per step.
    """

    def __init__(self, loader: Any, *, units: int | None, rank: int, world_size: int) -> None:
        super().__init__(units, rank, world_size)
        _check_stream(getattr(loader, "dataset", loader))
        self._loader = loader
        self._iterator: Iterator[Any] | None = None
        self._step = 1
        self._held: list[Unit] = []  # the units of `_step` that were read, for a retry
        self._handed_out = 0  # how many of them this attempt has yielded
        self._boundary: dict[str, Any] = {}  # the state before the first of them was read
        self._turn = 0  # incrementing it ends the iterators that `units` has returned
        self._epoch = 0
        self._batches_in_epoch = 0
        self._samples = 0
        self._restored: Mapping[str, Any] | None = None
        """The state that was loaded, until the first batch is read.

        The script may use the loader before that.
        """
        self._was_probed = False  # the script has made an iterator of its own, which was discarded

    def facts(self) -> dict[str, Any]:
        return {
            "kind": "foreign",
            "loader": type(self._loader).__name__,
            "world_size": self.world_size,
            "ids": "unknown",
        }

    def seek(self, step: int) -> None:
        """Move to the current step, to repeat it, or to the next.

        Other positions need `load_state`.
        """
        if step == self._step + 1 and len(self._held) == len(self.block):
            self._step = step
            self._held = []
        if step != self._step:
            raise ValueError(
                f"{type(self._loader).__name__} is at step {self._step} and can go to step {step} "
                "only by load_state"
            )
        self._handed_out = 0
        self._turn += 1

    def units(self) -> Iterator[Unit]:
        self._turn += 1
        return self._units(self._turn)

    def _units(self, turn: int) -> Iterator[Unit]:
        while self.block and turn == self._turn:
            for number, unit in enumerate(self.block):
                if number >= len(self._held):
                    if number == 0:
                        self._load_again()
                        self._boundary = copy.deepcopy(self._now())
                    self._held.append(self._pull(unit))
                self._handed_out = number + 1
                yield self._held[number]
                if turn != self._turn:
                    return
            self._step += 1
            self._held = []

    def _pull(self, unit: int) -> Unit:
        """Read the next batch as a unit. At the end of an epoch, begin the next one."""
        for _ in range(2):
            if self._iterator is None:
                self._iterator = self._next_pass()
            try:
                data = next(self._iterator)
            except StopIteration:
                self._epoch += bool(self._batches_in_epoch)
                self._iterator = None
                self._batches_in_epoch = 0
                continue
            weight = num_samples(data)
            ids = np.arange(self._samples, self._samples + weight, dtype=np.int64)
            self._samples += weight
            self._batches_in_epoch += 1
            return Unit(self._step, unit, ids, weight, data)
        raise ValueError(
            f"{type(self._loader).__name__} gave no batch in a whole pass: it is empty, or can be "
            "iterated only once"
        )

    def _load_again(self) -> None:
        """Load the restored position again if the script has used it up before the loop, as
        `next(iter(loader))` does.
        """
        restored = self._restored
        self._restored = None
        # torchdata has yet to apply the loaded state, or has applied it only to answer a
        # `state_dict` call.
        is_unused = getattr(self._loader, "next_iter_state", None) or getattr(
            self._loader, "_initial_iter_for_state_dict", False
        )
        if restored is not None and not is_unused:
            self._set_epoch()
            self._loader.load_state_dict(restored["loader"])

    def _next_pass(self) -> Iterator[Any]:
        """Start an epoch.

        Workers are seeded by (epoch, position, rank), so augmentation differs between epochs and
        ranks.
        """
        self._set_epoch()
        with self._aside():
            batches: Iterator[Any] = iter(self._loader)
        return batches

    def _set_epoch(self) -> None:
        for owner in (
            self._loader,
            getattr(self._loader, "sampler", None),
            getattr(self._loader, "dataset", None),
        ):
            set_epoch = getattr(owner, "set_epoch", None)
            if set_epoch is not None:
                set_epoch(self._epoch)

    @contextmanager
    def _aside(self) -> Iterator[None]:
        """Isolate the RNGs around a call that may create an iterator and start workers.

        That draws a worker seed from the global RNG or the loader's generator. torchdata also draws
        the next order from that generator, and does not restore it to its state after the seed was
        drawn.
        """
        loader = self._loader
        ours = (
            {"generator": None, "worker_init_fn": WorkerStart(loader.worker_init_fn)}
            if isinstance(loader, DataLoader)
            else {}
        )
        theirs = {name: getattr(loader, name) for name in ours}
        with kept_streams():
            seed_streams(stream_seed(self._epoch, self._batches_in_epoch, self.rank, "workers"))
            try:
                _set(loader, ours)
                yield
            finally:
                _set(loader, theirs)

    def state(self) -> dict[str, Any]:
        """Return the loader's state and our counters.

        After `seek` to the current step, they are those from before its units were read.
        """
        return self._boundary if self._held and not self._handed_out else self._now()

    def _now(self) -> dict[str, Any]:
        if self._restored is not None:
            return copy.deepcopy(dict(self._restored))
        if hasattr(self._loader, "next_iter_state"):
            self._select_own_iterator()
        with self._aside():  # may begin a pass
            state = self._loader.state_dict()
        counters = {
            "epoch": self._epoch,
            "batches_in_epoch": self._batches_in_epoch,
            "samples": self._samples,
        }
        return {"loader": state, **counters} | (
            {"was_probed": True} if self._was_probed and not self._samples else {}
        )

    def _select_own_iterator(self) -> None:
        """Make torchdata's `state_dict` describe the training's iterator.

        It reports the position of its newest iterator, which may be one that the script has made.
        """
        loader = self._loader
        if self._iterator is not None:
            if hasattr(self._iterator, "state_dict"):  # not a subclass's generator
                loader._iterator = self._iterator
        elif (
            loader._iterator is not None
            and not loader._initial_iter_for_state_dict
            and not loader.persistent_workers
        ):
            loader.load_state_dict({})
            self._was_probed = True

    def load_state(self, state: Mapping[str, Any], step: int) -> None:
        self.close()
        self._epoch = state["epoch"]
        self._batches_in_epoch = state["batches_in_epoch"]
        self._samples = state["samples"]
        # A state from before the first sample may come from the script's own look at a batch,
        # unless that iterator was discarded. The restarted script repeats the look, so such a state
        # is not loaded a second time.
        is_trainings = bool(self._samples or state.get("was_probed"))
        self._restored = copy.deepcopy(state) if is_trainings else None
        self._set_epoch()  # a loader may build its pass while its state is loaded or asked for
        self._loader.load_state_dict(state["loader"])
        self._step = step + 1
        self._held = []
        self._handed_out = 0
        self._turn += 1

    def close(self) -> None:
        """Stop the workers.

        torchdata's loader keeps its iterator until an empty state is loaded. In other loaders,
        loading an empty state could raise or involve other ranks.
        """
        self._turn += 1
        iterator = self._iterator
        self._iterator = None
        if isinstance(self._loader, DataLoader):
            end_workers(iterator)
        if hasattr(self._loader, "next_iter_state"):
            self._loader.load_state_dict({})


def _set(owner: Any, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(owner, name, value)
