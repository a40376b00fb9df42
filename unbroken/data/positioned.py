"""Resume a user's DataLoader in the middle of an epoch.

The samplers are reset to their state at the start of the epoch and iterated up to the saved position, without loading samples. Only the
training loop's iterator is tracked. Other iterations over the loader behave as they do in plain PyTorch.

Frameworks fetch one batch ahead of training, so a restart loads that batch again, with the global generators that it had the first time.
Runs that were created with seeded fetches keep them: each fetch is seeded from (seed, epoch, batch, rank).
"""

from __future__ import annotations

import random
import warnings
from collections.abc import Container, Iterator, Mapping
from itertools import count
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from unbroken.core.errors import EnvironmentChanged
from unbroken.core.inexact import INEXACT_RESUME
from unbroken.core.order.streams import stream_seed
from unbroken.data.epoch_order import Dealer, Record
from unbroken.data.failed import tolerant_iterator
from unbroken.data.order_state import OrderState
from unbroken.data.packing import fingerprint_of
from unbroken.data.source import seed_streams
from unbroken.state.rng import Streams

WORKERS = (
    "worker processes are seeded again at a restart, so the samples and their order are restored, but random augmentation and masking "
    "are not (num_workers=0 keeps them)"
)
STREAM = "the data set is iterable, so a restart reads it again up to the saved position and relies on it to yield the same samples"

MAX_DRAWS = 64
"""For a sampler that uses the global generators during an epoch, their state is saved for this many of its latest draws (10 KB each)."""

_MOST_PARTS = 64
_END = object()


