"""Cache the list of a rank's pieces, so that step records and snapshots need not walk the model.

Walking a large model takes far more than a step record may cost, and is a large part of a memory
snapshot's stall. The walk is therefore repeated only when a cheap *marker* has changed: a summary
of the tensors' shapes, dtypes and identities. A checkpoint makes its own walk, unless it is a
periodic one between short steps, or stores an existing memory snapshot or rescue.
"""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterable
from itertools import chain, filterfalse
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from unbroken.core.codec.digest import text_digest
from unbroken.core.journal.records import Piece
from unbroken.state import environment, module_hooks, sharded, tensors, wrappers, zero3
from unbroken.state.discovery.entries import are_identical
from unbroken.state.flatten import Item
from unbroken.state.optimizer_pieces import OptimizerPieces
from unbroken.state.optimizer_state import NAME_LISTS
from unbroken.state.training_state import group_items
from unbroken.state.write_watch import WriteWatch, can_watch
from unbroken.training.differences.groups import Member
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Counters

VERSION = attrgetter("_version")
"""Code that runs for each tensor at each step uses `map`, which takes a third of the time of a
comprehension.
"""

_FORM = attrgetter("requires_grad", "shape", "dtype")
_TRAINING = attrgetter("training")
_LOCAL_TENSOR = attrgetter("_local_tensor")
_PARTITION = attrgetter("ds_tensor")
_CONTAINERS = (dict, list, tuple)
_ENDS_OF_NAME_LISTS = tuple(f"/{name}" for name in NAME_LISTS)


class Values(NamedTuple):
    """The tensors in the optimizers' state, and the text of its other values."""

    tensors: list[torch.Tensor]
    others: list[str]


