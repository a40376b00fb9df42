"""Name the objects that a trainer, its callbacks and its models can reach.

Each object gets a *path*, such as "trainer.ref_model.head.weight". A restarted script builds its
objects again, the same walk gives them the same paths, and so a snapshot can refer to them. An
object that can be reached in two ways gets the path that the walk finds first. **The order of the
walk and the spelling of the paths are therefore part of the stored format.**

The registered models, optimizers and schedulers (`Parts`) are saved elsewhere. They get paths only
because other objects refer to them, but the plain attributes of the models are searched.

`HeldState` builds a graph when training begins. Before each snapshot, a *scan* compares the graph's
objects with what they held then. Terms:

    root        An object at which the walk begins, such as the trainer or a callback. See `Roots`.
    adapter     The code that connects unbroken to one trainer. It supplies the roots.
    registered  Given to unbroken to be saved, and so in `Parts`. The *extras* are registered values
                other than models, optimizers and schedulers.
    registry    One of a module's dicts `_parameters`, `_buffers` and `_modules`.
    tag         An attribute that the script has put on a tensor or an optimizer. See `tags`.
    audit       Watches what the walk cannot name or enter. See `unbroken.state.discovery.audit`.

The base class `ObjectGraph` has two ways to name an object: `add` also searches it, and `register`
does not. Its `holders` keep the initial entries of each mutable object for the scans.
"""

from __future__ import annotations

import functools
import threading
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from types import CellType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from unbroken.core.interpreter.instances import has_dict
from unbroken.data.loader_graph import ids_below
from unbroken.state import names, sharded, wrappers, zero3
from unbroken.state.discovery import entries, functions, origins
from unbroken.state.discovery.deep_watch import MAX_HASHED_BYTES
from unbroken.state.discovery.encoder import is_dense
from unbroken.state.discovery.graph import MAX_ITEMS, Holder, ObjectGraph
from unbroken.state.discovery.kinds import DICTS, SEQUENCES, Kind, kind_of, tensor_of
from unbroken.state.discovery.library_data import is_settings_class
from unbroken.state.model_state import option_names
from unbroken.state.optimizer_state import members
from unbroken.state.packing import SCALARS
from unbroken.state.parts import Parts
from unbroken.training.own_loops.deepspeed_engines import layers_of
from unbroken.training.own_loops.held.code_follower import CodeFollower
from unbroken.training.own_loops.held.counters import (
    is_unsaved_library_object,
    plain_counting_objects,
)
from unbroken.training.own_loops.held.library_attributes import AssignedNames
from unbroken.training.own_loops.held.loop_variables import LoopVariables
from unbroken.training.own_loops.held.model_changes import project_hooks
from unbroken.training.own_loops.held.roots import Roots, frame_of
from unbroken.training.own_loops.held.tags import tags_of

MAX_DEPTH = 32
"""The limit of the walk's recursion. Deeper objects are queued, and visited afterwards."""

MAX_BORROWED_BYTES = 1 << 30
"""A larger tensor in a variable counts as data if torch has not allocated its memory.

It may be a mapped file, and hashing it would read the whole file.
"""

DATA_CLASSES = (Dataset, DataLoader, Sampler)
"""The classes that are never searched. The package `unbroken.data` saves the data position."""

CONTAINERS = (Kind.DICT, Kind.SEQUENCE, Kind.TUPLE)

NO_PARENT = ""
"""The path of the parent of each root, and of each variable of the script's loop."""

_TORCH_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))

_HOLDERS_OF_VARIABLES = (CellType, threading.local)
"""These hold a closure's or a thread's variables, which count as those of the object above."""

_SETTINGS = ("config", "generation_config", "args")

_LOOP_COUNTERS = ("_", "epoch")
"""The usual variables of `for ... in run.epochs(3)`. A restart sets them by itself."""


@dataclass(eq=False)
class Owner:
    """An object, together with the containers and closures in its attributes.

    The plain values of one owner describe each other, such as an average and the count of its
    updates. So the decision to save such a value depends on the whole owner. A root or a variable
    is an owner too, whatever its type.

    Attributes:
        parent: The owner that holds this one, or None at the top.
        is_in_model: The owner is a trained module, or is held by one.
        is_layer: The owner is a submodule of a trained model.
        is_variable: The owner was reached through a variable of the loop, a global or a class, and
            not through the attributes of a root.
        is_container: The root or variable is a container, such as a global list.
        has_tensors: The owner held a tensor when training began, at any depth. Its numbers then
            count as training state. Also set for schedulers, and for library objects with a
            counter (see `counters`).
    """

    path: str
    parent: Owner | None = None
    is_in_model: bool = False
    is_layer: bool = False
    is_variable: bool = False
    is_container: bool = False
    has_tensors: bool = False


