"""Data whose order unbroken controls: `Batches`, or a DataLoader with a `Sampler`.

`as_source` adapts these and foreign loaders.

The order is a pure function of (samples, weights, skips, global_batch, units, seed, shuffle,
epochs). A resumed run therefore looks up its position, with any number of ranks and workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count, islice
from typing import Any, TypedDict

import numpy as np
import torch.utils.data
from numpy.typing import NDArray
from torch.utils.data import DataLoader, IterableDataset, default_collate
from typing_extensions import Unpack

from unbroken.core.options.values import as_int
from unbroken.core.order import units as order_units
from unbroken.core.order.ledger import describe, lists
from unbroken.core.order.streams import sample_seed, stream_seed
from unbroken.core.order.units import SampleOrder
from unbroken.core.ports import environment
from unbroken.data.source import (
    Grade,
    IndexedUnits,
    Keyed,
    SampleKey,
    Source,
    Unit,
    UnitDataset,
    UnitIndex,
    loader_settings,
)
from unbroken.training.run_loop.data.foreign import (
    FIX,
    IndexedLoader,
    StatefulLoader,
    plain_batches,
)
from unbroken.training.run_loop.data.mixed import Mixed, as_parts, check_dataset, unkeyed
from unbroken.training.run_loop.data.stripes import StripedSource, Stripes

__all__ = ["Batches", "Sampler", "Source", "Unit", "as_source", "keyed"]

UnitsOf = Callable[[int], Sequence[int]]
"""Returns the units that a rank loads in a step.

If it has none in a step after the first, it has none in any later step.
"""


def keyed(dataset: Any) -> Any:
    """Wrap a dataset so that its random augmentation is reproducible after a restart.

    Before each item, the Python, NumPy and torch CPU generators are seeded from (seed, epoch,
    position). In the main process they are restored afterwards. Use it with `unbroken.Sampler`;
    `Batches` does this itself. Costs 20 us per item, or 140 us in the main process.

    Args:
        dataset: A map-style dataset.

    Returns:
        A dataset to pass directly to the DataLoader, without further wrappers.

    Raises:
        TypeError: The dataset is not map-style.
        ValueError: The dataset is empty.
    """
    check_dataset(dataset)
    return Keyed(dataset)


class Sampler(torch.utils.data.Sampler[int]):
    """A torch sampler whose order is independent of the world size.

        DataLoader(dataset, batch_size=8, sampler=Sampler(dataset, global_batch=64, seed=7))

    In a `Run` it yields the ids of this rank's units. Each DataLoader batch is one unit, so a step
    has `global_batch / batch_size` units. Outside a `Run`, each iteration yields the next whole
    epoch, or the one chosen with `set_epoch`. It fixes only the order: use `keyed(dataset)` for
    random augmentation.

    Args:
        samples: A map-style dataset, or its length.
        global_batch: Samples per step over all ranks.
        seed: The seed of the order.
        shuffle: Reshuffle in each epoch.
        epochs: The number of epochs, or None for no limit.
        drop_last: See `Batches`.

    Raises:
        TypeError: The dataset is not map-style.
        ValueError: The dataset is empty, or an argument is out of range.
    """

    def __init__(
        self,
        samples: Any,
        *,
        global_batch: int,
        seed: int = 0,
        shuffle: bool = True,
        epochs: int | None = None,
        drop_last: bool | None = None,
    ) -> None:
        num_samples = samples if isinstance(as_int(samples), int) else check_dataset(samples)
        self._take(
            SampleOrder(
                num_samples,
                global_batch,
                1,
                seed=seed,
                shuffle=shuffle,
                epochs=epochs,
                drop_last=None if drop_last is None else bool(drop_last),
            )
        )

    @classmethod
    def _over(cls, whole: SampleOrder) -> Sampler:
        """Create a sampler for any order, including a mixture."""
        sampler = cls.__new__(cls)
        sampler._take(whole)
        return sampler

    def _take(self, whole: SampleOrder) -> None:
        self._whole = whole
        self._followed: tuple[SampleOrder, UnitsOf, int] | None = None
        self._next_epoch = 0

    def _order(self, units: int, first_epochs: int | None = None) -> SampleOrder:
        """Return the order with this many units per step.

        `first_epochs` is the length that an extended run was created with.
        """
        whole = self._whole
        order = SampleOrder(
            whole.parts,
            whole.global_batch,
            units,
            seed=whole.seed,
            shuffle=whole.shuffle,
            epochs=first_epochs or whole.epochs,
            drop_last=whole.drop_last,
        )
        return order.extended(whole.epochs)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next iteration outside a `Run`."""
        self._next_epoch = epoch

    def _follow(self, order: SampleOrder, units_of: UnitsOf, step: int) -> None:
        """Make the next iteration yield a rank's units, starting at `step`."""
        self._followed = (order, units_of, step)

    def __len__(self) -> int:
        """Return the number of samples in an epoch."""
        return self._whole.num_samples

    def __iter__(self) -> Iterator[int]:
        if self._followed is not None:
            followed = self._followed
            self._followed = None
            return self._rank_ids(*followed)
        epoch = self._next_epoch
        self._next_epoch = self._next_epoch + 1
        return self._epoch_keys(epoch)

    def _rank_ids(self, order: SampleOrder, units_of: UnitsOf, first_step: int) -> Iterator[int]:
        for step, unit in _units(order, units_of, first_step):
            yield from order.unit_ids(step, unit).tolist()

    def _epoch_keys(self, epoch: int, chunk: int = 1024) -> Iterator[int]:
        whole = self._whole
        for start in range(0, whole.num_samples, chunk):
            first = epoch * whole.num_samples
            positions = range(first + start, first + min(start + chunk, whole.num_samples))
            for sample, key in zip(
                whole.ids(positions).tolist(), whole.keys(positions), strict=True
            ):
                yield SampleKey(sample, sample_seed(*key))


