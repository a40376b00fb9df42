"""Track the passes over DataLoaders, whichever code iterates over them: the loop itself,
`enumerate`, a generator or a prefetcher.

A restart cannot put such wrappers in position, so it runs them again up to the saved count. The
loader below them does not load those batches. It goes straight to the last one that was fetched,
and hands out a copy of that as a *placeholder* for each earlier one.
"""

from __future__ import annotations

import copy
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, Protocol

import torch
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter import patch_table as declared
from unbroken.core.interpreter.meter import metered, unmetered_next
from unbroken.core.interpreter.patches import Patch, real_caller
from unbroken.data.failed import FailedBatch, loaded
from unbroken.data.foreign import num_samples
from unbroken.data.framework import FrameworkLoader
from unbroken.integrations.loops.frames import is_constructor_of
from unbroken.state.discovery.origins import LIBRARIES, library_attributes
from unbroken.state.generators import KINDS
from unbroken.state.rng import RngState
from unbroken.training.own_loops.batch_digest import content_digest, thinned
from unbroken.worker.attach.wrapping import process_rank

POSITION_VERSION = 2

MAX_HASHED_ELEMENTS = 1 << 14
"""A tensor of a batch with more elements is sampled, so that a batch of images costs no more than
one of tokens.
"""

_original_iters: dict[Any, Any] = {}
"""The `__iter__` of each loader class that is tracked."""

_END = object()


def batch_digest(batch: Any) -> str:
    """Return the digest by which a restart compares a batch that it loads again."""
    return content_digest(thinned(batch, MAX_HASHED_ELEMENTS))


class FetchGoal(NamedTuple):
    """What a cursor has to repeat of one loader.

    Attributes:
        remaining: The number of fetches.
        saved: The state of the loader's tracker, if its newest pass was this cursor's.
        is_direct: See `PassReplay`.
    """

    remaining: int
    saved: Mapping[str, Any] | None
    is_direct: bool


class ReadingCursor(Protocol):
    """A cursor, as a pass sees it."""

    is_abandoned: bool
    goal: Mapping[str, Any] | None

    def count_fetches(self, tracker: LoaderTracker, number: int) -> None: ...

    def goal_for(self, tracker: LoaderTracker) -> FetchGoal | None: ...