class HeldGraph(ObjectGraph):
    """The objects that the roots and the trained models reach, by path. The constructor walks.

    Args:
        optimized: By path, the parameters that are in a registered optimizer but in no model.

    Attributes:
        unexplored: The places that the walk could not search.
        owners: The `Owner` of each path.
        tensors: By path, the tensors and NumPy arrays, which training may write in place.
        optimizers: By path, the optimizers that are not in `parts`.
        with_gradients: The trained tensors outside the models, by the path of their gradient.
            The Hugging Face Trainer clears only the model's gradients, so these gradients add up
            from step to step, and are state.
        taggable: The parameters, plain tensors and torch's optimizers, by path. See `tags`.
        assigned: The attributes that the script's source assigns. See `library_attributes`.
        unsearched_layers: By path, the libraries' layers in which the script has no attribute yet.
        registries: The paths of the dicts `_parameters`, `_buffers` and `_modules` of untrained
            modules.
        layer_registries: The paths of the dicts `_modules` of trained modules.
        classes: The class that each path had. An entry stays when the object is forgotten.
        ignored_ids: The ids of the objects that are not searched.
        savable_datasets: See `Roots.datasets`.
        loop: The code that runs the script's own loop, or None.
        loop_variables: The variables of that loop.
    """

    def __init__(self, parts: Parts, roots: Roots, optimized: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self.unexplored: list[str] = []
        self.owners = {NO_PARENT: Owner(NO_PARENT)}
        self.tensors: dict[str, Any] = {}
        self.optimizers: dict[str, Optimizer] = {}
        self.with_gradients: dict[str, torch.Tensor] = {}
        self.taggable: dict[str, Any] = {}
        self.assigned = AssignedNames()
        self.unsearched_layers: dict[str, nn.Module] = {}
        self.registries: set[str] = set()
        self.layer_registries: set[str] = set()
        self.classes: dict[str, type] = {}
        self.ignored_ids = set(roots.ignored_ids)
        self.savable_datasets = roots.datasets
        self.loop = roots.loop
        self.loop_variables = LoopVariables(roots.loop)
        self._discarded = roots.discarded
        self._libraries = origins.LIBRARIES | roots.libraries

        # Which attributes of an object are searched, by the object's id. See `entries_of`.
        # `roots.shared` has the attributes that a library keeps in a root, as Megatron in `args`.
        self._ignored_names_of_roots = {
            id(root): roots.shared.get(name, roots.ignored_names)
            for name, root in roots.objects.items()
        }
        # `_only_names` are searched and no others. `_watched_library_names` are searched although a
        # library assigns them. Of the objects in `_counting_ids`, all attributes are searched.
        self._only_names: dict[int, set[str]] = {}
        self._watched_library_names: dict[int, set[str]] = {}
        self._counting_ids: set[int] = set()

        # What `parts` has.
        self._trained_modules: dict[str, nn.Module] = {}
        self._trained_addresses: set[int] = set()
        self._known_optimizer_ids: set[int] = set()  # further optimizers are added when found

        # The shards of untrained modules. FSDP2's are by the id of the layer and the name in it.
        self._fsdp1_shard_paths: set[str] = set()
        self._fsdp2_shards: dict[tuple[int, str], torch.Tensor] = {}

        self._buffer_shapes: dict[Owner, dict[str, Any]] = {}
        self._depth = 0
        self._pending_code: deque[Any] = deque()
        self._is_following_code = False
        self._walk_all(parts, roots, optimized)

    def _walk_all(self, parts: Parts, roots: Roots, optimized: Mapping[str, torch.Tensor]) -> None:
        """Walk in the order that stored runs depend on. Add a new kind of object at the end."""
        self._register_models(parts.models)
        self._register_optimizers_and_schedulers(parts)
        for name, parameter in optimized.items():
            self._add_optimized(name, parameter)
        self._visit_trained(parts.models)
        for name, root in roots.objects.items():
            self.add(name, root)
            if has_dict(type(root)):
                self._watch_settings(name, root)
        self.walk()
        follower = CodeFollower(self, self._pending_code)
        if roots.follows_code:
            self.ignored_ids.update(_ids_of_extras([parts.extras, parts.rank_extras]))
            self._follow_code(follower, frame_of(self.loop))
        # The parameters that only an unregistered optimizer refers to.
        for path, optimizer in self.optimizers.items():
            parameters = (one for group in optimizer.param_groups for one in group["params"])
            for number, parameter in enumerate(parameters):
                self._add_optimized(f"{path} parameter {number}", parameter, path)
        self._add_counting_objects({**roots.named(), **self.objects})
        self.walk_container_attributes()
        self._add_tags(parts)
        self._add_layer_registries()
        self._add_assigned_in_libraries({**roots.named(), **self.objects})
        for path, hook in project_hooks(
            [*self.modules().values()], parts.optimizers.values()
        ).items():
            # The variables that a hook shares with the loop are saved with the loop's own.
            if roots.follows_code or not functions.shares_running_variables(hook):
                self.add(path, hook)
        self.walk()
        if roots.follows_code:
            self._follow_code(follower)

    def _add_assigned_in_libraries(self, objects: Mapping[str, Any]) -> None:
        """Watch the attributes that the script assigns in a library's objects and namespaces.

        The name alone does not tell whose attribute a line assigns. So in an object it must hold a
        scalar that the object's own methods leave alone.
        """
        for found_at, value in objects.items():
            is_watched = id(value) in self.ignored_ids or self.path_of(value) in self.holders
            cls: Any = type(value)
            if is_watched or is_settings_class(cls) or not is_unsaved_library_object(value):
                continue
            scalars = {name for name, one in vars(value).items() if type(one) in SCALARS}
            if found := (scalars & self.assigned.settings).difference(
                *map(origins.reassigned_by, cls.__mro__)
            ):
                self._only_names[id(value)] = found
                self._watch_as_state(self.register(found_at, value), value)
        for namespace, found in self.assigned.by_namespace.items():
            self._only_names[id(namespace)] = found
            self._watch_as_state(self.add_namespace(namespace), namespace)

    def _watch_as_state(self, path: str, value: Any) -> None:
        """Search a library's object, and count its numbers as training state."""
        self.classes[path] = type(value)
        self.owners[path] = Owner(path, has_tensors=True, is_variable=kind_of(value) is Kind.CODE)
        self._visit_entries(path, value)

    def _add_layer_registries(self) -> None:
        """Watch the trained modules for new layers, except a library's that have no submodule."""
        for path, module in self._trained_modules.items():
            cls: Any = type(module)
            may_get_layers = module._modules or not origins.is_library_class(cls)
            if type(module._modules) is dict and may_get_layers:
                self.registries.add(name := f"{path} modules")
                self.layer_registries.add(name)
                self.add(name, module._modules, path)

    def _add_tags(self, parts: Parts) -> None:
        """Fill `taggable`, and add the values of the set-up's tags. An engine has its own tags."""
        if parts.engines or parts.divider is not None:
            return
        self.taggable = {
            path: value
            for path, value in self.objects.items()
            if path.startswith(":")
            and (type(value) is nn.Parameter or type(value).__module__.startswith("torch.optim."))
            and not issubclass(type(value), LRScheduler)
        }
        # The script's own optimizers, which a library may have wrapped.
        self.taggable |= {
            self.register(f":optimizer{key} {name}", member): member
            for key, optimizer in parts.optimizers.items()
            for name, member in members(optimizer).items()
            if self.is_from_project(type(member))
        }
        self.owners |= dict.fromkeys(self.taggable, Owner(":tags", is_in_model=True))
        self.taggable |= {
            path: value
            for path, value in self.tensors.items()
            if type(value) in (torch.Tensor, nn.Parameter)
        }
        for path, value in self.taggable.items():
            for name, tag in tags_of(value).items() if vars(value) else ():
                if kind_of(tag) is not Kind.CODE:
                    self.add(f"{path.removeprefix(':')}.{name}", tag)
        self.walk()

    # -- looking up --------------------------------------------------------------------------------

    def modules(self) -> dict[str, nn.Module]:
        """Return all modules and their layers by path, whether or not they are trained."""
        return dict(self.of_type(nn.Module))

    def is_trained(self, path: str) -> bool:
        """Return True for the path of a registered model, or of one of its layers."""
        return path in self._trained_modules

    def local_tensors(self, path: str) -> list[torch.Tensor]:
        """Return the plain tensors that hold this rank's values of `tensors[path]`.

        That is the tensor itself, the local shard of a sharded tensor, the parts of a quantized
        tensor, or a tensor that shares an array's memory. The list is empty if the values cannot
        be read now.
        """
        value = self.tensors[path]
        if kind_of(value) is Kind.ARRAY:
            # torch has no negative strides, which `array[::-1]` has.
            reversed_axes = [axis for axis, stride in enumerate(value.strides) if stride < 0]
            tensor = tensor_of(np.flip(value, tuple(reversed_axes)) if reversed_axes else value)
            return [] if tensor is None else [tensor]
        local = list(wrappers.leaves(sharded.local(zero3.shard_of(value))).values())
        return local if all(map(is_dense, local)) else []

    def readable_tensors(self, paths: Iterable[str] | None = None) -> dict[str, list[torch.Tensor]]:
        """Return the `local_tensors` of these paths, or of all. Unreadable ones are left out."""
        return {
            path: local
            for path in (self.tensors if paths is None else paths)
            if (local := self.local_tensors(path))
        }

    def is_shard(self, path: str) -> bool:
        """Return True if this rank has only a part of `tensors[path]`."""
        value = self.tensors[path]
        return path in self._fsdp1_shard_paths or (
            kind_of(value) is Kind.TENSOR and sharded.local(zero3.shard_of(value)) is not value
        )

    def is_container(self, path: str) -> bool:
        """Return True for a dict or a sequence. A module's registry counts as its attributes."""
        return kind_of(self.objects[path]) in CONTAINERS and path not in self.registries

    def has_resized_buffer(self, owner: Owner) -> bool:
        """Return True for a module in which training has made or resized a non-persistent buffer.

        Such a buffer is a cache. It is saved with the model, and so are the numbers that describe
        it, so the held state leaves them alone.
        """
        module = self.objects.get(owner.path)
        first = self._buffer_shapes.get(owner)
        return (
            first is not None
            and module is not None
            and first != _shapes_of_transient_buffers(module)
        )

    # -- letting go --------------------------------------------------------------------------------

    def forget_discarded(self) -> None:
        """Drop the tensors that `Roots.discarded` returns, unless another object holds them too."""
        for path in filter(None, map(self.path_of, self._discarded())):
            if path in self.tensors and self._num_parents[path] == 1:
                self.forget(path)

    def release_assigned_variables(self) -> list[str]:
        """Drop the initial values of the loop's variables that were assigned since the last call.

        Returns the names of those variables, to tell the user that a restart does not restore them.
        """
        assigned = self.loop_variables.drop_assigned()
        self._unlink(NO_PARENT, assigned)
        return [name for name in assigned if name not in _LOOP_COUNTERS]

    # -- overrides of `ObjectGraph` ----------------------------------------------------------------

    def add(self, path: str, value: Any, parent: str = NO_PARENT, key: Any = None) -> Any:
        """Add a value that `parent` holds, unless it is ignored or cannot change in place."""
        kind = kind_of(value)
        if kind in (Kind.SCALAR, Kind.IMMUTABLE) or id(value) in self.ignored_ids:
            return value
        if kind is Kind.TUPLE and SCALARS.issuperset(map(type, value)):
            return value
        if kind is Kind.TENSOR and _is_activation(value):
            return value
        return super().add(path, value, parent, key)

    def schedule(self, path: str, parent: str, key: Any) -> None:
        """Give a new object its owner, and visit the object at once: this walk is depth first."""
        value = self.objects[path]
        self.classes[path] = type(value)
        self.owners[path] = self._owner_of(path, value, parent)
        if self._depth > MAX_DEPTH or _is_visited_later(value):
            super().schedule(path, parent, key)
            return
        self._depth += 1
        self.visit(path, value)
        self._depth -= 1

    def visit(self, path: str, value: Any) -> None:
        """Add what an object holds. If that raises, the object is listed in `unexplored`."""
        try:
            self._visit_by_kind(path, value)
        except Exception:  # noqa: BLE001
            # Any object may be here, such as a proxy or a tensor without memory.
            self.tensors.pop(path, None)
            self.unexplored.append(path)

    def entries_of(self, value: Any) -> dict[Any, Any] | None:
        """Return a copy of the entries or attributes that may be the script's state.

        Returns None for a value that can have neither.
        """
        found = entries.read(value)
        if found is None:
            return None
        if id(value) in self._only_names:
            only_names = self._only_names[id(value)]
            return {name: child for name, child in found.items() if name in only_names}
        if kind_of(value) in (Kind.DICT, Kind.CODE) or id(value) in self._counting_ids:
            return found
        cls: Any = type(value)
        library_names = origins.library_attributes(cls, self._libraries)
        watched_names = self._watched_library_names.get(id(value), ())
        torch_names = _TORCH_MODULE_ATTRIBUTES if issubclass(cls, nn.Module) else ()
        for name in chain(torch_names, self._ignored_names_of_roots.get(id(value), ())):
            found.pop(name, None)
        # In a subclass of a library's class, the attributes that the library assigns are not the
        # script's state. A module in such an attribute is searched all the same.
        return {
            name: child
            for name, child in found.items()
            if name not in library_names or name in watched_names or kind_of(child) is Kind.MODULE
        }

    def links(self, value: Any) -> Iterator[tuple[str, Any]]:
        """Yield by name what a function leads to, such as its closure or its bound arguments.

        For an instance of one of the script's classes, queue the class for `CodeFollower`.
        """
        if type(value) is functools.partial:
            yield "func", value.func
            arguments = chain(enumerate(value.args), value.keywords.items())
            yield from ((str(key), argument) for key, argument in arguments)
        elif kind_of(value) is Kind.CODE or issubclass(type(value), threading.local):
            yield from super().links(value)
        elif self.is_from_project(type(value)):
            self._pending_code.append(type(value))

    def child_path(self, path: str, holder: Any, key: Any, position: int) -> str:
        """Return the path of an entry. In the registry "net buffers", "mean" is "net.mean"."""
        if path in self.registries:
            module_path = path.rpartition(" ")[0]
            return f"{module_path}.{key}"
        return super().child_path(path, holder, key, position)

    def is_from_project(self, code: Any) -> bool:
        """Return True for the script's code, and for a class that a program defines in a function.

        Such a class may keep state in the function's variables, even if the program is installed.
        """
        return origins.is_from_project(code) or origins.is_from_local_class(code)

    def forget(self, path: str) -> None:
        """Drop all references to an object, so that its memory can be freed."""
        super().forget(path)
        self.tensors.pop(path, None)
        self.optimizers.pop(path, None)
        self.taggable.pop(path, None)
        self.unsearched_layers.pop(path, None)
        self.with_gradients.pop(f"{path} gradient", None)

    # -- objects -----------------------------------------------------------------------------------

    def _visit_by_kind(self, path: str, value: Any) -> None:
        match kind_of(value):
            case Kind.TENSOR | Kind.ARRAY:
                self._visit_tensor(path, value)
            case Kind.MODULE:
                self._visit_untrained_module(path, value)
            case Kind.OPTIMIZER:
                self._visit_optimizer(path, value)
            case Kind.CODE:
                self._pending_code.append(value)
                for name, part in self.links(value):
                    self.add(f"{path}.{name}", part, path)
            case Kind.DATA | Kind.FILE:
                pass
            case Kind.OBJECT if not self._may_hold_state(value):
                self.add_inner_generator(path, value)
            case _:
                super().visit(path, value)

    def _may_hold_state(self, value: Any) -> bool:
        """Return True if the attributes of an ordinary object are to be searched.

        In `origins`, an *algorithm class* is from a part of a library that may hold training state,
        such as `peft` or `torch.optim`. An *open class* is a plain namespace, or any class that is
        not wholly from a known library. Locks, loggers and the like *belong to the process*.
        """
        cls: Any = type(value)
        if issubclass(cls, DATA_CLASSES):
            return False
        is_root = id(value) in self._ignored_names_of_roots
        if issubclass(cls, _HOLDERS_OF_VARIABLES) or is_root or origins.is_algorithm_class(cls):
            return True
        if not origins.is_open_class(cls, self._libraries) or origins.belongs_to_process(cls):
            return False
        # A library's class that gets here is a plain namespace, such as `argparse.Namespace`.
        if (
            not self._is_following_code
            or origins.is_library_class(cls)
            or self.is_from_project(cls)
        ):
            return True
        # A variable holds an object of an unknown package, which may be the client of any service.
        # Unlike a client, a moving average or the like has tensors directly in its attributes.
        return any(map(_is_or_begins_with_tensor, (entries.read(value) or {}).values()))

    def _owner_of(self, path: str, value: Any, parent: str) -> Owner:
        """Return a new owner for a root, a variable or an object. Return the parent's otherwise."""
        parent_owner = self.owners[parent]
        kind = kind_of(value)
        is_cell = issubclass(type(value), _HOLDERS_OF_VARIABLES)
        is_object = kind in (Kind.OBJECT, Kind.MODULE, Kind.OPTIMIZER) and not is_cell
        # A global, a class attribute, or a variable in the closure of a function in a variable.
        is_variable_of_code = (
            parent_owner.is_variable
            and kind_of(self.objects.get(parent_owner.path)) is Kind.CODE
            and not is_cell
        )
        if parent == NO_PARENT or is_variable_of_code:
            owner = Owner(
                path, is_variable=self._is_following_code, is_container=kind in CONTAINERS
            )
        elif is_object:
            owner = Owner(
                path,
                parent_owner,
                is_in_model=parent_owner.is_in_model,
                is_variable=parent_owner.is_variable,
            )
        else:
            return parent_owner
        # A scheduler has no tensors, but its numbers are training state all the same.
        owner.has_tensors = issubclass(type(value), LRScheduler)
        return owner

    def _visit_tensor(self, path: str, value: Any) -> None:
        """Add a tensor or an array to `tensors`, and set `has_tensors` in the owners above it."""
        self.tensors[path] = value
        local = self.local_tensors(path)
        # A view of a trained tensor, as in `model.state_dict()`, is restored with the model.
        if any(one.untyped_storage().data_ptr() in self._trained_addresses for one in local):
            del self.tensors[path]
            return
        if self.owners[path].is_variable and any(map(_may_be_mapped_file, local)):
            del self.tensors[path]
            local = []
        if not local and _is_audited(value):
            self.unreadable[path] = value
        # A read-only array cannot change, so the user need not hear that it is not watched.
        elif not local and (torch.is_tensor(value) or value.flags.writeable):
            self.unexplored.append(path)
        owner: Owner | None = self.owners[path]
        while owner is not None:
            owner.has_tensors = True
            owner = owner.parent

    def _visit_optimizer(self, path: str, optimizer: Optimizer) -> None:
        """Add an optimizer to `optimizers`, unless it is or wraps one that is known already."""
        inner = list(members(optimizer).values())
        # `members` does not look through DeepSpeed's optimizers, which Accelerate wraps.
        wrapped = layers_of(optimizer, "optimizer")
        if self._known_optimizer_ids.isdisjoint(map(id, (*inner, *wrapped))):
            self._known_optimizer_ids.update(map(id, inner))
            self.optimizers[path] = optimizer

    def _add_optimized(self, path: str, parameter: torch.Tensor, parent: str = NO_PARENT) -> None:
        """Add an optimizer's parameter. Watch its gradient too, unless it is in a trained model."""
        self.add(path, parameter, parent)
        self.watch_gradients({path: parameter})

    def watch_gradients(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Add optimized parameters to `with_gradients`, unless they are in a trained model."""
        for path, parameter in parameters.items():
            if self.path_of(parameter) in self.tensors:
                self.with_gradients[f"{path} gradient"] = parameter

    def watch_manual_gradients(self, written: Container[str]) -> bool:
        """Add to `with_gradients` the tensors that have a gradient, and no optimizer to clear it.

        A module's parameter counts only once it is `written`. A network that merely computes a loss
        collects gradients too, unless it is frozen, and nothing reads those.

        Returns True if there is a new one.
        """
        watched = set(map(id, self.with_gradients.values()))
        found = {
            path: value
            for path, value in self.tensors.items()
            if type(value) is torch.Tensor or (type(value) is nn.Parameter and path in written)
            if value.is_leaf and value.grad is not None and id(value) not in watched
        }
        self.watch_gradients(found)
        return bool(found)

    def watch_saved_gradients(self, paths: Iterable[str]) -> None:
        """Add to `with_gradients` those of a snapshot's paths that name a tensor's gradient."""
        names = (path.removesuffix(" gradient") for path in paths if path.endswith(" gradient"))
        self.watch_gradients({name: self.tensors[name] for name in names if name in self.tensors})

    def _add_counting_objects(self, objects: Mapping[str, Any]) -> None:
        """Search the library objects that have an integer counter and only plain data.

        SciPy's `Sobol`, for example, counts its draws.

        The roots are left out, because the adapter saves what their libraries keep in them.
        """
        root_ids = self._ignored_names_of_roots.keys()
        others = {path: value for path, value in objects.items() if id(value) not in root_ids}
        for found_at, value in plain_counting_objects(others):
            if id(value) in self.ignored_ids or self.path_of(value) in self.holders:
                continue
            self._counting_ids.add(id(value))
            self._watch_as_state(self.register(found_at, value), value)
        self.walk()

    # -- the registered parts ----------------------------------------------------------------------

    def _register_models(self, models: Mapping[str, nn.Module]) -> None:
        """Name the trained modules and their parameters, without searching them.

        An object whose path begins with ":" is never forgotten.
        """
        for key, model in models.items():
            for name, module in names.modules(model):
                path = self.register(".".join(filter(None, ("model", key, name))), module)
                self._trained_modules[path] = module
                self._num_parents[path] += 1  # so that the module is never forgotten either
                for attribute, parameter in module._parameters.items():
                    if parameter is not None:
                        self.register(f":{path}.{attribute}", parameter)
            # Megatron's DDP hides the method `buffers` behind an attribute of that name.
            trained = map(sharded.local, chain(model.parameters(), nn.Module.buffers(model)))
            addresses = {one.untyped_storage().data_ptr() for one in trained if is_dense(one)}
            self._trained_addresses |= addresses - {0}  # the address of every empty tensor

    def _register_optimizers_and_schedulers(self, parts: Parts) -> None:
        """Name the registered optimizers and schedulers, without searching them."""
        self._known_optimizer_ids = {
            id(member)
            for optimizer in parts.optimizers.values()
            for member in members(optimizer).values()
        }
        for key, optimizer in parts.optimizers.items():
            self.register(f":optimizer{key}", optimizer)
            self.ignored_ids.update(
                map(id, (optimizer.state, optimizer.param_groups, *optimizer.param_groups))
            )
        for key, scheduler in parts.schedulers.items():
            self.register(f":scheduler{key}", scheduler)
            inner = [vars(scheduler).get("scheduler", scheduler)]  # Accelerate wraps a scheduler
            for one in inner:  # the list grows by the members of a `SequentialLR` or the like
                self.register(f":scheduler{key} part", one)
                inner += vars(one).get("_schedulers", ())

    def _visit_trained(self, models: Mapping[str, nn.Module]) -> None:
        """Search the plain attributes of the trained modules, such as `model.temperature`."""
        outermost = {id(names.unwrap(model)) for model in models.values()}
        for path, module in self._trained_modules.items():
            self.owners[path] = Owner(path, is_in_model=True, is_layer=id(module) not in outermost)
        if sharded.fsdp1_handles(models):  # FSDP1 turns parameters into plain attributes
            self.unexplored.append("the plain attributes of a model under FSDP1")
            return
        for path, module in self._trained_modules.items():
            if id(module) not in self.ignored_ids:  # Lightning's adapter saves its metrics itself
                self._visit_module_attributes(path, module)

    # -- modules -----------------------------------------------------------------------------------

    def _visit_module_attributes(self, path: str, module: nn.Module) -> None:
        """Search a module's attributes, other than its parameters, buffers and submodules."""
        cls: Any = type(module)
        if module._non_persistent_buffers_set or not origins.is_library_class(cls):
            self._buffer_shapes[self.owners[path]] = _shapes_of_transient_buffers(module)
        of_model = option_names(module) if self.is_trained(path) else set()
        if kept := _names_of_kept_tensors(module) | (_options_of(module) - of_model):
            self._watched_library_names[id(module)] = kept
        self._watch_settings(path, module)
        if origins.is_library_class(cls, self._libraries) and not origins.is_algorithm_class(cls):
            # In a library's module, watch only `kept` and what the script has added. Hooks and
            # DeepSpeed ("ds_") add attributes of their own, and more of them during training.
            added = {
                name for name in self.entries_of(module) or () if not name.startswith(("_", "ds_"))
            }
            if self._wraps_trained_module(path, module):
                return
            if not added:
                self.unsearched_layers[path] = module
                return
            later = self.assigned.names - vars(module).keys() - origins.library_attributes(cls)
            self._only_names[id(module)] = added | later
        super().visit(path, module)

    def _watch_settings(self, path: str, holder: Any) -> None:
        """Leave a model's `config` or a trainer's `args` to the audit, which saves only edits."""
        attributes = object.__getattribute__(holder, "__dict__")
        for name in _SETTINGS:
            if is_settings_class(type(settings := attributes.get(name))):
                self.unreadable[f"{path}.{name}"] = settings

    def _wraps_trained_module(self, path: str, module: nn.Module) -> bool:
        """Return True for a wrapper such as DDP, which has a trained module as `module`."""
        return (
            path not in self._trained_modules
            and self.path_of(dict(module._modules).get("module")) in self._trained_modules
        )

    def _visit_untrained_module(self, path: str, module: Any) -> None:
        """Add all that a module outside `parts` holds, such as a teacher model."""
        self._find_fsdp_shards(path, module)
        # Under FSDP1, the parameters are views of one flat tensor, and plain attributes.
        is_under_fsdp1 = any(
            f"{path}.".startswith(f"{shard.removesuffix(' shard')}.")
            for shard in self._fsdp1_shard_paths
        )
        # FSDP2 swaps the entries of `_parameters` in each forward pass, which is no assignment by
        # the script. So that dict is not watched, and neither is a library's substitute for it.
        library_manages_parameters = type(module._parameters) not in DICTS.values() or any(
            (id(module), name) in self._fsdp2_shards for name in module._parameters
        )
        if library_manages_parameters:
            for name, parameter in list(module._parameters.items()):
                shard = self._fsdp2_shards.get((id(module), name), parameter)
                self.add(f"{path}.{name}", shard, path)
        elif not is_under_fsdp1:
            self._add_registry(path, "parameters", module._parameters)
        self._add_registry(path, "buffers", module._buffers)
        if not is_under_fsdp1:
            self._visit_module_attributes(path, module)
        self._add_registry(path, "modules", module._modules)

    def _find_fsdp_shards(self, path: str, module: Any) -> None:
        """Take this rank's shards from FSDP's own objects, if FSDP manages this module.

        FSDP may have left gathered parameters in the layers. Resharding them here is not possible:
        if only some ranks did, the next forward pass would hang.
        """
        if hasattr(type(module), "_get_fsdp_state"):  # FSDP2
            for group in sharded.param_groups(module):
                for parameter in group.fsdp_params:
                    info = parameter._module_info
                    self._fsdp2_shards[id(info.module), info.param_name] = parameter.sharded_param
        flat = getattr(vars(module).get("_handle"), "flat_param", None)
        if flat is not None:  # FSDP1
            self._fsdp1_shard_paths.add(f"{path} shard")
            self.add(f"{path} shard", getattr(flat, "_local_shard", flat).detach(), path)

    def _add_registry(self, module_path: str, name: str, registry: Any) -> None:
        """Add a module's `_parameters`, `_buffers` or `_modules`."""
        if not isinstance(registry, dict):  # TorchScript has a wrapper, which cannot be watched
            for key, child in registry.items():
                self.add(f"{module_path}.{key}", child, module_path)
        elif registry:
            self.registries.add(f"{module_path} {name}")
            self.add(f"{module_path} {name}", registry, module_path)

    # -- variables and code ------------------------------------------------------------------------

    def _follow_code(self, follower: CodeFollower, frame: FrameType | None = None) -> None:
        """Add what the variables of the loop's frame hold, and the globals that code mentions."""
        self._is_following_code = True
        try:
            if frame is not None:
                self._add_variables(frame)
            follower.follow(frame)
        except Exception:  # noqa: BLE001
            # A variable may hold anything. Our search must not end a job that would run without
            # unbroken (invariant I23 in docs/architecture.md).
            self.unexplored.append("the script's variables")

    def _add_variables(self, frame: FrameType) -> None:
        self.loop_variables.read(frame)
        variables = self.loop_variables.initial_values
        # Another variable may hold a part of a loader, such as its generator.
        for value in variables.values():
            if kind_of(value) is Kind.DATA:
                self.ignored_ids |= ids_below(value)
        for name, value in variables.items():
            self.add(name, value, key=name)

    def is_searched_class(self, cls: Any) -> bool:
        """Return True if the attributes and methods of a class may lead to the script's state."""
        return self.is_from_project(cls) and not issubclass(cls, DATA_CLASSES)

    def add_namespace(self, code: Any) -> str:
        """Name a Python module, a class or a function that may hold variables. Returns its path."""
        name = origins.module_name(getattr(code, "__qualname__", code.__name__))
        path = self.register(name, code)
        self._num_parents[path] += 1  # so that the namespace is never forgotten
        # A function that was found in an attribute has had the owner of that attribute so far.
        if path not in self.owners or self.owners[path].path != path:
            self.owners[path] = Owner(path, is_variable=True)
        return path

    def add_attributes(self, path: str, code: Any) -> None:
        """Add the attributes of a class or a function, and watch them for assignments."""
        self._visit_entries(path, code)

    def watch_globals(self, module: ModuleType, global_names: set[str]) -> None:
        """Watch these globals of a Python module for assignments."""
        self._only_names[id(module)] = global_names
        self.holders[self.add_namespace(module)] = Holder(module, self.entries_of(module) or {})


def _names_of_kept_tensors(module: nn.Module) -> set[str]:
    """Return the attributes in which a library's model may keep a tensor between two steps."""
    cls: Any = type(module)
    attributes = vars(module)
    return {
        name
        for name in origins.reassigned_by_model_library(cls) & attributes.keys()
        if attributes[name] is None or kind_of(attributes[name]) is Kind.TENSOR
    }


def _shapes_of_transient_buffers(module: nn.Module) -> dict[str, Any]:
    buffers = module._buffers
    transient = (name for name in module._non_persistent_buffers_set if name in buffers)
    return {name: getattr(buffers[name], "shape", None) for name in transient}


def _options_of(module: nn.Module) -> set[str]:
    """Return the options of a library's module that a script may schedule.

    These are its floats, such as a dropout's `p` or a BatchNorm's `momentum`, and all of a loss.
    """
    is_loss = issubclass(type(module), nn.modules.loss._Loss)
    floats = {name for name, value in vars(module).items() if type(value) is float}
    return floats.union(getattr(type(module), "__constants__", ()) if is_loss else ())


def _is_activation(tensor: Any) -> bool:
    """Return True for the result of a computation that needs gradients.

    A mere copy of a parameter is none. A moving average may begin as `parameter.clone()`, and so do
    the parameters in a deep copy of a TorchScript module.
    """
    node = tensor.grad_fn
    while type(node).__name__ in ("CloneBackward0", "ToCopyBackward0"):
        node = node.next_functions[0][0]
    return node is not None and type(node).__name__ != "AccumulateGrad"


def _is_visited_later(value: Any) -> bool:
    """Return True for a value that the walk of the oldest stored format did not look into.

    These are functions, subclasses of containers, objects with only slots, and library objects.
    They are visited last, so that they give no other path to an object that an old run has stored.
    """
    cls: Any = type(value)
    if kind_of(value) is Kind.OBJECT:
        return not has_dict(cls) or not (origins.is_open_class(cls) or issubclass(cls, LRScheduler))
    return cls is FunctionType or (
        kind_of(value) in CONTAINERS and cls not in (*DICTS.values(), *SEQUENCES.values())
    )


def _is_audited(value: Any) -> bool:
    """Return True for a sparse tensor or an array that the audit can watch and save."""
    if type(value) is torch.Tensor:
        return value.is_sparse and not value.requires_grad
    is_in_memory = type(value) in (np.ndarray, np.ma.MaskedArray) and value.flags.writeable
    return is_in_memory and value.nbytes <= MAX_HASHED_BYTES


def _may_be_mapped_file(tensor: torch.Tensor) -> bool:
    return tensor.nbytes > MAX_BORROWED_BYTES and not tensor.untyped_storage().resizable()


def _is_or_begins_with_tensor(value: Any) -> bool:
    """Return True for a tensor, array, module or optimizer, or a container that begins with one."""
    if kind_of(value) in CONTAINERS:
        value = next(iter(dict.values(value) if isinstance(value, dict) else value), None)
    return kind_of(value) in (Kind.TENSOR, Kind.ARRAY, Kind.MODULE, Kind.OPTIMIZER)


def _ids_of_extras(values: Iterable[Any]) -> Iterator[int]:
    """Yield the ids of the objects that the script has registered as extras, and their containers.

    Tensors are left out, because the script may replace them. Each scan compares them instead.
    """
    for value in values:
        if kind_of(value) not in (Kind.SCALAR, Kind.IMMUTABLE, Kind.TENSOR):
            yield id(value)
        if kind_of(value) in CONTAINERS and len(value) <= MAX_ITEMS:
            yield from _ids_of_extras(value.values() if isinstance(value, dict) else value)