class Outline:
    """The list of a rank's pieces, from one walk of the state at a boundary.

    Reuse it at later boundaries while `is_current`. That compares the modules' modes and members,
    and then the marker. The pieces of a snapshot are `fixed`, `model_tensors`, `optimizer_state()`
    and `moving()`.

    Attributes:
        fixed: The pieces that are no tensors and rarely change, such as names, modes and the
            environment.
        model_tensors: The parameters and buffers.
        layout: A digest of the names and positions of the model's and the optimizers' tensors.
        classify: Describes those of the given pieces that may turn out to differ between ranks.
    """

    def __init__(self, live: LiveState) -> None:
        self._live = live
        state = live.state
        self._optimizers = state.optimizer_views()
        self._arrange = state.arrangement(self._optimizers)
        self._optimizer_pieces = OptimizerPieces(self._optimizers, self._arrange)
        model = self._arrange(state.models.items())
        self.model_tensors = [item for item in model if not isinstance(item.data, bytes)]
        self.fixed = [
            *(item for item in model if isinstance(item.data, bytes)),
            *self._name_lists(),
            *live.facts(),
        ]
        pieces = (item.piece for item in (*self.model_tensors, *self.optimizer_state()))
        self.layout = text_digest(
            *(f"{piece.pointer}{piece.dtype}{piece.shape}{piece.offsets}" for piece in pieces)
        )
        self.classify = live.differences.classifier()
        self._classified: list[Piece] = []
        self._members: dict[str, Member] = {}

        # No marker shows what get_extra_state() or a custom state_dict() would return, except in
        # the layers of bitsandbytes.
        kinds = {item.piece.kind for item in model}
        self._quantized = state.models.quantized_layers() if "module_state" in kinds else []
        self._has_module_code = "cache" in kinds or (
            "module_state" in kinds and not self._quantized
        )
        self._modules = [module for one in state.parts.models.values() for module in one.modules()]
        # A *registry* is a module's dict of parameters, buffers or submodules.
        self._registries: list[Any] = [
            registry
            for one in self._modules
            for registry in (one._parameters, one._buffers, one._modules)
        ]
        # Kept alive, so that no other object gets one of their ids.
        self._entries = [list(registry.values()) for registry in self._registries]
        self._dict_registries = tuple(one for one in self._registries if type(one) is dict)
        self._other_registries = [one for one in self._registries if type(one) is not dict]
        self._all_entries = self._read_all_entries()
        self._modes = list(map(_TRAINING, self._modules))
        self._watch: WriteWatch | None = None
        self._have_modules_changed = False
        self._tensors = list(filter(torch.is_tensor, chain.from_iterable(self._entries)))
        self._tied = [item.tied for item in model if item.tied]
        self._distributed = list(filter(sharded.is_distributed, self._tensors))
        self._partitioned = list(filter(zero3.is_partitioned, self._tensors))
        self._subclassed = [
            tensor for tensor in self._tensors if not tensors.is_plain(sharded.local(tensor))
        ]
        self._marker = self._read_marker(self.optimizer_values())

    def is_current(self, values: Values) -> bool:
        """Return True if another walk would give the same lists."""
        if self._has_module_code or self._have_modules_changed:
            return False
        self._have_modules_changed = not self._are_modules_unchanged()
        return not self._have_modules_changed and self._read_marker(values) == self._marker

    def snapshot(self, moving: list[Item]) -> list[Item]:
        """Return all pieces as a snapshot holds them, in another order than a walk's.

        The outline must be current.

        Given the result of `moving` at a boundary, this is safe in another thread until the next
        update.
        """
        lasting = [*self.model_tensors, *self.optimizer_state(), *self.fixed]
        if (pieces := [item.piece for item in lasting]) != self._classified:
            self._members = self.classify(lasting)
            self._classified = pieces
        return self._live.differences.as_stored(
            [*lasting, *moving], members=self._members | self.classify(moving)
        )

    def moving(self, counters: Counters) -> list[Item]:
        """Return the pieces that must be read at each boundary: random state, data position,
        options, schedulers and extras.
        """
        options = [
            item for item in self._options() if not item.piece.pointer.endswith(_ENDS_OF_NAME_LISTS)
        ]
        return self._arrange([*options, *self._live.loop_pieces(counters)])

    def optimizer_state(self) -> list[Item]:
        """Return the optimizers' state.

        This reads no module, so it is safe while another thread is inside a forward pass.
        """
        return self._optimizer_pieces.items()

    def optimizer_values(self) -> Values:
        """Return what the optimizers hold. It is much cheaper than `optimizer_state`."""
        values = list(
            chain.from_iterable(
                state.values() for view in self._optimizers.values() for state in view.live_states()
            )
        )
        while (kinds := set(map(type, values))) and any(
            issubclass(kind, _CONTAINERS) for kind in kinds
        ):
            values = list(
                chain.from_iterable(map(dict.values if kinds == {dict} else _children, values))
            )
        if all(issubclass(kind, torch.Tensor) for kind in kinds):
            return Values(values, [])
        is_tensor = torch.is_tensor
        return Values(
            list(filter(is_tensor, values)), list(map(repr, filterfalse(is_tensor, values)))
        )

    def writes(self, values: Values) -> list[Any]:
        """Return a marker that changes with an in-place write to the optimizers' state or to a
        DTensor.

        A write to a DTensor does not advance the version of its local tensor.
        """
        with self._directly():
            return [
                list(map(id, values.tensors)),
                list(map(VERSION, chain(values.tensors, self._distributed))),
                values.others,
            ]

    def _directly(self) -> contextlib.AbstractContextManager[Any]:
        """Skip torch's search for a `__torch_function__`, which DTensor lacks.

        That is a third of the time to read one's attribute.
        """
        if self._distributed and not self._subclassed:
            return torch._C.DisableTorchFunctionSubclass()
        return contextlib.nullcontext()

    def _options(self) -> list[Item]:
        return group_items({key: view.options() for key, view in self._optimizers.items()})

    def _name_lists(self) -> list[Item]:
        """Return the pieces that list each parameter group's names. `moving` leaves them out."""
        lists = tuple(
            f"{item.piece.pointer}/"
            for item in self._options()
            if item.piece.pointer.endswith(_ENDS_OF_NAME_LISTS)
        )
        groups = group_items({key: view.groups() for key, view in self._optimizers.items()})
        return self._arrange(
            [item for item in groups if f"{item.piece.pointer}/".startswith(lists)]
        )

    def _are_modules_unchanged(self) -> bool:
        """Compare the modes and members of those modules that have been written."""
        if self._watch is None:
            return self._are_all_modules_unchanged()
        written = self._watch.written()
        if not written:
            return True
        # The watch numbers the registries first, and then the modules.
        first_module = len(self._registries)
        registries = [number for number in written if number < first_module]
        modules = [number - first_module for number in written[len(registries) :]]
        if [one for one in modules if self._modules[one].training != self._modes[one]]:
            return False
        filled = [one for one in map(self._registries.__getitem__, registries) if one]
        before = chain.from_iterable(map(self._entries.__getitem__, registries))
        return are_identical([member for one in filled for member in one.values()], list(before))

    def _are_all_modules_unchanged(self) -> bool:
        """Compare every module, and then watch them if this Python can. From 3.13 it cannot."""
        if list(map(_TRAINING, self._modules)) != self._modes:
            return False
        if not are_identical(self._read_all_entries(), self._all_entries):
            return False
        if can_watch({}):  # only now, because some outlines last for one step
            # A scripted or compiled module keeps its mode elsewhere, and is compared each time.
            with_mode = [one if "training" in vars(one) else None for one in self._modules]
            self._watch = WriteWatch([*self._registries, *with_mode])
        return True

    def _read_all_entries(self) -> list[Any]:
        # One call lists the values of thousands of dicts, in half the time of their views. A
        # scripted module's registries are no dicts.
        others = (member for one in self._other_registries for member in one.values())
        return [*gc.get_referents(*self._dict_registries), *others]

    def _read_marker(self, values: Values) -> list[Any]:
        """Return the marker: cheap facts that change whenever a walk would list other pieces."""
        state = self._live.state
        groups = [group for view in self._optimizers.values() for group in view.live_groups()]
        with self._directly():
            # Keeping the tuples would start a garbage collection.
            forms = list(map(hash, map(_FORM, self._tensors)))
        return [
            forms,
            list(map(id, map(_LOCAL_TENSOR, self._distributed))),
            list(map(torch.Tensor.data_ptr, map(_PARTITION, self._partitioned))),
            [
                id(leaf)
                for one in self._subclassed
                for leaf in wrappers.leaves(sharded.local(zero3.shard_of(one))).values()
            ],
            [one.data_ptr() == other.data_ptr() for one, other in self._tied],
            list(map(module_hooks.constants_marker, self._quantized)),
            len(state.models.first_ranks_buffers),
            len(state.models.summed),
            [list(map(id, group["params"])) for group in groups],
            len(values.tensors),
            _strides(values.tensors),
            state.models.changed_options(),
            environment.kernel_settings(self._live.device),
        ]


def _strides(values: list[torch.Tensor]) -> list[tuple[int, ...]]:
    """Return the strides that `OptimizerState.strides` records."""
    plain = [one for one in values if type(one) is torch.Tensor]
    with contextlib.suppress(RuntimeError):  # a sparse tensor
        if all(map(torch.Tensor.is_contiguous, plain)):
            return []
    return [
        one.stride() for one in plain if one.layout is torch.strided and not one.is_contiguous()
    ]


def _children(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, _CONTAINERS) else (value,)