class LoaderRegistry:
    """The process's trackers.

    The `__iter__` of torch's and torchdata's loader is replaced while there may be any.

    Attributes:
        consumers: The cursors that are starting or fetching right now, from the outermost.
        is_replaying: A restart has not reached its saved position yet.
        digest, samples: Of the batches that cursors have fetched since `take`.
        is_resplit: That position is from another batch split.
        may_skip: A batch that cannot be loaded becomes a `FailedBatch`. The outermost cursor raises
            its error, unless `is_dropping`.
        step: The step in progress.
        is_quiet: That step is quiet, so its batches get no digest.
        version: See `Position`.
        path_of: Returns the path of an object that is saved with the loop's variables.
    """

    def __init__(self) -> None:
        self.streams = RngState(0, torch.device("cpu"))
        self.is_quiet = False
        self.active_cursors: list[ReadingCursor] = []
        self.trackers: dict[int, LoaderTracker] = {}
        self.is_replaying = self.is_fetching = False
        self.digest = ""
        self.samples = 0
        self.mismatch = ""
        self.num_fetches = 0
        self.is_resplit = self.may_skip = self.is_dropping = False
        self.step = 0
        self.version = POSITION_VERSION
        self.path_of: Callable[[Any], str | None] = lambda _: None
        self._patches: dict[Any, Patch] = {}
        self._owner_pid = 0

    def install(self) -> None:
        def tracked_iter(loader: Any) -> Any:
            caller = real_caller(sys._getframe(1))
            return self.iterate(loader, is_constructing=is_constructor_of(loader, caller))

        torchdata = sys.modules.get("torchdata.stateful_dataloader")
        kinds: set[Any] = {DataLoader, getattr(torchdata, "StatefulDataLoader", DataLoader)}
        for kind in kinds - self._patches.keys():
            _original_iters[kind] = kind.__iter__
            self._patches[kind] = Patch(
                declared.LOADER_POSITIONS,
                kind,
                __iter__=tracked_iter,
                _get_iterator=_TrackedGetIterator(kind._get_iterator),
            )
        self._owner_pid = os.getpid()

    def remove(self) -> None:
        """Leave the loaders as they were. Passes that are under way continue."""
        while self._patches:
            self._patches.popitem()[1].undo()
        for tracker in self.trackers.values():
            tracker.positioner.remove()
        self.trackers = {}
        self.path_of = lambda _: None
        self.active_cursors = []
        self.is_replaying = self.is_resplit = self.may_skip = self.is_quiet = False
        self.step = 0
        self.mismatch = ""
        self.version = POSITION_VERSION

    def use_version(self, version: int) -> None:
        """Track only the loaders that a run of this version has positions for."""
        self.version = version
        if version > 1:
            return
        for key, tracker in list(self.trackers.items()):
            if hasattr(tracker.loader, "state_dict") or tracker.keeps_pass:
                tracker.is_dropped = True
                self.trackers.pop(key).positioner.remove()

    def track(self, loader: Any, path: str = "") -> LoaderTracker | None:
        """Return the loader's tracker, or None if it cannot have one.

        One without a `path` was made during training.
        """
        if id(loader) not in self.trackers:
            # Tracking would replace workers that are running, which changes their random numbers.
            has_running_workers = loader.persistent_workers and loader._iterator is not None
            if has_running_workers or (self.version == 1 and hasattr(loader, "state_dict")):
                return None
            self._forget_unused()
            self.trackers[id(loader)] = LoaderTracker(self, loader)
        tracker = self.trackers[id(loader)]
        tracker.path = tracker.path or path
        tracker.positioner.leave_generators(self.path_of)
        return tracker

    def take_step_batches(self) -> tuple[str, int]:
        taken = (self.digest, self.samples)
        self.digest = ""
        self.samples = 0
        return taken

    def _forget_unused(self) -> None:
        for key, tracker in list(self.trackers.items()):
            if not tracker.path and tracker.open_pass() is None and not self.is_replaying:
                self.trackers.pop(key).positioner.remove()

    def iterate(self, loader: Any, *, is_constructing: bool) -> Any:
        """Return `iter(loader)`, as a `Pass` if the training may read from it."""
        is_training_thread = (
            os.getpid() == self._owner_pid
            and threading.current_thread() is threading.main_thread()
            and not self.is_fetching
        )
        if not is_training_thread:
            return _plain_iter(loader)
        may_train = self.active_cursors or (is_constructing and self.version > 1)
        tracker = self.track(loader) if may_train else self.trackers.get(id(loader))
        if tracker is None or self._is_prepared(loader):
            return _plain_iter(loader)
        # An evaluation in the middle of an epoch.
        is_in_use = tracker.open_pass() is not None and (tracker.owners or not tracker.keeps_pass)
        if not self.active_cursors and not self.is_replaying and is_in_use:
            return _plain_iter(loader)
        return Pass(tracker)

    def _is_prepared(self, loader: Any) -> bool:
        """Return True if the script has fixed the coming pass through torchdata's `state_dict` or
        `load_state_dict`.

        A restart does so again, and reads that pass like any other iterator. If the snapshot is
        from a later pass, it is undone here.
        """
        if (
            not getattr(loader, "_initial_iter_for_state_dict", False)
            and getattr(loader, "next_iter_state", None) is None
        ):
            return False
        if not any(cursor.goal and cursor.goal["loaders"] for cursor in self.active_cursors):
            return True
        vars(loader).update(
            _iterator=None, _initial_iter_for_state_dict=False, next_iter_state=None
        )
        return False


LOADERS = LoaderRegistry()


