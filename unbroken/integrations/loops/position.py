"""A rank's position in its loops: what a snapshot stores about it, and the way back there after a
restart.

A restart enters each level again. An outer level skips to its saved iteration, gets the variables
that it had then, and runs the code before the next level, which may create things that no snapshot
holds. The innermost level skips its finished iterations, and gets the variables of the snapshot.
"""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from types import FrameType
from typing import Any, cast

import msgspec
import torch

from unbroken.core.errors import Damaged
from unbroken.integrations.loops.cursors import BodyStandIn, Cursor
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.iterator_factory import last_assigned, new_iterator
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.passes import LOADERS
from unbroken.integrations.loops.pauses import stop_variables
from unbroken.integrations.loops.restoring import BetweenItemsRestorer, Restorer
from unbroken.integrations.loops.saving import Capture, lost_paths
from unbroken.state import packing
from unbroken.state.discovery.comparison import checking


class SavedCapture(msgspec.Struct):
    """`cursors` has the number of each cursor's state, and `tensors` the range of its tensors."""

    data: dict[str, Any]
    cursors: list[int]
    tensors: tuple[int, int]


class SavedLevel(msgspec.Struct):
    """See `Level`. `cursor` is the number of a cursor's state."""

    key: str
    ordinal: int
    cursor: int | None
    first: int | None
    top: SavedCapture | None
    top_streams: bytes
    top_loaders: bytes = b""


class Position(msgspec.Struct):
    """The stored form, as MessagePack.

    Without levels it is before the loop, or after it if `is_finished`.

    Attributes:
        cursors, loaders: Packed. Those loaders are by path, and between two passes.
        lost: What has changed and is not saved.
        version: Version 1 has no position for a loader with `state_dict`, or for a pass that a
            constructor has begun.
    """

    levels: list[SavedLevel]
    is_finished: bool
    now: SavedCapture
    cursors: bytes
    loaders: bytes
    lost: list[str]
    version: int = 1


def position_of(
    graph: LoopGraph, levels: list[Level], now: Capture, *, is_finished: bool
) -> tuple[Position, list[torch.Tensor]]:
    """Describe the position between two iterations of the innermost level, and return it with its
    tensors.
    """
    cursors: dict[Cursor, int] = {}
    tensors: list[torch.Tensor] = []

    def saved(capture: Capture) -> SavedCapture:
        tensors.extend(capture.tensors)
        numbers = [cursors.setdefault(cursor, len(cursors)) for cursor in capture.cursors]
        return SavedCapture(
            capture.data, numbers, (len(tensors) - len(capture.tensors), len(tensors))
        )

    saved_levels, lost = [], list(graph.lost)
    remade: set[int] = set()
    for level in levels:
        members = set(map(id, level.cursor.inner_iterators() if level.cursor is not None else ()))
        remade |= level.remade.keys() | members | now.unsaved_part_ids(members)
        number = None if level.cursor is None else cursors.setdefault(level.cursor, len(cursors))
        top = None
        if level is not levels[-1] and level.top is not None:
            level.top.drop_replaced_iterators(now)
            top = saved(level.top)
            lost += lost_paths(level.top, remade)
        at_top = _packed(level.top_streams), _packed(level.top_loaders)
        saved_levels.append(
            SavedLevel(level.site.key, level.ordinal, number, level.first, top, *at_top)
        )
    saved_now = saved(now)
    lost += lost_paths(now, remade)

    owned = {tracker for cursor in cursors for tracker in cursor.owned_trackers()}
    others = [tracker for tracker in LOADERS.trackers.values() if tracker not in owned]
    loaders = {}
    for tracker in others:
        is_as_constructed = tracker.keeps_pass and not tracker.fetched and tracker.kept_pass is None
        if tracker.path and not is_as_constructed:
            loaders[tracker.path] = tracker.state()
        if tracker.open_pass() is not None and not tracker.keeps_pass and not is_finished:
            lost.append(f"the position in {tracker.name}")
    states = [cursor.state() for cursor in cursors]
    return Position(
        saved_levels,
        is_finished,
        saved_now,
        _packed(states),
        _packed(loaders),
        sorted({path for path in lost if not graph.selected.names(path)}),
        LOADERS.version,
    ), tensors


def decode_position(stored: bytes) -> Position:
    try:
        return msgspec.msgpack.decode(stored, type=Position)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/position", f"is not valid: {error}") from error


