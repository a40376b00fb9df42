"""Decode what `saving` has stored into the variables and objects of a restarted script.

The restarted script has run its *set-up*, the code before its training loop, so its objects exist
with their initial contents. They are updated in place, which keeps all references to them valid.
`position.Resume` uses one `Restorer` for each of the nested loops that the script enters.

An iterator cannot be stored, so a *cursor* wraps it and counts its items. A restart *replays* the
cursor: it takes as many items from a new iterator, without running the loop's body. The saved state
that the replay has to reach is the cursor's *goal*.

As in the base class `Decoder`, a `node` is the stored form of a value, and an argument named `live`
is the value that this process has in that place before the restore. The docstring of `saving` lists
the tags of the nodes, such as "same" and "cursor", and the forms of a change, such as "order".
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.utils.data import Dataset

from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.iterator_stubs import DroppedPart
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.new_loaders import COLLATORS, is_data_class
from unbroken.integrations.loops.saving import LoopEncoder
from unbroken.integrations.loops.sites import SOURCES
from unbroken.state.discovery import entries
from unbroken.state.discovery.audited_changes import Outcome, restore_audited
from unbroken.state.discovery.comparison import Comparison
from unbroken.state.discovery.decoder import Lost, Missing, class_named, put_state
from unbroken.state.discovery.graph import ABSENT, Holder, label_of
from unbroken.state.discovery.process_values import files_of_class, may_guard, names_in_path
from unbroken.training.own_loops.held.initial_entries import InitialEntriesDecoder


class _RestoredEntry(NamedTuple):
    """A variable or an entry that has been restored, kept so that it can be checked afterwards.

    Attributes:
        place: For a variable, the index of its frame. Otherwise the path of the object that has the
            entry.
        key: The name of the variable or attribute, or the key in a dict.
        node: The stored form of the value.
    """

    place: int | str
    key: Any
    node: Any


class Restorer(InitialEntriesDecoder):
    """Restores one capture, which is the loops' variables at one moment.

    Args:
        graph: The objects that this process's set-up has made.
        saved: The capture's "data" and "tensors". Its "cursors" has, for each cursor in the data,
            an index into `goals`.
        goals: The saved states of all cursors of the snapshot.
        replayed_cursors: The cursors whose replay has begun, by their index in `goals`. All
            restorers of one resume share this dict, because a cursor may be in several captures.
        device: The device of the training.

    Attributes:
        kept: The variables and attributes that keep this process's value. See `stop_variables`.
        functions: The name of each frame's function.
        missing: The paths of what could not be restored.
        outdated_variables, outdated_entries: Those that still have the set-up's value, although
            training had put other data there, such as a filtered data set.
        audited: The paths that were lost or are in doubt among the objects without a path of their
            own, such as the items of a long list. See `state.discovery.audit`.
    """

    graph: LoopGraph

    def __init__(
        self,
        graph: LoopGraph,
        saved: Mapping[str, Any],
        goals: Sequence[Mapping[str, Any]],
        replayed_cursors: dict[int, Cursor],
        device: torch.device,
    ) -> None:
        super().__init__(graph, saved["tensors"], device)
        self.initial_entries = graph.initial_entries
        self._setup_variables = graph.variables
        # Tells whether the option `variables` leaves a path to the script, so it is not restored.
        self._is_excluded = graph.selected.leaves
        self._saved = saved
        self._goals = goals
        self._replayed_cursors = replayed_cursors
        self._pending_writes: list[tuple[str, Callable[[], None]]] = []
        self._restored: list[_RestoredEntry] = []
        self._passes: dict[str, Any] = {}
        self.has_container_attributes = saved["data"].get("has_container_attributes", False)
        self.kept: Container[str] = ()
        self.functions: Sequence[str] = ()
        self.missing: list[str] = []
        self.outdated_variables: list[str] = []
        self.outdated_entries: list[str] = []
        self.audited = Outcome([], [])

    def restore(self, frames: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Restore the set-up's objects in place, and return the variables to assign in each frame.

        `frames` has each frame's current variables, from the outermost. The caller does the
        assigning.
        """
        data, graph = self._saved["data"], self.graph
        self._advance_cursors(frames)
        assigned = [
            self._restore_variables(depth, nodes, live)
            for depth, (nodes, live) in enumerate(zip(data["frames"], frames, strict=False))
        ]
        # An older snapshot lacks the attributes of dict and list subclasses, so those are not
        # reset.
        unsaved = () if self.has_container_attributes else graph.container_attributes
        for path, holder in graph.holders.items():
            if not self._is_excluded(path) and path not in unsaved:
                change = data["changes"].get(path)
                restore_value(f"`{path}`", partial(self._restore_holder, path, holder, change))
        self.missing += [path for path in data["changes"] if path not in graph.holders]

        # The objects are written only now. Decoding a cursor above runs the script's generators,
        # which may change these same objects.
        for path, write in self._pending_writes:
            restore_value(f"`{path}`", write)
        self._pending_writes.clear()  # they refer to this object, and would keep its cursors alive
        self.restore_states()
        return assigned

    def restore_states(self) -> None:
        """Restore random generators, input files' offsets, buffers, and the audit's changes."""
        audited = self._saved["data"].get("audited", b"")
        is_left_out = self.graph.is_saved_elsewhere
        self.audited = restore_audited(self.graph, audited, is_left_out, self.device)
        for path, state in self._saved["data"]["states"].items():
            if state is not None and path in self.graph.with_state and not self._is_excluded(path):
                restore_value(f"`{path}`", partial(put_state, self.graph.with_state[path], state))

    def differences(self, frames: list[dict[str, Any]]) -> list[str]:
        """Verify the restore, and return the paths of the values that differ from the saved ones.

        It encodes the restored values again. Call it after the frames' variables have been
        assigned.
        """
        graph, encoder = self.graph, LoopEncoder(self.graph, None)
        comparison = Comparison(self.tensors, encoder.tensors)
        entries_of = functools.cache(lambda path: graph.entries_of(graph.objects[path]) or {})
        found = []
        for place, key, node in self._restored:
            if isinstance(place, int):
                path, value = key, frames[place].get(key, ABSENT)
            else:
                path = graph.child_path(place, graph.objects[place], key, 0)
                value = entries_of(place).get(key, ABSENT)
            # A frame that has stopped at another line than before may not read the variable.
            is_dead = isinstance(place, int) and value is ABSENT
            if not is_dead and not comparison.is_equal(node, encoder.variable(path, value)):
                found.append(path)
        for path, (how, content, *_) in self._saved["data"]["changes"].items():
            if how == "items" and path in graph.holders and not self._is_excluded(path):
                value = graph.objects[path]
                now = encoder.items(path, value)
                if not comparison.has_equal_items(content, now, is_set=isinstance(value, set)):
                    found.append(path)
        return found

    def _advance_cursors(self, frames: list[dict[str, Any]]) -> None:
        """Replay the cursors that are variables, before any other variable is restored.

        A replay runs the script's generators, which may change the values of other variables.
        """
        for nodes, live in zip(self._saved["data"]["frames"], frames, strict=False):
            for name, node in nodes.items():
                match node:
                    # The last item is the origin. This leaves out a cursor over a loader that the
                    # loop has built, whose origin is a whole node.
                    case ["cursor", *_, None | str()] if not self._is_excluded(name):
                        with contextlib.suppress(Missing):  # `_restore_entries` reports it
                            self._decoded(name, node, live.get(name, ABSENT))

    def _decoded(self, name: str, node: Any, live: Any) -> Any:
        """Like `value`, but return `live` if `restore_value` skips this value or catches an error.

        Raises Missing if `value` does, or if there is no `live` to return.
        """
        outcome = [live]

        def decode() -> None:
            try:
                outcome[0] = self.value(node, live)
            except Missing as missing:
                outcome[0] = missing

        restore_value(f"`{name}`", decode)
        if outcome[0] is ABSENT or issubclass(type(outcome[0]), Missing):
            raise Missing() if outcome[0] is ABSENT else outcome[0]
        return outcome[0]

    def _restore_variables(
        self, depth: int, nodes: Mapping[str, Any], live: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the values for the variables of the frame at `depth`."""
        changed = [[name, node] for name, node in nodes.items() if node != ["same"]]
        before = self._setup_variables
        return {
            name: before[name]
            for name, node in nodes.items()
            if node == ["same"] and name in before
        } | self._restore_entries(depth, changed, live)

    def _restore_entries(
        self, place: int | str, pairs: Sequence[Any], live: Mapping[Any, Any]
    ) -> dict[Any, Any]:
        """Decode pairs of a key and a value, and return those that can be restored.

        `place` is as in `_RestoredEntry`. The paths of the other pairs are added to `missing`.
        """
        path = place if isinstance(place, str) else ""
        found: dict[Any, Any] = {}
        restored = []
        lacking: set[str] = set()
        prefixes = self._prefixes_of(place) if self.kept else ()
        changing = set(self._saved["data"].get("changing", ()))
        for position, (key_node, node) in enumerate(pairs):
            if type(key_node) is list:  # an encoded key means nothing to a reader
                name = path + label_of(key_node, position)
            else:
                name = f"{path}.{key_node}" if path else key_node
            try:
                key = self.value(key_node, ABSENT)
                # The user may have excluded this entry in `UNBROKEN_VARIABLES`.
                if self._is_excluded(name) or self._is_excluded(path + label_of(key, 0)):
                    found |= {key: live[key]} if key in live else {}
                    continue
                if key in live and self._is_outdated(node, live[key], is_variable=not path):
                    (self.outdated_entries if path else self.outdated_variables).append(name)
                found[key] = self._decoded(name, node, live.get(key, ABSENT))
                is_kept = any(f"{prefix}{key_node}" in self.kept for prefix in prefixes)
                if is_kept and key in live:
                    found[key] = live[key]
                elif is_kept and node is True:
                    # A stop flag that the set-up has not assigned has its default in the class. It
                    # must not come back as True.
                    found[key] = False
                else:
                    restored.append(_RestoredEntry(place, key, node))
            except Missing as missing:
                lacking.update(names_in_path(name)[-1:])
                if not missing.is_harmless:
                    self.missing.append(name)
                if {name, path + label_of(key_node, position)} & changing:
                    self.outdated_entries.append(name)
                elif type(missing) is Lost and not path and key in live:
                    self.outdated_variables.append(name)
        for key, value in list(found.items()) if lacking else ():
            # A variable that this process has not assigned yet has no other value to keep.
            is_flag = type(value) is bool and (path or key in live)
            if is_flag and may_guard(str(key), value, frozenset(lacking), self._files_of(path)):
                del found[key]
        self._restored += [entry for entry in restored if entry.key in found]
        return found

    def _prefixes_of(self, place: int | str) -> tuple[str, ...]:
        """Return what may precede the name of a frame's variable or an object's entry in `kept`."""
        if isinstance(place, int):
            return "", f"{self.functions[place]}."
        is_module = issubclass(type(self.graph.objects[place]), ModuleType)
        return ("", ".", "<module>.") if is_module else ("", ".")

    def _files_of(self, path: str) -> frozenset[str]:
        """Return the source files that may assign the entries of an object, or the variables."""
        cls: Any = type(self.graph.objects.get(path))
        return files_of_class(cls).union(SOURCES)

    def _is_outdated(self, node: Any, live: Any, *, is_variable: bool) -> bool:
        """Return True if training had put unsavable data here, and `live` is still the set-up's.

        After `data = data.filter(...)`, for example, the node has only the class of the new data
        set, and the restart would train on the unfiltered one.

        A `live` of None counts only for a variable, which is saved because the script reads it
        again. An attribute that was None may have got a result which nothing reads.
        """
        match node:
            # The set-up's iterator would deliver its first pass again.
            case ["keep", _, False] if type(live) is Cursor and self.graph.path_of(live):
                return True
            case ["keep", name, False] if self.graph.path_of(live) or (
                is_variable and live is None
            ):
                with contextlib.suppress(Missing):
                    return _is_data(class_named(name, live))
        return False

    def _restore_holder(self, path: str, holder: Holder, change: list[Any] | None) -> None:
        """Queue the write that gives one of the set-up's objects its saved content.

        With no stored `change`, that is its initial content, because code that the restart
        has run again, such as the start of the epoch, may have modified it. `holder` has the object
        and its initial content.
        """
        value, before = holder
        # Keep the decoder from reusing the initial entries for other values. Later snapshots assume
        # that they are unchanged, even those that have no path.
        if change is not None:
            self._taken.update(map(id, before if isinstance(before, list) else before.values()))
        if isinstance(before, list):
            try:
                items = before if change is None else self._changed_items(change, value, before)
            except (Missing, IndexError):
                self.missing.append(path)
                return
            self._pending_writes.append((path, partial(self._fill_if_changed, value, items)))
            return
        live = self.graph.entries_of(value) or {}
        _, pairs, removed_keys = change or (None, [], [])
        wanted = dict(before)
        for key in removed_keys:
            wanted.pop(self.value(key, ABSENT), None)
        wanted |= self._restore_entries(path, pairs, live)
        # What a dataset has opened or cached in this process stays. See `LoopEncoder.changes`.
        is_cache = change is None and issubclass(type(value), Dataset)
        if not is_cache:
            self._pending_writes.append((path, partial(self.assign, value, wanted)))

    def _fill_if_changed(self, sequence: Any, items: list[Any]) -> None:
        """Give a list, deque or set these items, unless it has exactly these already."""
        if not entries.are_identical(entries.items_of(sequence), items):
            self.fill(sequence, items)

    def _changed_items(self, change: list[Any], live: Any, before: list[Any]) -> list[Any]:
        """Return a sequence's items from an "order" or "items" change."""
        return (
            [before[place] for place in change[1]]
            if change[0] == "order"
            else self.items(change[1], live)
        )

    def value(self, node: Any, live: Any) -> Any:
        """Decode a node. This override adds cursors, and the stubs of dropped iterator parts."""
        match node:
            case ["cursor", number, count, path, origin]:
                # The origin is a whole node if the loop has built the loader, or else a path or
                # None.
                is_new = type(origin) is list
                origin = self.value(origin, ABSENT) if is_new else self.graph.objects.get(origin)
                live = ABSENT if is_new else live
                return self._restore_cursor(
                    self._saved["cursors"][number], count, path, origin, live
                )
            # The start of the epoch has made this iterator again, and it has got a cursor since.
            case ["keep", *_] if type(live) is Cursor and not self.graph.path_of(live):
                return live
            case ["pass", loader]:
                if loader not in self._passes:
                    self._passes[loader] = LOADERS.new_pass(loader)
                if self._passes[loader] is None:
                    raise Missing
                return self._passes[loader]
            case ["dropped", path]:
                # An unsaved part, such as a thread, of an iterator that the script will replace.
                return DroppedPart(path, self.missing)
        return super().value(node, live)

    def new(self, number: int, content: list[Any], live: Any) -> Any:
        """Create an object that the loop had built. This override adds loaders and optimizers."""
        match content:
            case ["collator", name]:
                return COLLATORS[name]
            case ["optimizer", name, attributes]:
                cls = class_named(name, live)
                if not issubclass(cls, Optimizer):
                    raise Missing
                # If the start of the epoch has made it again, a scheduler may refer to that one.
                optimizer = self._built[number] = (
                    live if self._claim(live, cls) else cls.__new__(cls)
                )
                optimizer.__setstate__(self.value(attributes, ABSENT))
                return optimizer
            case ["data", name, path, attributes]:
                cls = self.graph.objects.get(path) or class_named(name, live)
                if not is_data_class(cls):
                    raise Missing
                self._built[number] = value = object.__new__(cls)
                for key, child in self.pairs(attributes, {}).items():
                    entries.put(value, key, child)
                return value
        return super().new(number, content, live)

    def _restore_cursor(
        self, number: int, count: int, path: str | None, origin: Any, live: Any
    ) -> Cursor:
        """Return the cursor for `goals[number]`, replayed until it has delivered `count` items.

        It is the cursor that the restarted script has made, if there is a suitable one. Otherwise
        it is a new cursor over `origin`. Raises `Missing` if there is neither.
        """
        goal = self._goals[number]
        if number not in self._replayed_cursors:
            cursor: Any = self.graph.objects.get(path) if path is not None else live
            is_remade = (
                type(cursor) is Cursor
                and self.graph.path_of(cursor) == path
                and cursor.goal is None
                and cursor.count <= count
            )
            if is_remade:
                cursor.set_goal(goal)
            elif origin is not None:
                cursor = Cursor(origin)
                cursor.set_goal(goal)
                cursor.start(cursor.origin)
            else:
                raise Missing
            self._replayed_cursors[number] = cursor
        # `resplit` may have changed the goal's count. "count_before" is then the count that the
        # captures were saved with.
        is_final = count == goal.get("count_before", goal["count"])
        wanted = goal["count"] if is_final else min(count, goal["count"])
        self._replayed_cursors[number].advance(wanted)
        return self._replayed_cursors[number]


def _is_data(cls: Any) -> bool:
    """Return True for a collection or a function, which the set-up's value cannot stand in for.

    For any other object, such as a client or a pipe, the set-up's may do as well.
    """
    is_collection = hasattr(cls, "__len__") and hasattr(cls, "__getitem__") and cls is not Cursor
    return is_collection or cls in (FunctionType, partial)


class BetweenItemsRestorer(Restorer):
    """Restores the variables between two items of a generator's replay. See `cursors.BodyStandIn`.

    It leaves iterators and random generators as they are, because the replay is moving them.
    """

    def restore_states(self) -> None:
        pass

    def value(self, node: Any, live: Any) -> Any:
        match node:
            case ["cursor" | "pass", *_] if live is ABSENT:
                raise Missing
            case ["cursor" | "pass", *_]:
                return live
        return super().value(node, live)
