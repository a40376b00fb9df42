"""A rank's position in its training loops: how it is stored, and how a restart returns to it.

Python cannot jump into the middle of a loop. So a restart runs the script again, and enters each of
the nested loops (the *levels*) in turn. For a snapshot at batch 40 of epoch 1:

    for epoch in range(3):           # 1. skips epoch 0; restores the variables of epoch 1's start
        sampler.set_epoch(epoch)     # 2. runs again
        for batch in loader:         # 3. skips 40 batches; restores the snapshot's variables
            ...

Step 2 runs because such code may create things that no snapshot can hold, such as a generator. A
position therefore has several sets of variables: one from the start (the `top`) of each outer
level's iteration, and one from the moment of the snapshot (`now`).

`position_of` builds the stored `Position`, and `Resume` carries out the steps above. The field
names of the three structs are stored.
"""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from types import FrameType
from typing import Any, cast

import msgspec
import torch

from unbroken.core.errors import Damaged
from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.integrations.loops.cursors import BodyStandIn, Cursor
from unbroken.integrations.loops.frames import last_assigned, new_iterator
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.pauses import stop_variables
from unbroken.integrations.loops.restoring import BetweenItemsRestorer, Restorer
from unbroken.integrations.loops.saving import Capture, lost_paths
from unbroken.state import packing
from unbroken.state.discovery.comparison import checking
from unbroken.training.session.older_checkpoints import OlderCheckpoint
from unbroken.worker.signal_flags import keeping_signal_flags

_OTHER_ITEMS = Finding.differed("an iterator did not repeat its items", needs=Permission.DATA)


class SavedCapture(msgspec.Struct):
    """The stored form of a `saving.Capture`: the variables at one moment.

    Attributes:
        data: The encoded variables and changes.
        cursors: For each cursor that `data` refers to, its index in `Position.cursors`.
        tensors: The start and the end of this capture's slice of the position's tensors.
    """

    data: dict[str, Any]
    cursors: list[int]
    tensors: tuple[int, int]


class SavedLevel(msgspec.Struct):
    """The stored form of one running loop. `levels.Level` explains the fields of the same name.

    Attributes:
        key: The loop's `Site.key`.
        cursor: The index of a `for` statement's cursor in `Position.cursors`.
        top: The variables at the start of this loop's current iteration. It is None for the
            innermost level, which uses `Position.now`. Its data is empty if the iteration has begun
            as a part of the set-up.
        length: How many numbers the `range` of an inner loop has. The code before that loop may
            compute it from the model, and gets another one from the restored weights.
    """

    key: str
    ordinal: int
    cursor: int | None
    first: int | None
    top: SavedCapture | None
    top_streams: bytes
    top_loaders: bytes = b""
    length: int | None = None


class Position(msgspec.Struct):
    """Where one rank is in its loops. It is stored as MessagePack.

    Attributes:
        levels: The running loops, from the outermost. It is empty before the first step, and after
            the training.
        is_finished: Whether the training has reached its end.
        now: The variables at the snapshot.
        cursors: A packed list, with the `Cursor.state` of each iterator.
        loaders: A packed dict, with the `LoaderTracker.state` of each loader that no cursor is
            reading, by `LoaderTracker.key`.
        lost: The paths of the objects that may have changed but could not be saved.
        lost_data: The paths in `lost` that are known to be data which the training has changed.
    """

    levels: list[SavedLevel]
    is_finished: bool
    now: SavedCapture
    cursors: bytes
    loaders: bytes
    lost: list[str]
    lost_data: list[str] = []


