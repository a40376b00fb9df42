"""Resume a training loader that Accelerate, the Hugging Face Trainer or Lightning iterates, with
the random numbers of the plain script.

These frameworks fetch ahead of training, so a snapshot may lie between a batch's fetch and its
step. A restart loads that batch again with the generators that it had: those of the process, or
those of its worker.

`FrameworkLoader` chooses who records those generators:

    the loader has workers                        `ResumableWorkers`
    no workers, and the sampler can skip batches  `PositionedBatches`
    no workers, and the epoch is read again       `_Fetches`

A *stream* is a dataset that cannot skip batches, but `streams` are the global random generators.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from operator import ne
from typing import Any

from torch.utils.data import DataLoader

from unbroken.core.interpreter.meter import metered, unmetered_next
from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.leaving import leave_request
from unbroken.data.draw_log import DrawLog
from unbroken.data.positioned import STREAM, PositionedLoader, other_samples, with_live_host
from unbroken.data.sampler_wrapper import Wrapper
from unbroken.data.workers import ResumableWorkers, needs_epoch_start
from unbroken.state.packing import decode, encode
from unbroken.state.rng import HostRngState, RngState

UNORDERED = (
    "the loader's workers deliver batches as they become ready (in_order=False), so a restart may "
    "repeat or omit some"
)


class FrameworkLoader(PositionedLoader):
    """Tracks a framework's training loader until `remove` is called.

    The arguments are those of `PositionedLoader`, and `digest_of` hashes a batch.

    After `begin` or `enter`, iterate over the loader and drop its first `unskipped` batches, as
    `iterate` does.

    Attributes:
        starts_early: Whether `iter()` already draws the order, because of workers or an iterable
            dataset.
        unskipped: How many finished batches must be loaded again and dropped.
    """

    def __init__(
        self,
        loader: Any,
        rank: int,
        previous: FrameworkLoader | None = None,
        *,
        digest_of: Callable[[Any], str],
    ) -> None:
        super().__init__(loader, rank, previous)
        base = self._loader
        self.starts_early = bool(self.inexact)
        self.unskipped = 0
        self._skips_all = False
        self._restored: Mapping[str, Any] | None = None
        self._at_start: dict[str, Any] = {}
        self._workers: ResumableWorkers | None = None
        self._fetches: _Fetches | None = None
        self._stream: _StreamCheck | None = None
        # `_reads_again` means that a restart loads and drops the finished batches, because the
        # sampler cannot skip them. A stream has no sampler. Accelerate's dispatcher (the loader
        # with `_fetch_batches`) joins several batches into one. Accelerate's stateful loader has an
        # iterator before the sampler is tracked.
        self._is_stateful = base is not loader and hasattr(base, "state_dict")
        self._reads_again = (
            self._batches is None or hasattr(loader, "_fetch_batches") or self._is_stateful
        )
        self._reads_again |= self._batches is not None and _is_regrouped(loader, base)
        # Under `unbroken leave`, the framework is about to save the loader's own count of batches.
        self._reads_again |= hasattr(base, "state_dict") and leave_request() is not None
        if not isinstance(base, DataLoader):
            return
        if not base.num_workers and self._reads_again:
            self._fetches = _Fetches(base, _batches_per_fetch(loader), digest_of)
        elif not base.num_workers and self._batches is not None:
            self._batches.records_fetches = True
        elif not (self._reads_again and hasattr(base, "state_dict")):
            self._workers = ResumableWorkers(base)
            self._workers.attach()
            if self._batches is None:
                self._stream = _StreamCheck(other_samples(base), digest_of)
                self._workers.on_batch = self._stream.fetched
        elif self._batches is None:
            self._stream = _StreamCheck(other_samples(base), digest_of)
            self._stream.observe(base)
        if self._workers is not None and self.inexact != STREAM:
            self.inexact = "" if getattr(base, "in_order", True) else UNORDERED

    def state(self) -> dict[str, Any]:
        state = super().state()
        if self._fetches is not None:
            state["fetches"] = self._fetches.state()
        if self._workers is not None:
            states = self._workers.states
            rounds = {} if self._reads_again else states.rounds
            latest = {"states": states.latest, "are_running": self._workers.are_running}
            state["workers"] = encode({"start": self._at_start, "rounds": rounds, "latest": latest})
        if self._stream is not None:
            state["digests"] = " ".join(self._stream.digests)
        return state

    def tolerate_errors(self) -> None:
        if hasattr(self._whole, "_fetch_batches"):  # Accelerate's dispatcher joins several batches
            return
        super().tolerate_errors()
        if self._workers is not None:
            self._workers.tolerates_errors = True

    def mismatch(self) -> list[Finding]:
        hooks = self._fetches, self._workers, self._stream
        return [one for hook in hooks if hook for one in hook.mismatch] + super().mismatch()

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool = False) -> None:
        super().restore(saved, is_resplit=is_resplit)
        self._restored = saved

    def begin(
        self, number: int, streams: RngState, saved: Mapping[str, Any] | None = None, skip: int = 0
    ) -> None:
        self.unskipped = skip if self._reads_again else 0
        self._skips_all = self._is_end(skip)
        super().begin(number, streams, saved, skip - self.unskipped)
        restored = self._restored
        self._restored = None
        if restored is not None:
            self._drop_first_iterator(number)
        if self._fetches is not None:
            self._fetches.begin()
        if self._stream is not None:
            self._stream.begin()
        if self._workers is not None:
            if restored is not None:
                self._workers.load(**self._saved_workers(restored, number)["latest"])
            are_running = self._workers.are_running
            self._workers.begin(skip - self.unskipped)
            self._at_start = {
                "states": dict(self._workers.states.latest),
                "are_running": are_running,
            }

    def enter(
        self, number: int, streams: RngState, saved: Mapping[str, Any], skip: int = 0
    ) -> None:
        self._restored = None
        self._drop_first_iterator(number)
        position = 0 if self._reads_again or self.needs_epoch_start(saved) else skip
        if self._workers is not None:
            position = self._enter_workers(
                self._workers, self._saved_workers(saved, number), position
            )
        if self._fetches is not None:
            record = None if self._is_resplit else saved.get("fetches")
            self._fetches.begin(record, self._catching_up(streams.read(), saved))
        if self._stream is not None:
            self._stream.begin(() if self._is_resplit else saved.get("digests", "").split())
        self.unskipped = skip - position
        self._skips_all = self._is_end(skip)
        super().enter(number, streams, saved, position)

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch, or None for a stream."""
        try:
            return len(self._whole)
        except (TypeError, NotImplementedError):
            return None

    def iterate(self) -> Iterator[Any]:
        """Return the batches that follow the position."""
        batches = islice(self._whole, self.unskipped, None)
        if self._skips_all:  # older versions of Accelerate yield None for a loader without batches
            return takewhile(lambda batch: batch is not None, batches)
        return batches

    def catch_up(
        self, streams: RngState, now: dict[str, Any], saved: Mapping[str, Any] | None
    ) -> None:
        if self._fetches is not None and self._fetches.has_caught_up:
            now = with_live_host(now, streams)
        super().catch_up(streams, now, saved)

    def end_epoch(self) -> None:
        """Account for the batches that persistent workers have prefetched in an epoch that ends
        early.
        """
        if self._workers is not None:
            self._workers.drain()

    def remove(self) -> None:
        super().remove()
        for hook in (self._workers, self._fetches, self._stream):
            if hook is not None:
                hook.remove()

    def _is_end(self, position: int) -> bool:
        try:
            return position > 0 and position >= len(self._whole)
        except (TypeError, NotImplementedError):
            return False

    def _drop_first_iterator(self, epoch: int) -> None:
        """Drop the iterator that Accelerate makes for a stateful loader's first epoch, if that
        epoch is over.
        """
        if self._is_stateful and epoch:
            self._loader._initial_iter_for_state_dict = False

    def _saved_workers(self, saved: Mapping[str, Any], epoch: int) -> dict[str, Any]:
        """Return the workers' states at the epoch's "start", after its "rounds", and "latest"."""
        if "workers" in saved and not self._is_resplit:
            return dict(decode(saved["workers"]))
        unknown = {"states": {}, "are_running": epoch > 0}
        return {"start": unknown, "rounds": {}, "latest": unknown}

    def _enter_workers(self, workers: ResumableWorkers, saved: Mapping[str, Any], done: int) -> int:
        """Reset the workers to the end of their last full round, and return that position.

        In a round, each worker loads one batch. With 4 workers and `done` = 10, loading resumes
        after 8 batches, so that each batch comes from the same worker as the first time.
        """
        self._at_start = start = saved["start"] or saved["latest"]
        position = max((end for end in saved["rounds"] if end <= done), default=done)
        states = saved["rounds"].get(position, start["states"])
        if needs_epoch_start(states, start["states"]):
            position, states = 0, start["states"]
        workers.load(states, are_running=start["are_running"])
        workers.begin(position, states)
        return int(position)

    def _catching_up(
        self, streams_then: dict[str, Any], saved: Mapping[str, Any]
    ) -> Callable[[], None]:
        def catch_up() -> None:
            HostRngState().write(streams_then)
            if self._batches is None:
                self.restore_objects(saved)

        return catch_up


