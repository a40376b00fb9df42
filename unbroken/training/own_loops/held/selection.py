"""Decide the fate of each value that training has assigned.

None is dropped in silence, unless it belongs to the process.

saved             tensors, generators, and the plain values of training state
of the process    timers, files, clients, functions and activations
left              named at a restart: caches, long logs, and values that may describe the process,
                  such as the flag `is_connected`
lost              named in a warning at once: tensors, optimizers and iterators that a restart
                  cannot put back
"""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from typing import Any, Literal

import numpy as np
import torch
from torch import nn

from unbroken.state.discovery import entries
from unbroken.state.discovery.encoder import state_of
from unbroken.state.discovery.graph import ABSENT
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.discovery.selected import NO_VARIABLES, Variables
from unbroken.training.own_loops.held.codec import Encoded, HeldEncoder
from unbroken.training.own_loops.held.graph import CONTAINERS, DATA_CLASSES, HeldGraph, Owner
from unbroken.training.own_loops.held.initial_entries import InitialEntries
from unbroken.training.own_loops.held.record import Change

MAX_GROWTHS = 64
"""A list of tensors that has grown so often collects outputs.

Saving it would cost more with every step.
"""

Fate = Literal["saved", "of the process", "left", "lost"]

_DURATION = re.compile(r"(?<![a-z])(time|runtime|elapsed|duration|deadline|seconds)(?![a-z])")
_STATEFUL = (Kind.TENSOR, Kind.ARRAY, Kind.MODULE, Kind.OPTIMIZER, Kind.ITERATOR)


