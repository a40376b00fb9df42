"""`Cursor`: counts the items that a script takes from an iterator, so that a restart can skip them.

A generator or an `enumerate` cannot be saved. But the restarted script creates an equal one, and
taking the same number of items from it leads to the same position. That is called a *replay*:

    first start    start(iterable), then next() 40 times; state() is saved, with "count": 40
    restart        set_goal(saved state), start(iterable), advance(40), finish_replay()

A DataLoader below the iterator does not load the replayed batches (see `passes`). Any other
iterator computes its items again. Two cases need more than counting:

- The iterator draws from the global random generators. Their states are saved for its first item
  and its latest ones, and are put back during the replay. A shuffle buffer also needs all those in
  between: see `data.draw_log`.
- A generator fails because the loop's body does not run between its items. See `BodyStandIn`.

A snapshot may name the class `Cursor` with its module, so neither can be renamed.
"""

from __future__ import annotations

import io
import itertools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from inspect import isgeneratorfunction
from types import GeneratorType
from typing import Any, NamedTuple, SupportsIndex

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from unbroken.core.interpreter.meter import metered, unmetered_next
from unbroken.core.ports import COST_CLOCK
from unbroken.data.draw_log import DrawLog
from unbroken.data.failed import loaded
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.integrations.loops import frames
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.loader_tracker import (
    FetchGoal,
    LoaderTracker,
    PassReplay,
    batch_digest,
)
from unbroken.integrations.loops.passes import Pass
from unbroken.state.discovery.iterators import inner_iterators
from unbroken.state.packing import fingerprint_of

MAX_DRAWS = 8
"""For how many of an iterator's latest items the global random generators are saved (10 KB each).

They are also saved for the first item. Items that draw no random numbers do not count.
"""

MAX_COUNTER = 10**9
"""A generator's larger integers are not compared after a replay, because they may be timestamps."""

_END = object()


class BodyStandIn(NamedTuple):
    """Lets a restart replay a generator that relies on the loop's body running between its items.

    For example, the generator may assert that the body has advanced a counter. If the plain replay
    raises an error, it starts over, and restores the snapshot's variables before each item.

    Attributes:
        make: Returns a new iterator. A generator that has raised an error cannot continue.
        restore: Gives the script's variables and objects their saved values.
    """

    make: Callable[[], Iterator[Any]]
    restore: Callable[[], None]


class _NoSuchMethod(AttributeError, TypeError):
    """`hasattr(iterator, "__len__")` expects the first error, and `len(iterator)` the second."""


def _forwarded(name: str) -> property:
    """Return a special method that a cursor has only if its iterator does."""

    def method_of(cursor: Cursor) -> Any:
        if not hasattr(cursor._iterator, name):
            raise _NoSuchMethod(f"{type(cursor._iterator).__name__!r} object has no {name}")
        return getattr(cursor._iterator, name)

    return property(method_of)