class PositionedBatches(BatchSampler):
    """Replaces a loader's batch sampler, and records what is needed to replay the current epoch.

    Args:
        inner: The loader's batch sampler.
        order: The stateful objects below the loader.
        seed: The seed for fetches, or None to leave the global generators alone.
        rank: This process's rank.
    """

    def __init__(self, inner: Any, order: OrderState, seed: int | None, rank: int) -> None:
        self._inner = inner
        self._order = order
        self.seed = seed
        self.records_fetches = False
        """Whether to save the global generators before the latest fetch, for a loop that fetches ahead of training."""
        self._stream = f"fetch/{rank}"
        self._globals = Streams(0, torch.device("cpu"))
        self._is_custom = any(not type(one).__module__.startswith(("torch.", "accelerate.")) for one in order.samplers.values())
        self._expected: tuple[int, int, Mapping[str, Any] | None] | None = None
        self._own: Any = None
        self._is_disturbed = False
        self.dealer = Dealer.of(inner)
        self.epoch_order: Record = {}
        self.trace: dict[str, Any] = {}
        self.mismatch = ""
        self.has_new_draws = False
        """Whether the sampler has used the global generators beyond the replayed position."""

    def __getattr__(self, name: str) -> Any:
        if "_inner" not in vars(self):  # while being copied
            raise AttributeError(name)
        return getattr(self._inner, name)

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        self._is_disturbed = bool(self.trace)
        start = {} if self.trace else self._order.read() | {"streams": self._globals.read()}
        return self._iterate(iter(self._inner), start)  # not lazily: some samplers draw their order in iter()

    def expect(self, epoch: int, skip: int, replay: Mapping[str, Any] | None = None) -> None:
        """Treat the next iterator that is advanced as the training loop's. It omits its first `skip` batches."""
        self._expected, self.trace, self.has_new_draws = (epoch, skip, replay), {}, False

    def restore_rng(self) -> None:
        """Restore the process's own global generators after a fetch. Idempotent."""
        if self._own is not None:
            (python, numpy, cpu), self._own = self._own, None
            random.setstate(python)
            np.random.set_state(numpy)
            torch.default_generator.set_state(cpu)

    def _iterate(self, batches: Iterator[Any], start: dict[str, Any]) -> Iterator[Any]:
        if self._expected is None or not start:
            for batch in batches:
                self._is_disturbed = True
                yield batch
            return
        (epoch, skip, replay), self._expected = self._expected, None
        self.trace = {
            "start": start,
            "first": self._order.read_generators() | {"streams": self._globals.read()},
            "draws": {},
            "disturbed": {},
        }
        drawn = self._record(batches, 0) if replay is None else self._replay(replay)
        if self.dealer is not None and "shift" in self.epoch_order and self.epoch_order["epoch"] == epoch:
            drawn = (batch for _, batch in zip(drawn, self.dealer.batches(self.epoch_order), strict=False))  # the sampler still advances
        elif replay is None:
            self.epoch_order = self.dealer.record(epoch) if self.dealer else {}
        for number, batch in enumerate(drawn):
            if number < skip:
                continue
            if self.seed is not None:
                self._own = random.getstate(), np.random.get_state(), torch.default_generator.get_state()
                seed_streams(stream_seed(self.seed, epoch, number, self._stream))
            elif self.records_fetches:
                self._before_fetch(number)
            yield batch
            self.restore_rng()

    def _before_fetch(self, number: int) -> None:
        latest = self.trace.get("fetch")
        if latest is not None and latest["number"] == number:
            self._globals.write(latest["streams"])
        else:
            self.trace["fetch"] = {"number": number, "streams": self._globals.read()}

    def _record(self, batches: Iterator[Any], first: int) -> Iterator[Any]:
        trace = self.trace
        for number in count(first):
            trace["latest"] = self._order.read_generators()  # the latest batch may have been fetched ahead of training
            if self._is_disturbed:  # another iteration may have shuffled the very list that this one reads
                trace["disturbed"] = dict([*trace["disturbed"].items(), (number, self._order.read())][-2:])
                self._is_disturbed = False
            before = self._globals.read() if self._is_custom and number else None
            batch = next(batches, _END)
            if before is not None and fingerprint_of(before) != fingerprint_of(self._globals.read()):
                trace["draws"] = dict([*trace["draws"].items(), (number, before)][-MAX_DRAWS:])
                self.has_new_draws = True
            trace["count"] = number + 1
            if batch is _END:
                return
            trace["batch"] = fingerprint_of(batch)
            yield batch

    def _replay(self, saved: Mapping[str, Any]) -> Iterator[Any]:
        """Draw the batches that had been drawn at the checkpoint, restore the state that followed, and continue."""
        trace = self.trace = dict(saved["trace"])
        self._write(trace["start"])
        batches, latest = iter(self._inner), None
        self._write(trace["first"])
        for number in range(trace["count"]):
            if number in trace["draws"]:
                self._globals.write(trace["draws"][number])
            if number in trace["disturbed"]:
                self._order.write(trace["disturbed"][number])
            if number == trace["count"] - 1:
                self._order.write(trace["latest"])
            batch = next(batches, _END)
            if batch is _END:
                break
            latest = batch
            yield batch
        if trace.get("batch") not in (None, fingerprint_of(latest)):
            names = ", ".join(type(one).__name__ for one in self._order.samplers.values())
            self.mismatch = f"the sampler ({names}) did not repeat its order"
            warnings.warn(
                f"{INEXACT_RESUME}: {self.mismatch}, so this epoch may repeat or omit samples. "
                "Keep its state in attributes, or derive the order from set_epoch().",
                EnvironmentChanged,
                stacklevel=2,
            )
        self._write(saved["order"] | {"streams": saved["streams"]})
        self.has_new_draws = self.records_fetches and self.seed is None  # the fetches that follow may draw
        self._is_disturbed = True  # it may have been just before the checkpoint
        yield from self._record(batches, trace["count"])

    def _write(self, state: Mapping[str, Any]) -> None:
        self._order.write(state)
        self._globals.write(state["streams"])