class Resume:
    """Leads a restart back to a saved position.

    Attributes:
        missing: What could not be restored, or differs from the snapshot afterwards.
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
        LOADERS.use_version(self.position.version)
        LOADERS.is_replaying = True

    def is_saved_level(self, depth: int, level: Level) -> bool:
        levels = self.position.levels
        return depth < len(levels) and (levels[depth].key, levels[depth].ordinal) == (
            level.site.key,
            level.ordinal,
        )

    def is_innermost_depth(self, depth: int) -> bool:
        return depth == len(self.position.levels) - 1

    def prepare_level(self, depth: int, level: Level) -> None:
        """Call before the level's iterable is evaluated."""
        saved = self.position.levels[depth]
        level.first = saved.first
        self._stop_variables |= stop_variables(level.site)
        if level.cursor is not None and saved.cursor is not None:
            level.cursor.set_goal(self._goals[saved.cursor])
            self._replayed_cursors[saved.cursor] = level.cursor

    def adjust_range_goal(self, level: Level, numbers: range) -> None:
        """After a change of ranks, keep `for _ in range(len(loader))` in step with the iterator
        that its body reads from.
        """
        goal: Any = None if level.cursor is None else level.cursor.goal
        for other in self._goals if goal else ():
            if other.get("count_before") == goal["count"] and other["loaders"][0]["saved"][
                "length"
            ] == len(numbers):
                goal["count"] = other["count"]
                return

    def skip_iterations(self, levels: list[Level]) -> None:
        """Skip the last level's finished iterations. That of an outer level has begun, and is not
        skipped.
        """
        depth, level = len(levels) - 1, levels[-1]
        if level.cursor is not None and level.cursor.goal is not None:
            count = level.cursor.goal["count"] - (not self.is_innermost_depth(depth))
            saved = self.position.levels[depth].top or self.position.now
            with self._with_body_stand_in(saved, Stack(levels, level.live_around), level):
                level.cursor.skip_to(count, self._graph.make_undo)

    def restore_top(self, depth: int, stack: Stack) -> None:
        """Return to the beginning of an outer level's iteration."""
        saved = self.position.levels[depth]
        assert saved.top is not None
        self._restore(saved.top, stack)
        own_states = packing.decode(saved.top_loaders) if saved.top_loaders else {}
        for tracker in LOADERS.trackers.values():
            if tracker.path in own_states:
                tracker.load_own_state(own_states[tracker.path])
        LOADERS.streams.write(packing.decode(saved.top_streams))

    def restore_snapshot(self, stack: Stack) -> None:
        """Restore the variables of the snapshot, and the loaders."""
        position = self.position
        restorer = self._restore(position.now, stack)
        with checking():
            self.missing += restorer.differences(stack.read())
        # The loop may have replaced the others since its epoch began.
        in_use = {*position.now.cursors, *(level.cursor for level in position.levels)}
        for number, cursor in self._replayed_cursors.items():
            has_arrived = cursor.finish_replay()
            if number in in_use and not has_arrived:
                LOADERS.mismatch = LOADERS.mismatch or "an iterator did not repeat its items"
            elif number in in_use:
                saved = self._goals[number].get("counters", {})
                counters = cursor.counters().items()
                self.missing += [name for name, one in counters if saved.get(name, one) != one]
        self._restore_loaders(packing.decode(self.position.loaders))
        if LOADERS.is_resplit:  # the ranks read other batches now
            LOADERS.mismatch = ""
        LOADERS.is_replaying = False
        LOADERS.take_step_batches()

    @property
    def short_cuts(self) -> list[str]:
        """The expressions that were evaluated again at a position that the program has held."""
        factories = (
            cursor.factory for cursor in self._replayed_cursors.values() if cursor.took_short_cut
        )
        return [factory.text for factory in factories if factory is not None]

    @contextlib.contextmanager
    def _with_body_stand_in(
        self, saved: SavedCapture, stack: Stack, level: Level | None = None
    ) -> Iterator[None]:
        """Let the cursors of the variables and of a level use `saved` between their items."""
        made: dict[Cursor, tuple[ast.expr | None, FrameType]] = {
            cursor: (last_assigned(name, frame), frame) for frame, name, cursor in stack.cursors()
        }
        if level is not None and level.cursor is not None:
            made[level.cursor] = cast(ast.For, level.site.node).iter, level.frame

        def restore() -> None:
            stack.write(self._restorer(BetweenItemsRestorer, saved).restore(stack.read()))

        for cursor, (node, frame) in made.items():
            if node is not None:
                cursor.body_stand_in = BodyStandIn(partial(new_iterator, node, frame, {}), restore)
        try:
            yield
        finally:
            for cursor in made:
                cursor.body_stand_in = None

    def _restore_loaders(self, saved: Mapping[str, Any]) -> None:
        for tracker in LOADERS.trackers.values():
            # See `resplit`.
            has_begun_next = tracker.replay is not None and saved.get(tracker.path, {}).get(
                "is_next"
            )
            if tracker.path in saved and not has_begun_next:
                tracker.restore(saved[tracker.path])
            tracker.replay = None

    def _restore(self, saved: SavedCapture, stack: Stack) -> Restorer:
        restorer = self._restorer(Restorer, saved)
        with self._with_body_stand_in(saved, stack):
            stack.write(restorer.restore(stack.read()))
        return restorer

    def _restorer(self, cls: type[Restorer], saved: SavedCapture) -> Restorer:
        capture = {
            "data": saved.data,
            "cursors": saved.cursors,
            "tensors": self._tensors[slice(*saved.tensors)],
        }
        restorer = cls(self._graph, capture, self._goals, self._replayed_cursors, self._device)
        restorer.kept = self._stop_variables
        restorer.missing = self.missing
        return restorer


def _packed(value: Any) -> bytes:
    data = packing.encode(value)
    if data is None:
        raise TypeError("the state of a loader is not plain data")
    return data
