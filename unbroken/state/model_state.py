"""Capture and restore models, including tensors that appear or change size during training.

A restarted script builds its model as it was at step 0. A checkpoint therefore lists the tensors
whose shape or dtype has changed since then, and a restore re-creates those. Any other difference is
a `LayoutMismatch`.

A non-persistent buffer that appears or is replaced by one of another size is a cache, such as a
table of rotary embeddings. Its size depends on the data that a rank has seen, so it is saved per
rank, with the scalar attributes of its module.

In this module, a tensor's *form* is its shape and dtype, and a *transient* buffer is a
non-persistent one. /model/lazy_parameters and /model/lazy_buffers list the changed forms.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import torch
from msgspec import structs
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy

from unbroken.core.codec.finite import PACKED
from unbroken.core.log import logger
from unbroken.state import (
    fp8_scales,
    module_hooks,
    names,
    pointers,
    pruning,
    sharded,
    tensors,
    unportable,
    wrappers,
    zero3,
)
from unbroken.state.compatibility import RANK_WEIGHTS, Fit
from unbroken.state.finite import fault_of
from unbroken.state.rebuild import Builder, Pieces, rebuild
from unbroken.state.restore import build_for
from unbroken.state.tree import Item, flatten, load_into
from unbroken.state.walks import unchanging, walked_once

Kind = Literal["parameters", "buffers"]
KINDS: tuple[Kind, ...] = ("parameters", "buffers")
Form = tuple[tuple[int, ...], torch.dtype] | None

_CUSTOM = "/model/custom_state"
_SUMMED = "/model/summed_buffers"
_CACHES = "/caches"
_RANK_BUFFERS = "/rank_buffers"

Option = bool | int | float | None


@functools.cache
def _options() -> dict[type, tuple[str, ...]]:
    """Return the plain attributes of torch's layers that scripts schedule or freeze."""
    return {
        torch.nn.modules.dropout._DropoutNd: ("p",),
        torch.nn.modules.batchnorm._NormBase: ("momentum", "track_running_stats"),
    }


def option_names(module: nn.Module) -> set[str]:
    """Return those attributes of a trained layer that `ModelState.changed_options` saves."""
    return {name for kind, some in _options().items() if isinstance(module, kind) for name in some}


class Slot(NamedTuple):
    """Where a parameter or buffer is registered in a module. It is unrelated to a snapshot's slot.

    `name` is relative to the model with this `key`.
    """

    key: str
    name: str
    module: nn.Module
    attribute: str
    tensor: torch.Tensor


def form_of(tensor: torch.Tensor | None) -> Form:
    """Return shape and dtype, or None for a tensor that does not exist or is not initialized."""
    return None if tensor is None or is_lazy(tensor) else (tuple(tensor.shape), tensor.dtype)


def folded(parts: dict[str, Any]) -> Any:
    """Return `{"": x}` as `x`, so that a single model, optimizer or scheduler has no key."""
    return parts[""] if set(parts) == {""} else parts


def _join(prefix: str, name: str) -> str:
    return f"{prefix}.{name}" if prefix and name else prefix or name


