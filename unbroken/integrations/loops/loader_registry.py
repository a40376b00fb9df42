"""Patch `iter(loader)` for all DataLoaders, so that a snapshot knows how far each has been read.

A call whose batches the training may read returns a `Pass`, an iterator that counts them. An
evaluation that reads the same loader in the middle of that epoch gets torch's own iterator, so it
does not disturb the count. Each loader has one `LoaderTracker`, which holds its position.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from unbroken.integrations.loops.frames import is_under_construction
from unbroken.integrations.loops.loader_methods import (
    ORIGINAL_ITERS,
    TrackedGetIterator,
    iterator_settings,
    plain_iter,
)
from unbroken.integrations.loops.loader_tracker import FetchState, LoaderTracker
from unbroken.integrations.loops.passes import Pass
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

MAX_LOADERS_PER_VARIABLE = 64


def _with_members(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a value, and the items of a short list, tuple or dict, each with its subscript."""
    yield "", value
    if type(value) in (list, tuple, dict) and len(value) <= MAX_LOADERS_PER_VARIABLE:
        members = value.values() if type(value) is dict else value
        yield from ((f"[{number}]", member) for number, member in enumerate(members))


class LoaderRegistry(FetchState):
    """The trackers of this process's DataLoaders. `LOADERS` is the only instance.

    From `install` until `remove`, it patches `__iter__` of torch's and torchdata's loaders.

    Attributes:
        trackers: The tracker of each loader, by the loader's id.
    """

    def __init__(self) -> None:
        super().__init__()
        self.trackers: dict[int, LoaderTracker] = {}
        self._patches: dict[Any, Patch] = {}
        self._owner_pid = 0

    def install(self) -> None:
        """Patch the loader classes. Calling it again adds torchdata's, if imported since."""

        def tracked_iter(loader: Any) -> Any:
            return self.iterate(loader)

        def begin_pass(loader: Any) -> Any:
            return None if loader.persistent_workers else self.iterate(loader)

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

    def end_setup(self, path_of: Callable[[Any], str | None]) -> None:
        """Mark all tracked loaders as unread since the set-up. Call when the run is opened."""
        self.path_of = path_of
        for tracker in self.trackers.values():
            tracker.is_as_set_up = True

    def track(self, loader: Any, path: str = "") -> LoaderTracker | None:
        """Return the loader's tracker, which is created if needed, or None if it cannot have one.

        `path` is the loader's name among the set-up's objects. A loader that was built during
        training has none.
        """
        if id(loader) not in self.trackers:
            # Tracking would replace workers that are running, which changes their random numbers.
            if loader.persistent_workers and loader._iterator is not None:
                return None
            self._forget_unused()
            self.trackers[id(loader)] = LoaderTracker(self, loader, Pass)
        tracker = self.trackers[id(loader)]
        tracker.path = tracker.path or path
        tracker.positioner.leave_generators(self.path_of)
        return tracker

    def name_new_loaders(self, variables: Sequence[Mapping[str, Any]]) -> None:
        """Track the loaders with persistent workers that the loop has built, by their variables.

        Such a loader draws its workers' seed only in its first pass. If each epoch builds one for
        several evaluations, a restart builds it too, and must learn that the workers were running.

        Args:
            variables: The live variables of each frame of the running loops, from the outermost.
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
        may_train = self.active_cursors or is_under_construction(loader)
        tracker = self.track(loader) if may_train else self.trackers.get(id(loader))
        if tracker is None or self._is_prepared(loader):
            return plain_iter(loader)
        # An evaluation may iterate over the training loader in the middle of an epoch. That pass
        # must not replace the one whose position is saved. But an object that reads a pass without
        # a cursor may begin the next one at any time.
        may_be_renewed = tracker.keeps_pass or tracker.fetched
        is_in_use = tracker.open_pass() is not None and (tracker.owners or not may_be_renewed)
        if not self.active_cursors and not self.is_replaying and is_in_use:
            return plain_iter(loader)
        is_late = self.is_replaying and tracker.has_own_iter
        tracker.settings = iterator_settings(loader) if is_late else {}
        return Pass(tracker)

    def new_pass(self, key: str) -> Pass | None:
        """Return a pass that `LoaderTracker.restore` will move to the saved position, or None."""
        for tracker in self.trackers.values():
            if tracker.key == key:
                (new := Pass(tracker)).become_kept_pass({"fetched": 0})
                tracker.owners = []
                return new
        return None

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
