"""Decide which of the values that training has assigned go into a snapshot.

Restoring everything would do harm. After `self.file, self.is_open = open(name), True`, a restart
that got back `is_open` would write to a file that it has not opened. So each value gets a `Fate`.
No value is dropped in silence, unless it belongs to the process.

A value with tensors, or with an object that cannot be saved, decides its own fate. The fate of a
*plain value*, such as a number or a list of strings, is a guess from the other attributes of its
object, the *owner*, and from the code that assigns it. For example, a count beside a moving average
is saved.
"""

from __future__ import annotations

import enum
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import Any

import torch
from torch import nn

from unbroken.state import model_state
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.discovery.process_values import (
    files_of_class,
    may_be_from_clock,
    may_guard,
    names_in_path,
)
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
from unbroken.training.own_loops.held.reads import Reads, reads_of
from unbroken.training.own_loops.held.unsaved_data import UnsavedData

MAX_OUTPUT_BYTES = 1 << 20
"""A larger value in a layer is not saved if the layer never reads it, as with an attention map."""

_TRAINER_PATH = "trainer"
"""The name that adapters give to the trainer among the roots."""

_STATEFUL_KINDS = (Kind.TENSOR, Kind.ARRAY, Kind.MODULE, Kind.OPTIMIZER, Kind.ITERATOR)

_NamesByOwner = dict[Owner, frozenset[str]]

AreSavedElsewhere = Callable[[Sequence[torch.Tensor]], bool]
"""Tells whether other parts of the snapshot, such as the extras, hold all of these tensors."""


