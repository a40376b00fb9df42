"""Resume a user's DataLoader in the middle of an epoch.

The samplers are reset to their state at the start of the epoch and iterated up to the saved
position, without loading samples. Only the training loop's iterator is tracked. Other iterations
over the loader behave as they do in plain PyTorch.

Frameworks fetch one batch ahead of training, so a restart loads that batch again, with the global
generators that it had the first time.

A *stream* is a dataset that cannot skip batches, but `streams` are the global random generators.
The *trace* records how the epoch was drawn (`positioned_batches.py`). The *split* is the way in
which batch size, accumulation and ranks divide an epoch (`split.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from unbroken.core.journal.inexact import Finding
from unbroken.core.log import logger
from unbroken.core.options.permissions import Permission
from unbroken.data.dataset_state import is_built_since
from unbroken.data.epoch_counters import EpochCounters
from unbroken.data.epoch_order import size_of
from unbroken.data.failed import tolerant_iterator
from unbroken.data.order_state import OrderState
from unbroken.data.positioned_batches import PositionedBatches
from unbroken.data.split import SplitChange
from unbroken.state.rng import RngState

WORKERS = (
    "worker processes are seeded again at a restart, so the samples and their order are restored, "
    "but random augmentation and masking are not (num_workers=0 keeps them)"
)
STREAM = (
    "the data set is iterable, so a restart reads it again up to the saved position and relies on "
    "it to yield the same samples"
)
REPEATS = "{why}, this epoch uses up to {num:,} samples twice, and leaves out as many."

_MOST_PARTS = 64


class PositionedLoader:
    """Saves and restores the position of a PyTorch or Accelerate DataLoader.

    Call `begin` before each epoch, and `state` for a snapshot. After a restart, call `restore`, and
    then either `begin` for a new epoch, or `enter` and `catch_up` to continue the saved one.
    `remove` ends the tracking.

    Args:
        loader: The training loader.
        rank: This process's rank.
        previous: The tracker of a loader that this one replaces.

    Attributes:
        inexact: Why a restart may not reproduce the data, or "".
    """

    def __init__(self, loader: Any, rank: int, previous: PositionedLoader | None = None) -> None:
        self._whole = loader
        self._rank = rank
        self._loader: Any = getattr(loader, "base_dataloader", loader)
        self._order: OrderState = OrderState(loader, previous._order if previous else None)
        self._batches: PositionedBatches | None = None
        self._at_pass: dict[str, Any] = {}
        """The generators at the start of the current epoch."""
        self._is_restored = False
        self._restored_dataset = b""
        self._is_resplit = False
        self._keeps_order = False
        self._lost_position: Finding | None = None

        is_iterable = isinstance(getattr(loader, "dataset", None), IterableDataset)
        is_stream = is_iterable or not isinstance(self._loader, DataLoader)
        self._epochs = EpochCounters(self._loader, is_stream=is_stream)
        if is_stream:
            self.inexact = STREAM
            return

        self.inexact = WORKERS if self._loader.num_workers else ""

        self._name = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
        self._batches = PositionedBatches(getattr(self._loader, self._name), self._order)
        # Accelerate's dispatcher reads the batches of all ranks on the first.
        if hasattr(loader, "_fetch_batches"):
            self._batches.dealer = None
        _put(self._loader, self._name, self._batches)

    @property
    def base(self) -> Any:
        """The loader without Accelerate's wrapper."""
        return self._loader

    @property
    def can_skip(self) -> bool:
        """Whether batches can be skipped without loading them."""
        return self._batches is not None

    @property
    def sampler_fingerprint(self) -> bytes | None:
        """Identifies the samplers' attributes from before the first tracked epoch."""
        return self._order.initial_fingerprint

    def show_sampler_state(self) -> None:
        """Keep the loader's own `state_dict` whole, for a script that saves or loads it."""
        if self._batches is not None:
            self._batches.shows_state = True

    def tolerate_errors(self) -> None:
        """Make a loader without workers deliver a `FailedBatch` instead of an exception.

        An iterable dataset cannot go on after one.
        """
        if self.can_skip and not self._loader.num_workers:
            vars(self._loader).setdefault("_get_iterator", self._tolerant_iterator)

    def _tolerant_iterator(self) -> Any:
        return tolerant_iterator(self._loader)

    def mismatch(self) -> list[Finding]:
        """Return the evidence that this restart has not reproduced the data."""
        found = [*self._order.dataset.losses.mismatch]
        if self._batches is not None:
            found += self._batches.mismatch
        if self._lost_position is not None:
            found.append(self._lost_position)
        if self._order.unsaved:
            found.append(Finding.suspected(self._order.unsaved))
        return found

    def member_ids(self) -> set[int]:
        """Return the ids of the objects and generators that this loader restores itself."""
        return self._order.member_ids()

    def leave_generators(self, is_saved: Callable[[Any], object]) -> None:
        """Stop saving the generators in globals, closures and containers that the caller saves."""
        self._order.leave_generators(is_saved)

    def expect_edits(self) -> None:
        """Have the next `state` search all of the dataset, because an epoch's hooks have run."""
        self._order.dataset.expect_edits()

    def needs_epoch_start(self, saved: Mapping[str, Any]) -> bool:
        """Return True if only the epoch's fetches bring back the dataset of this process."""
        if not self._is_replayed(saved):
            return False
        return is_built_since([_dataset_of(saved)], [saved["trace"]["start"].get("dataset", b"")])

    def state(self) -> dict[str, Any]:
        """Return what `enter` needs to resume this epoch, and `begin` to start the next one."""
        state = {
            "at_pass": self._at_pass,
            "generators": self._read_generators(),
            "order": self._order.read(),
        }
        if epochs := self._epochs.read():
            state["epochs"] = epochs
        if self._batches is None:
            return state | {"trace": {}, "epoch_order": {}}
        return state | {
            "trace": self._batches.saved_trace(),
            "epoch_order": self._batches.epoch_order,
        }

    def unmoved(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state for a snapshot between `restore` and the next `begin` or `enter`.

        The position is still that of `saved`, but other code may have changed the samplers since.
        """
        return {**saved, "generators": self._read_generators(), "order": self._order.read()}

    def resplit(
        self, saved: dict[str, Any], epoch: int, done: int, change: SplitChange
    ) -> int | None:
        """Convert a saved state in place to this loader's batch split, so that the epoch continues
        at its first unused sample.

        Args:
            saved: What `state` returned.
            epoch: The current epoch.
            done: Its number of finished batches at the checkpoint.
            change: The two splits.

        Returns:
            The number of batches to skip now, or None if the order of either loader is unknown.
        """
        record = saved.get("epoch_order", {})
        is_current = record.get("epoch") == epoch and "size" in record

        # An earlier change of the split may have left used samples, although no batch has been
        # finished since.
        has_used_samples = done > 0 or (is_current and record.get("shift"))
        if not has_used_samples:
            saved["epoch_order"] = {}
            return 0

        dealer = None if self._batches is None else self._batches.dealer
        # If the dataset's size changes with the number of ranks, each rank has its own shard, and
        # there is no common order to continue.
        if (
            dealer is None
            or not is_current
            or (change.is_resized and size_of(record) != dealer.size)
        ):
            saved["epoch_order"] = {"epoch": epoch, "partly_used": change.partly_used(done)}
            self._lost_position = change.lost_position()
            self._warn_of_repeats("unless the loader keeps its order", change.most_repeated(done))
            return None

        if size_of(record) != dealer.size:
            why = f"unless the {dealer.size:,} samples have kept their indices"
            self._warn_of_repeats(why, change.most_repeated(done))
        saved["epoch_order"], num_skipped = dealer.convert(record, done)
        return num_skipped

    def _warn_of_repeats(self, why: str, num: int) -> None:
        if num and self._rank == 0:
            logger.warning(REPEATS.format(why=why, num=num))

    def keep_order(self) -> None:
        """Call in place of `resplit` if the samplers draw one order for all ranks, as before.

        Their whole state is then restored.
        """
        self._keeps_order = True

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool = False) -> None:
        """Restore the samplers.

        Call it before user code that starts a new epoch, such as `sampler.set_epoch`.

        Args:
            saved: What `state` returned.
            is_resplit: The batch split has changed, so the saved epoch cannot be replayed batch by
                batch.
        """
        self._is_restored = True
        self._is_resplit = is_resplit
        if self._batches is not None:
            self._batches.epoch_order = saved.get("epoch_order", {})
        self._write_generators(saved["generators"])
        self._write_order(saved.get("order"), is_early=True)
        self._epochs.restore(saved.get("epochs", {}))
        self._restored_dataset = _dataset_of(saved)

    def begin(
        self, number: int, streams: RngState, saved: Mapping[str, Any] | None = None, skip: int = 0
    ) -> None:
        """Start epoch `number` without its first `skip` batches.

        `saved` is a state from the end of the previous epoch.
        """
        if saved is not None and not self._is_restored:
            self.restore(saved)
        self._order.dataset.compare(self._restored_dataset, has_gone_on=True)
        self._restored_dataset = b""
        self.expect_edits()
        self._at_pass = {"streams": streams.read(), "generators": self._read_generators()}
        if epochs := self._epochs.begin():
            self._at_pass["epochs"] = epochs
        if self._batches is None:  # no trace records how a stream began
            self._at_pass["order"] = self._order.read()
        else:
            self._batches.expect(number, skip)

    def enter(
        self, number: int, streams: RngState, saved: Mapping[str, Any], skip: int = 0
    ) -> None:
        """Resume epoch `number` without its first `skip` batches.

        The global generators must hold their state from the checkpoint. Call `catch_up` when the
        first batch has arrived.
        """
        trace = saved.get("trace") or {}
        self._restored_dataset = b""

        # The replay ends by restoring the checkpoint's generators, so read them before they are
        # overwritten.
        replay = None
        if self._is_replayed(saved):
            replay = {**saved, "streams": streams.read()}

        # Go back to the start of the epoch, so that iter() draws the same order and seeds.
        self._at_pass = dict(saved["at_pass"])
        self._write_order(trace.get("start") or self._at_pass.get("order") or saved.get("order"))
        self._epochs.begin(self._at_pass.get("epochs", {}))
        streams.write(self._at_pass["streams"])
        self._write_generators(self._at_pass["generators"])
        # This loader may have more or fewer generators than the saved one.
        self._at_pass["generators"] = self._read_generators()

        if self._batches is not None:
            self._batches.expect(number, skip, replay)

    def catch_up(
        self, streams: RngState, now: dict[str, Any], saved: Mapping[str, Any] | None
    ) -> None:
        """Finish `enter`: set the global generators to `now`, their state at the checkpoint."""
        is_replayed = saved is not None and self._is_replayed(saved)

        if self._batches is not None:
            self._batches.restore_dataset()

        # The replay has restored the host's generators, and they have advanced since.
        if is_replayed and self._batches is not None and self._batches.has_new_draws:
            now = with_live_host(now, streams)
        streams.write(now)

        if saved is None or self._is_resplit:
            return

        # The replay has restored the samplers' own generators too, so leave them. Only those of
        # the loader itself are still at the start of the epoch.
        replayed: set[int] = set()
        if is_replayed:
            replayed = {
                id(value)
                for sampler in self._order.samplers.values()
                for value in vars(sampler).values()
            }
        self._write_generators(saved["generators"], leave=replayed)

    @contextmanager
    def entering_late(self, streams: RngState) -> Iterator[None]:
        """Wrap an `enter` that comes only after the script has run on from the restore.

        It preserves the global generators and the samplers' numeric attributes, which `enter`
        would set back.
        """
        generators = streams.read()
        numbers = self._order.read_numbers()
        yield
        self._order.write_numbers(numbers)
        streams.write(generators)

    def restore_objects(self, saved: Mapping[str, Any]) -> None:
        """Restore an iterable dataset that has been read up to the saved position.

        The script may have changed it on the way.
        """
        self._write_order(saved.get("order"))
        self._order.dataset.compare(_dataset_of(saved))

    def remove(self) -> None:
        """Give the loader its own sampler back. Idempotent."""
        if self.can_skip and vars(self._loader).get("_get_iterator") == self._tolerant_iterator:
            del vars(self._loader)["_get_iterator"]
        if self._batches is not None and getattr(self._loader, self._name) is self._batches:
            _put(self._loader, self._name, self._batches._inner)

    def _is_replayed(self, saved: Mapping[str, Any]) -> bool:
        """Return True if the saved epoch is drawn again batch by batch."""
        return bool(saved.get("trace")) and not self._is_resplit

    def _write_order(self, saved: Mapping[str, Any] | None, *, is_early: bool = False) -> None:
        if saved is not None:  # older checkpoints hold only torch generators
            is_resplit = self._is_resplit and not self._keeps_order
            self._order.write(saved, is_resplit=is_resplit, is_early=is_early)

    def _read_generators(self) -> list[torch.Tensor]:
        return [generator.get_state() for generator in generators_of(self._whole)]

    def _write_generators(self, states: list[torch.Tensor], leave: Container[int] = ()) -> None:
        # The counts may differ, because frameworks add a generator if there are several processes.
        for generator, state in zip(generators_of(self._whole), states, strict=False):
            if id(generator) not in leave:
                generator.set_state(state)


def other_samples(loader: Any) -> Finding:
    """Return the finding that a dataset that was read again has not repeated its samples."""
    name = type(getattr(loader, "dataset", loader)).__name__
    return Finding.differed(
        f"the dataset ({name}) did not repeat its samples",
        "This epoch would repeat or omit some. Seed its generators, or give it state_dict() and "
        "load_state_dict().",
        Permission.DATA,
    )


def with_live_host(state: Mapping[str, Any], streams: RngState) -> dict[str, Any]:
    """Return the device's generator from `state`, and the host's generators as they are now."""
    host = streams.read()
    return host | {"torch": state["torch"] | {"cpu": host["torch"]["cpu"]}}


def generators_of(loader: Any) -> list[torch.Generator]:
    """Find the torch generators of a loader and its samplers, except those that are seeded again
    for each epoch.
    """
    found: dict[int, torch.Generator] = {}
    todo = [loader]
    for _ in range(_MOST_PARTS):  # wrappers may refer to each other
        if not todo:
            break
        part = todo.pop()
        if not hasattr(part, "initial_seed"):
            for name in ("generator", "synchronized_generator"):
                generator = getattr(part, name, None)
                if isinstance(generator, torch.Generator):
                    found[id(generator)] = generator
        for name in ("base_dataloader", "batch_sampler", "sampler", "_inner"):
            inner = getattr(part, name, None)
            if inner is not None:
                todo.append(inner)
    return list(found.values())


def _dataset_of(saved: Mapping[str, Any]) -> bytes:
    return bytes((saved.get("order") or {}).get("dataset", b""))


def _put(loader: Any, name: str, value: Any) -> None:
    object.__setattr__(loader, name, value)  # DataLoader forbids assignment after construction