class Cursor:
    """Wraps an iterator of the script, counts its items, and can replay them after a restart.

    Create the cursor before the iterator, because it records the random generators from which the
    iterator is made. Then call `start`. Unknown attributes are forwarded to the iterator.

    Attributes:
        origin: The object that `iter()` was called on, if a restart may call it again.
        count: The number of items taken so far.
        goal: During a restart, the saved `state` that the replay has to reach. Otherwise None.
        is_abandoned: The loop that was reading this cursor has ended.
        reading_s: The time spent on the items. The first item is left out, because it may start
            workers or fill a buffer. So is the first item of a replay, which may reopen a loader
            that the script's set-up has begun to read. So are step numbers, which are no data, as
            from a progress logger around a `range`.
        num_timed: The number of items that `reading_s` covers.
        body_stand_in: During a replay, what to do if the iterator raises an error.
        sequence: The list or tuple that the start of an epoch has made for its batch loop, or else
            empty. A restart makes it again with later weights, so its next item is compared.
        was_sent: The script has sent a value into the generator, so no replay leads to its state.
    """

    def __init__(self, origin: Any = None) -> None:
        self.origin = origin
        self.count = 0
        self.goal: Mapping[str, Any] | None = None
        self.sequence: Sequence[Any] = ()
        self.is_abandoned = False
        self.reading_s = 0.0
        self.num_timed = 0
        self._count_at_replay = 0
        self.body_stand_in: BodyStandIn | None = None
        self._uses_stand_in = self.was_sent = False
        self._taken_in_step = (0, 0)
        """The last step in which the script took items, and how many. Snapshots store this pair."""
        self._iterator: Any = None
        self._replaced_iterators: list[Any] = []
        """Earlier iterators. If freed, a generator may close a file that the new one uses."""
        self._streams_at_start = LOADERS.streams.read()
        self._is_builtin_sequence = False
        self._streams_before_item: dict[int, dict[str, Any]] = {}
        """The global random generators before the items that drew from them, by item number."""
        self._draws = DrawLog()
        self._last_digest = ""
        self._fetches: dict[LoaderTracker, int] = {}
        """How many batches this cursor has fetched from each loader, in the order of first use."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(object.__getattribute__(self, "_iterator"), name)
        return self._send if name == "send" and type(self._iterator) is GeneratorType else found

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The class of the wrapped iterator, so that the script's `isinstance` checks hold."""
        iterator = vars(self).get("_iterator")
        return Cursor if iterator is None else iterator.__class__

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """A copy must not advance this iterator."""
        return self._iterator.__reduce_ex__(protocol)

    def __repr__(self) -> str:
        return repr(self._iterator)

    def __length_hint__(self) -> int:
        return operator.length_hint(self._iterator)

    def __iter__(self) -> Cursor:
        return self

    __len__ = _forwarded("__len__")
    __getitem__ = _forwarded("__getitem__")  # as of `array.flat`
    __enter__ = _forwarded("__enter__")  # as of `os.scandir`
    __exit__ = _forwarded("__exit__")

    def __bool__(self) -> bool:
        """True, as for any iterator. Without this method, Python would call `__len__`."""
        return True

    @metered
    def __next__(self) -> Any:
        if self._is_builtin_sequence:
            item = next(self._iterator)
        elif LOADERS.is_fetching:  # this iterator is inside a loader's dataset
            item = unmetered_next(self._iterator)
        else:
            active_cursors = LOADERS.active_cursors  # the run may end inside an engine's generator
            active_cursors.append(self)
            self.is_abandoned = False
            try:
                item = (
                    self._next_during_replay(self.body_stand_in)
                    if self.body_stand_in
                    else self._next_recorded()
                )
            finally:
                active_cursors.pop()
        self.count += 1
        # The rest is only for items that go to the script itself, and not to an outer cursor.
        if LOADERS.active_cursors or LOADERS.is_replaying:
            return item
        self._taken_in_step = LOADERS.step, self.taken_in(LOADERS.step) + 1
        if LOADERS.may_skip and not LOADERS.is_dropping:
            _raise_if_failed(item)
        return item

    def _send(self, value: Any) -> Any:
        if value is None:
            return next(self)
        self.was_sent = True
        return self._iterator.send(value)

    def release_generator(self) -> None:
        """Let go of a generator, as a `for` statement does at its end. Its `finally` runs then."""
        if type(self._iterator) is GeneratorType:
            self._iterator = iter(())

    def taken_in(self, step: int) -> int:
        """Return how many items the script took in this step, or 0 if it has taken more since."""
        return self._taken_in_step[1] if self._taken_in_step[0] == step else 0

    def start(self, iterable: Any) -> Cursor:
        """Create the wrapped iterator with `iter(iterable)`, and return this cursor."""
        self._is_builtin_sequence = type(iterable) in (range, list, tuple, itertools.count)
        active_cursors = LOADERS.active_cursors
        active_cursors.append(self)  # a pass that begins here is this cursor's
        try:
            self._iterator = iter(iterable)
        finally:
            active_cursors.pop()
        return self

    def _next_during_replay(self, stand_in: BodyStandIn) -> Any:
        """Return the next item of a replay. If the iterator fails, start over with `stand_in`."""
        if self._uses_stand_in:
            stand_in.restore()
            return self._next_recorded()
        try:
            return self._next_recorded()
        except StopIteration:
            raise
        except Exception as error:
            # The missing body explains neither an error at the first item, nor one of the storage,
            # which may pass by itself.
            if not self.count or kind_of_exception(error) != "script":
                raise
        self._uses_stand_in, count = True, self.count
        stand_in.restore()
        self._start_again(stand_in.make)
        for self.count in range(count):
            self._next_during_replay(stand_in)
        self.count = count
        return self._next_during_replay(stand_in)

    def _start_again(self, make: Callable[[], Iterator[Any]]) -> None:
        """Replace the iterator with a new one from `make`, and forget the fetches so far."""
        for tracker, number in list(self._fetches.items()):
            tracker.replay = None
            for cursor in LOADERS.active_cursors:
                cursor.count_fetches(tracker, -number)
        self._replaced_iterators.append(self._iterator)
        LOADERS.streams.write(self._streams_at_start)
        self._draws = DrawLog(self.goal and self.goal.get("draw_log"))
        self._iterator = make()

    def _next_recorded(self) -> Any:
        """Return the next item, and record what a replay needs to reproduce and to verify it."""
        # A loader's tracker records the random numbers that the loader draws. Those of a wrapper
        # around it need `DrawLog` only if it holds several batches, as a shuffle buffer does.
        if self._fetches and max(self._fetches.values()) - self.count <= 1:
            return self._next_with_latest_draws()
        self._draws.begin(self.count)
        try:
            return self._next_with_latest_draws()
        finally:
            self._draws.end()

    def _next_with_latest_draws(self) -> Any:
        """Take the next item, and record its time, its digest and the random state before it."""
        streams, fetches = LOADERS.streams, LOADERS.num_fetches
        if self.goal is not None and self.count in self.goal["draws"]:
            streams.write(self.goal["draws"][self.count])
        before = {} if self._fetches else streams.read()
        began_s = COST_CLOCK.monotonic()
        # The script's own time must not count as unbroken's overhead. A `Pass` excludes it itself.
        item = (next if type(self._iterator) is Pass else unmetered_next)(self._iterator)
        if self.count not in (0, self._count_at_replay) and type(item) is not int:
            self.reading_s += COST_CLOCK.monotonic() - began_s
            self.num_timed += 1
        # If a DataLoader is below this cursor, its tracker records digests and generators instead.
        if LOADERS.num_fetches == fetches and not self._fetches:
            self._last_digest = batch_digest(item)
            if fingerprint_of(before) != fingerprint_of(streams.read()):
                first, *others = [*self._streams_before_item.items(), (self.count, before)]
                self._streams_before_item = dict([first, *others[-MAX_DRAWS:]])
        return item

    # -- saving ------------------------------------------------------------------------------------

    def count_fetches(self, tracker: LoaderTracker, number: int) -> None:
        """Add `number` to the batches that this cursor has fetched from a loader."""
        self._fetches[tracker] = self._fetches.get(tracker, 0) + number

    def forget_dropped_loaders(self) -> None:
        """Forget the fetches from loaders that are no longer tracked. A replay loads them again."""
        self._fetches = {
            tracker: number for tracker, number in self._fetches.items() if not tracker.is_dropped
        }

    @property
    def trackers(self) -> list[LoaderTracker]:
        """The trackers of the loaders that this cursor has read from."""
        return list(self._fetches)

    def owned_trackers(self) -> list[LoaderTracker]:
        """Return the trackers of the loaders whose newest pass is being read by this cursor."""
        trackers = (tracker for tracker in self._fetches if tracker in LOADERS.trackers.values())
        return [tracker for tracker in trackers if any(owner() is self for owner in tracker.owners)]

    def state(self) -> dict[str, Any]:
        """Return the cursor's position for a snapshot. A restart passes it to `set_goal`.

        The keys are stored. "start" and "draws" are states of the global random generators,
        "digest" identifies the last item, "next" the next one of `sequence`, and "loaders" has an
        entry for each loader below the cursor.
        """
        owned = self.owned_trackers()
        # "is_direct" lets a replay use placeholders instead of loading batches (see `passes`). That
        # is safe only if the wrappers hold at most one batch. `itertools.cycle` keeps all of its
        # items, and would later hand the placeholders out as data.
        keeps_items = bool(owned) and any(
            type(member) is itertools.cycle for member in self.inner_iterators()
        )
        loaders = []
        for tracker, fetches in self._fetches.items():
            is_direct = fetches - self.count <= 1 and not keeps_items
            loaders.append(
                {
                    "fetches": fetches,
                    "saved": tracker.state() if tracker in owned else None,
                    "is_direct": is_direct,
                }
            )
        return {
            "count": self.count,
            "start": self._streams_at_start,
            "draws": self._streams_before_item,
            "digest": self._last_digest,
            "next": self._next_digest(),
            "loaders": loaders,
            "taken": self._taken_in_step,
            "counters": self.counters(),
            "draw_log": {}
            if loaders and all(one["is_direct"] for one in loaders)
            else self._draws.state(),
        }

    def _next_digest(self) -> str:
        return batch_digest(self.sequence[self.count]) if self.count < len(self.sequence) else ""

    def counters(self) -> dict[str, int]:
        """Return the live integer variables of the script's generator below this cursor.

        A restart compares them after the replay. The search stops at any iterator that is neither
        built in nor a generator, because a thread may be reading ahead below it.
        """
        is_comparable = not (self._is_builtin_sequence or LOADERS.is_resplit)
        for member in self.inner_iterators() if is_comparable else ():
            if type(member).__module__ not in ("builtins", "itertools", __name__):
                break
            frame = member.gi_frame if type(member) is GeneratorType else None
            if frame is not None and (names := frames.live_in(frame)) is not None:
                return {
                    f"{frame.f_code.co_name}.{name}": value
                    for name, value in frames.read(frame, names).items()
                    if type(value) is int and abs(value) < MAX_COUNTER
                }
        return {}

    def inner_iterators(self) -> list[Any]:
        """Return the wrapped iterator, and those that it reads from, from the outermost."""
        return inner_iterators(self._iterator, closed=(Pass, itertools.cycle))

    # -- resuming ----------------------------------------------------------------------------------

    def set_goal(self, goal: Mapping[str, Any]) -> None:
        """Begin a replay towards `goal`, the `state` of the saved cursor.

        If the iterator is still to be made, call this before `start`, so that it is made from the
        same random state as before.
        """
        self.goal = goal
        self._count_at_replay = self.count
        self._streams_at_start = goal["start"]
        self._draws = DrawLog(goal.get("draw_log"))
        self.forget_dropped_loaders()
        if self._iterator is None:
            LOADERS.streams.write(goal["start"])

    def advance(self, count: int) -> None:
        """Take and discard items until `self.count` is `count`, or the iterator ends."""
        while self.count < count and next(self, _END) is not _END:
            pass

    def goal_for(self, tracker: LoaderTracker) -> FetchGoal | None:
        """Return what the replay still has to fetch from a loader, or None if it has no such goal.

        Loaders are matched with the saved ones by the order in which this cursor first uses them.
        """
        self.count_fetches(tracker, 0)
        number = list(self._fetches).index(tracker)
        if self.goal is None or number >= len(self.goal["loaders"]):
            return None
        saved = self.goal["loaders"][number]
        return FetchGoal(
            saved["fetches"] - self._fetches[tracker], saved["saved"], saved["is_direct"]
        )

    def finish_replay(self) -> bool:
        """End the replay. Returns False if a count or the last item differs from the goal."""
        goal = self.goal
        assert goal is not None
        for tracker, saved in zip(self._fetches, goal["loaders"], strict=False):
            if saved["saved"] is None:
                continue
            # There is no replay yet if the saved pass had no fetch, or if the script has made all
            # of its fetches before the loop.
            tracker.replay = replay = tracker.replay or PassReplay(
                tracker, saved["saved"], is_direct=True
            )
            replay.finish()
            if (newest := tracker.newest_pass()) is not None:
                newest.resume(replay)
        self._taken_in_step = goal.get("taken", (0, 0))
        saved_fetches = [saved["fetches"] for saved in goal["loaders"]]
        # Ignore the counts of 0. A cursor lists a pass that is older than itself only once it has
        # fetched from that pass.
        has_same_fetches = [*filter(None, self._fetches.values())] == [*filter(None, saved_fetches)]
        self.goal = None
        self._streams_before_item = dict(goal["draws"])
        return (
            has_same_fetches
            and (self.count, self._last_digest) == (goal["count"], goal["digest"])
            and goal.get("next") in (None, self._next_digest())
        )