class Loading(TypedDict, total=False):
    """The DataLoader options of `Batches`."""

    num_workers: int
    collate_fn: Callable[[list[Any]], Any] | None
    pin_memory: bool
    prefetch_factor: int | None
    multiprocessing_context: Any


class Batches:
    """Batches from one or several map-style datasets, identical for any number of ranks and
    workers.

    In a mixture, such as `Batches({"web": web, "code": code}, weights={"web": 0.7, "code": 0.3},
    global_batch=64)`, each dataset has its own epochs and yields each sample once per epoch. In any
    range of samples, its share is accurate to ceil(log2(number of datasets)) samples. Sample ids
    run through the datasets in name order; see `origin`.

    Args:
        dataset: A map-style dataset, or a dict of them by name.
        global_batch: Samples per step over all ranks.
        weights: Each dataset's share of a mixture, by name.
        skip: Samples that are never loaded: ids, ranges, or a text file with one id or `first:stop`
            per line. For a mixture, a dict of these by name. Epochs get shorter, and the other
            samples keep their order and random numbers.
        seed: Seeds the order, and the Python, NumPy and torch CPU generators before each
            `dataset[i]`. `collate_fn` continues from the last sample's generators. The training
            process's own RNG state is unaffected.
        shuffle: Reshuffle in each epoch.
        epochs: The number of epochs, or None for no limit. The last step may be smaller. Restart
            with a larger value to extend the run.
        drop_last: By default a batch may span two epochs. With True or False each epoch starts a
            new batch, as in DataLoader, and its incomplete last batch is dropped or kept.
        **loading: DataLoader's `num_workers`, `collate_fn`, `pin_memory`, `prefetch_factor` and
            `multiprocessing_context`.

    Raises:
        TypeError: A dataset is not map-style.
        ValueError: A dataset is empty, or an argument is out of range.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        global_batch: int,
        weights: Mapping[str, float] | None = None,
        skip: Any = None,
        seed: int = 0,
        shuffle: bool = True,
        epochs: int | None = None,
        drop_last: bool | None = None,
        **loading: Unpack[Loading],
    ) -> None:
        unknown = sorted(set(loading) - set(Loading.__annotations__))
        if unknown:
            raise TypeError(f"Batches() got unknown arguments {unknown}")
        num_workers = loading["num_workers"] = as_int(loading.get("num_workers", 0))
        if isinstance(num_workers, bool) or not isinstance(num_workers, int) or num_workers < 0:
            raise ValueError(
                f"num_workers must be 0 (load in this process) or more, not {num_workers!r}"
            )
        self.dataset, parts = as_parts(dataset, weights, skip)
        self._sampler = Sampler._over(
            SampleOrder(
                parts,
                global_batch,
                1,
                seed=seed,
                shuffle=shuffle,
                epochs=epochs,
                drop_last=None if drop_last is None else bool(drop_last),
            )
        )
        settings = {
            "num_workers": 0,
            "pin_memory": False,
            "prefetch_factor": None,
            "multiprocessing_context": None,
        } | loading
        self._collate = settings.pop("collate_fn", None) or default_collate
        self._settings = settings

    def origin(self, sample_id: int) -> tuple[str, int]:
        """Return the dataset name ("" if there is only one) and the index in that dataset for an id
        from `micro.ids`.
        """
        return (
            self.dataset.origin(int(sample_id))
            if isinstance(self.dataset, Mixed)
            else ("", int(sample_id))
        )


class OrderedSource(IndexedUnits):
    """This rank's units from `Batches` or a `Sampler`.

    Its `grade` is "exact" if each sample's augmentation is seeded too, and otherwise "order-only".
    """

    def __init__(
        self,
        kind: str,
        dataset: UnitDataset,
        sampler: Sampler,
        settings: Mapping[str, Any],
        unit_size: int | None,
    ) -> None:
        self.kind = kind
        self.grade: Grade = "exact" if dataset.keyed else "order-only"
        super().__init__(dataset, settings)
        self._sampler = sampler
        self._unit_size = unit_size
        self._order = sampler._order(1)
        self._units_of: UnitsOf = lambda _: ()

    def facts(self) -> dict[str, Any]:
        facts = describe(self.kind, self._order) | {
            "global_batch": self._sampler._whole.global_batch
        }
        return facts if self.kind == "batches" else facts | {"keyed": self.grade == "exact"}

    def extend(self, stored: Any) -> None:
        """Adopt the number of epochs that the run was created with, if the script now asks for
        more.
        """
        first = stored.get("epochs") if isinstance(stored, Mapping) else None
        now = self._order.end_epoch
        if isinstance(first, int) and len(self._order.parts) == 1 and (now is None or now > first):
            self._order = self._sampler._order(self._order.units, first)

    @property
    def steps_per_epoch(self) -> float | None:
        """None for a mixture, which has no common epoch."""
        return self._order.steps_per_epoch if len(self._order.parts) == 1 else None

    def epoch_of(self, step: int) -> int:
        return self._order.epoch_of(step)

    def recorded(self) -> dict[str, Any]:
        return {digest: listed.gaps() for digest, listed in lists(self._order).items()}

    def default_units(self, world_size: int) -> int:
        if self._unit_size is None:
            return order_units.default_units(world_size, self._order.global_batch)
        return self._order.global_batch // self._unit_size

    def num_steps(self) -> int | None:
        return self._order.num_steps

    def bind(self, *, units: int, block: range, rank: int, world_size: int) -> None:
        """Assign this rank's units.

        Raises ValueError if the loader's batch_size is not the size of a unit.
        """
        global_batch = self._order.global_batch
        if self._unit_size is not None and units * self._unit_size != global_batch:
            raise ValueError(
                f"units={units} with global_batch={global_batch} makes units of "
                f"{global_batch / units:g} samples, but the DataLoader has "
                f"batch_size={self._unit_size}: use units={global_batch // self._unit_size}, or "
                "another batch_size"
            )
        if self._order.units != units:
            self._order = self._sampler._order(units, self._order.epochs)
        self._units_of = lambda _: block

    def follow(self, units_of: UnitsOf) -> None:
        """Replace the bound block by units that vary from step to step.

        Takes effect with the next `units()`.
        """
        self._units_of = units_of

    def ids(self, step: int, unit: int) -> NDArray[np.int64]:
        """Return the sample ids of any unit, without loading it."""
        return self._order.unit_ids(step, unit)

    def resize(self, changes: list[list[int]], unit_size: int) -> None:
        """Apply all changes of the batch since the run was created, each as [step, units after it].

        Call before `bind`.
        """
        self._order = self._sampler._order(1, self._order.epochs)
        for step, units in changes:
            self._order = self._order.resized(step, units, unit_size)

    def units(self) -> Iterator[Unit]:
        # A rank may have no unit in the first step of a new group, and some in the next.
        first = self._units_of(self._step) or self._units_of(self._step + 1)
        if not first:
            return iter(())
        indices = _indices(self._sampler, self._order, self._units_of, self._step)
        return self._stream.open(
            indices, stream_seed(self._order.seed, self._step, first[0], "workers")
        )

    def example(self, step: int) -> Unit:
        """Load the first unit of `step`, whichever rank it belongs to, without moving
        the position.
        """
        positions = self._order.positions(step, 0)
        samples = zip(self._order.ids(positions).tolist(), self._order.keys(positions), strict=True)
        return self._stream.load(
            UnitIndex(step, 0, [SampleKey(sample, sample_seed(*key)) for sample, key in samples])
        )


def _indices(
    sampler: Sampler, order: SampleOrder, units_of: UnitsOf, first_step: int
) -> Iterator[UnitIndex]:
    """Split the sampler's ids into units. Their seeds come from their positions in `order`."""
    sampler._follow(order, units_of, first_step)
    ids = iter(sampler)  # a user's subclass may change what comes out
    for step, unit in _units(order, units_of, first_step):
        due = order.keys(order.positions(step, unit))
        came_out = islice(ids, len(due))
        keys = [
            SampleKey(int(sample), sample_seed(*key))
            for sample, key in zip(came_out, due, strict=False)
        ]
        yield UnitIndex(step, unit, keys)


