"""Count what the script takes from an iterator, so that a restart can take as much from a
new one.
"""

from __future__ import annotations

import gc
import io
import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FrameType, GeneratorType
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from unbroken.core.interpreter.meter import metered, unmetered_next
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK
from unbroken.data.failed import loaded
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.integrations.loops import frames
from unbroken.integrations.loops.iterator_factory import (
    ITEMS_PER_BOOKMARK,
    Bookmark,
    IteratorFactory,
)
from unbroken.integrations.loops.passes import (
    LOADERS,
    FetchGoal,
    LoaderTracker,
    Pass,
    PassReplay,
    batch_digest,
)
from unbroken.state.packing import fingerprint_of

MAX_DRAWS = 8
"""For an iterator that uses the global generators, their state is saved for its first item and for
this many of the latest (10 KB each).
"""

MAX_READING_S = 120.0
"""If a restart would read an iterator for longer, it tries the position that the program holds."""

TRIAL_S = 2.0
"""That time is estimated after so much reading."""

MAX_COUNTER = 10**9
"""A larger integer may be the time."""

_MAX_MEMBERS = 200
_END = object()


class BodyStandIn(NamedTuple):
    """How a restart reads a generator that expects the loop's body to run between its items.

    Attributes:
        make: Returns a new iterator, because a generator ends with its error.
        restore: Gives the program's objects the state in which the body has left them.
    """

    make: Callable[[], Iterator[Any]]
    restore: Callable[[], None]


