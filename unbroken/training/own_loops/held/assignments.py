"""Find what training has changed in a script's objects, other than by writing to a tensor.

    self.best_loss = loss          an attribute is assigned or deleted
    self.recent.append(loss)       a container gets another content
    self.dice.random()             a random generator or a byte buffer gets another state
    self.optimizer.step()          an unregistered optimizer steps
    loss.backward()                a parameter outside the models gets a gradient

Each is called an *assignment* here. A snapshot describes all differences from the objects that the
script has built, so an assignment that was found once is returned by every later search too.

An *owner* is an object together with the containers in its attributes. See `graph.Owner`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

import numpy as np
import torch

from unbroken.state.discovery import entries
from unbroken.state.discovery.encoder import state_of
from unbroken.state.discovery.graph import ABSENT
from unbroken.training.own_loops.held.graph import HeldGraph, Owner
from unbroken.training.own_loops.held.library_attributes import NewAttributes
from unbroken.training.own_loops.held.record import Change
from unbroken.training.own_loops.held.tags import Tags

_DURATION = re.compile(r"(?<![a-z])(time|runtime|elapsed|duration|deadline|seconds)(?![a-z])")


class Assignment(NamedTuple):
    """One changed value, before it is encoded.

    Attributes:
        path: The path of the object that has changed, such as "trainer".
        key: The changed attribute, such as "best_loss". None if the object has changed as a whole.
        name: The path of the changed value, such as "trainer.best_loss".
        value: The attribute's value, or `ABSENT` if it is deleted. Without a key, the object.
    """

    path: str
    key: str | None
    name: str
    value: Any


class AssignmentTracker:
    """Compares a graph's objects with what they held when the graph was built.

    Create it right after the graph, and only one for each graph.

    Attributes:
        initially_empty: The paths of the assigned entries that were None or absent at first.
        owners_with_metrics: The owners in which training has assigned a float that is neither a
            time nor a duration, such as the best loss.
    """

    def __init__(self, graph: HeldGraph) -> None:
        self.initially_empty: set[str] = set()
        self.owners_with_metrics: set[Owner] = set()
        self._graph = graph
        self._restored: set[tuple[str, str | None]] = set()  # the path and key of each change
        # A path that is missing from one of these two dicts counts as changed.
        self._initial_states = {path: state_of(value) for path, value in graph.with_state.items()}
        self._initial_versions = {
            path: _version_of(value)
            for path, value in {**graph.optimizers, **graph.with_gradients}.items()
        }
        self._tags = Tags(graph.taggable)
        self._new_attributes = NewAttributes(graph.unsearched_layers, graph.assigned.names)
        graph.watch()

    def find(self) -> list[Assignment]:
        """Return all assignments so far, and drop the graph's references to replaced values."""
        graph = self._graph
        found: list[Assignment] = []
        # Dropping a replaced value also drops the objects that only this value held. Changes in
        # those objects no longer matter, whether they come later in this loop or came earlier.
        for path in graph.written():
            if path in graph.holders:
                found += self._assignments_in(path)
        found = [assignment for assignment in found if assignment.path in graph.holders]
        found += [
            Assignment(path, None, path, value)
            for path, value in graph.with_state.items()
            if state_of(value) != self._initial_states.get(path)
        ]
        found += [
            Assignment(path, key, f"{path.removeprefix(':')}.{key}", value)
            for path, key, value in (*self._tags.changed(), *self._new_attributes.changed())
        ]
        for path, optimizer in graph.optimizers.items():
            if self._has_ever_changed(path, optimizer):
                found.append(Assignment(path, None, path, optimizer))
        for path, parameter in graph.with_gradients.items():
            if self._has_ever_changed(path, parameter):
                parameter_path = path.removesuffix(" gradient")
                found.append(Assignment(path, "grad", f"{parameter_path}.grad", parameter.grad))
        return found

    def was_restored(self, change: Change) -> bool:
        """Return True if the snapshot that this process resumed from had a change in this place."""
        return (change.path, change.key) in self._restored

    def undo_repeated_assignments(self) -> None:
        """Reset the numbers and flags that were assigned in a model or beside tensors.

        Call before a restore. A restart runs some of the script's code a second time, which may
        increment a counter. A snapshot omits the attributes that had not changed when it was taken,
        so the restore alone would not reset that counter.
        """
        graph = self._graph
        for path in graph.written():
            holder, before = graph.holders[path]
            owner = graph.owners[path]
            has_training_state = owner.is_in_model or owner.has_tensors
            if (
                isinstance(before, list)
                or not has_training_state
                or graph.has_resized_buffer(owner)
            ):
                continue
            now = graph.entries_of(holder) or {}
            # `ABSENT` marks an entry whose initial value has been dropped, and cannot be put back.
            changed = [
                key
                for key in now
                if before.get(key) is not ABSENT and not _has_initial_value(before, key, now[key])
            ]
            # If anything else has changed too, the numbers may describe a new file or cache.
            if all(type(before.get(key)) in (bool, int, float) for key in changed):
                for key in changed:
                    entries.put(holder, key, before[key])

    def prepare_restore(self, changes: Sequence[Change], referenced: Set[str]) -> None:
        """Count the places of these changes as assigned. Call before the changes are applied.

        Later snapshots then include the restored values, even those that equal the script's.

        Args:
            referenced: The paths that the changes refer to. The graph must keep these objects.
        """
        graph = self._graph
        for change in changes:
            self._restored.add((change.path, change.key))
            self._initial_states.pop(change.path, None)
            self._initial_versions.pop(change.path, None)
            if change.path not in graph.holders:
                continue
            before = graph.holders[change.path].before
            if change.key is not None:
                graph.release(change.path, [change.key])
            elif type(before) is dict:  # the restored dict may still hold some initial values
                unused = [key for key in before if graph.path_of(before[key]) not in referenced]
                graph.release(change.path, unused)
            else:
                graph.release(change.path)

    def _has_ever_changed(self, path: str, value: Any) -> bool:
        """Return True if an optimizer or a parameter's gradient has changed, now or earlier."""
        if path in self._initial_versions and self._initial_versions[path] != _version_of(value):
            del self._initial_versions[path]
        return path not in self._initial_versions

    def _assignments_in(self, path: str) -> Iterator[Assignment]:
        """Yield one assignment for a changed container, or one for each changed attribute."""
        graph = self._graph
        holder, before = graph.holders[path]
        if isinstance(before, list):  # the items of a list, deque or set
            graph.release(path)
            yield Assignment(path, None, path, holder)
            return
        now = graph.entries_of(holder) or {}
        is_dict = graph.is_container(path)
        changed = [
            key
            for key in (before if is_dict else before | now)
            if key not in now or not _has_initial_value(before, key, now[key])
        ]
        for key in changed:
            name = graph.child_path(path, holder, key, 0)
            # A restored attribute may be one that this graph does not watch, such as a BatchNorm's
            # `momentum` that was None at the restart. It has not been deleted.
            value = now[key] if key in now else (entries.read(holder) or {}).get(key, ABSENT)
            if before.get(key) is None:
                self.initially_empty.add(name)
            if (
                issubclass(type(value), float | np.floating)
                and not graph.timers.clock_of(name, value)
                and not names_duration(key)
            ):
                self.owners_with_metrics.add(graph.owners[path])
            if not is_dict:
                yield Assignment(path, key, name, value)
        graph.release(path, changed)
        if is_dict:
            yield Assignment(path, None, path, holder)


def names_duration(key: Any) -> bool:
    """Return True for a name such as "elapsed" or "train_time"."""
    return type(key) is str and _DURATION.search(key.lower()) is not None


def _version_of(value: Any) -> list[Any]:
    """Return a list that changes when an optimizer steps, or when a parameter gets a gradient."""
    if torch.is_tensor(value):
        parts = [value.grad]
    else:
        tables = (
            table
            for table in (*value.param_groups, *getattr(value, "state", {}).values())
            if isinstance(table, dict)
        )
        parts = [part for table in tables for name, part in table.items() if name != "params"]
    return [(id(part), part._version) if torch.is_tensor(part) else repr(part) for part in parts]


def _has_initial_value(before: Mapping[Any, Any], key: Any, value: Any) -> bool:
    return entries.is_same(before.get(key, ABSENT), value)