class Fate(enum.Enum):
    """What becomes of an assigned value."""

    SAVED = enum.auto()
    """Tensors, random generators, and the plain values of training state."""

    IGNORED = enum.auto()
    """Neither saved nor mentioned: files, threads, activations that no later step reads, and
    tensors that another part of the snapshot holds.
    """

    LEFT = enum.auto()
    """Left to the script, and listed at a restart: a layer's outputs, and values that may describe
    the process, such as the flag `is_open` beside a file.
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
        step: The number of finished steps, once the caller has set it.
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
        self._unsaved_data = UnsavedData()
        self.step: int | None = None
        self._reads: dict[type, Reads] = {}
        self._files: dict[type, frozenset[str]] = {}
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
        # What a restart will lack in each owner: something that training has opened (a handle), any
        # value that is left or lost, or such a value with tensors (a cache).
        self._handles: _NamesByOwner = defaultdict(frozenset)
        self._unsaved: _NamesByOwner = defaultdict(frozenset)
        self._caches: _NamesByOwner = defaultdict(frozenset)
        referenced: set[str] = set()
        lost_data: set[str] = set()
        while True:
            self.encoder = HeldEncoder(self.graph, self.initial_entries, self._models)
            encoded = [self.encoder.encode(*assignment) for assignment in assignments]
            for one in encoded:
                self._leave_handles_in_dict(one)
            referenced |= self.encoder.referenced
            lost_data |= self.encoder.too_deep
            fates |= self._decide_fates(encoded, are_saved_elsewhere)
            lost_data |= self._data_iterators(encoded)
            self._large_and_left |= {
                one.name: Fate.LEFT
                for one in encoded
                if one.is_large and fates[one.name] is Fate.LEFT
            }
            lost_data |= {
                one.name
                for one in encoded
                if fates[one.name] is Fate.LOST and self._is_lost_data(one)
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
        self.lost += [name for name in self.graph.lost if name in lost_data]

    def _leave_handles_in_dict(self, one: EncodedChange) -> None:
        """Save a dict such as `{"count": 5, "log": file}` without the file and its guards."""
        if one.change.key is not None or not one.unsavable or kind_of(one.value) is not Kind.DICT:
            return
        pairs = [pair for pair in one.change.node if type(pair[0]) is str]
        handles = frozenset(key for key, node in pairs if _is_handle(node))
        if len(handles) == len(one.unsavable):
            one.unsavable, files = [], self._files_of(self._owner_of(one))
            for pair in pairs:
                key, node = pair
                if key in handles or (type(node) is bool and may_guard(key, node, handles, files)):
                    pair[1] = ["first", one.change.path, key]

    def _data_iterators(self, encoded: list[EncodedChange]) -> set[str]:
        """Return the attributes that hold an iterator which feeds the steps.

        A script that calls unbroken in its own loop positions the iterators in its variables.
        """
        graph = self.graph
        found = [(path, graph.objects.get(path), graph.owners[path]) for path in graph.lost]
        found += [(one.name, one.value, self._owner_of(one)) for one in encoded if one.unsavable]
        return {
            path
            for path, value, owner in found
            if kind_of(value) is Kind.ITERATOR and not (owner.is_variable and graph.loop)
            if self.step is not None and not self._variables.names(path)
            if self._unsaved_data.feeds_steps(path, value, self.step)
        }

    def _is_lost_data(self, one: EncodedChange) -> bool:
        """Return True if a value that cannot be saved is surely training state."""
        has_optimizer = any(kind_of(part) is Kind.OPTIMIZER for part in one.unsavable)
        tensors = [self.encoder.tensors[number] for number in one.tensor_numbers]
        return has_optimizer or self._unsaved_data.has_changed(one.name, one.value, tensors)

    def _decide_fates(
        self, encoded: list[EncodedChange], are_saved_elsewhere: AreSavedElsewhere
    ) -> dict[str, Fate]:
        """Return the fate of each change by its name.

        The plain values come last, because their fates depend on the others in the same owner.
        """
        fates: dict[str, Fate] = {}
        owners_with_saved_tensors = set()
        for one in encoded:
            owner = self._owner_of(one)
            if (fate := self._fate_by_content(one, owner)) is None:
                continue
            self._note_what_owner_lacks(one, owner, fate)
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
            has_tensors = owner.has_tensors or owner in owners_with_saved_tensors
            is_saved = self._is_training_state(one, owner, has_tensors=has_tensors)
            fates[one.name] = Fate.SAVED if is_saved else Fate.LEFT
        return fates

    def _fate_by_content(self, one: EncodedChange, owner: Owner) -> Fate | None:
        """Return the fate that the value itself decides, or None for a plain value."""
        kind = kind_of(one.value)
        is_new = self.graph.path_of(one.value) is None
        if is_new and kind is Kind.CODE:
            # A restart that still has the set-up's function in that place must stop.
            has_replaced = one.name not in self.assignments.initially_empty
            is_needed = has_replaced and one.name in self.encoder.unsaved
            is_saved = one.change.node[0] != "keep" and one.change.node != ["again", -1]
            return Fate.SAVED if is_needed or is_saved else Fate.IGNORED
        is_activation = is_new and kind is Kind.TENSOR and not one.value.is_leaf
        if is_activation and not self._may_be_carried(one, owner):
            return Fate.IGNORED
        # A script that calls unbroken may fill a variable such as `losses = []` only for a plot.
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
            # Harmless means that the value is itself a thread, a bar or the like. The encoder
            # lists any other unsavable object in `unsaved`.
            is_harmless = one.unsavable[0] is one.value and one.name not in self.encoder.unsaved
            return Fate.IGNORED if is_harmless else Fate.LEFT
        if has_tensors:
            return Fate.LEFT if collects_outputs or self._is_output(one, owner) else Fate.SAVED
        # Such as None in the place of a tensor or a gradient. A restart must drop the tensor too.
        had_tensor = (
            one.name in self._initial_shapes or one.change.path in self.graph.with_gradients
        )
        return Fate.SAVED if had_tensor or kind in (Kind.GENERATOR, Kind.OPTIMIZER) else None

    def _note_what_owner_lacks(self, one: EncodedChange, owner: Owner, fate: Fate) -> None:
        """Remember if a restart will lack something that the owner's plain values may describe."""
        # As in `self.file = open(name)`, where the attribute was None.
        has_opened = one.name in self.assignments.initially_empty and any(
            not issubclass(type(part), DATA_CLASSES) for part in one.unsavable
        )
        if has_opened or (one.change.key is None and one.unsavable):
            self._handles[owner] |= set(_names_of(one, owner))
        if fate in (Fate.LEFT, Fate.LOST):
            self._unsaved[owner] |= set(_names_of(one, owner))
            if one.tensor_numbers:
                self._caches[owner] |= set(_names_of(one, owner))

    def _may_guard(self, one: EncodedChange, owner: Owner, lacking: _NamesByOwner) -> bool:
        """Return True if a plain value may describe one of these parts of its owner."""
        if owner not in lacking:
            return False
        flag = one.value if type(one.value) is bool else None
        return may_guard(_names_of(one, owner)[-1], flag, lacking[owner], self._files_of(owner))

    def _files_of(self, owner: Owner) -> frozenset[str]:
        """Return the source files that may assign the owner's attributes."""
        cls: Any = type(self.graph.objects.get(owner.path))
        if cls not in self._files:
            own = (function.__code__.co_filename for function in self._project_functions())
            self._files[cls] = files_of_class(cls).union(own)
        return self._files[cls]

    def _is_training_state(self, one: EncodedChange, owner: Owner, *, has_tensors: bool) -> bool:
        """Guess whether a plain value belongs to the training, and not to the process.

        Args:
            has_tensors: The owner had tensors at first, or has some that are saved now.
        """
        cls = type(one.value)
        # A flag may say that a file is open, and a count how long a cache is. A float, such as the
        # best loss, does neither, unless it is in a layer of the model.
        if cls is bool and self._may_guard(one, owner, self._handles):
            return False
        if (cls is not float or owner.is_layer) and (
            self._may_guard(one, owner, self._caches) or self.graph.has_resized_buffer(owner)
        ):
            return False
        # An earlier process has taken this value for training state.
        if self.assignments.was_restored(one.change):
            return True
        # A model's numbers are state. Its containers may be logs, unless their length is bounded.
        is_model_attribute = owner.is_in_model and kind_of(one.value) not in CONTAINERS
        if _is_window(one.value) or is_model_attribute:
            return True
        # A time limit applies to one launch, so `self.elapsed` begins anew. A start time may be
        # saved: it is not encoded as its value, but as a clock that a restart reads again.
        is_duration = (
            names_duration(one.change.key) and cls is float and one.change.node == one.value
        )
        if (
            is_duration
            and not has_tensors
            and may_be_from_clock(str(one.change.key), self._files_of(owner))
        ):
            return False
        # A trainer may replace its validation set by a prepared one, and note that in a flag.
        if self._is_attached and not (cls is bool and self._may_guard(one, owner, self._unsaved)):
            return True
        is_trainer = owner.path == _TRAINER_PATH
        # A flag of the trainer, a module, a class or a function says what the process has prepared.
        if cls is bool and (is_trainer or kind_of(self.graph.objects.get(owner.path)) is Kind.CODE):
            return False
        return has_tensors or is_trainer or owner in self.assignments.owners_with_metrics

    def _may_be_carried(self, one: EncodedChange, owner: Owner) -> bool:
        """Return True for an activation that the next step may read.

        One that another function reads, such as a feature map for a loss, is usually of the same
        step. It is saved all the same if that is cheap.
        """
        name, reads = _attribute_of(one, owner), self._reads_of(owner)
        is_cheap = not one.unsavable and one.value.nbytes <= MAX_OUTPUT_BYTES
        return name in (reads.earlier if is_cheap else reads.recurrent)

    def _is_output(self, one: EncodedChange, owner: Owner) -> bool:
        """Return True for large new tensors that a layer of the model keeps for others to see."""
        if not owner.is_layer or kind_of(one.value) is Kind.DATA:
            return False
        encoder = self.encoder
        num_new_bytes = sum(
            encoder.tensors[number].nbytes
            for number in one.tensor_numbers
            if self._initial_shapes.get(encoder.tensor_paths[number])
            != encoder.shards.get(number, encoder.tensors[number]).shape
        )
        is_large = num_new_bytes > MAX_OUTPUT_BYTES
        return is_large and _attribute_of(one, owner) not in self._reads_of(owner).earlier

    def _reads_of(self, owner: Owner) -> Reads:
        cls: Any = type(self.graph.objects.get(owner.path))
        if cls not in self._reads:
            self._reads[cls] = reads_of(cls, self._project_functions())
        return self._reads[cls]

    def _project_functions(self) -> Iterator[FunctionType]:
        functions = (function for _, function in self.graph.of_type(FunctionType))
        return filter(self.graph.is_from_project, functions)

    def _owner_of(self, one: EncodedChange) -> Owner:
        """Return the owner of the changed object. The path of a gradient has none of its own."""
        return self.graph.owners.get(one.change.path, self.graph.owners[NO_PARENT])


def _is_part_of_model(layer: Any) -> bool:
    """Return True for a layer with tensors, which is saved with the model and not as a change."""
    return kind_of(layer) is Kind.MODULE and model_state.has_tensors(layer)


def _attribute_of(one: EncodedChange, owner: Owner) -> str:
    """Return the owner's attribute that leads to a change: "memory" for "model.cell.memory[0]"."""
    if one.change.key == "cell_contents":  # a closure's variable, which ends the cell's path
        return one.change.path.rpartition(".")[2]
    return re.split(r"\W", one.name.removeprefix(f"{owner.path}."))[0]


def _names_of(one: EncodedChange, owner: Owner) -> list[str]:
    """Return the attributes and keys that lead from the owner to a change, or else its own name."""
    path = one.change.path if one.change.key == "cell_contents" else one.name
    return names_in_path(path.removeprefix(owner.path)) or names_in_path(path)[-1:] or [""]


def _is_handle(node: Any) -> bool:
    """Return True for the node of a file, a thread or the like."""
    return type(node) is list and node[0] == "keep" and node[2] is True


def _is_window(value: Any) -> bool:
    """Return True for a deque of bounded length, such as the last ten losses."""
    return type(value) is deque and value.maxlen is not None