def iterate(iterable: Any, *, is_in_run: bool = False) -> Any:
    """Return `iter(iterable)`, wrapped in a cursor if the iterable is a data loader.

    During a run, so is any object whose `__iter__` is a generator, such as a prefetcher. Before,
    `LoopGraph` wraps that generator itself.
    """
    is_generated = is_in_run and isgeneratorfunction(getattr(type(iterable), "__iter__", None))
    if LOADERS.is_fetching or not (is_generated or is_loader(iterable)):
        return iter(iterable)
    LOADERS.install()
    return Cursor(iterable).start(iterable)


def is_raw_iterator(value: Any) -> bool:
    """Return True for an iterator that only a cursor can restore, such as a generator or a `zip`.

    An iterator whose position is in its attributes is saved like any other object. A file is saved
    by its offset.
    """
    kind = type(value)
    if issubclass(kind, Pass | _BaseDataLoaderIter):
        return True
    return (
        issubclass(kind, Iterator)
        and not kind.__dictoffset__
        and not issubclass(kind, io.IOBase)
        and not hasattr(kind, "__slots__")
    )


def _raise_if_failed(item: Any) -> None:
    """Raise the error of a batch that failed to load, even in a tuple from `enumerate` or `zip`."""
    if type(loaded(item)) is tuple:
        for member in item:
            _raise_if_failed(member)


def is_loader(value: Any) -> bool:
    """Return True for a DataLoader, an iterable dataset, or an object that holds a DataLoader.

    Accelerate's and Fabric's loaders, and prefetchers, hold the DataLoader in an attribute.
    """
    if issubclass(type(value), Iterator):
        return False
    candidates = [value, *getattr(value, "__dict__", {}).values()]
    return issubclass(type(value), IterableDataset) or any(
        isinstance(candidate, DataLoader) for candidate in candidates
    )