def as_source(
    data: Any, *, units: int | None = None, rank: int | None = None, world_size: int | None = None
) -> Source:
    """Adapt the `data=` argument of a run.

    Raises TypeError or ValueError for data that cannot resume exactly.

    `units` is the number of batches per step over all ranks, which foreign loaders require. `rank`
    and `world_size` default to the launcher's.
    """
    if isinstance(data, Batches):
        global_batch = data._sampler._order(1).global_batch
        if units is not None and units > global_batch:
            raise ValueError(
                f"units={units} with global_batch={global_batch}: some units would always be "
                "empty; give at most as many units"
            )
        dataset = UnitDataset(unkeyed(data.dataset), data._collate, keyed=True)
        return OrderedSource("batches", dataset, data._sampler, data._settings, unit_size=None)
    if isinstance(data, Stripes):
        return StripedSource(data, units)
    if isinstance(data, DataLoader):
        sampler = getattr(data.batch_sampler, "sampler", data.sampler)
        if isinstance(sampler, Sampler):
            return _with_sampler(data, sampler)
    # The rank is read only for foreign loaders, because reading it ties a hot standby to one rank.
    rank = int(environment("RANK", "0")) if rank is None else rank
    world_size = int(environment("WORLD_SIZE", "1")) if world_size is None else world_size
    if (
        hasattr(data, "state_dict")
        and hasattr(data, "load_state_dict")
        and hasattr(data, "__iter__")
    ):
        return StatefulLoader(data, units=units, rank=rank, world_size=world_size)
    if isinstance(data, DataLoader):
        if isinstance(data.dataset, IterableDataset):
            raise TypeError(
                f"{type(data.dataset).__name__} is an IterableDataset, which does not report its "
                "position: give a loader with state_dict and load_state_dict (torchdata's "
                f"StatefulDataLoader), or make it map-style and {FIX}"
            )
        return IndexedLoader(data, units=units, rank=rank, world_size=world_size)
    if hasattr(data, "__getitem__") and hasattr(data, "__len__"):
        raise TypeError(f"data= got a data set ({type(data).__name__}), not a loader: {FIX}")
    raise TypeError(
        f"data= got {type(data).__name__}, which has no position that could be restored (no "
        f"state_dict): {FIX}"
    )


