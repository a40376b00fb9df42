"""Track how far each DataLoader has been read, so that a restart can skip the same batches.

A *pass* is one `iter(loader)`, usually one epoch. While a run is open, `DataLoader.__iter__` is
patched to return a `Pass`, which counts its *fetches*: the batches taken from it. This works
through any wrapper, such as `enumerate`, a generator or a prefetcher.

The script reads the outermost wrapper through a `Cursor`, which counts its items. A restart cannot
set a wrapper's position, so it *replays* the cursor: it takes the same number of items again,
without the loop's body. For `enumerate(loader)` that was saved after 40 batches:

1. The cursor takes 40 items from the new `enumerate`, whose counter thus reaches 40.
2. The loader does not load 40 batches for that. It skips to the 40th, loads it, and checks its
digest. For the 39 earlier fetches it returns a copy of that batch as a *placeholder*.
3. The next fetch is a real one, and returns the 41st batch.

The classes:

    LoaderRegistry   the process's trackers, and the patch; `LOADERS` is its only instance
    LoaderTracker    one loader, and the saved state of its newest pass
    Pass             the iterator that the script gets
    PassReplay       supplies the batches of the saved pass during a replay

A snapshot may name the class `Pass` with its module, so neither can be renamed.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol

from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter.meter import metered, unmetered_next
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.data.batch_copy import copy_batch, copy_containers
from unbroken.data.batch_size import num_samples
from unbroken.data.failed import FailedBatch, loaded
from unbroken.data.framework import FrameworkLoader
from unbroken.integrations.hooks import length_of
from unbroken.integrations.loops.frames import is_under_construction
from unbroken.integrations.loops.loader_methods import (
    ORIGINAL_ITERS,
    TrackedGetIterator,
    iterator_settings,
    late_iter,
    plain_iter,
)
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.discovery.origins import library_attributes
from unbroken.state.generators import KINDS
from unbroken.state.rng import HostRngState, RngState
from unbroken.training.own_loops.batch_digest import content_digest, thinned
from unbroken.worker.attach.wrapping import process_rank

POSITION_VERSION = 2
"""The version of the positions that new runs store. See `position.Position.version`."""

MAX_HASHED_ELEMENTS = 1 << 14
"""Of a larger tensor in a batch, only a sample is hashed, so images cost no more than tokens."""

MAX_LOADERS_PER_VARIABLE = 64

_END = object()


def batch_digest(batch: Any) -> str:
    """Return the digest by which a restart compares a batch that it loads again."""
    return content_digest(thinned(batch, MAX_HASHED_ELEMENTS))


def _with_members(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a value, and the items of a short list, tuple or dict, each with its subscript."""
    yield "", value
    if type(value) in (list, tuple, dict) and len(value) <= MAX_LOADERS_PER_VARIABLE:
        members = value.values() if type(value) is dict else value
        yield from ((f"[{number}]", member) for number, member in enumerate(members))


class FetchGoal(NamedTuple):
    """What a cursor's replay still has to fetch from one loader.

    Attributes:
        remaining: The number of fetches that are left.
        saved: The loader's `LoaderTracker.state` at the snapshot, or None if the loader's newest
            pass then belonged to another cursor.
        is_direct: Whether placeholders may be used. See `PassReplay`.
    """

    remaining: int
    saved: Mapping[str, Any] | None
    is_direct: bool


class ReadingCursor(Protocol):
    """The part of `cursors.Cursor` that this module uses. That module imports this one."""

    is_abandoned: bool
    goal: Mapping[str, Any] | None

    def count_fetches(self, tracker: LoaderTracker, number: int) -> None: ...

    def goal_for(self, tracker: LoaderTracker) -> FetchGoal | None: ...


