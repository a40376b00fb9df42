"""Decide which of the values that training has assigned go into a snapshot.

Restoring everything would do harm. After `self.file, self.is_open = open(name), True`, a restart
that got back `is_open` would write to a file that it has not opened. So each value gets a `Fate`.
No value is dropped in silence, unless it belongs to the process.

A value with tensors, or with an object that cannot be saved, decides its own fate. The fate of a
*plain value*, such as a number or a list of strings, is a guess from the other attributes of its
object, the *owner*. For example, a count beside a moving average is saved.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from unbroken.state import model_state
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.discovery.selected import NO_VARIABLES, Variables
from unbroken.training.own_loops.held.assignments import AssignmentTracker, names_duration
from unbroken.training.own_loops.held.codec import EncodedChange, HeldEncoder
from unbroken.training.own_loops.held.graph import (
    CONTAINERS,
    DATA_CLASSES,
    NO_PARENT,
    HeldGraph,
    Owner,
)
from unbroken.training.own_loops.held.initial_entries import InitialEntries

MAX_PLAIN_INTEGERS = 4096
"""An integer tensor up to this size, such as one offset per sample, is not taken for a cache."""

_TRAINER_PATH = "trainer"
"""The name that adapters give to the trainer among the roots."""

_STATEFUL_KINDS = (Kind.TENSOR, Kind.ARRAY, Kind.MODULE, Kind.OPTIMIZER, Kind.ITERATOR)

AreSavedElsewhere = Callable[[Sequence[torch.Tensor]], bool]
"""Tells whether other parts of the snapshot, such as the extras, hold all of these tensors."""


class Fate(enum.Enum):
    """What becomes of an assigned value."""

    SAVED = enum.auto()
    """Tensors, random generators, and the plain values of training state."""

    IGNORED = enum.auto()
    """Neither saved nor mentioned: files, locks, closures, activations, and tensors that another
    part of the snapshot holds.
    """

    LEFT = enum.auto()
    """Left to the script, and listed at a restart: caches, and values that may describe
    the process, such as the flag `is_connected`.
    """

    LOST = enum.auto()
    """Named in a warning at once: tensors, optimizers and iterators that a restart cannot put
    back.
    """


class Selection:
    """Encodes the assignments in one graph, and sorts them by their fate.

    Create it when training begins, and call `update` before each snapshot.

    Args:
        is_attached: The script runs under `unbroken run --attach`, and does not know of restarts.
            More of its plain values are saved then. A script that calls unbroken may count or
            collect per process on purpose, and has `extras` for what it wants back.
        variables: The paths that the user has chosen to save or to leave. They get no fate here.

    Attributes:
        saved: The changes that the last `update` has chosen for the snapshot.
        encoder: The encoder that has the tensors of those changes.
        left, lost: The paths with these fates at the last `update`.
        lost_data: The paths of what is surely training state, and cannot be saved.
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
        self.assignments = AssignmentTracker(graph)
        graph.start_audit(graph.ignored_ids)
        self._models = models
        self._is_attached = is_attached
        self._variables = variables
        self._initial_shapes = {
            path: value.shape for path, value in graph.tensors.items() if graph.local_tensors(path)
        }
        # The large values that are left to the script. They are not encoded again.
        self._large_and_left: dict[str, Fate] = {}
        # What the graph cannot watch, or has stopped watching. These paths may have changed.
        self._unwatched = [*graph.lost, *graph.unexplored]

    def update(self, are_saved_elsewhere: AreSavedElsewhere) -> None:
        """Find and encode the assignments, and set `saved`, `encoder`, `left` and `lost`."""
        self.graph.forget_discarded()
        self._unwatched += self.graph.release_assigned_variables()
        assignments = [
            one
            for one in self.assignments.find()
            if one.name not in self._large_and_left and not self._variables.names(one.name)
            if not (one.path in self.graph.layer_registries and _is_part_of_model(one.value))
        ]
        fates = dict(self._large_and_left)
        incomplete_owners: set[Owner] = set()
        referenced: set[str] = set()
        lost_data: set[str] = set()
        while True:
            self.encoder = HeldEncoder(self.graph, self.initial_entries, self._models)
            encoded = [self.encoder.encode(*assignment) for assignment in assignments]
            referenced |= self.encoder.referenced
            lost_data |= self.encoder.too_deep
            fates |= self._decide_fates(encoded, are_saved_elsewhere, incomplete_owners)
            self._large_and_left |= {
                one.name: Fate.LEFT
                for one in encoded
                if one.is_large and fates[one.name] is Fate.LEFT
            }
            lost_data |= {
                one.name
                for one in encoded
                if fates[one.name] is Fate.LOST
                and any(kind_of(part) is Kind.OPTIMIZER for part in one.unsavable)
            }
            self.saved = [one for one in encoded if fates[one.name] is Fate.SAVED]
            if len(self.saved) == len(encoded) or not self.encoder.has_aliases:
                break
            # A saved change may refer to a part of a dropped change. Encode the saved ones alone.
            assignments = [one for one in assignments if fates[one.name] is Fate.SAVED]
        self.graph.forget_orphans(referenced)
        self.lost_data = lost_data
        self.left = [name for name, fate in fates.items() if fate is Fate.LEFT]
        self.left += [name for name in self._unwatched if not self._variables.names(name)]
        self.lost = [name for name, fate in fates.items() if fate is Fate.LOST]

    def _decide_fates(
        self,
        encoded: list[EncodedChange],
        are_saved_elsewhere: AreSavedElsewhere,
        incomplete_owners: set[Owner],
    ) -> dict[str, Fate]:
        """Return the fate of each change by its name, and add to `incomplete_owners`.

        The plain values come last, because their fates depend on the others in the same owner.
        """
        fates: dict[str, Fate] = {}
        owners_with_saved_tensors = set()
        for one in encoded:
            owner = self._owner_of(one)
            if (fate := self._fate_by_content(one, owner)) is None:
                continue
            if self._makes_owner_incomplete(one, fate):
                incomplete_owners.add(owner)
            numbers = one.tensor_numbers
            above: Owner | None = owner if numbers and fate is Fate.SAVED else None
            while above is not None:
                owners_with_saved_tensors.add(above)
                above = above.parent
            if numbers and are_saved_elsewhere(self.encoder.tensors[numbers.start : numbers.stop]):
                fate = Fate.IGNORED
            fates[one.name] = fate
        for one in encoded:
            if one.name in fates:
                continue
            owner = self._owner_of(one)
            is_saved = self._is_training_state(
                one,
                owner,
                has_tensors=owner.has_tensors or owner in owners_with_saved_tensors,
                is_incomplete=owner in incomplete_owners,
            )
            fates[one.name] = Fate.SAVED if is_saved else Fate.LEFT
        return fates

    def _fate_by_content(self, one: EncodedChange, owner: Owner) -> Fate | None:
        """Return the fate that the value itself decides, or None for a plain value."""
        kind = kind_of(one.value)
        is_activation = kind is Kind.TENSOR and not one.value.is_leaf
        if (is_activation or kind is Kind.CODE) and self.graph.path_of(one.value) is None:
            is_named_code = kind is Kind.CODE and one.change.node[0] == "new"
            return Fate.SAVED if is_named_code else Fate.IGNORED
        # Such as a variable `losses = []`, which a script that calls unbroken fills for a plot.
        collects_outputs = owner.is_container and not (
            self._is_attached or owner.has_tensors or owner in self.assignments.owners_with_metrics
        )
        has_tensors = bool(one.tensor_numbers)
        if one.unsavable:
            has_state = has_tensors or any(
                kind_of(part) in _STATEFUL_KINDS for part in one.unsavable
            )
            if has_state and not collects_outputs:
                return Fate.LOST
            # The value is itself a lock, a logger or the like. An unknown object is in `unsaved`.
            is_harmless = one.unsavable[0] is one.value and one.name not in self.encoder.unsaved
            return Fate.IGNORED if is_harmless else Fate.LEFT
        if has_tensors and self._is_cache(one, owner):
            # A few numbers count as a plain value, so they are left if they describe a cache.
            return None if _is_few_numbers(one.value) else Fate.LEFT
        if has_tensors:
            return Fate.LEFT if collects_outputs else Fate.SAVED
        # Such as None in the place of a tensor or a gradient. A restart must drop the tensor too.
        had_tensor = (
            one.name in self._initial_shapes or one.change.path in self.graph.with_gradients
        )
        return Fate.SAVED if had_tensor or kind in (Kind.GENERATOR, Kind.OPTIMIZER) else None

    def _makes_owner_incomplete(self, one: EncodedChange, fate: Fate) -> bool:
        """Return True if a restart will lack something that the owner's flags may describe."""
        # As in `self.file = open(name)`, where the attribute was None.
        has_opened = one.name in self.assignments.initially_empty and any(
            not issubclass(type(part), DATA_CLASSES) for part in one.unsavable
        )
        is_unsavable_content = one.change.key is None and bool(one.unsavable)
        has_unsaved_tensors = bool(one.tensor_numbers) and fate in (Fate.LEFT, Fate.LOST)
        return has_opened or is_unsavable_content or has_unsaved_tensors

    def _is_training_state(
        self, one: EncodedChange, owner: Owner, *, has_tensors: bool, is_incomplete: bool
    ) -> bool:
        """Guess whether a plain value belongs to the training, and not to the process.

        Args:
            has_tensors: The owner had tensors at first, or has some that are saved now.
            is_incomplete: The owner has something that a restart will lack.
        """
        cls = type(one.value)
        # A flag or a count may say that a file is open or that a cache is filled. A float, such as
        # the best loss, does not, unless it is in a layer of the model.
        if (is_incomplete or owner.has_caches) and (cls is not float or owner.is_layer):
            return False
        # An earlier process has taken this value for training state.
        if self.assignments.was_restored(one.change):
            return True
        # In a model, any container but a window may be a log.
        is_model_attribute = owner.is_in_model and kind_of(one.value) not in CONTAINERS
        if _is_window(one.value) or is_model_attribute:
            return True
        # A time limit applies to one launch, so `self.elapsed` begins anew. A start time is another
        # matter: its node only names the clock, which a restart reads again.
        is_duration = (
            names_duration(one.change.key) and cls is float and one.change.node == one.value
        )
        if is_duration and not has_tensors:
            return False
        is_trainer = owner.path == _TRAINER_PATH
        # A flag of the trainer, a module, a class or a function says what the process has prepared.
        if cls is bool and (is_trainer or kind_of(self.graph.objects.get(owner.path)) is Kind.CODE):
            return False
        return (
            has_tensors
            or is_trainer
            or owner in self.assignments.owners_with_metrics
            or (self._is_attached and cls is not bool)
        )

    def _is_cache(self, one: EncodedChange, owner: Owner) -> bool:
        """Return True if a layer of the trained model has created or resized one of the tensors.

        Such a tensor is probably a mask or a kept activation.
        """
        if not owner.is_layer or kind_of(one.value) is Kind.DATA:
            return False
        encoder = self.encoder
        shapes = {
            encoder.tensor_paths[number]: encoder.shards.get(number, encoder.tensors[number]).shape
            for number in one.tensor_numbers
        }
        return any(self._initial_shapes.get(path) != shape for path, shape in shapes.items())

    def _owner_of(self, one: EncodedChange) -> Owner:
        """Return the owner of the changed object. The path of a gradient has none of its own."""
        return self.graph.owners.get(one.change.path, self.graph.owners[NO_PARENT])


def _is_part_of_model(layer: Any) -> bool:
    """Return True for a new layer with tensors. The model's pieces have those, and no change."""
    return kind_of(layer) is Kind.MODULE and model_state.has_tensors(layer)


def _is_few_numbers(value: Any) -> bool:
    """Return True for a scalar tensor, such as a running mean, and for a small one of integers."""
    if kind_of(value) is not Kind.TENSOR:
        return False
    is_integer = value.dtype in (torch.int32, torch.int64)
    return bool(value.ndim == 0 or (is_integer and value.numel() <= MAX_PLAIN_INTEGERS))


def _is_window(value: Any) -> bool:
    """Return True for a deque of bounded length, such as the last ten losses."""
    return type(value) is deque and value.maxlen is not None