class _Fetches:
    """Records the fetches of a loader without workers, so that a restart can repeat them.

    It is used if the restart reads the epoch again from its start. Each repeated fetch then gets
    the random numbers that it had the first time.

    Attributes:
        has_caught_up: Whether a restart has gone beyond the saved count.
        mismatch: Has a finding if the data that was read again differs.
    """

    def __init__(
        self, loader: Any, batches_per_fetch: int, digest_of: Callable[[Any], str]
    ) -> None:
        self._loader = loader
        self._stride = batches_per_fetch
        self._digest_of = digest_of
        self.mismatch: list[Finding] = []
        self._host = HostRngState()
        self._saved: Mapping[str, Any] = {}
        self._catch_up: Callable[[], None] | None = None
        self._is_expected = self.has_caught_up = False
        self._record: dict[str, Any] = {"count": 0}
        self._draws = DrawLog()
        vars(loader)["_get_iterator"] = self._get_iterator

    def state(self) -> dict[str, Any]:
        """Return the record of this epoch's fetches.

        "count" is their number, and "draws" their `DrawLog`. "number", "digest" and "streams"
        describe the latest fetch, which is ahead of training.
        """
        return self._record | ({"draws": draws} if (draws := self._draws.state()) else {})

    def begin(
        self, saved: Mapping[str, Any] | None = None, catch_up: Callable[[], None] | None = None
    ) -> None:
        """Track the next iteration.

        With a `saved` record, repeat its fetches and call `catch_up` before the first new one.
        """
        self._saved = saved or {}
        self._catch_up = catch_up if self._saved.get("count") else None
        self._record = {"count": 0}
        self._draws = DrawLog(self._saved.get("draws"))
        self._is_expected = True
        self.has_caught_up = False
        # torchdata has already made the iterator that the next `iter()` returns.
        if getattr(self._loader, "_initial_iter_for_state_dict", False):
            self._loader._iterator = self._track(self._loader._iterator)

    def remove(self) -> None:
        """Leave the loader as it was. Idempotent."""
        if vars(self._loader).get("_get_iterator") == self._get_iterator:
            del vars(self._loader)["_get_iterator"]

    def _get_iterator(self) -> Any:
        iterator = type(self._loader)._get_iterator(self._loader)
        return self._track(iterator) if self._is_expected else iterator

    def _track(self, iterator: Any) -> Any:
        self._is_expected = False
        return _Observed(iterator, self._fetch)

    @metered
    def _fetch(self, batches: Iterator[Any]) -> Any:
        number = self._record["count"]
        if self._catch_up is not None and number == self._saved["count"]:
            self._catch_up()
            self._catch_up = None
            self.has_caught_up = True
        self._record["count"] = number + 1
        self._draws.begin(number)
        try:
            return self._load(batches, number)
        finally:
            self._draws.end()

    def _load(self, batches: Iterator[Any], number: int) -> Any:
        is_saved_fetch = self._catch_up is not None and number == self._saved["number"]
        if is_saved_fetch:
            self._host.write(self._saved["streams"])
        if number % self._stride:
            return unmetered_next(batches)
        self._record.update(number=number, streams=self._host.read(), digest="")
        try:
            batch = unmetered_next(batches)
            self._record["digest"] = self._digest_of(batch)
        finally:  # the data may also end too early or too late
            if (
                is_saved_fetch
                and self._saved.get("digest", self._record["digest"]) != self._record["digest"]
            ):
                self.mismatch = [other_samples(self._loader)]
        return batch