def position_of(
    graph: LoopGraph,
    levels: list[Level],
    now: Capture,
    *,
    is_finished: bool,
    also_lost: Collection[str],
) -> tuple[Position, list[torch.Tensor]]:
    """Return the current position, and the tensors that it refers to.

    Call it between two iterations of the innermost level. `now` has the variables at this moment.
    `also_lost` has the paths of changed data that neither `graph` nor `now` knows of.
    """
    cursors: dict[Cursor, int] = {}
    tensors: list[torch.Tensor] = []

    def saved(capture: Capture) -> SavedCapture:
        tensors.extend(capture.tensors)
        numbers = [cursors.setdefault(cursor, len(cursors)) for cursor in capture.cursors]
        return SavedCapture(
            capture.data, numbers, (len(tensors) - len(capture.tensors), len(tensors))
        )

    saved_levels, lost = [], [*graph.lost, *also_lost]
    remade: set[int] = set()
    for level in levels:
        # A restart evaluates the `for` statement's iterable again, so the iterators in it are not
        # lost.
        members = set(map(id, level.cursor.inner_iterators() if level.cursor is not None else ()))
        remade |= level.remade.keys() | members | now.unsaved_part_ids(members)
        number = None if level.cursor is None else cursors.setdefault(level.cursor, len(cursors))
        top = None
        if level is not levels[-1] and level.top is not None:
            level.top.drop_replaced_iterators(now)
            top = saved(level.top)
            lost += lost_paths(level.top, remade)
        at_top = _packed(level.top_streams), _packed(level.top_loaders)
        length = None if level is levels[0] else level.length
        saved_levels.append(
            SavedLevel(level.site.key, level.ordinal, number, level.first, top, *at_top, length)
        )
    saved_now = saved(now)
    lost += lost_paths(now, remade)

    # A loader that a cursor is reading is saved in that cursor's state. The others go here.
    owned = {tracker for cursor in cursors for tracker in cursor.owned_trackers()}
    others = [tracker for tracker in LOADERS.trackers.values() if tracker not in owned]
    loaders, lost_positions = {}, []
    for tracker in others:
        if tracker in now.passes:
            loaders[tracker.key] = tracker.state() | {"is_kept": True}
            continue
        # A restart's constructor begins the same endless pass, so an unread one is not saved.
        is_as_constructed = tracker.keeps_pass and not tracker.fetched and tracker.kept_pass is None
        if tracker.key and not is_as_constructed:
            loaders[tracker.key] = tracker.state()
        # The script is in the middle of a pass through an iterator that has no cursor.
        is_read = tracker.open_pass() is not None and not tracker.is_as_set_up
        if is_read and not tracker.keeps_pass and not is_finished:
            lost.append(f"the position in {tracker.name}")
            lost_positions += lost[-1:] if tracker.spans_steps else []
    states = [cursor.state() for cursor in cursors]
    lost = sorted({path for path in lost if not graph.selected.names(path)})
    return Position(
        saved_levels,
        is_finished,
        saved_now,
        _packed(states),
        _packed(loaders),
        lost,
        [path for path in lost if path in (*also_lost, *lost_positions) or now.is_lost_data(path)],
    ), tensors


def decode_position(stored: bytes) -> Position:
    """Decode a stored position. Raises `Damaged` if it is not valid."""
    try:
        return msgspec.msgpack.decode(stored, type=Position)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/position", f"is not valid: {error}") from error


def is_whole(older: OlderCheckpoint) -> bool:
    """Return True if a checkpoint holds all data that the training had changed by then."""
    stored = older.read("position")
    return stored is not None and not decode_position(stored).lost_data