class ModelState:
    """Lists the pieces of a run's models (`items`), and loads them back (`check`, then `restore`).

    Args:
        has_held: The held state is saved too. It has the layers without tensors that training adds.

    Attributes:
        summed: Names of the integer buffers whose increments are added up over the units of a step.
        first_ranks_buffers: In a checkpoint of release 0.1.0, the first rank's values of the
            buffers that differ between ranks. They are needed until that checkpoint is verified.
    """

    @unchanging()
    def __init__(
        self, models: Mapping[str, nn.Module], device: torch.device, *, has_held: bool = False
    ) -> None:
        self.models = models
        self._has_held = has_held
        self.device = device
        fp8_scales.allow_loading()
        self.summed: set[str] = set()
        self.first_ranks_buffers: dict[str, torch.Tensor] = {}
        # Under FSDP1, state_dict() is a collective that gathers the whole model. Under ZeRO 3, its
        # tensors are empty.
        flat = {
            key
            for key, model in models.items()
            if sharded.fsdp1_handles({key: model}) or zero3.has_partitions(model)
        }
        self._with_state_dict = {key: model for key, model in models.items() if key not in flat}
        self._first_modules = frozenset(self.modules())
        self._known_modules = set(self._first_modules)
        self._lazy = {
            module: (type(module), describe_module(module))
            for module in self.lazy_modules().values()
        }
        buffers = self._registered("buffers")
        self._transient = {
            name: slot
            for name, slot in buffers.items()
            if slot.attribute in slot.module._non_persistent_buffers_set
        }
        self._initial_attributes = {
            module: _scalar_attributes(module) for module in self.modules().values()
        }
        self._initial = {
            kind: {name: form_of(slot.tensor) for name, slot in self._registered(kind).items()}
            for kind in KINDS
        }
        self._options = [
            (name, module, option, vars(module).get(option))
            for name, module in self.modules().items()
            for option in sorted(option_names(module))
        ]
        self._has_nan: set[int] = set()
        for name, buffer in self.unique("buffers").items():
            if reason := tensors.unwritable(buffer):
                raise ValueError(
                    f"buffer {name!r} cannot be put back: {reason}; register a copy of it "
                    "(tensor.clone())"
                )
        self._note_nan()

    @walked_once
    def modules(self) -> dict[str, nn.Module]:
        """Return all modules by full name."""
        return {
            _join(key, name): module
            for key, model in self.models.items()
            for name, module in names.modules(model)
        }

    def lazy_modules(self) -> dict[str, Any]:
        """Return the lazy modules that are not initialized yet."""
        modules: dict[str, Any] = self.modules()
        return {
            name: m
            for name, m in modules.items()
            if issubclass(type(m), LazyModuleMixin) and m.has_uninitialized_params()
        }

    @walked_once
    def slots(self, kind: Kind) -> dict[str, Slot]:
        """Return the initialized tensors that are the same on all ranks.

        A cache is represented by the buffer that it replaced.
        """
        found = {}
        for name, slot in self._registered(kind).items():
            if kind == "buffers" and self._is_cache(name, slot):
                if name in self._transient:
                    found[name] = self._transient[name]
            elif not is_lazy(slot.tensor):
                found[name] = slot
        return found

    @walked_once
    def unique(self, kind: Kind) -> dict[str, torch.Tensor]:
        """Return each tensor of `slots` once, under its first name."""
        found: dict[int, tuple[str, torch.Tensor]] = {}
        for name, slot in self.slots(kind).items():
            found.setdefault(id(slot.tensor), (name, slot.tensor))
        return dict(found.values())

    @walked_once
    def structure(self) -> dict[str, str]:
        """Return the class and options of each module.

        A lazy module keeps the description that it started with.
        """
        held = self._held_layers()
        modules = {name: one for name, one in self.modules().items() if name not in held}
        # Under FSDP1, extra_repr() may show the size of this rank's shard.
        if len(self._with_state_dict) < len(self.models):
            return {name: sharded.class_name(module) for name, module in modules.items()}
        return {
            name: self._lazy[module][1] if module in self._lazy else describe_module(module)
            for name, module in modules.items()
        }

    def _held_layers(self) -> set[str]:
        """Return the layers without tensors that training has added, such as a loss that the first
        forward pass builds. A restart gets them only with the held state, after the model's pieces.
        """
        modules = self.modules()
        new = modules.keys() - self._first_modules if self._has_held else ()
        return {name for name in new if not has_tensors(modules[name])}

    def changed_options(self) -> dict[str, Option]:
        """Return the dropout rates and normalization options that have changed since the script
        built the model.
        """
        return {
            # It may be a NumPy float.
            _join(name, option): float(value) if isinstance(value, float) else value
            for name, module, option, initial in self._options
            if isinstance(value := vars(module).get(option), Option) and value != initial
        }

    def restore_options(self, changed: Mapping[str, Option]) -> None:
        """Restore what `changed_options` returned."""
        for name, module, option, _ in self._options:
            if _join(name, option) in changed:
                setattr(module, option, changed[_join(name, option)])

    def items(self) -> list[Item]:
        """Return the pieces under /model, /caches and /rank_buffers."""
        items = self.tensor_items()
        if self.first_ranks_buffers:
            # Store the first rank's values as the shared pieces, and this rank's own beside them.
            own = {
                name: b
                for name, b in self.unique("buffers").items()
                if form_of(b) == form_of(self.first_ranks_buffers.get(name))
            }
            shared = {id(buffer): self.first_ranks_buffers[name] for name, buffer in own.items()}
            items = [
                Item(item.piece, shared[id(item.data)]) if id(item.data) in shared else item
                for item in items
            ]
            items += flatten(own, _RANK_BUFFERS, kind="cache", scope="rank")
        held = self._held_layers()
        modes = {
            key: {
                name: module.training
                for name, module in names.modules(model)
                if not held or _join(key, name) not in held
            }
            for key, model in self.models.items()
        }
        items += flatten(folded(modes), "/model/modes", kind="mode")
        items += flatten(
            sorted(name for name, p in self.unique("parameters").items() if not p.requires_grad),
            "/model/frozen",
            kind="mode",
        )
        for pointer, listed in {
            **{f"/model/lazy_{kind}": self._changed(kind) for kind in KINDS},
            _SUMMED: self.summed,
        }.items():
            items += flatten(sorted(listed), pointer, kind="mode") if listed else []
        if per_rank := sorted(self._quantized_shards()):
            items += flatten(per_rank, "/model/per_rank", kind="mode")
        if extra := {
            name: module.get_extra_state() for name, module in self._with_extra_state().items()
        }:
            items += flatten(extra, "/model/extra_state", kind="module_state")
        if custom := self.custom_state():
            items += flatten(custom, _CUSTOM, kind="module_state")
        if caches := self._caches():
            saved = {
                name: {"value": slot.tensor, "attributes": self._changed_attributes(slot.module)}
                for name, slot in sorted(caches.items())
            }
            items += flatten(saved, _CACHES, kind="cache", scope="rank")
        self._warn_of_new_modules()
        return items

    def tensor_items(self) -> list[Item]:
        """Return the pieces of parameters and buffers."""
        return list(self._tensor_items())

    @walked_once
    def _tensor_items(self) -> list[Item]:
        items = flatten(
            self._tree("parameters"), "/model/parameters", kind="parameter", shards=True
        )
        items += flatten(self._tree("buffers"), "/model/buffers", kind="buffer", shards=True)
        if own := self._rank_tree():
            items += flatten(own, RANK_WEIGHTS, kind="parameter", scope="rank")
        untrained = [
            sharded.local(p) for p in self.unique("parameters").values() if not p.requires_grad
        ]
        untrained += [
            sharded.local(buffer) for buffer in self._quantized_shards(("buffers",)).values()
        ]
        frozen = {id(leaf) for tensor in untrained for leaf in wrappers.leaves(tensor).values()}
        packed = {
            id(sharded.local(slot.tensor))
            for slot in self.slots("parameters").values()
            if _is_packed(slot)
        }
        for item in items:  # these kinds may hold non-finite values; see core.codec.finite
            if id(item.data) in packed:
                item.piece = structs.replace(item.piece, kind="frozen", captured=PACKED)
            elif id(item.data) in frozen:
                item.piece = structs.replace(item.piece, kind="frozen")
            elif id(item.data) in self._has_nan:
                item.piece = structs.replace(item.piece, kind="nan_buffer")
        return items

    def custom_state(self) -> dict[str, Any]:
        """Return what each model's own save code adds to its `state_dict()`."""
        return {
            key: entries
            for key, model in self._with_state_dict.items()
            if (entries := module_hooks.added_entries(model))
        }

    def quantized_layers(self) -> list[nn.Module]:
        """Return the layers of bitsandbytes, if their quantization constants are all that any
        module's own code adds to the state.
        """
        layers = [
            module
            for model in self._with_state_dict.values()
            for module in module_hooks.with_save_code(model)
        ]
        if self._with_extra_state() or not all(map(module_hooks.saves_only_constants, layers)):
            return []
        return layers

    def filled_items(self, pieces: Pieces) -> list[Item]:
        """Return the `tensor_items` that a restore fills, and does not create anew."""
        recreated = {one for kind in KINDS for one in self._to_recreate(pieces, kind).values()}
        return [item for item in self.tensor_items() if item.piece.pointer not in recreated]

    def check(self, pieces: Pieces, fit: Fit) -> None:
        """Add the differences between the checkpoint and the models to `fit`. Changes nothing."""
        recreated = {kind: self._to_recreate(pieces, kind) for kind in KINDS}
        fit.tensors(
            self.tensor_items(),
            {pointer for found in recreated.values() for pointer in found.values()},
        )
        fit.names("/model/extra_state", self._with_extra_state())
        for kind in KINDS:
            fit.fillable(f"/model/{kind}", self._tree(kind, without=recreated[kind]))

    def restore(self, pieces: Pieces, transient: set[str] | None, *, run_hooks: bool) -> None:
        """Load a checkpoint that `check` has accepted.

        Args:
            pieces: The checkpoint.
            transient: Names of the buffers that were non-persistent at the save, or None if that
                was not recorded.
            run_hooks: Whether to run the models' own load code.
        """
        self._drop_caches()
        with unchanging():
            modules = self.modules()
            stored = {
                kind: [
                    name
                    for name, pointer in self._in_stored_order(pieces, kind)
                    if pointer in pieces
                ]
                for kind in KINDS
            }
            has_other_tensors = any(self._to_recreate(pieces, kind) for kind in KINDS)
        if has_other_tensors:
            pruning.match_pruning(modules, stored["parameters"], stored["buffers"])
            for kind in KINDS:
                self._recreate(pieces, kind, transient)
        self._restore_order(pieces)
        self._fill(pieces)
        for name, module in self._with_extra_state().items():
            pointer = f"/model/extra_state/{pointers.token(name)}"
            # Transformer Engine's `get_extra_state` is slow, and holds no object.
            live = module.get_extra_state() if Builder(pieces).holds_object(pointer) else None
            module.set_extra_state(build_for(pieces, pointer, live))
        if self.run_load_code(pieces, run_hooks=run_hooks):
            self._drop_caches()
            self._fill(pieces)  # load code may convert or reset tensors
        with unchanging():
            self._restore_modes(pieces)
            self._note_nan()
            self._restore_rank_buffers(pieces)
            modules = self.modules()
        self.summed = set(_optional(pieces, _SUMMED))
        pruning.apply_masks(modules.values())
        for name, cache in dict(_optional(pieces, _CACHES)).items():
            path, _, attribute = name.rpartition(".")
            vars(modules[path]).pop(attribute, None)
            modules[path].register_buffer(
                attribute, cache["value"].to(self.device), persistent=False
            )
            vars(modules[path]).update(cache["attributes"])

    def _restore_rank_buffers(self, pieces: Pieces) -> None:
        own, buffers = dict(_optional(pieces, _RANK_BUFFERS)), self.unique("buffers")
        self.first_ranks_buffers = {name: buffers[name].detach().clone() for name in own}
        for name, value in own.items():
            buffers[name].detach().copy_(value)

    @walked_once
    def _registered(self, kind: Kind) -> dict[str, Slot]:
        found = {}
        for key, model in self.models.items():
            for prefix, module in names.modules(model):
                for attribute, tensor in getattr(module, f"_{kind}").items():
                    if tensor is not None:
                        name = _join(prefix, attribute)
                        found[_join(key, name)] = Slot(
                            key, name, module, attribute, zero3.shard_of(tensor)
                        )
        return found

    def _tree(self, kind: Kind, without: Mapping[str, Any] | None = None) -> Any:
        """Return the tensors by model and name.

        A wrapper subclass is replaced by its inner tensors, which are filled in place.
        """
        tree: dict[str, dict[str, torch.Tensor]] = {key: {} for key in self.models}
        for name, slot in self.slots(kind).items():
            if name not in (without or ()) and not _is_quantized_shard(slot.tensor):
                tree[slot.key].update(wrappers.leaves(slot.tensor, slot.name))
        return folded(tree)

    @walked_once
    def _quantized_shards(self, kinds: tuple[Kind, ...] = KINDS) -> dict[str, torch.Tensor]:
        if "torch.distributed.tensor" not in sys.modules:
            return {}
        return {
            name: tensor
            for kind in kinds
            for name, tensor in self.unique(kind).items()
            if _is_quantized_shard(tensor)
        }

    def _rank_tree(self) -> dict[str, torch.Tensor]:
        """Return the inner tensors of quantized shards.

        Their names include the box, so that they fit no other mesh.
        """
        found: dict[str, torch.Tensor] = {}
        for name, tensor in self._quantized_shards().items():
            found |= wrappers.leaves(
                sharded.local(tensor), f"{name} ({unportable.box_name(tensor)})"
            )
        return found

    def _is_cache(self, name: str, slot: Slot) -> bool:
        """Return True for a non-persistent buffer that is new, or has got another form."""
        if slot.attribute not in slot.module._non_persistent_buffers_set:
            return False
        if name not in self._transient:
            return name not in self._initial["buffers"]
        return form_of(slot.tensor) != form_of(self._transient[name].tensor)

    def _caches(self) -> dict[str, Slot]:
        return {
            name: slot
            for name, slot in self._registered("buffers").items()
            if self._is_cache(name, slot)
        }

    def _changed_attributes(self, module: nn.Module) -> dict[str, Any]:
        if any(map(torch.is_tensor, vars(module).values())):
            # The scalar attributes may describe a tensor attribute, which is not saved. They are
            # left out, so that the module rebuilds its cache.
            return {}
        initial = self._initial_attributes.get(module, {})
        return {
            name: value
            for name, value in sorted(_scalar_attributes(module).items())
            if name not in initial or initial[name] != value
        }

    def _drop_caches(self) -> None:
        """Put back the buffers that caches have replaced, and their modules' first scalars."""
        for name, slot in self._caches().items():
            slot.module._buffers[slot.attribute] = (
                self._transient[name].tensor if name in self._transient else None
            )
            current = _scalar_attributes(slot.module)
            vars(slot.module).update(
                {
                    key: value
                    for key, value in self._initial_attributes.get(slot.module, {}).items()
                    if key in current
                }
            )

    @walked_once
    def _changed(self, kind: Kind) -> set[str]:
        """Return the names of tensors that have appeared, disappeared or changed form since the
        script built the model.
        """
        initial = self._initial[kind]
        now = {name: form_of(slot.tensor) for name, slot in self.slots(kind).items()}
        return {name for name in now.keys() | initial.keys() if now.get(name) != initial.get(name)}

    def _to_recreate(self, pieces: Pieces, kind: Kind) -> dict[str, str]:
        """Return the pointers, by name, of tensors that changed form in the stored run or in this
        process.
        """
        modules = self.modules()
        return {
            name: self.pointer_of(kind, name)
            for name in self._changed(kind) | set(_optional(pieces, f"/model/lazy_{kind}"))
            if name.rpartition(".")[0] in modules
        }

    def pointer_of(self, kind: Kind, name: str) -> str:
        """Return the pointer of the parameter or buffer with this full name."""
        parts = [name] if "" in self.models else name.split(".", 1)
        return "/".join([f"/model/{kind}", *map(pointers.token, parts)])

    def _in_stored_order(self, pieces: Pieces, kind: Kind) -> list[tuple[str, str]]:
        """Return the items of `_to_recreate` in the checkpoint's order, after those that
        it lacks.
        """
        wanted = self._to_recreate(pieces, kind)
        if not wanted:
            return []
        builder = Builder(pieces)
        tops = [f"/model/{kind}"] if "" in self.models else builder.children(f"/model/{kind}")
        order = {
            pointer: i
            for i, pointer in enumerate(child for top in tops for child in builder.children(top))
        }
        return sorted(wanted.items(), key=lambda item: order.get(item[1], -1))

    def _recreate(self, pieces: Pieces, kind: Kind, transient: set[str] | None) -> None:
        """Create, resize or remove tensors to get the stored forms. `_fill` gives them values."""
        wanted = self._in_stored_order(pieces, kind)
        if not wanted:
            return
        builder = Builder(pieces)
        modules = self.modules()
        listed = set(_optional(pieces, f"/model/lazy_{kind}"))
        created: dict[str, torch.Tensor] = {}
        for name, pointer in wanted:
            path, _, attribute = name.rpartition(".")
            module, registry = modules[path], getattr(modules[path], f"_{kind}")
            if pointer not in pieces:
                self._remove(module, registry, attribute)
                continue
            first, piece, _ = builder.target(pointer)
            if first not in created:
                created[first] = self._resized(
                    names.member(registry, attribute),
                    kind,
                    piece.shape,
                    tensors.DTYPES[piece.dtype],
                )
            if kind == "buffers" and (
                attribute not in registry if transient is None else name in transient
            ):
                module._non_persistent_buffers_set.add(attribute)
            vars(module).pop(attribute, None)
            registry[attribute] = created[first]
            if name in listed and self._initial[kind].get(name) == form_of(created[first]):
                # This script builds the final form at once. Keep the name in `_changed` all the
                # same, so that the next snapshot lists it as the checkpoint does.
                self._initial[kind][name] = None

    def _restore_order(self, pieces: Pieces) -> None:
        """Give each module's parameters their stored order, which decides how a gradient norm
        rounds. Pruning registers them anew.
        """
        builder = Builder(pieces)
        for key, model in self.models.items():
            top = f"/model/parameters/{pointers.token(key)}".rstrip("/")
            position = (
                {name: i for i, name in enumerate(builder.keys(top))} if top in pieces else {}
            )
            for prefix, module in names.modules(model):
                registry = module._parameters
                stored = {
                    name: position[_join(prefix, name)]
                    for name in dict(registry)  # TorchScript's registry cannot be iterated
                    if _join(prefix, name) in position
                }
                if (ordered := sorted(stored, key=stored.__getitem__)) != list(stored):
                    registry.update({name: registry.pop(name) for name in ordered})

    def _resized(self, live: Any, kind: Kind, shape: tuple[int, ...], dtype: torch.dtype) -> Any:
        """Resize in place where possible, because optimizers hold references to parameters."""
        if live is None:
            empty = torch.empty(shape, dtype=dtype, device=self.device)
            return nn.Parameter(empty, requires_grad=False) if kind == "parameters" else empty
        if is_lazy(live):
            live.materialize(shape, dtype=dtype)
        elif form_of(sharded.local(live)) != (shape, dtype):
            live.data = torch.empty(shape, dtype=dtype, device=live.device)
            live.grad = None
        return live

    def _remove(self, module: Any, registry: dict[str, Any], attribute: str) -> None:
        """Remove a tensor that the checkpoint does not have.

        A lazy module becomes uninitialized again.
        """
        if attribute not in registry:  # it was pruned
            return
        tensor = registry[attribute]
        if module not in self._lazy or tensor is None:
            registry[attribute] = None
            return
        tensor.data = tensor.new_empty(0)
        tensor.grad = None
        tensor.__class__ = (
            nn.UninitializedParameter
            if isinstance(tensor, nn.Parameter)
            else nn.UninitializedBuffer
        )
        module.__class__ = self._lazy[module][0]
        if not hasattr(module, "_initialize_hook"):
            module._load_hook = module._register_load_state_dict_pre_hook(module._lazy_load_hook)
            module._initialize_hook = module.register_forward_pre_hook(
                module._infer_parameters, with_kwargs=True
            )

    @unchanging()
    def _fill(self, pieces: Pieces) -> None:
        for kind in KINDS:
            load_into(pieces, self._tree(kind), pointer=f"/model/{kind}")
        if own := self._rank_tree():
            load_into(pieces, own, pointer=RANK_WEIGHTS)
        self.forget_old_values()

    def forget_old_values(self) -> None:
        """Drop what wrapper subclasses have computed from their values.

        Call after writing to their inner tensors.
        """
        for kind in KINDS:
            for tensor in self.unique(kind).values():
                wrappers.drop_caches(sharded.local(tensor))

    def run_load_code(self, pieces: Pieces, *, run_hooks: bool) -> bool:
        """Call `load_state_dict()` of the models that have stored custom state or, with
        `run_hooks`, load code. Returns True if any did.
        """
        has_run = False
        for key, model in self._with_state_dict.items():
            pointer = f"{_CUSTOM}/{pointers.token(key)}"
            if pointer in pieces:
                module_hooks.run_load_code(
                    model, build_for(pieces, pointer, module_hooks.added_entries(model))
                )
                has_run = True
            elif run_hooks and module_hooks.has_load_code(model):
                has_run = True
                try:
                    module_hooks.run_load_code(model, {})
                except (RuntimeError, KeyError, TypeError, ValueError) as error:
                    # Some load code accepts only another format than the model's own.
                    logger.warning(
                        f"{type(model).__name__}.load_state_dict() rejects the model's own "
                        f"state_dict() ({error!r:.200}). Parameters and buffers were restored "
                        "directly."
                    )
        return has_run

    def _restore_modes(self, pieces: Pieces) -> None:
        modes, frozen = rebuild(pieces, "/model/modes"), set(rebuild(pieces, "/model/frozen"))
        for key, model in self.models.items():
            for name, module in names.modules(model):
                module.training = (modes[key] if key else modes).get(name, module.training)
        for name, parameter in self.unique("parameters").items():
            if parameter.requires_grad == (name in frozen):
                zero3.parameter_of(parameter).requires_grad_(name not in frozen)

    def _note_nan(self) -> None:
        """NaN in a buffer as built or as restored is intended, and does not count as divergence."""
        parts = (
            part
            for buffer in self.unique("buffers").values()
            for part in wrappers.leaves(sharded.local(buffer)).values()
        )
        self._has_nan |= {id(part) for part in parts if fault_of(part) == "NaN"}

    def _with_extra_state(self) -> dict[str, nn.Module]:
        return {
            name: module
            for name, module in self.modules().items()
            if type(module).get_extra_state is not nn.Module.get_extra_state
        }

    def _warn_of_new_modules(self) -> None:
        if new := sorted(self.modules().keys() - self._known_modules - self._held_layers()):
            self._known_modules.update(new)
            logger.warning(
                f"Modules {new[:5]} were added during training. Their state is saved, but a "
                "restart cannot construct them: the restarted script must add them before it "
                "opens the run."
            )