class Selection:
    """Follows one graph.

    Args:
        is_attached: The script does not know of restarts. One that calls unbroken may count or
            collect per process on purpose, and has `extras` for what it wants back.

    Attributes:
        saved, left, lost, encoder: The result of the last `update`.
    """

    def __init__(
        self,
        graph: HeldGraph,
        models: Mapping[str, nn.Module],
        *,
        is_attached: bool,
        variables: Variables = NO_VARIABLES,
    ) -> None:
        self.graph = graph
        self.initial_entries = InitialEntries(graph)
        self._models = models
        self._is_attached = is_attached
        self._variables = variables
        self._first_states = {path: state_of(value) for path, value in graph.with_state.items()}
        self._first_shapes = {
            path: value.shape for path, value in graph.tensors.items() if graph.leaves(path)
        }
        self._first_marks = {
            path: _mark_of(value)
            for path, value in {**graph.optimizers, **graph.with_gradients}.items()
        }
        self._given_up: dict[str, Fate] = {}
        self._lengths: dict[str, int] = {}
        self._growths: Counter[str] = Counter()
        self._were_empty: set[str] = set()
        """The attributes that were None or absent when training began."""
        self._measuring: set[Owner] = set()
        """The objects in which training has replaced a float, such as the best loss."""
        self._restored: set[tuple[str, str | None]] = set()
        self._always_left = [*graph.lost, *graph.unexplored]
        graph.watch()

    def update(self, is_covered: Callable[[Sequence[torch.Tensor]], bool]) -> None:
        """Encode what has changed.

        `is_covered` tells whether other parts of the snapshot hold some tensors.
        """
        self.graph.forget_discarded()
        self._always_left += self.graph.release_assigned_variables()
        candidates = [
            candidate
            for candidate in self._candidates()
            if candidate[2] not in self._given_up and not self._variables.names(candidate[2])
        ]
        fates = dict(self._given_up)
        incomplete: set[Owner] = set()
        referenced: set[str] = set()
        while True:
            self.encoder = HeldEncoder(self.graph, self.initial_entries, self._models)
            found = [self.encoder.encode(*candidate) for candidate in candidates]
            referenced |= self.encoder.referenced
            fates |= self._judge(found, is_covered, incomplete)
            self.saved = [one for one in found if fates[one.name] == "saved"]
            if len(self.saved) == len(found) or not self.encoder.has_aliases:
                break
            candidates = [candidate for candidate in candidates if fates[candidate[2]] == "saved"]
        self.graph.forget_orphans(referenced)
        self.left = [name for name, fate in fates.items() if fate == "left"]
        self.left += [name for name in self._always_left if not self._variables.names(name)]
        self.lost = [name for name, fate in fates.items() if fate == "lost"]

    def undo(self) -> None:
        """Take back what repeated code has assigned to the plain attributes of training state.

        A snapshot omits unchanged ones.
        """
        graph = self.graph
        for path in graph.written():
            holder, before = graph.holders[path]
            owner = graph.owners[path]
            if (
                isinstance(before, list)
                or not (owner.is_in_model or owner.has_tensors)
                or owner.has_caches
            ):
                continue
            now = graph.entries_of(holder) or {}
            changed = [
                key
                for key in now
                if before.get(key) is not ABSENT and not _is_kept(before, key, now[key])
            ]
            # Else they may describe a file or a cache.
            if all(type(before.get(key)) in (bool, int, float) for key in changed):
                for key in changed:
                    entries.put(holder, key, before[key])

    def expect(self, changes: Sequence[Change], kept: Set[str]) -> None:
        """Prepare for a restore that refers to the paths in `kept`.

        Its values stay saved, even if they equal the script's.
        """
        graph = self.graph
        for change in changes:
            self._restored.add((change.path, change.key))
            self._first_states.pop(change.path, None)
            self._first_marks.pop(change.path, None)
            if change.path not in graph.holders:
                continue
            before = graph.holders[change.path].before
            if change.key is not None:
                graph.release(change.path, [change.key])
            else:  # a dict may still refer to its first values
                graph.release(
                    change.path,
                    [key for key in before if graph.path_of(before[key]) not in kept]
                    if type(before) is dict
                    else None,
                )

    def _candidates(self) -> list[tuple[str, str | None, str, Any]]:
        """Return the arguments of `HeldEncoder.encode` for each change, and let go of the values
        that were replaced.
        """
        graph = self.graph
        found: list[tuple[str, str | None, str, Any]] = []
        for path in graph.written():
            if path in graph.holders:
                found += self._changes_of(path)
        found = [candidate for candidate in found if candidate[0] in graph.holders]
        found += [
            (path, None, path, one)
            for path, one in graph.with_state.items()
            if state_of(one) != self._first_states.get(path)
        ]
        for path, optimizer in graph.optimizers.items():
            if self._has_moved(path, optimizer):
                found.append((path, None, path, optimizer))
        for path, parameter in graph.with_gradients.items():
            if self._has_moved(path, parameter):
                found.append((path, "grad", f"{path.rpartition(' ')[0]}.grad", parameter.grad))
        return found

    def _has_moved(self, path: str, value: Any) -> bool:
        if path in self._first_marks and self._first_marks[path] != _mark_of(value):
            del self._first_marks[path]
        return path not in self._first_marks

    def _changes_of(self, path: str) -> Iterator[tuple[str, str | None, str, Any]]:
        graph = self.graph
        holder, before = graph.holders[path]
        if isinstance(before, list):
            graph.release(path)
            yield path, None, path, holder
            return
        now = graph.entries_of(holder) or {}
        is_container = graph.is_container(path)
        keys = [
            key
            for key in (before if is_container else before | now)
            if key not in now or not _is_kept(before, key, now[key])
        ]
        for key in keys:
            name = graph.child_path(path, holder, key, 0)
            value = now.get(key, ABSENT)
            if before.get(key) is None:
                self._were_empty.add(name)
            if (
                issubclass(type(value), float | np.floating)
                and not graph.timers.clock_of(name, value)
                and not _is_duration(key)
            ):
                self._measuring.add(graph.owners[path])
            if not is_container:
                yield path, key, name, value
        graph.release(path, keys)
        if is_container:
            yield path, None, path, holder

    def _judge(
        self,
        found: list[Encoded],
        is_covered: Callable[[Sequence[torch.Tensor]], bool],
        incomplete: set[Owner],
    ) -> dict[str, Fate]:
        """First settle what does not depend on the other attributes of the object."""
        fates: dict[str, Fate] = {}
        with_tensors = set()
        for one in found:
            owner = self._owner_of(one)
            if (fate := self._own_fate(one, owner)) is None:
                continue
            has_opened = one.name in self._were_empty and not all(
                issubclass(type(handle), DATA_CLASSES) for handle in one.handles
            )
            if (
                has_opened
                or (one.change.key is None and one.handles)
                or (one.tensors and fate in ("left", "lost"))
            ):
                incomplete.add(owner)
            above: Owner | None = owner if one.tensors and fate == "saved" else None
            while above is not None:
                with_tensors.add(above)
                above = above.parent
            is_elsewhere = bool(one.tensors) and is_covered(
                self.encoder.tensors[one.tensors.start : one.tensors.stop]
            )
            fates[one.name] = "of the process" if is_elsewhere else fate
        for one in (one for one in found if one.name not in fates):
            owner = self._owner_of(one)
            is_saved = self._is_training_state(
                one, owner, has_tensors=owner in with_tensors, is_incomplete=owner in incomplete
            )
            fates[one.name] = "saved" if is_saved else "left"
        return fates

    def _own_fate(self, one: Encoded, owner: Owner) -> Fate | None:
        """Return None for a plain value."""
        kind = kind_of(one.value)
        is_named = self.graph.path_of(one.value) is not None
        if (kind is Kind.TENSOR and not one.value.is_leaf) or (kind is Kind.CODE and not is_named):
            return "of the process"
        is_collection = owner.is_container and not (
            self._is_attached or owner.has_tensors or owner in self._measuring
        )
        if one.is_too_large or self._keeps_growing(one):
            self._given_up[one.name] = "lost" if one.tensors and not is_collection else "left"
            return self._given_up[one.name]
        if one.handles:
            if not is_collection and (
                one.tensors or any(kind_of(handle) in _STATEFUL for handle in one.handles)
            ):
                return "lost"
            return (
                "left"
                if one.name in self.encoder.unsaved or one.handles[0] is not one.value
                else "of the process"
            )
        if one.tensors:
            return "left" if is_collection or self._is_cache(one, owner) else "saved"
        had_tensor = one.name in self._first_shapes or one.change.path in self.graph.with_gradients
        return "saved" if had_tensor or kind in (Kind.GENERATOR, Kind.OPTIMIZER) else None

    def _is_training_state(
        self, one: Encoded, owner: Owner, *, has_tensors: bool, is_incomplete: bool
    ) -> bool:
        """Guess whether a value without tensors belongs to the training."""
        cls = type(one.value)
        has_tensors |= owner.has_tensors
        # A flag or a count may say that a file is open or that a cache is filled.
        if (is_incomplete or owner.has_caches) and (cls is not float or owner.is_layer):
            return False
        if (one.change.path, one.change.key) in self._restored:
            return True
        is_window = cls is deque and one.value.maxlen is not None
        # Another container may be a log.
        if is_window or (owner.is_in_model and kind_of(one.value) not in CONTAINERS):
            return True
        if (
            _is_duration(one.change.key)
            and cls is float
            and one.change.node == one.value
            and not has_tensors
        ):
            return False  # a time limit applies to one launch
        is_trainer = owner.path == "trainer"
        if cls is bool and (is_trainer or kind_of(self.graph.objects.get(owner.path)) is Kind.CODE):
            return False  # these say what the process has prepared
        return (
            has_tensors
            or is_trainer
            or owner in self._measuring
            or (self._is_attached and cls is not bool)
        )

    def _is_cache(self, one: Encoded, owner: Owner) -> bool:
        """Return True for a tensor that a layer of the trained model has created or resized, such
        as a mask or a kept activation.
        """
        if not owner.is_layer:
            return False
        encoder = self.encoder
        shapes = {
            encoder.tensor_paths[number]: encoder.shards.get(number, encoder.tensors[number]).shape
            for number in one.tensors
        }
        return any(self._first_shapes.get(path) != shape for path, shape in shapes.items())

    def _keeps_growing(self, one: Encoded) -> bool:
        is_bounded = kind_of(one.value) is Kind.OPTIMIZER or (
            type(one.value) is deque and one.value.maxlen is not None
        )
        if is_bounded:
            return False
        self._growths[one.name] += len(one.tensors) > self._lengths.get(one.name, 0)
        self._lengths[one.name] = len(one.tensors)
        return min(self._growths[one.name], len(one.tensors)) > MAX_GROWTHS

    def _owner_of(self, one: Encoded) -> Owner:
        return self.graph.owners.get(one.change.path, self.graph.owners[""])


def _mark_of(value: Any) -> list[Any]:
    """Return something that changes when an optimizer steps, or a parameter gets a gradient."""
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


def _is_kept(before: Mapping[Any, Any], key: Any, value: Any) -> bool:
    return entries.is_same(before.get(key, ABSENT), value)


def _is_duration(key: Any) -> bool:
    return type(key) is str and _DURATION.search(key.lower()) is not None