class LoaderRegistry:
    """The trackers of this process's DataLoaders, and the state that they share with the cursors.

    From `install` until `remove`, it patches `__iter__` of torch's and torchdata's loaders.

    Attributes:
        streams: Reads and writes the global random generators.
        trackers: The tracker of each loader, by the loader's id.
        active_cursors: The cursors that are creating their iterator or taking an item right now,
            from the outermost. A fetch counts for all of them. A fetch while there is none, as in
            an evaluation, is not training data.
        is_replaying: A restart has not reached its saved position yet.
        is_fetching: A `Pass` is fetching a batch. Iterators inside the dataset are not tracked.
        is_resplit: The saved position is from another number of ranks or batch size.
        digest, samples: The combined digest and the number of samples of the batches that cursors
            have fetched since `take_step_batches`.
        num_fetches: The number of fetches from all tracked loaders.
        mismatch: How a replay has differed from the first attempt, or None.
        may_skip: The run may skip bad steps. A batch that cannot be loaded then becomes a
            `FailedBatch`, and the outermost cursor raises its error.
        is_dropping: A skipped step's batches are being dropped, so that error is not raised.
        step: The number of the step in progress.
        is_quiet: That step is one of the short steps that are not journalled singly, so its batches
            get no digest.
        version: The version of this run's stored positions.
        path_of: Returns the path of an object that is saved with the loop's variables, or None.
    """

    def __init__(self) -> None:
        self.streams: RngState = HostRngState()
        self.is_quiet = False
        self.active_cursors: list[ReadingCursor] = []
        self.trackers: dict[int, LoaderTracker] = {}
        self.is_replaying = self.is_fetching = False
        self.digest = ""
        self.samples = 0
        self.mismatch: Finding | None = None
        self.num_fetches = 0
        self.is_resplit = self.may_skip = self.is_dropping = False
        self.step = 0
        self.version = POSITION_VERSION
        self.path_of: Callable[[Any], str | None] = lambda _: None
        self._patches: dict[Any, Patch] = {}
        self._owner_pid = 0

    def install(self) -> None:
        """Patch the loader classes. Calling it again adds torchdata's, if imported since."""

        def tracked_iter(loader: Any) -> Any:
            return self.iterate(loader)

        def begin_pass(loader: Any) -> Any:
            return None if self.version == 1 or loader.persistent_workers else self.iterate(loader)

        torchdata = sys.modules.get("torchdata.stateful_dataloader")
        kinds: set[Any] = {DataLoader, getattr(torchdata, "StatefulDataLoader", DataLoader)}
        for kind in kinds - self._patches.keys():
            ORIGINAL_ITERS[kind] = kind.__iter__
            self._patches[kind] = Patch(
                declared.LOADER_POSITIONS,
                kind,
                __iter__=tracked_iter,
                _get_iterator=TrackedGetIterator(kind._get_iterator, begin_pass),
            )
        self._owner_pid = os.getpid()

    def remove(self) -> None:
        """Undo the patches, and forget all trackers. Passes that are under way keep working."""
        while self._patches:
            self._patches.popitem()[1].undo()
        for tracker in self.trackers.values():
            tracker.positioner.remove()
            # The next training may go on with a cursor's pass, whose position it cannot save.
            tracker.is_dropped = not tracker.keeps_pass
        self.trackers = {}
        self.path_of = lambda _: None
        self.active_cursors = []
        self.is_replaying = self.is_resplit = self.may_skip = self.is_quiet = False
        self.step = 0
        self.mismatch = None
        self.version = POSITION_VERSION

    def end_setup(self, path_of: Callable[[Any], str | None]) -> None:
        """Call when the run is opened."""
        self.path_of = path_of
        for tracker in self.trackers.values():
            tracker.is_as_set_up = True

    def use_version(self, version: int) -> None:
        """Continue a run whose positions have this version.

        Version 1 has no position for a loader with `state_dict`, or for a pass that a loader's
        constructor has begun. Such loaders are no longer tracked then.
        """
        self.version = version
        if version > 1:
            return
        for key, tracker in list(self.trackers.items()):
            if hasattr(tracker.loader, "state_dict") or tracker.keeps_pass:
                tracker.is_dropped = True
                self.trackers.pop(key).positioner.remove()

    def track(self, loader: Any, path: str = "") -> LoaderTracker | None:
        """Return the loader's tracker, which is created if needed, or None if it cannot have one.

        `path` is the loader's name among the set-up's objects. A loader that was built during
        training has none.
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

    def name_new_loaders(self, variables: Sequence[Mapping[str, Any]]) -> None:
        """Track the loaders with persistent workers that the loop has built, by their variables.

        Such a loader draws its workers' seed only in its first pass. If each epoch builds one for
        several evaluations, a restart builds it too, and must learn that the workers were running.

        Args:
            variables: Those of each frame of the running loops.
        """
        found = {
            f"{depth}:{name}{place}": member
            for depth, of_frame in enumerate(variables)
            for name, value in of_frame.items()
            for place, member in _with_members(value)
            if issubclass(type(member), DataLoader) and member.persistent_workers
        }
        for tracker in self.trackers.values():
            tracker.variable = ""
        for name, loader in sorted(found.items()):
            if tracked := self.track(loader):
                tracked.variable = tracked.variable or name

    def take_step_batches(self) -> tuple[str, int]:
        """Return and reset `digest` and `samples`. Call at the end of each step."""
        taken = (self.digest, self.samples)
        self.digest = ""
        self.samples = 0
        return taken

    def _forget_unused(self) -> None:
        """Drop the trackers of loaders that were built during training and are no longer read."""
        for key, tracker in list(self.trackers.items()):
            if not tracker.key and tracker.open_pass() is None and not self.is_replaying:
                self.trackers.pop(key).positioner.remove()

    def iterate(self, loader: Any) -> Any:
        """Return `iter(loader)`: a `Pass` if the training may read it, or else the plain one."""
        may_track = (
            os.getpid() == self._owner_pid
            and threading.current_thread() is threading.main_thread()
            and not self.is_fetching
        )
        if not may_track:
            return plain_iter(loader)
        may_train = self.active_cursors or (self.version > 1 and is_under_construction(loader))
        tracker = self.track(loader) if may_train else self.trackers.get(id(loader))
        if tracker is None or self._is_prepared(loader):
            return plain_iter(loader)
        # An evaluation may iterate over the training loader in the middle of an epoch. That pass
        # must not replace the one whose position is saved.
        is_in_use = tracker.open_pass() is not None and (tracker.owners or not tracker.keeps_pass)
        if not self.active_cursors and not self.is_replaying and is_in_use:
            return plain_iter(loader)
        is_late = self.is_replaying and tracker.has_own_iter
        tracker.settings = iterator_settings(loader) if is_late else {}
        return Pass(tracker)

    def _is_prepared(self, loader: Any) -> bool:
        """Return True if the script has fixed the coming pass itself, so that it is left alone.

        A script does that by calling `state_dict` or `load_state_dict` of torchdata's loader. A
        restart repeats the call, and then reads that pass like any other iterator. If the snapshot
        is from a later pass, the call's effect is undone here, and the result is False.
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


