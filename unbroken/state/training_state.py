"""Capture and restore the whole state of a training process as named pieces.

    Pointers                                            At a resume          `Piece.layer`
    /model/{parameters,buffers,modes,frozen}            restored, logical    framework
    /optimizer/{groups,state}  /scheduler  /scaler      restored, logical    framework
    /extras  /held                                      restored, logical    framework
    /data  /counters                                    restored, logical    scheduling
    /rng  /loader  /caches  /rank_extras  /rank_held    restored, per rank   framework, scheduling
    /model/structure  /environment                      compared             framework, hardware
    /hardware  /topology  /layout  /options  /naming    only recorded        hardware, scheduling

A *logical* piece belongs to the state that all ranks share.

Optimizer state is keyed by parameter name, so that it survives another order within a group. Where
there is one model (optimizer, scheduler) its key is left out of the pointers. Pipeline stages add a
prefix to some pointers; see `stages`.

*Extras* are the further objects that a script has registered. `streams` are the global random
generators. The *origin* records what the script built when the run was created (`naming.Origin`).
A *divider* is an engine that divides the model among the ranks, as Megatron does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.core.journal.inexact import Finding
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import Box
from unbroken.state import (
    local_shards,
    module_hooks,
    names,
    pointers,
    settings,
    sharded,
    structured,
)
from unbroken.state.aliases import AliasCheck
from unbroken.state.compatibility import Fit
from unbroken.state.constants import ConstantTensors, label_token_shards
from unbroken.state.flat_shards import FlatShards
from unbroken.state.flatten import DICTS, OBJECT, has_state
from unbroken.state.model_state import ModelState, folded
from unbroken.state.naming import Naming, Origin, read_naming
from unbroken.state.optimizer_pieces import optimizer_items
from unbroken.state.optimizer_state import OptimizerState
from unbroken.state.parts import Parts, check_optimizers, check_schedulers, unknown_schedule
from unbroken.state.precision import PrecisionChange
from unbroken.state.rebuild import Builder
from unbroken.state.removed_parameters import RemovedParameters
from unbroken.state.restore import build_for, warn_of_lost_types
from unbroken.state.rng import RngState
from unbroken.state.tree import Item, flatten, load_into, rebuild, view
from unbroken.state.upgrade import upgrade_state
from unbroken.state.walks import changing, unchanging, walked_once

Pieces = Mapping[str, tuple[Piece, Buffer]]

HELD, RANK_HELD = "/held", "/rank_held"
LOOP_POINTERS = (
    *("/scheduler", "/scaler", "/extras", "/rank_extras", HELD, RANK_HELD),
    *("/data", "/counters", "/loader", "/rng"),
)
"""The prefixes of the pointers that `TrainingState.loop_items` returns."""


def _load(scheduler: Any, pieces: Pieces, pointer: str) -> None:
    scheduler.load_state_dict(build_for(pieces, pointer, scheduler.state_dict()))


class TrainingState:
    """The live objects of one rank: its models, optimizers, schedulers and extras.

    `collect` lists their pieces for a snapshot, and `restore` loads a checkpoint into them. This
    class holds references to the objects, never copies.

    Attributes:
        notes: What the user should be told at start-up.
        edits: The script's edited settings that the last restore has replaced.
        is_staged: The ranks hold different pieces, as with pipelines, Megatron,
            ZeroRedundancyOptimizer or FSDP1. The state is their union.
        is_sharded: No single rank holds the whole state.
        vacant: Pointers of the extras that the last restore has left None, because they are objects
            that only the first rank has.
        other_precision: How the last restore has changed the checkpoint's precision, or "".
        upgrade: What has changed because the last restored checkpoint is of an old format, if so.
    """

    def __init__(self, parts: Parts, streams: RngState) -> None:
        self.parts = parts
        self.streams = streams
        if parts.scaler is not None and not isinstance(parts.scaler, torch.amp.GradScaler):
            raise TypeError(
                f"scaler= got {parts.scaler!r:.100}: pass a torch.amp.GradScaler, or leave it out"
            )
        self._flat = FlatShards(
            parts.models, (found for engine in parts.engines.values() for found in engine.ranges())
        )
        self._divider = parts.divider
        of_engine = None if self._divider is None else self._divider.model_state(streams.device)
        self.models = of_engine or ModelState(
            parts.models, streams.device, has_held=parts.held is not None
        )
        check_optimizers(parts)
        check_schedulers(parts)
        self.notes = unknown_schedule(parts)
        self._removed = RemovedParameters()
        for optimizer in self.optimizer_views().values():
            optimizer.groups()  # raises for a parameter that belongs to no model
        is_partitioned = any(
            optimizer.is_partitioned for optimizer in self.optimizer_views().values()
        )
        self.is_staged = parts.stages is not None or self._divider is not None or is_partitioned
        self.is_sharded = self.is_staged or sharded.is_sharded(parts.models) or bool(self._flat)
        self._elsewhere = self._held_elsewhere()
        self._aliases = AliasCheck()
        self._constants = ConstantTensors()
        self.vacant: tuple[str, ...] = ()
        self.other_precision = ""
        self.upgrade: Finding | None = None
        self.edits: list[settings.Edit] = []
        self._unreadable: Exception | None = None
        try:
            self._script = Origin(
                capture=2, layouts=self._layouts(), settings=self.current_settings()
            )
        except Exception as error:  # noqa: BLE001
            # `collect` raises it, once the ranks have met and can all fail together.
            self._script = Origin()
            self._unreadable = error
        self._origin = self._script

    @property
    def names(self) -> dict[int, str]:
        """The first name of each parameter, by id. Walks the models."""
        return names.parameter_names(self.parts.models)

    @property
    def outside_models(self) -> dict[str, torch.Tensor]:
        """The optimized parameters that belong to no model, such as those of a trainer's loss."""
        return {} if self.parts.held is None else self.parts.held.outside_models.read()

    def parameters(self) -> dict[str, nn.Parameter]:
        """Return each initialized parameter once, by its first name, in registration order."""
        return {
            name: p
            for name, p in names.parameters_once(self.parts.models).items()
            if not is_lazy(p)
        }

    @unchanging()
    def collect(
        self, position: Mapping[str, Any], counters: Mapping[str, Any], loader: Mapping[str, Any]
    ) -> list[Item]:
        """Return all restored pieces.

        `position` is the shared data position, and `loader` the state of this rank's loader. Raises
        TypeError with the path of a value that cannot be stored.
        """
        if self._unreadable is not None:
            raise self._unreadable
        optimizers = self.optimizer_views()
        items = self.models.items()
        items += group_items({key: optimizer.groups() for key, optimizer in optimizers.items()})
        items += optimizer_items(optimizers)
        items += self.loop_items(position, counters, loader)
        self._aliases.require_equal(items)
        return self.arrangement(optimizers)(items)

    def loop_items(
        self, position: Mapping[str, Any], counters: Mapping[str, Any], loader: Mapping[str, Any]
    ) -> list[Item]:
        """Return the pieces that belong to no model or optimizer, before their `arrangement`."""
        parts, items = self.parts, []
        if parts.schedulers:
            items += flatten(
                folded({k: s.state_dict() for k, s in parts.schedulers.items()}),
                "/scheduler",
                kind="scheduler",
            )
        if parts.scaler is not None:
            items += flatten(parts.scaler.state_dict(), "/scaler", kind="scaler")
        if parts.rank_extras:
            items += flatten(parts.rank_extras, "/rank_extras", kind="extra", scope="rank")
        if parts.extras:
            items += flatten(parts.extras, "/extras", kind="extra", shards=True)
        if parts.held is not None:
            held = parts.held.items()
            label_token_shards(held)
            items += held
        items += flatten(dict(position), "/data", kind="data", layer="scheduling")
        items += flatten(dict(counters), "/counters", kind="counter", layer="scheduling")
        if loader:
            of_loader = flatten(
                dict(loader), "/loader", kind="data", scope="rank", layer="scheduling"
            )
            self._constants.label(of_loader, counters.get("step", 0))
            items += of_loader
        items += flatten(self.streams.read(), "/rng", kind="rng", scope="rank")
        return items

    def arrangement(
        self, optimizers: Mapping[str, OptimizerState]
    ) -> Callable[[list[Item]], list[Item]]:
        """Return a function that converts this rank's items to the form that a checkpoint has.

        It drops optimizer state that other ranks hold, marks flattened ranges as shards, and adds
        the prefix of pipeline stages. It does not read the models.
        """
        if self.is_staged:
            self._elsewhere = self._held_elsewhere()
        elsewhere, owners = self._elsewhere, self._owners() if self._flat else {}
        is_partitioned = any(optimizer.is_partitioned for optimizer in optimizers.values())

        def arrange(items: list[Item]) -> list[Item]:
            if elsewhere:
                items = [item for item in items if item.piece.pointer not in elsewhere]
            items = self.as_stored(self._flat.to_stored(items, owners) if self._flat else items)
            if is_partitioned:
                for item in items:
                    item.is_partial = "/optimizer/" in item.piece.pointer
            return items

        return arrange

    def as_stored(self, items: list[Item]) -> list[Item]:
        """Give items the pointers that they have in a checkpoint.

        Only pipeline stages rename any.
        """
        if self._divider is not None:
            return self._divider.to_stored(items)
        return items if self.parts.stages is None else self.parts.stages.to_stored(items)

    def wants(self, piece: Piece) -> bool:
        """Return False for a stored piece that only other ranks hold."""
        pointer, stages = piece.pointer, self.parts.stages
        if self._divider is not None:
            return self._divider.wants(pointer)
        if stages is not None:
            if not stages.wants(pointer):
                return False
            pointer = stages.local_pointer(pointer)
        # Leave out all below the optimizer state of a parameter that another rank updates.
        while self._elsewhere and pointer and pointer not in self._elsewhere:
            pointer = pointer.rpartition("/")[0]
        return pointer not in self._elsewhere

    @unchanging()
    def layout(self) -> dict[str, dict[str, Any]]:
        """Return the stored shape and the placement of each parameter."""
        # The names differ between the ranks, and the engine records its own layout.
        if self._divider is not None:
            return {}
        placement = (lambda _: self._flat.placement) if self._flat else sharded.placement
        return {
            name: {"shape": list(self._flat.shape(p)), "placement": placement(p)}
            for name, p in self.parameters().items()
        }

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put all modules in evaluation mode, and restore each one's mode afterwards."""
        before = [
            (module, module.training)
            for model in self.parts.models.values()
            for module in model.modules()
        ]
        try:
            for module, _ in before:
                module.training = False
            yield
        finally:
            for module, was_training in before:
                module.training = was_training

    def versions(self) -> list[tuple[int, int]]:
        """Return a cheap marker that changes when a parameter is written.

        The values may still be equal.
        """
        return [(id(p), p._version) for p in self.parameters().values()]

    def structure(self) -> dict[str, str]:
        """Describe the classes and options of all modules, optimizers and schedulers.

        This is compared at a resume, not restored.
        """
        found: dict[str, str] = {}
        for what, objects in (
            ("optimizer", self.parts.optimizers),
            ("scheduler", self.parts.schedulers),
        ):
            found |= {
                f"({what} {key}".strip() + ")": type(value).__name__
                for key, value in objects.items()
            }
        held = self.parts.held
        return found | self.models.structure() | ({} if held is None else held.first_layers())

    def split(self, degree: int) -> dict[str, str]:
        """Describe how tensor parallelism of this degree splits the parameters, which affects the
        bits of a forward. {} without it.
        """
        found = {
            name: sharded.innermost(p)
            for name, p in self.parameters().items()
            if sharded.is_distributed(p)
        }
        return {"ranks": str(degree)} | found if degree > 1 else {}

    @unchanging()
    def naming(self) -> str:
        """Return the recorded piece /naming as JSON: non-persistent buffers, the optimizers' order
        and strides, and the run's origin.
        """
        optimizers = self.optimizer_views()
        order = {key: optimizer.order() for key, optimizer in optimizers.items()}
        strides = {
            pointer: stride
            for optimizer in optimizers.values()
            for pointer, stride in optimizer.strides().items()
        }
        shared = self.models.slots("buffers")
        transient = [name for name in names.transient_buffers(self.parts.models) if name in shared]
        options, shapes = self.models.changed_options(), self._flat_shapes()
        return msgspec.json.encode(
            Naming(
                transient,
                order,
                self._origin,
                strides,
                options or msgspec.UNSET,
                shapes or msgspec.UNSET,
            )
        ).decode()

    def _flat_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each parameter whose value or optimizer state an engine flattens,
        under each of its names.
        """
        engines = self.parts.engines.values()
        if not engines:  # this runs at every snapshot of every job
            return {}
        return {
            f"{key}.{name}" if key else name: shape
            for key, model in self.models.models.items()
            for name, parameter in names.parameters(model).items()
            for engine in engines
            if (shape := engine.unflattened_shape(parameter)) is not None
        }

    @changing()
    def mark_imported(self) -> None:
        """Run the models' own load code after `start_from` has copied weights into them."""
        self.models.forget_old_values()
        self.models.run_load_code({}, run_hooks=True)
        self._origin = msgspec.structs.replace(self._origin, is_imported=True)

    @changing()
    @without_collections()
    def restore(self, pieces: Pieces, *, own_streams: bool, has_these_models: bool = False) -> None:
        """Load a checkpoint into the live objects, in place.

        Args:
            pieces: The checkpoint.
            own_streams: Whether it holds this rank's random streams.
            has_these_models: The live models and optimizers are known to be as stored.

        Raises:
            LayoutMismatch: The checkpoint does not fit. The error lists every difference, and
                nothing has been changed.
        """
        pieces = self._to_local(pieces) if self.is_staged or self._flat else pieces
        parts, naming = self.parts, read_naming(pieces)
        origin = naming.origin
        sharded.reshard(parts.models)
        vacant = {} if own_streams else _vacant(pieces, parts.extras, "/extras")
        if vacant:  # a new rank gets the first rank's checkpoint, but builds different extras
            origin = msgspec.structs.replace(
                origin, layouts=origin.layouts | _of_extras(self._script.layouts)
            )
        # If the script builds an object as at the run's creation, only training can have changed
        # its layout. Such an object takes the stored layout, and any other must fit it.
        unedited = {
            name
            for name, layout in self._script.layouts.items()
            if origin.layouts.get(name) == layout
        }
        has_own_extras = own_streams and "/rank_extras" in pieces
        unedited |= _resizable_rank_extras(pieces, parts.rank_extras) if has_own_extras else set()
        with unchanging():
            loads_models = not has_these_models or self._has_load_code()
            has_weights = loads_models and self._divider is None
            weights = self.models.filled_items(pieces) if has_weights else []
            precision = PrecisionChange(pieces, weights, parts.scaler)
            pieces = precision.pieces()
            fit = self._compare(
                pieces,
                unedited,
                has_origin=bool(origin.layouts),
                has_own_extras=has_own_extras,
                with_models=loads_models,
            )
        if precision.keeps_scaler:
            fit.objects("/scaler", {"": parts.scaler})
        fit.require()
        precision.cast_weights()
        self.other_precision = str(precision) if precision else ""
        optimizers = (
            self._restore_models(pieces, naming) if loads_models else self.optimizer_views()
        )
        precision.cast_moments(parts.optimizers.values())
        for key, scheduler in parts.schedulers.items():
            pointer = f"/scheduler/{pointers.token(key)}".rstrip("/")
            restore_value(
                f"the scheduler {key}".strip(), partial(_load, scheduler, pieces, pointer)
            )
        if precision.keeps_scaler:
            saved = rebuild(pieces, "/scaler")
            restore_value("the loss scaler", partial(parts.scaler.load_state_dict, saved))
        if has_own_extras:
            load_into(
                pieces,
                parts.rank_extras,
                pointer="/rank_extras",
                resizable=unedited,
                device=self.streams.device,
            )
        if "/extras" in pieces:
            load_into(
                pieces,
                parts.extras,
                pointer="/extras",
                resizable=unedited,
                device=self.streams.device,
            )
        if parts.held is not None:
            parts.held.restore(pieces)
        for entries, key in vacant.values():
            entries[key] = None
        self.vacant = tuple(vacant)
        warn_of_lost_types(pieces, _objects_below(pieces, "/loader"))
        # A scheduler's load code may have set the learning rate.
        for optimizer in optimizers.values():
            optimizer.restore_options(pieces)
        if own_streams:
            self.streams.write(rebuild(pieces, "/rng"))
        self.edits = settings.edits(self._script.settings, origin.settings, self.current_settings())
        self.notes += map(str, self.edits)
        self.upgrade = upgrade_state(naming, pieces, self.models, optimizers)
        self._origin = (
            msgspec.structs.replace(origin, capture=self._script.capture)
            if origin.layouts
            else self._script
        )

    def _restore_models(self, pieces: Pieces, naming: Naming) -> dict[str, OptimizerState]:
        """Load the models and the optimizers, and return the optimizers' views."""
        # A layer that initializes itself from its first batch unless it was loaded must still do so
        # when step 0 is restored.
        is_trained = naming.origin.is_imported or bool(rebuild(pieces, "/counters/step"))
        self.models.restore(
            pieces,
            None if naming.transient_buffers is None else set(naming.transient_buffers),
            run_hooks=is_trained,
        )
        self.models.restore_options(naming.module_options or {})
        if self.parts.held is not None:
            for groups in naming.optimizer_order.values():
                self.parts.held.outside_models.join(name for group in groups for name in group)
        optimizers = self.optimizer_views()
        for key, optimizer in optimizers.items():
            optimizer.restore(pieces, naming.optimizer_order.get(key, []))
            optimizer.restore_strides(naming.strides)
        return optimizers

    def _has_load_code(self) -> bool:
        """Return True if loading the models and optimizers may do more than set their pieces."""
        return (
            bool(self.parts.engines)
            or any(map(module_hooks.has_load_code, self.parts.models.values()))
            or any(view.has_load_code for view in self.optimizer_views().values())
        )

    @unchanging()
    def shares(self, stored: Iterable[Piece]) -> dict[str, Box]:
        """Return this rank's box of each stored tensor that is sharded here."""
        if not self.is_sharded:
            return {}
        sharded.reshard(self.parts.models)
        items = [
            *self.models.tensor_items(),
            *flatten(self.parts.extras, "/extras", kind="extra", shards=True),
        ]
        items += [] if self.parts.held is None else self.parts.held.shard_items()
        stages, owners = self.parts.stages, self._owners()
        local = [
            msgspec.structs.replace(p, pointer=stages.local_pointer(p.pointer)) if stages else p
            for p in stored
            if self.wants(p)
        ]
        boxes = local_shards.boxes(local, items, owners) | self._flat.boxes(local, owners)
        return {
            stages.stored_pointer(pointer) if stages else pointer: box
            for pointer, box in boxes.items()
        }

    @unchanging()
    def _to_local(self, pieces: Pieces) -> Pieces:
        """Return stored pieces as a checkpoint of only what this rank holds."""
        for division in (self.parts.stages, self._divider):
            if division is not None:
                pieces = division.to_local(pieces)
        empty = {
            pointer: (item.piece, view(item))
            for pointer in self._elsewhere
            for item in flatten({}, pointer)
        }
        return self._flat.to_local(pieces, self._owners()) | empty

    def _held_elsewhere(self) -> set[str]:
        return {
            pointer
            for optimizer in self.optimizer_views().values()
            for pointer in optimizer.held_elsewhere()
        }

    def optimizer_owners(self) -> dict[str, torch.Tensor]:
        """Return the parameters by the pointer of their optimizer state."""
        return {
            pointer: p
            for optimizer in self.optimizer_views().values()
            for pointer, p in optimizer.owners().items()
        }

    def _owners(self) -> dict[str, torch.Tensor]:
        """Return the parameters by the pointer of their optimizer state and, under FSDP1, also by
        their own.
        """
        owners = self.optimizer_owners()
        items = self.models.tensor_items() if self._flat else []
        return owners | {
            item.piece.pointer: item.data for item in items if isinstance(item.data, torch.Tensor)
        }

    @walked_once
    def optimizer_views(self) -> dict[str, OptimizerState]:
        """Return a view of each optimizer. Walks the models."""
        sharded.reshard(self.parts.models)
        parameters: dict[str, Any] = {
            **names.parameters_once(self.parts.models),
            **self.outside_models,
        }
        found: dict[str, OptimizerState] = {}
        for key in {**self.parts.optimizers, **self.parts.engines}:
            engine = self.parts.engines.get(key)
            of_engine = None if engine is None else engine.optimizer_state(key, parameters)
            found[key] = of_engine or OptimizerState(
                key,
                self.parts.optimizers[key],
                parameters,
                is_flat=self._flat.placement == "FSDP1",
                removed=self._removed,
            )
        return found

    def _layouts(self) -> dict[str, str]:
        """Return a digest of the keys and shapes of each optimizer, scheduler and extra."""
        found: dict[str, Any] = {}
        for key, optimizer in self.optimizer_views().items():
            found[f"/optimizer/groups/{key}".rstrip("/")] = [
                (g["params"], sorted(map(str, g))) for g in optimizer.groups()
            ]
        for key, scheduler in self.parts.schedulers.items():
            found[f"/scheduler/{key}".rstrip("/")] = (
                type(scheduler).__name__,
                sorted(map(str, scheduler.state_dict())),
            )
        for item in flatten(self.parts.extras, "/extras", shards=True):
            piece = item.piece
            for top in {"/extras", "/".join(piece.pointer.split("/")[:3])}:
                found.setdefault(top, []).append(
                    (piece.pointer, piece.dtype, piece.global_shape or piece.shape)
                )
        return {name: text_digest(repr(layout))[:16] for name, layout in found.items()}

    @property
    def script_settings(self) -> settings.Settings:
        """What `current_settings` returned before any restore."""
        return self._script.settings

    def current_settings(self) -> settings.Settings:
        """Return the plain values of the optimizers, the schedulers and the scaler."""
        objects: dict[str, Any] = (
            {"scaler": self.parts.scaler} if self.parts.scaler is not None else {}
        )
        for key, optimizer in self.parts.optimizers.items():
            label = f"optimizer {key!r}" if key else "optimizer"
            objects |= {
                f"{label}, group {i}" if i else label: group
                for i, group in enumerate(optimizer.param_groups)
            }
        objects |= {
            f"scheduler {key!r}" if key else "scheduler": scheduler
            for key, scheduler in self.parts.schedulers.items()
        }
        for key, extra in self.parts.extras.items():
            # A scheduler, or a configuration.
            if hasattr(extra, "optimizer") if has_state(extra) else structured.is_mutable(extra):
                objects[f"extras[{key!r}]"] = extra
        return settings.settings_of(objects)

    @unchanging()
    def _compare(
        self,
        pieces: Pieces,
        unedited: Set[str],
        *,
        has_origin: bool,
        has_own_extras: bool,
        with_models: bool,
    ) -> Fit:
        parts, fit = self.parts, Fit(pieces, unedited)
        optimizers = self.optimizer_views() if with_models else {}
        for optimizer in optimizers.values():
            optimizer.check(pieces)
        if with_models:
            self.models.check(pieces, fit)
            fit.optimizers(
                {key: optimizer.groups() for key, optimizer in optimizers.items()},
                may_add_groups=not has_origin,
            )
        fit.objects("/scheduler", parts.schedulers)
        fit.values("/extras", parts.extras)
        if has_own_extras and parts.rank_extras:
            fit.values("/rank_extras", parts.rank_extras)
        for optimizer in optimizers.values():
            fit.differs(optimizer.misfit(pieces))
        return fit


