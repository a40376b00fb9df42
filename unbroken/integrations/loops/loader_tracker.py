"""The position of one DataLoader in its newest pass, such as 40 batches into the third epoch.

A *pass* is one `iter(loader)`, and a *fetch* takes one batch from it. The script reads the batches
through a *cursor*, which counts them. A restart *replays* the cursor: it takes 40 items again,
without the loop's body. `LoaderTracker` records and restores the position, and `PassReplay`
supplies those 40 batches. `passes` follows such a restart in detail.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple, Protocol

from unbroken.core.codec.digest import text_digest
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.data.batch_copy import copy_batch, copy_containers
from unbroken.data.batch_size import length_of, num_samples
from unbroken.data.failed import FailedBatch
from unbroken.data.framework import FrameworkLoader
from unbroken.integrations.loops.loader_methods import (
    ORIGINAL_ITERS,
    late_iter,
    plain_iter,
)
from unbroken.state.discovery.origins import library_attributes
from unbroken.state.generators import KINDS
from unbroken.state.rng import HostRngState, RngState
from unbroken.training.own_loops.batch_digest import content_digest, thinned
from unbroken.worker.attach.wrapping import process_rank

MAX_HASHED_ELEMENTS = 1 << 14
"""Of a larger tensor in a batch, only a sample is hashed, so images cost no more than tokens."""


def batch_digest(batch: Any) -> str:
    """Return the digest by which a restart compares a batch that it loads again."""
    return content_digest(thinned(batch, MAX_HASHED_ELEMENTS))


class FetchGoal(NamedTuple):
    """What a cursor's replay still has to fetch from one loader.

    Attributes:
        remaining: The number of fetches that are left.
        saved: The loader's `LoaderTracker.state` at the snapshot, or None if the loader's newest
            pass then belonged to another cursor.
        is_direct: Whether placeholders may stand in for all batches but the last. See `PassReplay`.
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


class TrackedPass(Protocol):
    """The part of `passes.Pass` that a tracker uses. That module imports this one."""

    has_ended: bool

    def become_kept_pass(self, saved: Mapping[str, Any]) -> None: ...

    def resume(self, replay: PassReplay) -> None: ...


class FetchState:
    """What this process's trackers, passes and cursors share about the fetches in progress.

    Attributes:
        streams: Reads and writes the global random generators.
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
        path_of: Returns the path of an object that is saved with the loop's variables, or None.
    """

    def __init__(self) -> None:
        self.streams: RngState = HostRngState()
        self.active_cursors: list[ReadingCursor] = []
        self.is_replaying = self.is_fetching = self.is_quiet = False
        self.is_resplit = self.may_skip = self.is_dropping = False
        self.digest = ""
        self.samples = self.num_fetches = self.step = 0
        self.mismatch: Finding | None = None
        self.path_of: Callable[[Any], str | None] = lambda _: None

    def take_step_batches(self) -> tuple[str, int]:
        """Return and reset `digest` and `samples`. Call at the end of each step."""
        taken = (self.digest, self.samples)
        self.digest, self.samples = "", 0
        return taken


class LoaderTracker:
    """Records the position of one loader in its newest pass, and restores it.

    Most loaders begin a new pass for each epoch. Some, such as YOLO's, store one endless pass in an
    attribute and serve all epochs from it. That is called a *kept pass*, and so is one that a
    library's object holds.

    Attributes:
        path: The loader's name among the set-up's objects, or "" if it was built during training.
        variable: The frame and variable that hold a loader with persistent workers, such as
            "0:val_loader", or "". It names a loader without a path. See `name_new_loaders`.
        positioner: Saves and restores the loader's order and its workers' state, and skips batches.
        fetched: The number of batches fetched in the newest pass.
        length: The number of batches in the last pass that reached its end, or 0.
        owners: The cursors that were active when the newest pass began or was last fetched from.
        replay: During a restart, the replay of the saved pass.
        settings: The loader's dataset, `collate_fn` and `worker_init_fn` when a pass began during a
            replay. `late_iter` makes that pass's real iterator from them later.
        is_as_set_up: The loader has not been read since the run was opened. A restart's set-up
            brings it to the same position.
        is_dropped: Tracking has been given up, and this loader's passes act as plain iterators.
        spans_steps: One pass has been read in several steps, so training depends on its position.
    """

    def __init__(
        self, loaders: FetchState, loader: Any, new_pass: Callable[[LoaderTracker], TrackedPass]
    ) -> None:
        self.loaders = loaders
        self._new_pass = new_pass
        self.loader = loader
        self.path = self.variable = ""
        self.positioner = FrameworkLoader(loader, process_rank(), digest_of=batch_digest)
        self.positioner.show_sampler_state()
        self.is_as_set_up = self.is_dropped = self.spans_steps = False
        self._step_of_fetch = 0
        self.settings: dict[str, Any] = {}
        self.fetched = self.length = self._num_passes = 0
        self.owners: list[weakref.ref[Any]] = []
        self._pass: weakref.ref[TrackedPass] | None = None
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
            # Once a pass has begun, `state` saves the samplers instead.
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

    def open_pass(self) -> TrackedPass | None:
        """Return the newest pass if it is still being read, or else None.

        A pass whose loop was left by `break` is not open, even if a variable still refers to it.
        """
        newest, owners = self.newest_pass(), [owner() for owner in self.owners]
        is_abandoned = bool(owners) and all(owner is None or owner.is_abandoned for owner in owners)
        return None if newest is None or newest.has_ended or is_abandoned else newest

    def newest_pass(self) -> TrackedPass | None:
        """Return the newest pass, or None if there is none or it has been garbage-collected."""
        return self._pass() if self._pass else None

    def begin(self, new: TrackedPass) -> Iterator[Any]:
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

    def adopt(self, newest: TrackedPass) -> None:
        """Make this the newest pass, without keeping it alive longer than the script does."""
        self._pass = weakref.ref(newest)
        self.is_as_set_up = False

    def record(self, batch: Any) -> None:
        """Count a fetch of the newest pass. A cursor's fetch also enters the step's digest."""
        loaders = self.loaders
        self.spans_steps |= self.fetched > 0 and self._step_of_fetch not in (0, loaders.step)
        self._step_of_fetch = loaders.step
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
        if self.kept_pass is not None:
            # The loader's own code decides whether it continues this pass or begins another.
            newest = self.newest_pass()  # its truth would need `len`, which a loader may lack
            kept = self._new_pass(self) if newest is None else newest
            kept.become_kept_pass(saved)
            vars(self.loader).update(dict.fromkeys(saved.get("kept_in", ()), kept))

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
            # If the loader can skip batches, its sampler's order is compared separately. So the
            # samples are the same here, and only their augmentation has differed. But a dataset
            # that the loop has built may hold other samples, such as labels from the model.
            tracker = self._tracker
            is_of_set_up = tracker.path or tracker.loaders.path_of(tracker.loader.dataset)
            self._tracker.loaders.mismatch = (
                Finding.changed(reason)
                if tracker.positioner.can_skip and is_of_set_up
                else Finding.differed(reason, needs=Permission.DATA)
            )
        return batch