class LoaderTracker:
    """Records the position of one loader in its newest pass, and restores it.

    Most loaders begin a new pass for each epoch. Some, such as YOLO's, store one endless pass in an
    attribute and serve all epochs from it. That is called a *kept pass*.

    Attributes:
        path: The loader's name among the set-up's objects, or "" if it was built during training.
        variable: See `LoaderRegistry.name_new_loaders`, or "".
        positioner: Saves and restores the loader's order and its workers' state, and skips batches.
        fetched: The number of batches fetched in the newest pass.
        length: The number of batches in the last pass that reached its end, or 0.
        owners: The cursors that were active when the newest pass began or was last fetched from.
        replay: During a restart, the replay of the saved pass.
        settings: What `late_iter` needs for a pass that has begun during a replay.
        is_as_set_up: The loader has not been read since the run was opened. A restart's set-up
            brings it to the same position.
        is_dropped: Tracking has been given up, and this loader's passes act as plain iterators.
    """

    def __init__(self, loaders: LoaderRegistry, loader: Any) -> None:
        self.loaders = loaders
        self.loader = loader
        self.path = self.variable = ""
        self.positioner = FrameworkLoader(loader, 0, process_rank(), digest_of=batch_digest)
        self.positioner.show_sampler_state()
        self.is_as_set_up = self.is_dropped = False
        self.settings: dict[str, Any] = {}
        self.fetched = self.length = self._num_passes = 0
        self.owners: list[weakref.ref[Any]] = []
        self._pass: weakref.ref[Pass] | None = None
        self._last_fetch: dict[str, Any] = {"digest": "", "chain": "", "streams": {}}
        """The last batch's "digest", the "chain" digest of all batches of the pass, and the
        "streams" (the global random generators) after that fetch.
        """
        self._has_gap = False
        """Whether a batch of the newest pass had no digest. The pass then has no chain digest."""
        self._restored: Mapping[str, Any] | None = None
        """The state given to `restore`, until a pass begins or is entered."""
        self.replay: PassReplay | None = None

    @property
    def key(self) -> str:
        """The name under which the loader is saved between its passes, or "" if it is not."""
        return self.path or self.variable

    @property
    def name(self) -> str:
        """The loader's name for messages."""
        return self.path or f"a loader of {type(self.loader.dataset).__name__}"

    @property
    def settings_of_split(self) -> list[Any]:
        """The number of samples, and a fingerprint of the samplers from before their first pass."""
        return [length_of(self.loader.dataset), self.positioner.sampler_fingerprint]

    @property
    def kept_in(self) -> list[str]:
        """The names of the loader's attributes that hold its newest pass."""
        newest = self.newest_pass()
        attributes = vars(self.loader) if newest is not None else {}
        return [name for name, value in attributes.items() if value is newest]

    @property
    def keeps_pass(self) -> bool:
        """Whether the loader holds its newest pass in an attribute."""
        return bool(self.kept_in)

    @property
    def kept_pass(self) -> Mapping[str, Any] | None:
        """The saved state of a kept pass, from the restore until the first fetch, or None."""
        if self._restored is None or not self._restored.get("is_kept"):
            return None
        return self._restored

    @property
    def continues_in_next_pass(self) -> bool:
        """Whether the next `Pass` is to continue the saved kept pass, which was unfinished.

        This is for snapshots of older releases, which do not say which attribute held the pass.
        """
        saved = self.kept_pass
        return saved is not None and "kept_in" not in saved and saved["fetched"] != saved["length"]

    @property
    def has_own_iter(self) -> bool:
        """Whether the loader is of a subclass that overrides `__iter__`."""
        return (
            next(base for base in type(self.loader).__mro__ if "__iter__" in vars(base))
            not in ORIGINAL_ITERS
        )

    def own_state(self) -> dict[str, Any]:
        """Return the state from which a subclass's own `__iter__` may derive its order.

        That is the subclass's numbers and random generators, such as a count of epochs, and the
        samplers. It is recorded at the start of each epoch.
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
        """Restore what `own_state` returned."""
        attributes = vars(self.loader)
        attributes.update(saved["numbers"])
        for name, state in saved["generators"].items():
            if kind := KINDS.get(type(attributes.get(name))):
                kind.put(attributes[name], state)
        if saved["place"] is not None:
            self.positioner.restore(saved["place"], is_resplit=self.loaders.is_resplit)

    def open_pass(self) -> Pass | None:
        """Return the newest pass if it is still being read, or else None.

        A pass whose loop was left by `break` is not open, even if a variable still refers to it.
        """
        newest, owners = self.newest_pass(), [owner() for owner in self.owners]
        is_abandoned = bool(owners) and all(owner is None or owner.is_abandoned for owner in owners)
        return None if newest is None or newest.has_ended or is_abandoned else newest

    def newest_pass(self) -> Pass | None:
        """Return the newest pass, or None if there is none or it has been garbage-collected."""
        return self._pass() if self._pass else None

    def begin(self, new: Pass) -> Iterator[Any]:
        """Start the loader's next pass from its first batch, and return the underlying iterator."""
        if self.loaders.may_skip:
            self.positioner.tolerate_errors()
        self.positioner.begin(self._num_passes, self.loaders.streams)
        self._num_passes = self._num_passes + 1
        self.fetched = 0
        self._restored = None
        self._last_fetch = {"digest": "", "chain": "", "streams": {}}
        self._has_gap = False
        self.adopt(new)
        batches: Iterator[Any] = plain_iter(self.loader)
        return batches

    def adopt(self, newest: Pass) -> None:
        """Make this the newest pass, without keeping it alive longer than the script does."""
        self._pass = weakref.ref(newest)
        self.is_as_set_up = False

    def record(self, batch: Any) -> None:
        """Count a fetch of the newest pass. A cursor's fetch also enters the step's digest."""
        loaders = self.loaders
        self.fetched += 1
        self.is_as_set_up = False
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
        """Return the loader's position for a snapshot.

        The keys are stored. "number" counts the passes that have begun, "batches" is `len(loader)`
        or None, and "place" is the state of `positioner`. The others are named after attributes.
        """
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
            **({} if self.path else {"settings_of_split": self.settings_of_split}),
            **counts,
            **self._last_fetch,
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore a loader that no cursor was reading at the snapshot, such as an evaluation's."""
        self.positioner.restore(saved["place"], is_resplit=self.loaders.is_resplit)
        self._num_passes = saved["number"]
        self.length = saved["length"]
        # A subclass that iterates by itself moves on without beginning a pass. Its restored state
        # would then be saved again for ever, so it is not kept.
        self._restored = saved if self._num_passes else None
        if self.kept_pass is not None and "kept_in" in saved:
            # The loader's own code decides whether it continues this pass or begins another.
            kept = self.newest_pass() or Pass(self)
            kept.become_kept_pass(saved)
            vars(self.loader).update(dict.fromkeys(saved["kept_in"], kept))

    def enter(self, saved: Mapping[str, Any], skip: int, streams: RngState) -> Iterator[Any]:
        """Reopen the saved pass, and return an iterator without its first `skip` batches."""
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
        return _RemainingBatches(late_iter(self.loader, self.settings), self.positioner.unskipped)


