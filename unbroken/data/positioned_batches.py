"""A batch sampler that records how the current epoch was drawn, and draws it again after a restart.

`PositionedLoader` installs it. To *draw* a batch is to get its indices from the sampler, and to
*fetch* it is to load those samples. A sampler's *numbers* are its int and float attributes. A
*custom* sampler is one that neither torch nor Accelerate defines.

The record, or *trace*, is stored in checkpoints. Its keys:

    start      the samplers and the global generators before iter()
    first      their generators before the first batch
    latest     the samplers' generators before the latest batch
    dataset    the dataset's changed attributes before the latest batch, if it has any
    count      how often the sampler was advanced
    batch      a fingerprint of the latest batch
    draws      by batch number, the global generators before the sampler used them
    disturbed  by batch number, the samplers after another iteration has changed them
    assigned   by batch number, the numbers that the script has assigned to the samplers before it,
               as `set_epoch` does
    fetch      the latest fetch's number, the global generators before it, and its result if
               fetches change a large value
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple

from msgspec import Struct
from torch.utils.data import BatchSampler

from unbroken.core.interpreter.meter import metered
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.data.dataset_state import Attributes
from unbroken.data.epoch_order import Dealer, Record, without_used
from unbroken.data.fetch_watch import wrap_next_fetch
from unbroken.data.kept_batch import DealtBatchSampler
from unbroken.data.order_state import Numbers, OrderState
from unbroken.data.sampler_wrapper import SamplerWrapper
from unbroken.state.packing import decode, encode, fingerprint_of
from unbroken.state.rng import HostRngState

MAX_DRAWS = 64
"""For a sampler that uses the global generators during an epoch, their state is saved for this many
of its latest draws (10 KB each).
"""

_MAX_DISTURBANCES = 2
_MAX_ASSIGNMENTS = 16
_END = object()
_fingerprint = metered(fingerprint_of)
_encode = metered(encode)


class _Expected(NamedTuple):
    """The training loop's next iteration.

    `replay` is the saved state, if the epoch is resumed batch by batch.
    """

    epoch: int
    skip: int
    replay: Mapping[str, Any] | None


class _Unhashed(Struct):
    """Stands in the trace for the fingerprint of the latest batch, until a snapshot needs it."""

    indices: Any


class _WithState:
    """A batch iterator that forwards `state_dict` and `load_state_dict` to the wrapped sampler's
    iterator, because torchdata puts that state into the script's checkpoints.

    It adds a loaded state to `loaded`, because a replay makes another iterator.
    """

    def __init__(self, batches: Iterator[Any], inner: Callable[[], Any], loaded: list[Any]) -> None:
        self._batches = batches
        self._inner = inner
        self._loaded = loaded

    def __iter__(self) -> _WithState:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def state_dict(self) -> Any:
        return self._inner().state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._loaded.append(state)
        self._inner().load_state_dict(state)


class PositionedBatches(SamplerWrapper):
    """Replaces a loader's batch sampler, and records what is needed to replay the current epoch.

    Args:
        inner: The loader's batch sampler.
        order: The stateful objects below the loader.
    """

    def __new__(cls, inner: Any, order: OrderState) -> PositionedBatches:
        made: PositionedBatches = object.__new__(_subclass_for(inner.__class__))
        return made

    def __init__(self, inner: Any, order: OrderState) -> None:
        self._order = order
        self.records_fetches = False
        """Whether to save the global generators before the latest fetch, for a loop that fetches
        ahead of training.
        """
        self.shows_state = False
        """Whether iterators expose the `state_dict` of the wrapped sampler's iterator."""
        self._replayed: Any = None
        self._loaded: list[Any] = []
        self._globals = HostRngState()
        self._is_custom = any(
            not type(one).__module__.startswith(("torch.", "accelerate."))
            for one in order.samplers.values()
        )
        self._expected: _Expected | None = None
        self._is_disturbed = False
        self._dataset_before: Attributes = {}
        self._owed_dataset: bytes | None = None
        self._after_draw: Numbers = {}
        self.dealer = Dealer.of(inner)
        self.epoch_order: Record = {}
        self.trace: dict[str, Any] = {}
        self.mismatch: list[Finding] = []
        self.has_new_draws = False
        """Whether the sampler has used the global generators beyond the replayed position."""
        self._inner = inner

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        # If there is a trace, the training loop has its iterator already. This is another one, such
        # as an evaluation's.
        self._is_disturbed = bool(self.trace)
        start = {} if self.trace else self._with_globals(self._order.read())

        # Call iter() now, as the loader would: some samplers draw their order in it.
        inner = iter(self._inner)
        loaded: list[Any] = []
        batches = self._iterate(inner, start, self._order.read_numbers(), loaded)
        if not self.shows_state or not hasattr(inner, "state_dict"):
            return batches
        return _WithState(
            batches,
            lambda: self._replayed if start and self._replayed is not None else inner,
            loaded,
        )

    def expect(self, epoch: int, skip: int, replay: Mapping[str, Any] | None = None) -> None:
        """Treat the next iterator that is advanced as the training loop's.

        It omits its first `skip` batches.
        """
        self._expected = _Expected(epoch, skip, replay)
        self._replayed = None
        self.trace = {}
        self._dataset_before = {}
        self.has_new_draws = False

    def saved_trace(self) -> dict[str, Any]:
        """Return a copy of the trace for a snapshot."""
        trace = dict(self.trace)
        if isinstance(trace.get("batch"), _Unhashed):
            trace["batch"] = fingerprint_of(trace["batch"].indices)
        if self._dataset_before and (dataset := self._order.dataset.read(self._dataset_before)):
            trace["dataset"] = dataset
        if "count" in trace:
            self._note_assignments(trace, trace["count"])
        return trace

    def restore_dataset(self) -> None:
        """Give the dataset the snapshot's attributes, once the replay's last batch is loaded.

        Only the first call counts, because the script may change them afterwards.
        """
        if self._owed_dataset is not None:
            self._order.dataset.write(self._owed_dataset)
            self._order.dataset.compare(self._owed_dataset)
            self._owed_dataset = None

    def _iterate(
        self, batches: Iterator[Any], start: dict[str, Any], numbers: Numbers, loaded: list[Any]
    ) -> Iterator[Any]:
        # Whether this is the training loop's iterator is decided at the first batch, because a
        # DataLoader with workers makes an iterator that it never advances.
        expected = self._expected
        if expected is None or not start:
            for batch in batches:
                self._is_disturbed = True
                yield batch
            return

        self._expected, self._loaded = None, loaded
        # After its own checkpoint, Lightning calls set_epoch() between iter() and the first batch.
        self._is_disturbed |= numbers != self._order.read_numbers()
        first = self._with_globals(self._order.read_generators())
        self.trace = {"start": start, "first": first, "draws": {}, "disturbed": {}}
        for number, batch in enumerate(self._draw_epoch(batches, expected)):
            if number < expected.skip:
                continue
            if number == expected.skip > 0:
                _count_as_read(number)
            # The loader fetches the samples between this yield and the next request.
            if self.records_fetches:
                self._before_fetch(number, batch)
            yield batch

    def _draw_epoch(self, batches: Iterator[Any], expected: _Expected) -> Iterator[Any]:
        """Return all batches of the epoch, including those that are skipped."""
        self._after_draw = self._numbers()
        drawn = (
            self._record(batches, 0) if expected.replay is None else self._replay(expected.replay)
        )

        # After a change of the batch split, the dealer has the rest of this epoch. The sampler
        # still advances, for the next one.
        is_resplit_epoch = (
            "shift" in self.epoch_order and self.epoch_order["epoch"] == expected.epoch
        )
        if self.dealer is not None and is_resplit_epoch:
            if isinstance(self._inner, DealtBatchSampler):
                dealt = self._inner.deal(partial(self.dealer.batches_of, self.epoch_order))
            else:
                dealt = self.dealer.batches(self.epoch_order)
            return (batch for _, batch in zip(drawn, dealt, strict=False))

        if "partly_used" in self.epoch_order and self.epoch_order["epoch"] == expected.epoch:
            may_be_short = type(self._inner) is BatchSampler and not self._inner.drop_last
            return without_used(drawn, self.epoch_order) if may_be_short else drawn

        if expected.replay is None:
            self.dealer = self.dealer and Dealer.of(self._inner)  # the script may have edited it
            self.epoch_order = self.dealer.record(expected.epoch) if self.dealer else {}
        return drawn

    @metered
    def _before_fetch(self, number: int, indices: Any) -> None:
        """Make the random numbers of a fetch repeatable, by recording the global generators."""
        latest = self.trace.get("fetch")
        if latest is not None and number < latest["number"]:  # a restart loads the epoch again
            return
        was_fetched_ahead = latest is not None and latest["number"] == number  # before the restart
        if was_fetched_ahead:
            self._globals.write(self.trace["fetch"]["streams"])
        else:
            self.trace["fetch"] = {"number": number, "streams": self._globals.read()}
        if self._order.dataset.has_large_state or "result" in (latest or ()):
            wrap_next_fetch(indices, self._keep_result)

    def _keep_result(self, load: Callable[[], Any]) -> Any:
        """Record a fetch's batch, or return the recorded one if a restart repeats the fetch.

        It is used if fetches change a large attribute of the dataset, which is too costly to copy
        before each fetch. A snapshot then has the attribute as it was after the fetch. So the
        repeated fetch may give another batch, or raise.
        """
        fetch = self.trace["fetch"]
        if "result" not in fetch:
            batch = load()
            if (result := _encode(batch)) is not None:
                fetch["result"] = result
            return batch
        with contextlib.suppress(Exception):
            if _encode(batch := load()) == fetch["result"]:
                return batch  # it has the first one's memory layout
        return decode(fetch["result"])

    def _record(self, batches: Iterator[Any], first: int) -> Iterator[Any]:
        """Yield the sampler's batches from number `first` on, and keep the trace up to date."""
        trace = self.trace
        for number in count(first):
            before = self._before_draw(trace, number)
            batch: Any = next(batches, _END)
            if self._is_custom:
                self._after_custom_draw(trace, number, before)

            # The call that ends the epoch counts too, because a sampler may change its state there.
            trace["count"] = number + 1
            if batch is _END:
                return
            is_flat = type(batch) is list and set(map(type, batch)) == {int}
            trace["batch"] = _Unhashed(batch[:]) if is_flat else _fingerprint(batch)
            yield batch

    @metered
    def _before_draw(self, trace: dict[str, Any], number: int) -> dict[str, Any] | None:
        """Update the trace. Returns the global generators, if the sampler may use them next."""
        # This batch may be fetched ahead of training, and a replay then draws it again from here.
        trace["latest"] = self._order.read_generators()
        if self._order.dataset.has_objects:
            with_large = self.records_fetches and "result" not in trace.get("fetch", ())
            self._dataset_before = self._order.dataset.copy_attributes(with_large=with_large)

        # Another iteration may have shuffled the very list that this one reads.
        if self._is_disturbed:
            trace["disturbed"] = _with_latest(
                trace["disturbed"], number, self._order.read(), _MAX_DISTURBANCES
            )
            self._is_disturbed = False

        # Only a custom sampler reads its numbers or the global generators after its first batch.
        # Training uses the same generators in between, so a replay needs their states.
        if not self._is_custom:
            return None
        self._note_assignments(trace, number)
        return self._globals.read() if number > 0 else None

    @metered
    def _after_custom_draw(
        self, trace: dict[str, Any], number: int, before: dict[str, Any] | None
    ) -> None:
        self._after_draw = self._numbers()
        if before is not None and fingerprint_of(before) != fingerprint_of(self._globals.read()):
            trace["draws"] = _with_latest(trace["draws"], number, before, MAX_DRAWS)
            self.has_new_draws = True

    def _replay(self, saved: Mapping[str, Any]) -> Iterator[Any]:
        """Draw the batches that had been drawn at the checkpoint, restore the state that followed,
        and continue.
        """
        trace = self.trace = dict(saved["trace"])

        # A sampler draws its order in iter() or at the first batch, and the loader draws a seed
        # between the two.
        self._write(trace["start"])
        self._replayed = iter(self._inner)
        batches = self._replayed
        for state in self._loaded:
            batches.load_state_dict(state)
        self._write(trace["first"])

        latest = None
        for number in range(trace["count"]):
            self._before_replay(trace, number)
            if number == trace["count"] - 1 and "dataset" in saved["order"]:
                self._order.dataset.write(trace.get("dataset", b""))
                self._owed_dataset = saved["order"]["dataset"]
            if number == trace["count"] - 1:  # a fetch ahead of training follows
                self._order.write_settings(saved["order"])
            batch = next(batches, _END)
            self._after_draw = self._numbers()
            self._order.write_numbers(trace.get("assigned", {}).get(number + 1, {}))
            if batch is _END:
                break
            latest = batch
            yield batch
        if trace.get("batch") not in (None, fingerprint_of(latest)):
            self._note_other_order()

        # This runs at the first new draw. If the last batch was fetched ahead, the script has gone
        # on since the checkpoint, so the numbers that it has assigned must survive the restore.
        assigned = self._assigned()
        self.restore_dataset()
        self._order.write(saved["order"], keeps_dataset=True)
        self._globals.write(saved["streams"])
        self._order.write_numbers(assigned)
        # The fetches that follow may draw.
        self.has_new_draws = self.records_fetches
        self._is_disturbed = True  # another iteration may have run just before the checkpoint
        yield from self._record(batches, trace["count"])

    def _before_replay(self, trace: Mapping[str, Any], number: int) -> None:
        """Restore what the trace has about the moment before this batch was drawn."""
        if number in trace["draws"]:
            self._globals.write(trace["draws"][number])
        if number in trace["disturbed"]:
            self._order.write(trace["disturbed"][number])
        if number == trace["count"] - 1:
            self._order.write(trace["latest"])

    def _numbers(self) -> Numbers:
        """Return the samplers' numbers.

        Only a custom sampler reads them, or starts another sampler, in the middle of an iteration.
        """
        return self._order.read_numbers() if self._is_custom else {}

    def _assigned(self) -> Numbers:
        """Return the numbers that have changed since the latest draw."""
        return {
            path: value
            for path, value in self._numbers().items()
            if self._after_draw.get(path) != value
        }

    def _note_assignments(self, trace: dict[str, Any], number: int) -> None:
        if assigned := self._assigned():
            trace["assigned"] = _with_latest(
                trace.get("assigned", {}), number, assigned, _MAX_ASSIGNMENTS
            )

    def _note_other_order(self) -> None:
        names = ", ".join(type(one).__name__ for one in self._order.samplers.values())
        advice = (
            "This epoch would repeat or omit samples. Keep its state in attributes, or derive the "
            "order from set_epoch()."
        )
        reason = f"the sampler ({names}) did not repeat its order"
        self.mismatch = [Finding.differed(reason, advice, Permission.DATA)]

    def _with_globals(self, state: dict[str, Any]) -> dict[str, Any]:
        return state | {"streams": self._globals.read()}

    def _write(self, state: Mapping[str, Any]) -> None:
        self._order.write(state)
        self._globals.write(state["streams"])


@cache
def _subclass_for(kind: type) -> Any:
    """Return the wrapper's class, with which `type(loader.batch_sampler)(...)` builds a `kind`."""
    members = {"__new__": lambda _, *args, **kwargs: kind(*args, **kwargs), "__module__": __name__}
    return type(PositionedBatches.__name__, (PositionedBatches,), members)


def _with_latest(entries: Mapping[int, Any], number: int, value: Any, limit: int) -> dict[int, Any]:
    """Add an entry and keep the last `limit`.

    The result is a copy, because a saved state may share the old dict.
    """
    return dict([*entries.items(), (number, value)][-limit:])


def _count_as_read(num_skipped: int) -> None:
    """Tell torchdata's iterator of skipped batches, because its `state_dict` has their number.

    With workers, it asks for the first batch in its constructor, so only the stack leads to it.
    """
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "_next_index":
            iterator = frame.f_locals.get("self")
            if iterator is not None and hasattr(iterator, "_sampler_iter_yielded"):
                iterator._sampler_iter_yielded += num_skipped
                iterator._num_yielded += num_skipped
            return