class Resume:
    """Leads a restarted script back to a saved position.

    For each level that the script enters, `LoopRun` calls `prepare_level` and `skip_iterations`. It
    then calls `restore_top` for an outer level, and `restore_snapshot` for the innermost one. A
    level's `depth` is 0 for the outermost.

    Args:
        graph: The objects that this process's set-up has made.
        stored: The encoded `Position`.
        tensors: The tensors that the position refers to.
        device: The device of the training.

    Attributes:
        position: The decoded position.
        missing: The paths of what could not be restored.
        differing: The paths of the restored values that are not the snapshot's.
    """

    def __init__(
        self, graph: LoopGraph, stored: bytes, tensors: list[torch.Tensor], device: torch.device
    ) -> None:
        self.position = decode_position(stored)
        self._stop_variables: set[str] = set()
        self._graph = graph
        self._tensors = tensors
        self._device = device
        self._goals = packing.decode(self.position.cursors)
        self._replayed_cursors: dict[int, Cursor] = {}
        self.missing: list[str] = []
        self.differing: list[str] = []
        LOADERS.is_replaying = True

    def is_saved_level(self, depth: int, level: Level) -> bool:
        """Return True if `level` is the loop that was running at this depth at the snapshot."""
        levels = self.position.levels
        if depth >= len(levels):
            return False
        return levels[depth].key == level.site.key and levels[depth].ordinal == level.ordinal

    def is_innermost_depth(self, depth: int) -> bool:
        """Return True if the snapshot was taken in the level at this depth."""
        return depth == len(self.position.levels) - 1

    def is_in_setup(self, depth: int) -> bool:
        """Return True if the saved iteration at this depth is the one that the set-up begins."""
        top = self.position.levels[depth].top
        return top is not None and not top.data

    def items_to_replay(self, depth: int) -> int:
        """Return how many items of data the innermost `for` statement has to skip.

        It is 0 for other levels, and for a `range` or a list, which only count.
        """
        number = self.position.levels[depth].cursor
        if number is None or not self.is_innermost_depth(depth):
            return 0
        goal = self._goals[number]
        return int(goal["count"]) if goal["loaders"] or goal["digest"] else 0

    def prepare_level(self, depth: int, level: Level, *, replays: bool = True) -> None:
        """Give a level its saved start and count. Call before the loop's iterable is evaluated.

        If `replays` is False, the saved count is ignored, and the loop begins with its first item.
        """
        saved = self.position.levels[depth]
        level.first = saved.first
        self._stop_variables |= stop_variables(level.site)
        if replays and level.cursor is not None and saved.cursor is not None:
            level.cursor.set_goal(self._goals[saved.cursor])
            self._replayed_cursors[saved.cursor] = level.cursor

    def adjust_range_goal(self, level: Level, numbers: range) -> None:
        """Convert the count of `for _ in range(len(loader))` after the batch split has changed.

        The body of such a loop calls `next` on an iterator, whose count `resplit` has converted.
        The range had the same count before, and must get the same new one.
        """
        goal: Any = None if level.cursor is None else level.cursor.goal
        for other in self._goals if goal else ():
            had_same_count = other.get("count_before") == goal["count"]
            if had_same_count and other["loaders"][0]["saved"]["length"] == len(numbers):
                goal["count"] = other["count"]
                return

    def skip_iterations(self, levels: list[Level]) -> None:
        """Skip the finished iterations of the last of `levels`, without running their body.

        An outer level's saved iteration was still in progress, so it is not skipped.
        """
        depth, level = len(levels) - 1, levels[-1]
        if level.cursor is not None and level.cursor.goal is not None:
            count = level.cursor.goal["count"] - (not self.is_innermost_depth(depth))
            saved = self.position.levels[depth].top or self.position.now
            with self._with_body_stand_in(saved, Stack(levels, level.live_around), level):
                level.cursor.advance(count)

    def restore_top(self, depth: int, stack: Stack) -> None:
        """Restore variables, loaders and generators to the start of an outer iteration."""
        saved = self.position.levels[depth]
        assert saved.top is not None
        with keeping_signal_flags():
            self._restore(saved.top, stack)
        own_states = packing.decode(saved.top_loaders) if saved.top_loaders else {}
        for tracker in LOADERS.trackers.values():
            if tracker.path in own_states:
                load = partial(tracker.load_own_state, own_states[tracker.path])
                restore_value(f"the loader `{tracker.path}`", load)
        LOADERS.streams.write(packing.decode(saved.top_streams))

    def restore_snapshot(self, stack: Stack) -> None:
        """Restore the snapshot's variables and loaders, check them, and end the replay.

        Differences are recorded in `missing`, `differing` and `LOADERS.mismatch`.
        """
        position = self.position
        with keeping_signal_flags():
            restorer = self._restore(position.now, stack)
            self.missing += restorer.audited.doubtful
            self.differing += [*restorer.audited.lost, *restorer.outdated_entries]
            with checking():
                self.differing += restorer.differences(stack.read())
        # Only these cursors are checked. The script may have replaced others since the epoch began.
        in_use = {*position.now.cursors, *(level.cursor for level in position.levels)}
        for number, cursor in self._replayed_cursors.items():
            has_arrived = cursor.finish_replay()
            if number in in_use and not has_arrived:
                LOADERS.mismatch = LOADERS.mismatch or _OTHER_ITEMS
            elif number in in_use:
                saved = self._goals[number].get("counters", {})
                counters = cursor.counters().items()
                self.missing += [name for name, one in counters if saved.get(name, one) != one]
        LOADERS.name_new_loaders(stack.read())  # the restore may have replaced some
        self._restore_loaders(packing.decode(self.position.loaders))
        if LOADERS.is_resplit:  # the ranks read other batches now
            LOADERS.mismatch = None
        LOADERS.is_replaying = False
        LOADERS.take_step_batches()

    @contextlib.contextmanager
    def _with_body_stand_in(
        self, saved: SavedCapture, stack: Stack, level: Level | None = None
    ) -> Iterator[None]:
        """Give a `BodyStandIn` to the cursors in the stack's variables, and to that of `level`.

        If the replay of one of them fails in the `with` block, it is repeated with the variables of
        `saved` restored before each item.
        """
        made: dict[Cursor, tuple[ast.expr | None, FrameType]] = {
            cursor: (last_assigned(name, frame), frame) for frame, name, cursor in stack.cursors()
        }
        if level is not None and level.cursor is not None:
            made[level.cursor] = cast(ast.For, level.site.node).iter, level.frame

        def restore() -> None:
            stack.write(self._restorer(BetweenItemsRestorer, saved, stack).restore(stack.read()))

        for cursor, (node, frame) in made.items():
            if node is not None:
                cursor.body_stand_in = BodyStandIn(partial(new_iterator, node, frame), restore)
        try:
            yield
        finally:
            for cursor in made:
                cursor.body_stand_in = None

    def _restore_loaders(self, saved: Mapping[str, Any]) -> None:
        """Restore the loaders that no cursor was reading, and end the replay of all loaders."""
        for tracker in LOADERS.trackers.values():
            # `resplit` adds an entry with "is_next" for a pass that may begin only after the
            # resume. If the replay has already begun that pass, the entry is not needed.
            has_begun_next = tracker.replay is not None and saved.get(tracker.key, {}).get(
                "is_next"
            )
            if tracker.key in saved and not has_begun_next:
                load = partial(tracker.restore, saved[tracker.key])
                restore_value(f"the loader `{tracker.key}`", load)
            tracker.replay = None

    def _restore(self, saved: SavedCapture, stack: Stack) -> Restorer:
        """Restore one capture into the stack's frames and the set-up's objects."""
        restorer = self._restorer(Restorer, saved, stack)
        with self._with_body_stand_in(saved, stack):
            stack.write(restorer.restore(stack.read()))
        self.differing += restorer.outdated_variables
        return restorer

    def _restorer(self, cls: type[Restorer], saved: SavedCapture, stack: Stack) -> Restorer:
        """Return a restorer of class `cls` for one capture. It adds to `self.missing`."""
        capture = {
            "data": saved.data,
            "cursors": saved.cursors,
            "tensors": self._tensors[slice(*saved.tensors)],
        }
        restorer = cls(self._graph, capture, self._goals, self._replayed_cursors, self._device)
        restorer.kept, restorer.functions = self._stop_variables, stack.functions
        restorer.missing = self.missing
        return restorer


def _packed(value: Any) -> bytes:
    """Encode plain data. Raises `TypeError` for anything else."""
    data = packing.encode(value)
    if data is None:
        raise TypeError("the state of a loader is not plain data")
    return data