class Cursor:
    """Stands in for an iterator. Create it before the iterator, and then call `start`.

    Attributes:
        origin: What `iter()` was called on, if a restart may do so again.
        maker: How the iterator is made again at a later position, if the program may hold one.
        is_left: The loop that has read from it has ended.
        goal: During a restart, the result of `state` at the snapshot.
        reading_s: The time that its items have taken, apart from the first, which may start workers
            or fill a buffer.
        turns: During a restart, what to do if the iterator raises an error.
        took_short_cut: A restart has made the iterator from the position that the program holds.
    """

    def __init__(self, origin: Any = None) -> None:
        self.origin = origin
        self.count = 0
        self.goal: Mapping[str, Any] | None = None
        self.factory: IteratorFactory | None = None
        self.is_abandoned = False
        self.reading_s = 0.0
        self.body_stand_in: BodyStandIn | None = None
        self.took_short_cut = self._uses_stand_in = False
        self._taken_in_step = (0, 0)
        self._iterator: Any = None
        self._replaced_iterators: list[Any] = []
        """Earlier iterators. A generator that is freed may close what the new one uses."""
        self._streams_at_start = LOADERS.streams.read()
        self._is_builtin_sequence = False
        self._streams_before_item: dict[int, dict[str, Any]] = {}
        self._last_digest = ""
        self._fetches: dict[LoaderTracker, int] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_iterator"), name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """For `isinstance`."""
        iterator = vars(self).get("_iterator")
        return iterator.__class__ if isinstance(iterator, _BaseDataLoaderIter) else Cursor

    def __iter__(self) -> Cursor:
        return self

    def __len__(self) -> int:
        return len(self._iterator)

    def __bool__(self) -> bool:
        return True

    @metered
    def __next__(self) -> Any:
        if self._is_builtin_sequence:
            item = next(self._iterator)
        elif LOADERS.is_fetching:
            item = unmetered_next(self._iterator)
        else:
            # Like `consuming`, in fewer calls.
            LOADERS.active_cursors.append(self)
            self.is_abandoned = False
            try:
                item = (
                    self._next_during_replay(self.body_stand_in)
                    if self.body_stand_in
                    else self._next_recorded()
                )
            finally:
                LOADERS.active_cursors.pop()
        self.count += 1
        if LOADERS.active_cursors or LOADERS.is_replaying:
            return item
        self._taken_in_step = LOADERS.step, self.taken_in(LOADERS.step) + 1
        if LOADERS.may_skip and not LOADERS.is_dropping:
            _raise_if_failed(item)
        return item

    def taken_in(self, step: int) -> int:
        """Return how many items the script has taken in this step, if none since."""
        return self._taken_in_step[1] if self._taken_in_step[0] == step else 0

    def start(self, iterable: Any) -> Cursor:
        self._is_builtin_sequence = type(iterable) in (range, list, tuple, itertools.count)
        with self.consuming():
            self._iterator = iter(iterable)
        return self

    @contextmanager
    def consuming(self) -> Iterator[None]:
        """Take the passes that the block begins or fetches from for this cursor's."""
        active_cursors = LOADERS.active_cursors
        active_cursors.append(self)
        self.is_abandoned = False
        try:
            yield
        finally:
            active_cursors.pop()

    def _next_during_replay(self, stand_in: BodyStandIn) -> Any:
        """Read without the loop's body. After an error, begin again with a stand-in for it."""
        if self._uses_stand_in:
            stand_in.restore()
            return self._next_recorded()
        try:
            return self._next_recorded()
        except StopIteration:
            raise
        except Exception as error:
            # Before the first item, no body was left out. A fault of the storage may pass.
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
        for tracker, number in list(self._fetches.items()):
            tracker.replay = None
            for cursor in LOADERS.active_cursors:
                cursor.count_fetches(tracker, -number)
        self._replaced_iterators.append(self._iterator)
        LOADERS.streams.write(self._streams_at_start)
        self._iterator = make()

    def _next_recorded(self) -> Any:
        streams, fetches = LOADERS.streams, LOADERS.num_fetches
        if self.goal is not None and self.count in self.goal["draws"]:
            streams.write(self.goal["draws"][self.count])
        before = {} if self._fetches else streams.read()
        factory = None if self.goal or self._fetches else self.factory
        arguments = (
            factory.read_arguments(self.count)
            if factory and not self.count % ITEMS_PER_BOOKMARK
            else {}
        )
        began_s = COST_CLOCK.monotonic()
        # A pass leaves out the loader's time itself.
        item = (next if type(self._iterator) is Pass else unmetered_next)(self._iterator)
        if self.count:
            self.reading_s += COST_CLOCK.monotonic() - began_s
        # Else the loader's tracker records all this.
        if LOADERS.num_fetches == fetches and not self._fetches:
            self._last_digest = batch_digest(item)
            if factory:
                factory.record(self.count, self._last_digest, arguments)
            if fingerprint_of(before) != fingerprint_of(streams.read()):
                first, *others = [*self._streams_before_item.items(), (self.count, before)]
                self._streams_before_item = dict([first, *others[-MAX_DRAWS:]])
        return item

    # -- saving ------------------------------------------------------------------------------------

    def count_fetches(self, tracker: LoaderTracker, number: int) -> None:
        self._fetches[tracker] = self._fetches.get(tracker, 0) + number

    @property
    def trackers(self) -> list[LoaderTracker]:
        """The loaders that this cursor has read from."""
        return list(self._fetches)

    def owned_trackers(self) -> list[LoaderTracker]:
        """Return the trackers whose newest pass is this cursor's."""
        trackers = (tracker for tracker in self._fetches if tracker in LOADERS.trackers.values())
        return [tracker for tracker in trackers if any(owner() is self for owner in tracker.owners)]

    def state(self) -> dict[str, Any]:
        owned = self.owned_trackers()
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
            "loaders": loaders,
            "taken": self._taken_in_step,
            "counters": self.counters(),
        } | (self.factory.state() if self.factory else {})

    def counters(self) -> dict[str, int]:
        """Return the integers that the program's generator reads later. A restart compares them.

        Below any other iterator of the program, a thread may be reading ahead.
        """
        is_comparable = not (self._is_builtin_sequence or self.took_short_cut or LOADERS.is_resplit)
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
        """Return the iterators that this one reads from, as far as they can be found."""
        found, seen = [self._iterator], set()
        for member in found:
            if (
                issubclass(type(member), Pass | _BaseDataLoaderIter | io.IOBase)
                or len(found) > _MAX_MEMBERS
            ):
                continue
            if type(member) is itertools.cycle:
                continue
            for child in gc.get_referents(member)[:_MAX_MEMBERS]:
                is_attributes = type(child) is dict and child is getattr(member, "__dict__", None)
                if id(child) not in seen and (
                    is_attributes or issubclass(type(child), Iterator | tuple | FrameType)
                ):
                    seen.add(id(child))
                    found.append(child)
        return found

    # -- resuming ----------------------------------------------------------------------------------

    def set_goal(self, goal: Mapping[str, Any]) -> None:
        """Begin to repeat the saved cursor.

        Call before `start`, if the iterator is still to be made.
        """
        self.goal = goal
        self._streams_at_start = goal["start"]
        self._fetches = {
            tracker: number for tracker, number in self._fetches.items() if not tracker.is_dropped
        }
        if self._iterator is None:
            LOADERS.streams.write(goal["start"])

    def advance(self, count: int) -> None:
        """Take items until `count` are taken, or the iterator ends."""
        while self.count < count and next(self, _END) is not _END:
            pass

    def skip_to(self, count: int, make_undo: Callable[[], Callable[[], None]]) -> None:
        """Like `advance`. If that would take minutes, go on from the newest position that the
        program has held.

        `make_undo` returns a function that undoes all later changes to the program's objects.
        """
        factory, goal = self.factory, self.goal
        if factory is not None and goal is not None and not LOADERS.is_resplit:
            factory.load(goal)
            bookmarks = factory.bookmarks_between(self.count, count)
            if bookmarks and not self._reaches_soon(bookmarks[0].taken):
                digests = {
                    number: digest
                    for bookmark in bookmarks
                    for number, digest in enumerate(bookmark.digests, bookmark.taken + 1)
                    if number <= count
                }
                digests |= {count: goal["digest"]} if count == goal["count"] else {}
                self._try_bookmark(factory, bookmarks[0], digests, make_undo())
        self.advance(count)

    def _reaches_soon(self, count: int) -> bool:
        """Take items until `count` are taken, or the rest turns out to need `MAX_READING_S`."""
        num_timed, before_s = 0, self.reading_s
        while self.count < count and next(self, _END) is not _END:
            num_timed += self.count > 1
            spent_s = self.reading_s - before_s
            if spent_s >= TRIAL_S and spent_s * (count - self.count) > MAX_READING_S * num_timed:
                return False
        return True

    def _try_bookmark(
        self,
        factory: IteratorFactory,
        bookmark: Bookmark,
        digests: Mapping[int, str],
        undo: Callable[[], None],
    ) -> None:
        """Go on with a new iterator if it has these `digests`, by the number of items."""
        first, taken, streams = self._iterator, self.count, LOADERS.streams.read()
        with suppress(Exception):  # the program's code, in a use that it may not be meant for
            self._iterator, self.count = factory.make(bookmark), bookmark.taken
            for count, digest in digests.items():
                self.advance(count)
                if (self.count, self._last_digest) != (count, digest):
                    break
            else:
                self._replaced_iterators.append(first)
                self.took_short_cut = True
                return
        self._replaced_iterators.append(self._iterator)
        self._iterator, self.count = first, taken
        LOADERS.streams.write(streams)
        undo()
        logger.info(
            f"`{factory.text}` does not continue from its changed arguments, "
            "so its items are read again from the first."
        )

    def goal_for(self, tracker: LoaderTracker) -> FetchGoal | None:
        """Loaders are told apart by the order in which this cursor first uses them."""
        self.count_fetches(tracker, 0)
        number = list(self._fetches).index(tracker)
        if self.goal is None or number >= len(self.goal["loaders"]):
            return None
        saved = self.goal["loaders"][number]
        return FetchGoal(
            saved["fetches"] - self._fetches[tracker], saved["saved"], saved["is_direct"]
        )

    def finish_replay(self) -> bool:
        """End the repetition. Returns False if it has led elsewhere."""
        goal = self.goal
        assert goal is not None
        for tracker, saved in zip(self._fetches, goal["loaders"], strict=False):
            if saved["saved"] is None:
                continue
            # The pass may have begun without a fetch, or the script has made its fetches before the
            # loop.
            tracker.replay = replay = tracker.replay or PassReplay(
                tracker, saved["saved"], is_direct=True
            )
            replay.finish()
            if (newest := tracker.newest_pass()) is not None:
                newest.resume(replay)
        self._taken_in_step = goal.get("taken", (0, 0))
        saved_fetches = [saved["fetches"] for saved in goal["loaders"]]
        # Without a fetch, a pass that was made before its cursor is not listed.
        has_same_fetches = [*filter(None, self._fetches.values())] == [*filter(None, saved_fetches)]
        self.goal = None
        self._streams_before_item = dict(goal["draws"])
        if self.factory is not None:
            self.factory.load(goal)
        return (
            has_same_fetches and self.count == goal["count"] and self._last_digest == goal["digest"]
        )


def iterate(iterable: Any) -> Any:
    """Return `iter(iterable)`, as a cursor if it reads training data."""
    if LOADERS.is_fetching or not _is_loader(iterable):
        return iter(iterable)
    LOADERS.install()
    return Cursor(iterable).start(iterable)


def is_raw_iterator(value: Any) -> bool:
    """Return True for an iterator whose position is not in its attributes, so that only a cursor
    can restore it.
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
    """`enumerate` and `zip` deliver the batch in a tuple."""
    if type(loaded(item)) is tuple:
        for member in item:
            _raise_if_failed(member)


def _is_loader(value: Any) -> bool:
    """Accelerate, Fabric and prefetchers hold the DataLoader in an attribute."""
    if issubclass(type(value), Iterator):
        return False
    candidates = [value, *getattr(value, "__dict__", {}).values()]
    return issubclass(type(value), IterableDataset) or any(
        isinstance(candidate, DataLoader) for candidate in candidates
    )