def _with_sampler(loader: DataLoader[Any], sampler: Sampler) -> OrderedSource:
    batches = plain_batches(loader)
    order = sampler._order(1)
    num_samples = check_dataset(loader.dataset)
    if num_samples != order.num_samples:
        raise ValueError(
            f"the Sampler is for {order.num_samples} samples, the data set has {num_samples}: "
            "create it from this data set"
        )
    if order.global_batch % batches.batch_size:
        raise ValueError(
            f"global_batch={order.global_batch} is not a multiple of "
            f"batch_size={batches.batch_size}: each batch of the DataLoader is one unit"
        )
    if (
        batches.drop_last
        and not order.drop_last
        and order.epochs is not None
        and order.num_samples * order.epochs % order.global_batch
    ):
        raise ValueError(
            "drop_last=True would lose the end of the last epoch: leave it out, or pass "
            "drop_last=True to the Sampler"
        )
    dataset = UnitDataset(
        unkeyed(loader.dataset), loader.collate_fn, keyed=isinstance(loader.dataset, Keyed)
    )
    return OrderedSource(
        "sampler", dataset, sampler, loader_settings(loader), unit_size=batches.batch_size
    )


def _units(order: SampleOrder, units_of: UnitsOf, first_step: int) -> Iterator[tuple[int, int]]:
    """Yield (step, unit) for all of a rank's units from `first_step` on."""
    steps = count(first_step) if order.num_steps is None else range(first_step, order.num_steps + 1)
    for step in steps:
        units = units_of(step)
        if not units and step > first_step:
            return
        yield from ((step, unit) for unit in units)