def _is_packed(slot: Slot) -> bool:
    """Return True for a 4-bit weight of bitsandbytes with a floating `quant_storage`, whose bits
    may spell NaN.
    """
    is_quantized = slot.attribute == "weight" and "quant_storage" in vars(slot.module)
    return is_quantized and slot.tensor.is_floating_point() and not slot.tensor.requires_grad


def _is_quantized_shard(tensor: torch.Tensor) -> bool:
    """Return True for a DTensor whose local part has inner tensors, such as codes and scales, that
    are no boxes of a whole tensor.
    """
    return sharded.is_distributed(tensor) and wrappers.is_wrapper(
        wrappers.values_of(sharded.local(tensor))
    )


def _optional(pieces: Pieces, pointer: str) -> Any:
    return rebuild(pieces, pointer) if pointer in pieces else ()


def has_tensors(module: nn.Module) -> bool:
    """Return True if a module or one of its layers has a parameter or a buffer."""
    return any(one._parameters or one._buffers for one in module.modules())


def describe_module(module: nn.Module) -> str:
    """Return the class and the options of a module, such as "Dropout(p=0.1, inplace=False)"."""
    return f"{sharded.class_name(module)}({module.extra_repr()})"


def _scalar_attributes(module: nn.Module) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(module).items()
        if name != "training" and type(value) in (bool, int, float, type(None))
    }