class _StreamCheck:
    """Notices that a stream's workers give other batches when a restart reads the epoch again.

    WebDataset, for example, seeds its shuffle from the clock. Only batches 1, 2, 4, 8 and so on are
    hashed, because the training waits for that.

    Attributes:
        digests: The hashes of those batches in the current epoch.
    """

    def __init__(self, finding: Finding, digest_of: Callable[[Any], str]) -> None:
        self._finding = finding
        self._digest_of = digest_of
        self.mismatch: list[Finding] = []
        self._loader: Any = None
        self._reader = 0
        self.begin()

    def observe(self, loader: Any) -> None:
        """Take the batches from a loader of torchdata, which has no `ResumableWorkers`."""
        self._loader = loader
        vars(loader)["_get_iterator"] = self._get_iterator
        if loader._iterator is not None:  # Accelerate has made the first one already
            loader._iterator = _Observed(loader._iterator, self._fetch)

    def remove(self) -> None:
        """Undo `observe`. Idempotent."""
        if (
            self._loader is not None
            and vars(self._loader).get("_get_iterator") == self._get_iterator
        ):
            del vars(self._loader)["_get_iterator"]

    def _get_iterator(self) -> Any:
        return _Observed(type(self._loader)._get_iterator(self._loader), self._fetch)

    def _fetch(self, batches: Iterator[Any]) -> Any:
        batch = next(batches)
        self._reader = self._reader or id(batches)
        if id(batches) == self._reader:  # an evaluation may read the loader too
            self.fetched(batch)
        return batch

    def begin(self, expected: Sequence[str] = ()) -> None:
        """Start an epoch. `expected` are the `digests` of its first attempt."""
        self._expected = expected
        self._count = self._reader = 0
        self.digests: list[str] = []

    def fetched(self, batch: Any) -> None:
        self._count += 1
        if self._count.bit_count() == 1:
            self.digests.append(metered(self._digest_of)(batch))
            if any(map(ne, self.digests, self._expected)):
                self.mismatch = [self._finding]


class _Observed(Wrapper):
    """Stands in for a DataLoader's iterator, and fetches through a function."""

    def __init__(self, inner: Any, fetch: Callable[[Any], Any]) -> None:
        self._inner = inner
        self._fetch = fetch

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> _Observed:
        return self

    def __next__(self) -> Any:
        return self._fetch(self._inner)


def _is_regrouped(loader: Any, base: Any) -> bool:
    """Return True for a wrapper that repeats or joins the batches of its DataLoader, so that its
    position is not the sampler's.
    """
    try:
        return loader is not base and len(loader) != len(base)
    except TypeError:
        return False


def _batches_per_fetch(loader: Any) -> int:
    """Return how many batches the first rank loads at once for Accelerate's dispatcher."""
    if (
        not hasattr(loader, "_fetch_batches")
        or loader.split_batches
        or getattr(loader, "submesh_tp", None)
    ):
        return 1
    return int(loader.state.num_processes)