class _RemainingBatches:
    """An iterator without its first `skip` items. Unlike `islice`, it forwards attribute access."""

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
    """An `RngState` whose `read` always returns the same dict, updated in place.

    A positioner reads the global random generators when its pass is entered, and writes that state
    back at its first new fetch. The script may make that fetch much later, and draw numbers in
    between. So `Pass` refreshes the dict before each fetch, and the write-back loses no draw.
    """

    def __init__(self, streams: RngState) -> None:
        super().__init__(streams.seed, streams.device)
        self._shared = super().read()

    def read(self) -> dict[str, Any]:
        self._shared.update(super().read())
        return self._shared


class PassReplay:
    """Supplies the batches that the saved pass had already delivered before the snapshot.

    Args:
        tracker: The loader's tracker.
        saved: The tracker's state at the snapshot.
        is_direct: True if the wrappers around the loader hold at most the last batch. Only that
            batch is then loaded, and placeholders stand in for the earlier ones. Otherwise, as
            below a shuffle buffer, all batches of the pass are loaded again.

    Attributes:
        batches: The loader's iterator, which training goes on to use after the replay.
        placeholder: A copy of the first batch that was loaded.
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
        # A copy, because a wrapper may modify the batches that it is given.
        self.placeholder = (
            self._first_batch
            if isinstance(self._first_batch, FailedBatch)
            else copy_batch(self._first_batch)
        )

    def batch(self, number: int) -> Any:
        """Return the batch with this index in the pass, or a placeholder. Call it in order."""
        if number < self._num_skipped:
            return copy_containers(self.placeholder)
        batch = self._first_batch if number == self._num_skipped else self._load()
        if number == self.saved["fetched"] - 1:
            self.finish()
        return batch

    def finish(self) -> None:
        """End the replay, and set the random generators to their state after the last saved fetch.

        A wrapper may have drawn from them right after that fetch, and must draw the same numbers
        again. Further calls do nothing.
        """
        if not self._is_done:
            self._is_done, streams = True, self._tracker.loaders.streams
            self._tracker.positioner.catch_up(
                streams, self.saved["streams"] or streams.read(), self.saved["place"]
            )
        self._first_batch = self.placeholder = None

    def _load(self) -> Any:
        """Load the next batch. At the last saved one, record any difference from the snapshot."""
        batch = next(self.batches, None)
        digest = batch_digest(batch)
        self._chain = text_digest(self._chain, digest)
        self._loaded += 1
        is_last = self._num_skipped + self._loaded == self.saved["fetched"]
        saved_digest = self.saved["digest"]  # an evaluation's pass and a quiet step have none
        has_chain = not self._num_skipped and self.saved["chain"]
        is_same = self._chain == self.saved["chain"] if has_chain else digest == saved_digest
        if is_last and saved_digest and not is_same:
            reason = f"{self._tracker.name} did not repeat its batches"
            # A sampler's order is compared by itself, so only the augmentation has differed.
            self._tracker.loaders.mismatch = (
                Finding.changed(reason)
                if self._tracker.positioner.can_skip
                else Finding.differed(reason, needs=Permission.DATA)
            )
        return batch


class Pass:
    """The iterator that a tracked DataLoader returns. It counts fetches, and takes part in replays.

    To the script it looks like torch's iterator, with the same attributes and `isinstance` results.

    Attributes:
        has_ended: Whether it has raised `StopIteration`.
    """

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
        # During a replay there is no real iterator yet. Torch's copies the loader's settings, as in
        # `_num_workers`, so the loader can answer.
        if batches is None and not name.startswith("__"):
            return getattr(self._tracker.loader, name.removeprefix("_"))
        return getattr(batches, name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The class of torch's iterator, so that the script's `isinstance` checks still hold."""
        has_workers = self._tracker.loader.num_workers
        return _MultiProcessingDataLoaderIter if has_workers else _SingleProcessDataLoaderIter

    @property
    def _num_yielded(self) -> int:
        """Torch's count of batches, including the batches that a restart has skipped."""
        return self._fetched

    def __iter__(self) -> Pass:
        return self

    def __len__(self) -> int:
        return len(self._tracker.loader)

    @metered
    def __next__(self) -> Any:
        loaders = self._loaders
        if self._tracker.is_dropped and self._batches is not None:
            if self._replay is not None:
                self._replay.streams.read()  # see `_SharedRngState`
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
        # Without a cursor to do it later, raise the error of a batch that could not be loaded.
        return batch if loaders.active_cursors else loaded(batch)

    def become_kept_pass(self, saved: Mapping[str, Any]) -> None:
        """Stand in for the loader's kept pass of the snapshot. The next fetch reopens it."""
        self._fetched = saved["fetched"]
        # Until then it does not count as open, or a new pass would be taken for an evaluation in
        # the middle of this one.
        self.has_ended = True
        self._tracker.adopt(self)

    def resume(self, replay: PassReplay) -> None:
        """Make this the saved pass, which continues with the replay's iterator."""
        self._replay = replay
        self._batches = replay.batches
        self._is_replayed = False
        self._tracker.adopt(self)

    def _count_fetches(self, number: int) -> None:
        """Add fetches to each active cursor's count. With 0, only link them to this pass."""
        for cursor in self._loaders.active_cursors:
            cursor.count_fetches(self._tracker, number)
        self._loaders.num_fetches += number
        if self._tracker.newest_pass() is self:
            self._tracker.owners = list(map(weakref.ref, self._loaders.active_cursors))

    def _fetch(self) -> Any:
        """Load the next batch for real."""
        tracker = self._tracker
        if tracker.kept_pass is not None:
            self._enter_kept(tracker.kept_pass)
        # This pass was created during the replay, but has turned out not to be the saved one.
        if self._batches is None:
            self._batches = late_iter(tracker.loader, tracker.settings)
        if self._replay is not None:
            # Refresh the shared state. See `_SharedRngState`.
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
        """Move a kept pass to its saved position, at its first fetch after a restart."""
        with self._tracker.positioner.entering_late(self._loaders.streams):
            replay = PassReplay(self._tracker, saved, is_direct=True)
            replay.finish()
        self.has_ended = False
        self.resume(replay)

    def _replayed_batch(self) -> Any:
        """Return the batch for a fetch that a cursor replays, or `_END` for a real fetch."""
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
        """Return True if this is the pass that was open at the snapshot, and not an earlier one.

        One cursor may read several passes, as in `while True: yield from loader`. `remaining` is
        the number of fetches that the cursor has yet to replay, and `total` is the number that the
        saved pass had delivered.
        """
        # `remaining` is below `total` if several epochs, each with its own cursor, share one
        # endless pass.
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
        """Return a placeholder for a fetch from a pass that came before the saved one.

        Raises `StopIteration` at the loader's length, as that pass did.
        """
        self._is_replayed = True
        if self._fetched >= self._length(replay):
            raise StopIteration
        if self._placeholder is _END:
            self._placeholder = None if replay is None else replay.placeholder
        if self._placeholder is None:
            self._placeholder = next(late_iter(self._tracker.loader, self._tracker.settings))
        return copy_containers(self._placeholder)

    def _length(self, replay: PassReplay | None) -> float:
        """Return the number of batches in a pass.

        For a loader without `len`, that is the length of its last complete pass, or else infinity.
        """
        length = self._tracker.positioner.length
        if length is not None:
            return length
        return math.inf if replay is None else replay.saved["length"] or math.inf
