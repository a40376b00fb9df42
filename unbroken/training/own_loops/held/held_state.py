"""Save and restore the held values that training has changed (I24).

    /held        their tensors, by name                                    logical, unless the ranks turn out to differ
    /rank_held   tensors that are shards without a known place             per rank
    rank state   skeletons, counters, and what could not be saved          see `Record`

A restore has two parts, because start-up hooks create objects after the run is opened. `restore` fills the tensors that exist, and keeps
the others in host memory. `settle` follows the hooks, and puts everything in its place.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.core.errors import Damaged, describe
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.state import names, pointers, sharded, tensors
from unbroken.state.flatten import Item, flatten
from unbroken.state.rebuild import Builder, Pieces
from unbroken.state.training_state import HELD, RANK_HELD, Parts
from unbroken.training.own_loops.held.changes import Changes, form_of, hashes_of
from unbroken.training.own_loops.held.placing import can_fill, copy_of, put, source_of
from unbroken.training.own_loops.held.record import Copy, Record, Saved, decode_record, saved_of
from unbroken.training.own_loops.held.trained import MODEL, TrainedModules
from unbroken.training.own_loops.held.values import is_generator
from unbroken.training.own_loops.held.walk import TRAINER, Found, Roots, Slot, walk
from unbroken.worker.attach.trainings import nearest_training

MAX_NAMED = 4

MAX_GROWTHS = 64
"""A list of tensors that has grown so often collects outputs. Saving it would cost more with every step."""

REMEDY = "Create it before training begins, or pass it in extras="


class HeldState:
    """What one process holds besides `parts`. Create it before the run is opened, while all values are still the script's own.

    Attributes:
        optimized: The parameters that are in one of the optimizers but in no model, such as those of a loss. They are always saved.
        mismatch: Why the last restore is incomplete, or "".
        is_thorough: Whether each look hashes all unchanged tensors.
    """

    def __init__(self, parts: Parts, roots: Callable[[], Roots], device: torch.device, clock: Clock) -> None:
        self._parts, self._roots, self._device, self._clock = parts, roots, device, clock
        self._is_attached = nearest_training() is not None
        self._outputs: set[str] = set()
        """The lists that keep growing. Later walks leave them out."""
        self.optimized = _outside_models(parts)
        self.mismatch, self.is_thorough = "", False
        self._trained = TrainedModules(parts.models)
        found = self._walk()
        self._changes = Changes(found.slots, clock)
        self._placed = {name for name, slot in found.slots.items() if _has_place(slot)} if sharded.is_sharded(parts.models) else set()
        self._objects: dict[str, list[str]] = defaultdict(list)
        for name in filter(self._changes.__contains__, found.slots):
            self._objects[_object_of(name)].append(name)
        self._digests = {name: self._changes.digest(slots) for name, slots in self._objects.items()}
        self._changed: set[str] = set()
        self._tensors = {name: self._stored_tensors(name, found.slots[name]) for name in self.optimized}
        self._own = {name for name in self.optimized if self._is_own(name, found.slots[name])}
        self._record = Record()
        self._at_entry: Found | None = None
        self._entry_forms: dict[str, Any] = {}
        self._is_restored = self._is_resharded = self._is_from_older = False
        self._lengths: dict[str, int] = {}
        self._growths: Counter[str] = Counter()
        self._told: set[str] = set()
        self._restored: Changes | None = None

    # -- saving -----------------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin to look for changes. Call after the start-up hooks."""
        self.settle()
        if self.mismatch:
            _warn(f"{self.mismatch}, so the result may differ from that of an uninterrupted run. Seed it, or pass it in extras=")
        self._at_entry = found = self._walk()
        self._entry_forms = {name: form_of(slot.tensors) for name, slot in found.slots.items() if slot.tensors}
        self._changed |= self._with_other_shards(self._changes.written(found.slots), found.slots)  # even if with the same values
        for slot in found.slots.values():  # the script may replace them to free their memory
            slot.value, slot.tensors = None, []
        found.modules.clear()
        found.holders = dict.fromkeys(found.holders)

    def look(self, rank_state: Mapping[str, Any]) -> None:
        """Bring `items` and `record` up to date, leaving out what the extras or `rank_state` hold.

        Call at a boundary. Uses no collective, so ranks may look at different ones.
        """
        if self._at_entry is None:
            return
        try:
            self._look(rank_state)
        except Exception as error:  # noqa: BLE001  the objects are arbitrary, and the job would run without us (I23)
            self._at_entry, self._tensors = None, {name: self._tensors[name] for name in self.optimized if name in self._tensors}
            self._record = Record({name: Saved() for name in self._tensors}, lost=["the state beside the model"])
            logger.warning(f"WARNING: the state beside the model is no longer saved, so a restart may change the result: {describe(error)}")

    def _look(self, rank_state: Mapping[str, Any]) -> None:
        found = self._walk()
        with_tensors = {name: slot for name, slot in found.slots.items() if slot.tensors}
        elsewhere: list[Item] = []
        with contextlib.suppress(TypeError):  # the snapshot reports what cannot be stored
            elsewhere = flatten([self._parts.extras, self._parts.rank_extras, dict(rank_state)], shards=True) if with_tensors else []
        covered = {tensors.view_key(item.data) for item in elsewhere if isinstance(item.data, torch.Tensor)}
        caches = {name for name, slot in with_tensors.items() if self._is_cache(name, slot, found)}
        own = {name: slot for name, slot in with_tensors.items() if name not in caches and not _is_covered(slot, covered)}
        unchanged = {name: slot for name, slot in own.items() if name not in self._changed and name not in self.optimized}
        self._changed |= self._with_other_shards(self._changes.among(unchanged, is_thorough=self.is_thorough), own)

        copies = self._late_copies(found)
        saved = {name: slot for name, slot in own.items() if name in self._changed or name in self.optimized}
        lost = {name for name, slot in saved.items() if not self._can_restore(name, slot, copies) or self._keeps_growing(name, slot)}
        saved = {name: slot for name, slot in saved.items() if name not in lost}
        self._tensors = {name: self._stored_tensors(name, slot) for name, slot in saved.items()}
        self._own = {name for name, slot in saved.items() if self._is_own(name, slot)}
        saved |= self._changed_values(found, {found.slots[name].owner for name in caches | lost})

        lost_objects = sorted({self._outermost_new(name, found) for name in lost} | set(self._record.lost))
        constant = unchanged.keys() - self._changed
        constants = {name: self._digests[name] for name, slots in self._objects.items() if constant.issuperset(slots)}
        self._record = Record({name: saved_of(slot) for name, slot in saved.items()}, copies, constants, lost_objects)
        self._warn_of(lost_objects)
        if self._is_from_older and (names_now := sorted(set(map(_object_of, self._tensors)))):
            self._is_from_older = False
            logger.warning(
                f"WARNING: an earlier version of unbroken did not save {_listed(names_now)}, so this resume has started it from the "
                "script's values. It is saved from now on."
            )

    def items(self) -> list[Item]:
        """Return the pieces of the tensors, as of the last `look` or `restore`."""
        shared = {name: found for name, found in self._tensors.items() if name not in self._own}
        own = {name: found for name, found in self._tensors.items() if name in self._own}
        items = flatten(shared, HELD, kind="extra", shards=True) if shared else []
        return items + (flatten(own, RANK_HELD, kind="extra", scope="rank") if own else [])

    def record(self) -> bytes:
        """Return the `Record` that belongs to `items`, or nothing if it is empty."""
        return b"" if self._record == Record() else msgspec.msgpack.encode(self._record)

    def fingerprints(self) -> dict[str, tuple[str, str]]:
        """Return the form and the hash of every reachable tensor, saved or not."""
        slots = self._walk().slots
        return {name: (str(form_of(slot.tensors)), hashes_of(slot.tensors).hex()) for name, slot in slots.items() if slot.tensors}

    def _walk(self) -> Found:
        if not self._trained.is_current(self._parts.models):
            self._trained = TrainedModules(self._parts.models)
        return walk(self._parts, self._roots(), self.optimized, self._outputs, self._trained)

    def _is_cache(self, name: str, slot: Slot, found: Found) -> bool:
        """Return True for a tensor that a layer of the trained model has created or resized, such as a mask or a kept activation."""
        return slot.owner in found.layers and form_of(slot.tensors) != self._entry_forms.get(name)

    def _with_other_shards(self, changed: set[str], slots: Mapping[str, Slot]) -> set[str]:
        """All ranks must save their shards of a tensor, even one whose own shard is unchanged. So they all save the whole object."""
        objects = {_object_of(name) for name in changed & self._placed}
        return changed | {name for name in self._placed if name in slots and _object_of(name) in objects} if objects else changed

    def _is_own(self, name: str, slot: Slot) -> bool:
        return slot.is_shard and not (name in self._placed and _has_place(slot))

    def _stored_tensors(self, name: str, slot: Slot) -> list[torch.Tensor]:
        if slot.is_shard and not self._is_own(name, slot):
            return [slot.value]
        return [tensor.clone() if tensor.is_inference() else tensor for tensor in slot.tensors]  # those have no version counter

    def _can_restore(self, name: str, slot: Slot, copies: Mapping[str, Copy]) -> bool:
        """Return True if a restarted script will have a place for this slot."""
        assert self._at_entry is not None
        if any(name.startswith(f"{copied}.") for copied in copies):
            return True
        if slot.is_fixed:
            return form_of(slot.tensors) == self._entry_forms.get(name)
        return slot.parent in self._at_entry.holders and (name in self._at_entry.slots or type(slot.key) is str)

    def _keeps_growing(self, name: str, slot: Slot) -> bool:
        self._growths[name] += len(slot.tensors) > self._lengths.get(name, 0)
        self._lengths[name] = len(slot.tensors)
        if self._growths[name] > MAX_GROWTHS and len(slot.tensors) > MAX_GROWTHS and not isinstance(slot.value, Optimizer):
            self._outputs.add(name)
        return name in self._outputs

    def _late_copies(self, found: Found) -> dict[str, Copy]:
        """Find the modules that were created during training, and that a copy of a trained module can stand for."""
        assert self._at_entry is not None
        copies = {}
        for name, (parent, key, module) in found.modules.items():
            is_late = name not in self._at_entry.holders or name in self._record.copies
            if not is_late or parent not in self._at_entry.holders or type(key) is not str:
                continue
            source = self._record.copies[name].source if name in self._record.copies else source_of(module, self._trained_modules())
            if source is not None:
                modes = [one.training for one in module.modules()]
                copies[name] = Copy(parent, key, source, modes, [parameter.requires_grad for parameter in module.parameters()])
        return copies

    def _trained_modules(self) -> dict[str, nn.Module]:
        return {f"{key}:{name}": module for key, model in self._parts.models.items() for name, module in names.modules(model)}

    def _changed_values(self, found: Found, incomplete: set[str]) -> dict[str, Slot]:
        """Return the changed slots without tensors that are safe to restore, such as the counter beside an average.

        A flag may say that a file is open or that a cache is filled. So nothing is taken from an object that has gained something which
        is not saved.
        """
        before = self._at_entry
        assert before is not None
        incomplete |= found.with_caches | {owner for name, owner in found.opaque.items() if name not in before.opaque}
        with_tensors = {prefix for slot in found.slots.values() if slot.tensors for prefix in _prefixes(slot.owner)}
        changed = {}
        for name, slot in found.slots.items():
            if slot.tensors or slot.is_fixed:
                continue
            is_same = name in before.slots and name not in self._entry_forms and before.slots[name].skeleton == slot.skeleton
            if (is_same and name not in self._record.saved and name not in self._changes) or not self._can_restore(name, slot, {}):
                continue
            had_tensors = name in self._changes or name in self._entry_forms or isinstance(slot.value, Optimizer)
            has_tensors = slot.owner in with_tensors or _is_scheduler(slot, found)
            is_safe = _is_training_state(slot, has_tensors=has_tensors, is_attached=self._is_attached)
            if had_tensors or is_generator(slot.skeleton) or (is_safe and slot.owner not in incomplete):
                changed[name] = slot
        return changed

    def _outermost_new(self, name: str, found: Found) -> str:
        """Return the name of the object that was created during training and has this slot, or else the slot's own."""
        assert self._at_entry is not None
        new = (prefix for prefix in _prefixes(name) if prefix in found.holders and prefix not in self._at_entry.holders)
        return next(new, name)

    def _warn_of(self, lost: Sequence[str]) -> None:
        new = [name for name in lost if name not in self._told]
        self._told.update(new)
        if new:
            _warn(f"{_listed(new)} has changed and cannot be saved, so a restart may change the result. {REMEDY}")

    # -- restoring --------------------------------------------------------------------------------------------------------------

    def shard_items(self) -> list[Item]:
        """Return the pieces of all DTensors that a checkpoint may hold."""
        return flatten({name: [slot.value] for name, slot in self._walk().slots.items() if name in self._placed}, HELD, shards=True)

    def restore(self, pieces: Pieces) -> None:
        """Load the stored tensors. Until `begin`, `items` returns exactly those."""
        builder, slots, earlier = Builder(pieces), self._walk().slots, self._tensors if self._is_restored else {}
        self._tensors, self._own, self._at_entry, self._is_restored = {}, set(), None, True
        loaded: dict[str, torch.Tensor] = {}
        used: set[int] = set()
        for top in (top for top in (HELD, RANK_HELD) if top in pieces):
            for name in builder.keys(top):
                stored = [builder.target(pointer) for pointer in builder.children(f"{top}/{pointers.token(name)}")]
                if any(piece.dtype not in tensors.DTYPES for _, piece, _ in stored):
                    raise Damaged(f"{top}/{pointers.token(name)}", "is not a list of tensors")
                forms = [(tensors.DTYPES[piece.dtype], piece.shape) for _, piece, _ in stored]
                live = earlier.get(name) or (self._stored_tensors(name, slots[name]) if name in slots else [])
                is_in_place = can_fill(list(map(sharded.local, live)), forms, used)
                for number, (pointer, piece, data) in enumerate(stored):
                    if is_in_place:
                        tensors.fill(sharded.local(live[number]), piece.dtype, piece.shape, data)
                    if pointer not in loaded:  # else it is an alias
                        loaded[pointer] = live[number] if is_in_place else tensors.read(piece.dtype, piece.shape, data)
                self._tensors[name] = [loaded[pointer] for pointer, _, _ in stored]
                self._own |= {name} if top == RANK_HELD else set()

    def resume(self, stored: bytes, *, is_resharded: bool, is_from_older: bool) -> None:
        """Take over this rank's `record` after the first `restore`.

        Args:
            stored: The record.
            is_resharded: The number of ranks has changed.
            is_from_older: A version that did not save held state has trained up to here.
        """
        self._record, self._is_resharded, self._is_from_older = decode_record(stored), is_resharded, is_from_older
        self._told = set(self._record.lost)
        self._restored = Changes(self._filled(self._walk().slots), self._clock)

    def _filled(self, slots: Mapping[str, Slot]) -> dict[str, Slot]:
        """Return the slots whose own tensors `restore` has written."""
        restored = {id(tensor) for found in self._tensors.values() for tensor in found}
        return {name: slot for name, slot in slots.items() if slot.tensors and id(slot.tensors[0]) in restored}

    def settle(self) -> None:
        """Put the restored values in their places, and set `mismatch`. Call after the start-up hooks. Idempotent."""
        if not self._is_restored:
            return
        self._is_restored = False
        record, is_resharded = self._record, self._is_resharded
        found = self._walk()
        for name, late in record.copies.items():
            if name not in found.modules and late.parent in found.holders and late.source in (trained := self._trained_modules()):
                found.holders[late.parent][late.key] = copy_of(trained[late.source], late)
        found = self._walk() if record.copies else found

        missing = list(record.lost)
        if (restored := self._restored) is not None:  # a hook's writes have been undone by now, but not those of the script itself
            missing += restored.among({name: slot for name, slot in self._filled(found.slots).items() if name in restored})
            self._restored = None
        used: set[int] = set()
        for name, saved in record.saved.items():
            is_other_shard = is_resharded and (name in self._own or (saved.parent is None and name not in self._tensors))
            values, holder = list(map(sharded.local, self._tensors.get(name, []))), found.holders.get(saved.parent or "")
            if is_other_shard or (not put(saved, found.slots.get(name), values, holder, used=used, device=self._device) and values):
                missing.append(name)
        self._changed |= self._tensors.keys()
        if not is_resharded:
            missing += [name for name, digest in record.constants.items() if self._digests.get(name, digest) != digest]
        # A start-up hook may have derived a constant from the model, which has been trained since.
        constants = {name: slot for name, slot in found.slots.items() if name in self._changes and _object_of(name) in record.constants}
        missing += self._changes.among(constants)
        if missing:
            self.mismatch = f"{_listed(sorted(set(map(_object_of, missing))))} could not be given its earlier values"