def group_items(groups: dict[str, list[dict[str, Any]]]) -> list[Item]:
    """Return the pieces of each optimizer's parameter groups."""
    return flatten(folded(groups), "/optimizer/groups", kind="optimizer_option")


def _objects_below(pieces: Pieces, top: str) -> list[str]:
    below = (pointer for pointer in pieces if pointer.startswith(f"{top}/"))
    return [pointer for pointer in below if pieces[pointer][0].dtype == OBJECT]


def _vacant(
    pieces: Pieces, entries: dict[Any, Any], top: str
) -> dict[str, tuple[dict[Any, Any], Any]]:
    """Find the entries that are None or absent where the checkpoint has an object.

    An example is a moving average that only the first rank builds, whose checkpoint a new rank
    gets. A restore cannot create such an object. Returns each entry's dict and key, by its pointer.
    """
    if top not in pieces or pieces[top][0].dtype != DICTS[dict]:
        return {}
    found = {}
    for key in Builder(pieces).keys(top):
        pointer, value = f"{top}/{pointers.token(key)}", entries.get(key)
        if value is None and pointer in pieces and pieces[pointer][0].dtype == OBJECT:
            found[pointer] = entries, key
        elif type(value) is dict:
            found |= _vacant(pieces, value, pointer)
    return found


def _of_extras(layouts: Mapping[str, str]) -> dict[str, str]:
    return {name: layout for name, layout in layouts.items() if name.startswith("/extras")}


def _resizable_rank_extras(pieces: Pieces, live: Mapping[str, Any]) -> set[str]:
    """Return the pointers below which `rank_extras` take the stored form.

    Only an entry that the script has added since is a mismatch.
    """
    entries = {f"/rank_extras/{pointers.token(key)}" for key in live}
    return {"/rank_extras"} if entries <= pieces.keys() else entries