class _TrackedGetIterator:
    """Tracks a pass that a subclass begins with `self._get_iterator()`, as Ultralytics' loader
    does.

    It is a data descriptor, so that it comes before the method that a tracker puts on the loader
    itself.
    """

    def __init__(self, original: Any) -> None:
        self._original = original

    def __get__(self, loader: Any, kind: Any = None) -> Any:
        if loader is None:
            return self._original
        caller = sys._getframe(1)
        if caller.f_code.co_name == "_get_iterator":  # through `super()`
            return partial(self._original, loader)
        package = str(caller.f_globals.get("__name__")).partition(".")[0]
        if package in LIBRARIES or LOADERS.version == 1 or loader.persistent_workers:
            return vars(loader).get("_get_iterator") or partial(self._original, loader)
        return partial(LOADERS.iterate, loader, is_constructing=is_constructor_of(loader, caller))

    def __set__(self, loader: Any, method: Any) -> None:
        vars(loader)["_get_iterator"] = method


def _plain_iter(loader: Any) -> Any:
    kind = next(base for base in type(loader).__mro__ if base in _original_iters)
    return _original_iters[kind](loader)


class LoaderTracker:
    """One loader and its newest pass.

    Attributes:
        fetched: The batches of that pass.
        length: The batches of the last pass that reached its end.
        is_dropped: It tracks no more, and its passes are plain iterators.
    """

    def __init__(self, loaders: LoaderRegistry, loader: Any) -> None:
        self.loaders = loaders
        self.loader = loader
        self.path = ""
        self.positioner = FrameworkLoader(loader, 0, process_rank(), digest_of=batch_digest)
        self.positioner.show_sampler_state()
        self.is_dropped = False
        self.fetched = self.length = self._num_passes = 0
        self.owners: list[weakref.ref[Any]] = []
        self._pass: weakref.ref[Pass] | None = None
        self._last_fetch: dict[str, Any] = {"digest": "", "chain": "", "streams": {}}
        self._has_gap = False
        """Whether a batch of the newest pass has had no digest, which ends its chain."""
        self._restored: Mapping[str, Any] | None = None
        self.replay: PassReplay | None = None

    @property
    def name(self) -> str:
        return self.path or f"a loader of {type(self.loader.dataset).__name__}"

    @property
    def kept_in(self) -> list[str]:
        """The loader's attributes that hold the newest pass, from which it may serve all epochs."""
        newest = self.newest_pass()
        attributes = vars(self.loader) if newest is not None else {}
        return [name for name, value in attributes.items() if value is newest]

    @property
    def keeps_pass(self) -> bool:
        return bool(self.kept_in)

    @property
    def kept_pass(self) -> Mapping[str, Any] | None:
        """The saved state of such a pass, until the first fetch after a restart enters it."""
        if self._restored is None or not self._restored.get("is_kept"):
            return None
        return self._restored

    @property
    def continues_in_next_pass(self) -> bool:
        """Whether the kept pass is unfinished, and from a release that did not save its place."""
        saved = self.kept_pass
        return saved is not None and "kept_in" not in saved and saved["fetched"] != saved["length"]

    @property
    def has_own_iter(self) -> bool:
        """Whether a subclass overrides `__iter__`."""
        return (
            next(base for base in type(self.loader).__mro__ if "__iter__" in vars(base))
            not in _original_iters
        )

    def own_state(self) -> dict[str, Any]:
        """Return what such an `__iter__` may draw its order from: the loader's numbers and
        generators, and its samplers.
        """
        attributes = vars(self.loader)
        names = sorted(attributes.keys() - library_attributes(self.loader.__class__))
        return {
            "numbers": {
                name: attributes[name] for name in names if type(attributes[name]) in (int, float)
            },
            "generators": {
                name: kind.take(attributes[name])
                for name in names
                if (kind := KINDS.get(type(attributes[name])))
            },
            # A pass saves the samplers itself.
            "place": self.positioner.state() if self._pass is None else None,
        }

    def load_own_state(self, saved: Mapping[str, Any]) -> None:
        attributes = vars(self.loader)
        attributes.update(saved["numbers"])
        for name, state in saved["generators"].items():
            if kind := KINDS.get(type(attributes.get(name))):
                kind.put(attributes[name], state)
        if saved["place"] is not None:
            self.positioner.restore(saved["place"], is_resplit=self.loaders.is_resplit)

    def open_pass(self) -> Pass | None:
        """Return the newest pass if it is still in use.

        A variable may keep one whose loop has ended early.
        """
        newest, owners = self.newest_pass(), [owner() for owner in self.owners]
        is_abandoned = bool(owners) and all(owner is None or owner.is_abandoned for owner in owners)
        return None if newest is None or newest.has_ended or is_abandoned else newest

    def newest_pass(self) -> Pass | None:
        return self._pass() if self._pass else None

    def begin(self, new: Pass) -> Iterator[Any]:
        if self.loaders.may_skip:
            self.positioner.tolerate_errors()
        self.positioner.begin(self._num_passes, self.loaders.streams)
        self._num_passes = self._num_passes + 1
        self.fetched = 0
        self._restored = None
        self._last_fetch = {"digest": "", "chain": "", "streams": {}}
        self._has_gap = False
        self.adopt(new)
        batches: Iterator[Any] = _plain_iter(self.loader)
        return batches

    def adopt(self, newest: Pass) -> None:
        self._pass = weakref.ref(newest)

    def record(self, batch: Any) -> None:
        """Note a fetch of the newest pass."""
        loaders = self.loaders
        self.fetched += 1
        if not loaders.active_cursors:
            return
        digest = chain = ""
        if not loaders.is_quiet:
            digest = batch_digest(batch)
            loaders.digest = text_digest(loaders.digest, digest)
            chain = "" if self._has_gap else text_digest(self._last_fetch["chain"], digest)
        self._has_gap |= loaders.is_quiet
        self._last_fetch = {"digest": digest, "chain": chain, "streams": loaders.streams.read()}
        loaders.samples += num_samples(batch)

    def state(self) -> dict[str, Any]:
        if self._restored is not None:
            return dict(self._restored)
        # Persistent workers have prefetched for a pass that was left early.
        if self.open_pass() is None:
            self.positioner.end_epoch()
        counts = {
            "number": self._num_passes,
            "fetched": self.fetched,
            "length": self.length,
            "is_kept": self.keeps_pass,
            "kept_in": self.kept_in,
        }
        return {
            "place": self.positioner.state(),
            "path": self.path,
            "batches": self.positioner.length,
            **counts,
            **self._last_fetch,
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore a loader between two passes."""
        self.positioner.restore(saved["place"], is_resplit=self.loaders.is_resplit)
        self._num_passes = saved["number"]
        self.length = saved["length"]
        # A loader that iterates by itself moves without a pass.
        self._restored = saved if self._num_passes else None
        if self.kept_pass is not None and "kept_in" in saved:
            # The loader's own code decides whether it continues this pass or begins another.
            kept = self.newest_pass() or Pass(self)
            kept.become_kept_pass(saved)
            vars(self.loader).update(dict.fromkeys(saved["kept_in"], kept))

    def enter(self, saved: Mapping[str, Any], skip: int, streams: RngState) -> Iterator[Any]:
        """Return the saved pass without its first `skip` batches."""
        self._num_passes = saved["number"]
        self.fetched = saved["fetched"]
        self.length = saved["length"]
        self._last_fetch = {key: saved[key] for key in self._last_fetch}
        self._has_gap = bool(saved["streams"]) and not saved["chain"]
        self._restored = None
        if self.loaders.may_skip:
            self.positioner.tolerate_errors()
        self.positioner.restore(saved["place"], is_resplit=self.loaders.is_resplit)
        self.positioner.enter(self._num_passes - 1, streams, saved["place"], skip)
        return _RemainingBatches(_plain_iter(self.loader), self.positioner.unskipped)


class _RemainingBatches:
    """Like `islice`, with the iterator's attributes."""

    def __init__(self, whole: Iterator[Any], skip: int) -> None:
        self._whole = whole
        self._rest = islice(whole, skip, None)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_whole"), name)

    def __iter__(self) -> _RemainingBatches:
        return self

    def __next__(self) -> Any:
        return next(self._rest)


class _SharedRngState(RngState):
    """A positioned loader restores the generators that it was entered with at its first new fetch,
    which a script may make at any time.

    So it gets a state that is brought up to date before each fetch.
    """

    def __init__(self, streams: RngState) -> None:
        super().__init__(streams.seed, streams.device)
        self._shared = super().read()

    def read(self) -> dict[str, Any]:
        self._shared.update(super().read())
        return self._shared


class PassReplay:
    """The saved pass of a loader, on its way to the saved position.

    Args:
        is_direct: Its consumer holds at most the last batch. Otherwise the whole pass is loaded
            again.
    """

    def __init__(
        self, tracker: LoaderTracker, saved: Mapping[str, Any], *, is_direct: bool
    ) -> None:
        self._tracker = tracker
        self.saved = saved
        self._num_skipped = max(0, saved["fetched"] - 1) if is_direct else 0
        self.streams = _SharedRngState(tracker.loaders.streams)
        self.batches = tracker.enter(saved, self._num_skipped, self.streams)
        self._chain = ""
        self._loaded = 0
        self._is_done = False
        self._first_batch: Any = self._load() if saved["fetched"] else None
        # A consumer may write to it.
        self.placeholder = (
            self._first_batch
            if isinstance(self._first_batch, FailedBatch)
            else copy.deepcopy(self._first_batch)
        )

    def batch(self, number: int) -> Any:
        """Return a batch that had been fetched before the snapshot."""
        if number < self._num_skipped:
            return self.placeholder
        batch = self._first_batch if number == self._num_skipped else self._load()
        if number == self.saved["fetched"] - 1:
            self.finish()
        return batch

    def finish(self) -> None:
        """Leave the generators as they were after the last fetch, because a consumer may have drawn
        from them next.
        """
        if not self._is_done:
            self._is_done, streams = True, self._tracker.loaders.streams
            self._tracker.positioner.catch_up(
                streams, self.saved["streams"] or streams.read(), self.saved["place"]
            )
        self._first_batch = self.placeholder = None

    def _load(self) -> Any:
        batch = next(self.batches, None)
        digest = batch_digest(batch)
        self._chain = text_digest(self._chain, digest)
        self._loaded += 1
        is_last = self._num_skipped + self._loaded == self.saved["fetched"]
        saved_digest = self.saved["digest"]  # an evaluation's pass and a quiet step have none
        has_chain = not self._num_skipped and self.saved["chain"]
        is_same = self._chain == self.saved["chain"] if has_chain else digest == saved_digest
        if is_last and saved_digest and not is_same:
            self._tracker.loaders.mismatch = f"{self._tracker.name} did not repeat its batches"
        return batch


class Pass:
    """Stands in for a DataLoader's iterator."""

    def __init__(self, tracker: LoaderTracker) -> None:
        self._tracker = tracker
        self._loaders = tracker.loaders
        self._fetched = 0
        self.has_ended = False
        self._replay: PassReplay | None = None
        self._placeholder: Any = _END
        self._batches: Iterator[Any] | None = None
        # During a restart, only its first fetch shows whether this is the saved pass, an earlier
        # one, or an evaluation.
        self._is_replayed = self._loaders.is_replaying
        if tracker.continues_in_next_pass:
            tracker.adopt(self)
        elif not self._is_replayed:
            self._batches = tracker.begin(self)
        elif tracker.open_pass() is None or self._loaders.active_cursors:
            tracker.adopt(self)
        self._count_fetches(0)

    def __getattr__(self, name: str) -> Any:
        batches = object.__getattribute__(self, "_batches")
        if batches is None and not name.startswith("__"):  # torch copies the loader's settings
            return getattr(self._tracker.loader, name.removeprefix("_"))
        return getattr(batches, name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """For `isinstance`."""
        has_workers = self._tracker.loader.num_workers
        return _MultiProcessingDataLoaderIter if has_workers else _SingleProcessDataLoaderIter

    @property
    def _num_yielded(self) -> int:
        """The iterator below has not counted the batches that a restart has skipped."""
        return self._fetched

    def __iter__(self) -> Pass:
        return self

    def __len__(self) -> int:
        return len(self._tracker.loader)

    @metered
    def __next__(self) -> Any:
        loaders = self._loaders
        if self._tracker.is_dropped and self._batches is not None:
            return unmetered_next(self._batches)
        was_fetching = loaders.is_fetching
        loaders.is_fetching = True
        try:
            batch = (
                self._replayed_batch() if loaders.is_replaying and loaders.active_cursors else _END
            )
            if batch is _END:
                batch = self._fetch()
        except StopIteration:
            self.has_ended = True
            raise
        finally:
            loaders.is_fetching = was_fetching
        self._fetched += 1
        self._count_fetches(1)
        return batch if loaders.active_cursors else loaded(batch)

    def become_kept_pass(self, saved: Mapping[str, Any]) -> None:
        """Become the pass that the loader had kept. The next fetch enters it."""
        self._fetched = saved["fetched"]
        self.has_ended = True  # until then, a new pass is no evaluation inside this one
        self._tracker.adopt(self)

    def resume(self, replay: PassReplay) -> None:
        """Continue as the saved pass."""
        self._replay = replay
        self._batches = replay.batches
        self._is_replayed = False
        self._tracker.adopt(self)

    def _count_fetches(self, number: int) -> None:
        for cursor in self._loaders.active_cursors:
            cursor.count_fetches(self._tracker, number)
        self._loaders.num_fetches += number
        if self._tracker.newest_pass() is self:
            self._tracker.owners = list(map(weakref.ref, self._loaders.active_cursors))

    def _fetch(self) -> Any:
        tracker = self._tracker
        if tracker.kept_pass is not None:
            self._enter_kept(tracker.kept_pass)
        if self._batches is None:  # made before the saved position, and not the saved pass
            self._batches = _plain_iter(tracker.loader)
        if self._replay is not None:
            self._replay.streams.read()
        is_tracked = tracker.newest_pass() is self and not self._is_replayed
        batch = unmetered_next(self._batches, _END)
        if batch is _END:
            tracker.length = self._fetched
            raise StopIteration
        if is_tracked:
            tracker.record(batch)
        return batch

    def _enter_kept(self, saved: Mapping[str, Any]) -> None:
        with self._tracker.positioner.entering_late(self._loaders.streams):
            replay = PassReplay(self._tracker, saved, is_direct=True)
            replay.finish()
        self.has_ended = False
        self.resume(replay)

    def _replayed_batch(self) -> Any:
        """Return the batch for a cursor that repeats its fetches, or `_END` if this fetch is a real
        one.
        """
        tracker = self._tracker
        goal = next(
            filter(None, (cursor.goal_for(tracker) for cursor in self._loaders.active_cursors)),
            None,
        )
        if goal is None:
            return _END
        if goal.saved is None:
            return self._earlier_batch(None)
        if tracker.replay is None:
            tracker.replay = PassReplay(tracker, goal.saved, is_direct=goal.is_direct)

        replay, total = tracker.replay, goal.saved["fetched"]
        if self._replay is None:
            if not self._is_saved_pass(goal.remaining, total):
                return self._earlier_batch(replay)
            self.resume(replay)
            self._fetched = total - goal.remaining
        return replay.batch(self._fetched) if self._fetched < total else _END

    def _is_saved_pass(self, remaining: int, total: int) -> bool:
        """Return True if the fetches that remain are all from the saved pass, of which `total` had
        been made.
        """
        # Fewer than all remain of an endless pass, which several epochs share.
        if not self._fetched:
            return 0 < remaining <= total
        # The script's set-up has begun this pass. An earlier pass that has run out has the same
        # numbers.
        return (
            remaining > 0
            and self._fetched + remaining == total
            and self._fetched < self._length(None)
        )

    def _earlier_batch(self, replay: PassReplay | None) -> Any:
        self._is_replayed = True
        if self._fetched >= self._length(replay):
            raise StopIteration
        if self._placeholder is _END:
            self._placeholder = None if replay is None else replay.placeholder
        if self._placeholder is None:
            self._placeholder = next(_plain_iter(self._tracker.loader))
        return self._placeholder

    def _length(self, replay: PassReplay | None) -> float:
        """A stream is taken to be as long as its last whole pass."""
        length = self._tracker.positioner.length
        if length is not None:
            return length
        return math.inf if replay is None else replay.saved["length"] or math.inf