def _warn(text: str) -> None:
    if not (torch.distributed.is_initialized() and torch.distributed.get_rank()):
        logger.warning(f"WARNING: {text}")


def _outside_models(parts: Parts) -> dict[str, torch.Tensor]:
    """Name by position the parameters that only an optimizer knows. DeepSpeed and FSDP1 optimize tensors of their own."""
    if parts.engines or sharded.fsdp1_handles(parts.models):
        return {}
    sharded.reshard(parts.models)
    known = set(names.parameter_names(parts.models))
    found: dict[str, torch.Tensor] = {}
    for key, optimizer in parts.optimizers.items():
        for parameter in (parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"]):
            if id(parameter) not in known:
                known.add(id(parameter))
                found[f"optimizer{key} parameter {len(found)}"] = parameter
    return found


def _has_place(slot: Slot) -> bool:
    """Return True for a DTensor that can be stored as a box of the whole tensor, and so be read on another mesh."""
    value = slot.value
    return slot.is_shard and sharded.is_distributed(value) and not sharded.refusal(value) and tensors.is_plain(sharded.local(value))


def _is_covered(slot: Slot, covered: set[tensors.View | None]) -> bool:
    return all(tensors.view_key(tensor) in covered or not tensor.numel() for tensor in slot.tensors) and not slot.is_shard


def _is_training_state(slot: Slot, *, has_tensors: bool, is_attached: bool) -> bool:
    """Guess whether a value without tensors belongs to the training, and not to the process, as a start time or a log does."""
    kind = type(slot.value)
    if slot.owner == TRAINER:
        return kind is not bool  # a trainer's flags say what it has prepared
    if slot.owner == MODEL or (slot.owner.startswith(f"{MODEL}.") and not has_tensors):
        return kind in (bool, int, float)
    # A script that calls unbroken knows about restarts. It may count per process, and has `extras` for the counters that it wants back.
    return has_tensors or (kind is int and is_attached)


def _is_scheduler(slot: Slot, found: Found) -> bool:
    attributes = found.holders.get(slot.owner)
    return isinstance(attributes, dict) and "last_epoch" in attributes


def _prefixes(name: str) -> list[str]:
    """Return the names of the objects and containers on the way to `name`, and that name."""
    return [*(name[:end] for end, character in enumerate(name) if character in ".["), name]


def _object_of(name: str) -> str:
    """Return the name of the root's attribute, such as "trainer.ref_model"."""
    return ".".join(name.split(".")[:2])


def _listed(found: Sequence[str]) -> str:
    more = f" and {len(found) - MAX_NAMED} more" if len(found) > MAX_NAMED else ""
    return ", ".join(found[:MAX_NAMED]) + more