class PositionedLoader:
    """Tracks a PyTorch or Accelerate DataLoader until `remove` is called.

    Args:
        loader: The training loader.
        seed: The seed for random numbers drawn during a fetch, or None to draw them from the global generators as usual.
        rank: This process's rank.
        previous: The tracker of a loader that this one replaces.

    Attributes:
        inexact: Why a restart may not reproduce the data, or "".
    """

    def __init__(self, loader: Any, seed: int | None, rank: int, previous: PositionedLoader | None = None) -> None:
        self._whole = loader
        self._loader: Any = getattr(loader, "base_dataloader", loader)
        self._order: OrderState = OrderState(loader, previous._order if previous else None)
        self._batches: PositionedBatches | None = None
        self._at_pass: dict[str, Any] = {}
        self._is_restored = self._is_resplit = False
        self.inexact = ""
        if isinstance(getattr(loader, "dataset", None), IterableDataset) or not isinstance(self._loader, DataLoader):
            self.inexact = STREAM
            return
        self.inexact = WORKERS if self._loader.num_workers else ""
        self._name = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
        self._batches = PositionedBatches(getattr(self._loader, self._name), self._order, None if self.inexact else seed, rank)
        if hasattr(loader, "_fetch_batches"):  # Accelerate's dispatcher reads the batches of all ranks on the first
            self._batches.dealer = None
        _put(self._loader, self._name, self._batches)

    @property
    def can_skip(self) -> bool:
        """Whether batches can be skipped without loading them."""
        return self._batches is not None

    def tolerate_errors(self) -> None:
        """Make a loader without workers deliver a `FailedBatch` instead of an exception. An iterable dataset cannot go on after one."""
        if self.can_skip and not self._loader.num_workers:
            vars(self._loader).setdefault("_get_iterator", self._tolerant_iterator)

    def _tolerant_iterator(self) -> Any:
        return tolerant_iterator(self._loader)

    def mismatch(self) -> str:
        """Return why the data after this restart is known or likely to differ from an uninterrupted run's, or ""."""
        return (self._batches.mismatch if self._batches is not None else "") or self._order.unsaved

    def member_ids(self) -> set[int]:
        """See `OrderState.member_ids`."""
        return self._order.member_ids()

    def state(self) -> dict[str, Any]:
        """Return what `enter` needs to resume the current epoch, and `begin` to start the next one."""
        trace, record = ({}, {}) if self._batches is None else (dict(self._batches.trace), self._batches.epoch_order)
        return {"at_pass": self._at_pass, "generators": self._read(), "order": self._order.read(), "trace": trace, "epoch_order": record}

    def resplit(self, saved: dict[str, Any], epoch: int, done: int) -> int | None:
        """Convert a saved state in place to this loader's batch split, so that the epoch continues at its first unused sample.

        Args:
            saved: What `state` returned.
            epoch: The current epoch.
            done: Its number of finished batches at the checkpoint.

        Returns:
            The number of batches to skip now, or None if the order of either loader is unknown.
        """
        record, dealer = saved.get("epoch_order", {}), self._batches.dealer if self._batches is not None else None
        is_current = record.get("epoch") == epoch
        if not done and not (is_current and record.get("shift")):
            saved["epoch_order"] = {}
            return 0
        if dealer is None or not is_current or record["size"] != dealer.size:
            saved["epoch_order"] = {}
            return None
        saved["epoch_order"], done = dealer.convert(record, done)
        return done

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool = False) -> None:
        """Restore the samplers. Call it before user code that starts a new epoch, such as `sampler.set_epoch`.

        Args:
            saved: What `state` returned.
            is_resplit: The batch split has changed, so the saved epoch cannot be replayed batch by batch.
        """
        self._is_restored, self._is_resplit = True, is_resplit
        if self._batches is not None:
            self._batches.epoch_order = saved.get("epoch_order", {})
        self._write(saved["generators"])
        self._write_order(saved.get("order"))

    def begin(self, number: int, streams: Streams, saved: Mapping[str, Any] | None = None, skip: int = 0) -> None:
        """Start epoch `number` without its first `skip` batches. `saved` is a state from the end of the previous epoch."""
        if saved is not None and not self._is_restored:
            self.restore(saved)
        self._at_pass = {"streams": streams.read(), "generators": self._read()}
        if self._batches is None:
            self._at_pass["order"] = self._order.read()
        else:
            self._batches.expect(number, skip)

    def enter(self, number: int, streams: Streams, saved: Mapping[str, Any], skip: int = 0) -> None:
        """Resume epoch `number` without its first `skip` batches.

        The global generators must hold their state from the checkpoint. Call `catch_up` when the first batch has arrived.
        """
        trace = saved.get("trace") or {}
        replay = {**saved, "streams": streams.read()} if trace and not self._is_resplit else None
        self._at_pass = dict(saved["at_pass"])
        self._write_order(trace.get("start") or self._at_pass.get("order") or saved.get("order"))
        streams.write(self._at_pass["streams"])
        self._write(self._at_pass["generators"])
        self._at_pass["generators"] = self._read()
        if self._batches is not None:
            self._batches.expect(number, skip, replay)

    def catch_up(self, streams: Streams, now: dict[str, Any], saved: Mapping[str, Any] | None) -> None:
        """Finish `enter`: set the global generators to `now`, their state at the checkpoint."""
        is_replayed = saved is not None and bool(saved.get("trace")) and not self._is_resplit
        if is_replayed and self._batches is not None and self._batches.has_new_draws:
            now = with_live_host(now, streams)  # the replay has restored the host's generators, and they have advanced since
        streams.write(now)
        if saved is not None and not self._is_resplit:
            replayed = {id(value) for one in self._order.samplers.values() for value in vars(one).values()} if is_replayed else set()
            self._write(saved["generators"], leave=replayed)

    def restore_objects(self, saved: Mapping[str, Any]) -> None:
        """Restore an iterable dataset that has been read up to the saved position. The script may have changed it on the way."""
        self._write_order(saved.get("order"))

    def restore_rng(self) -> None:
        """Restore the process's own global generators. Call it whenever a batch has arrived."""
        if self._batches is not None:
            self._batches.restore_rng()

    def remove(self) -> None:
        """Give the loader its own sampler back. Idempotent."""
        if self.can_skip and vars(self._loader).get("_get_iterator") == self._tolerant_iterator:
            del vars(self._loader)["_get_iterator"]
        if self._batches is not None and getattr(self._loader, self._name) is self._batches:
            self._batches.restore_rng()
            _put(self._loader, self._name, self._batches._inner)

    def _write_order(self, saved: Mapping[str, Any] | None) -> None:
        if saved is not None:  # older checkpoints hold only torch generators
            self._order.write(saved, is_resplit=self._is_resplit)

    def _read(self) -> list[torch.Tensor]:
        return [generator.get_state() for generator in generators_of(self._whole)]

    def _write(self, states: list[torch.Tensor], leave: Container[int] = ()) -> None:
        for generator, state in zip(generators_of(self._whole), states, strict=False):  # frameworks add one for several processes
            if id(generator) not in leave:
                generator.set_state(state)


def warn_of_other_samples(loader: Any) -> str:
    """Warn that a dataset that was read again has not repeated its samples, and return the reason for the certificate."""
    reason = f"the dataset ({type(getattr(loader, 'dataset', loader)).__name__}) did not repeat its samples"
    warnings.warn(
        f"{INEXACT_RESUME}: {reason}, so this epoch may repeat or omit some. "
        "Shuffle with a generator of its own, or give it state_dict() and load_state_dict().",
        EnvironmentChanged,
        stacklevel=5,
    )
    return reason


def with_live_host(state: Mapping[str, Any], streams: Streams) -> dict[str, Any]:
    """Return the device's generator from `state`, and the host's generators as they are now."""
    host = streams.read()
    return host | {"torch": state["torch"] | {"cpu": host["torch"]["cpu"]}}


def generators_of(loader: Any) -> list[torch.Generator]:
    """Find the torch generators of a loader and its samplers, except those that are seeded again for each epoch."""
    found: dict[int, torch.Generator] = {}
    todo, seen = [loader], 0
    while todo and seen < _MOST_PARTS:
        part, seen = todo.pop(), seen + 1
        generators = (
            [] if hasattr(part, "initial_seed") else [getattr(part, name, None) for name in ("generator", "synchronized_generator")]
        )
        found |= {id(one): one for one in generators if isinstance(one, torch.Generator)}
        inner = [getattr(part, name, None) for name in ("base_dataloader", "batch_sampler", "sampler", "_inner")]
        todo += [one for one in inner if one is not None]
    return list(found.values())


def _put(loader: Any, name: str, value: Any) -> None:
    object.__setattr__(loader, name, value)  # DataLoader forbids assignment after construction
