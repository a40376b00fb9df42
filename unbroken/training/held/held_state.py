"""Save and restore the held values that training has changed (I24).

    /held        their tensors, by name                                    logical, unless the ranks turn out to differ
    /rank_held   tensors that are shards without a known place             per rank
    rank state   skeletons, counters, and what could not be saved          see `Record`

A restore has two parts, because start-up hooks create objects after the run is opened. `restore` fills the tensors that exist, and keeps
the others in host memory. `settle` follows the hooks, and puts everything in its place.
"""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.core.errors import Damaged
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.state import names, pointers, sharded, tensors, wrappers
from unbroken.state.flatten import Item, flatten
from unbroken.state.rebuild import Builder, Pieces
from unbroken.state.restore import load_optimizer
from unbroken.state.training_state import HELD, RANK_HELD, Parts
from unbroken.training.held.changes import Changes, form_of, hashes_of
from unbroken.training.held.values import is_generator, joined
from unbroken.training.held.walk import MODEL, TRAINER, Found, Roots, Slot, walk

MAX_NAMED = 4

MAX_GROWTHS = 64
"""A list of tensors that has grown so often collects outputs. Saving it would cost more with every step."""

REMEDY = "Create it before training begins, or pass it in extras="


class Saved(msgspec.Struct, array_like=True):
    """A slot's place and skeleton. `parent` is None if its tensors are filled in place."""

    parent: str | None = None
    key: str | int | None = None
    skeleton: Any = None


class Copy(msgspec.Struct, array_like=True):
    """A module that was copied from the trained module `source` during training."""

    parent: str
    key: str | int
    source: str
    modes: list[bool]
    requires_grad: list[bool]


class Record(msgspec.Struct, omit_defaults=True):
    """A rank's part, stored as MessagePack.

    Attributes:
        constants: A digest of each object's unchanged tensors, which a restart relies on the script to build again.
        lost: What has changed and is not saved.
    """

    saved: dict[str, Saved] = {}
    copies: dict[str, Copy] = {}
    constants: dict[str, str] = {}
    lost: list[str] = []


class HeldState:
    """What one process holds besides `parts`. Create it before the run is opened, while all values are still the script's own.

    Attributes:
        optimized: The parameters that are in one of the optimizers but in no model, such as those of a loss. They are always saved.
        mismatch: Why the last restore is incomplete, or "".
        is_thorough: Whether each look hashes all unchanged tensors.
    """

    def __init__(self, parts: Parts, roots: Callable[[], Roots], device: torch.device, clock: Clock) -> None:
        self._parts, self._roots, self._device = parts, roots, device
        self.optimized = _outside_models(parts)
        self.mismatch, self.is_thorough = "", False
        found = self._walk()
        self._changes = Changes(found.slots, clock)
        self._placed = {name for name, slot in found.slots.items() if _has_place(slot)} if sharded.is_sharded(parts.models) else set()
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

    # -- saving -----------------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin to look for changes. Call after the start-up hooks."""
        self.settle()
        if self.mismatch:
            _warn(f"{self.mismatch}, so the result may differ from that of an uninterrupted run. Seed it, or pass it in extras=")
        self._at_entry = found = self._walk()
        self._entry_forms = {name: form_of(slot.tensors) for name, slot in found.slots.items() if slot.tensors}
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
        found = self._walk()
        with_tensors = {name: slot for name, slot in found.slots.items() if slot.tensors}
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
        constants = self._constants(name for name in unchanged if name not in self._changed)
        self._record = Record({name: _saved(slot) for name, slot in saved.items()}, copies, constants, lost_objects)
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
        return walk(self._parts, self._roots(), self.optimized)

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
        return self._growths[name] > MAX_GROWTHS and len(slot.tensors) > MAX_GROWTHS and not isinstance(slot.value, Optimizer)

    def _late_copies(self, found: Found) -> dict[str, Copy]:
        """Find the modules that were created during training, and that a copy of a trained module can stand for."""
        assert self._at_entry is not None
        copies = {}
        for name, (parent, key, module) in found.modules.items():
            is_late = name not in self._at_entry.holders or name in self._record.copies
            if not is_late or parent not in self._at_entry.holders or type(key) is not str:
                continue
            source = self._record.copies[name].source if name in self._record.copies else _source_of(module, self._trained_modules())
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
            is_safe = _is_training_state(slot, has_tensors=slot.owner in with_tensors or _is_scheduler(slot, found))
            if had_tensors or is_generator(slot.skeleton) or (is_safe and slot.owner not in incomplete):
                changed[name] = slot
        return changed

    def _outermost_new(self, name: str, found: Found) -> str:
        """Return the name of the object that was created during training and has this slot, or else the slot's own."""
        assert self._at_entry is not None
        new = (prefix for prefix in _prefixes(name) if prefix in found.holders and prefix not in self._at_entry.holders)
        return next(new, name)

    def _constants(self, unchanged: Iterable[str]) -> dict[str, str]:
        """Return a digest for each object of which no tensor has changed."""
        objects = defaultdict(list)
        for name in unchanged:
            objects[_object_of(name)].append(name)
        changed = set(map(_object_of, self._changed))
        return {name: self._changes.digest(slots) for name, slots in objects.items() if name not in changed}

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
                is_in_place = _can_fill(list(map(sharded.local, live)), forms, used)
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
        self._record, self._is_resharded, self._is_from_older = _decode(stored), is_resharded, is_from_older
        self._told = set(self._record.lost)

    def settle(self) -> None:
        """Put the restored values in their places, and set `mismatch`. Call after the start-up hooks. Idempotent."""
        if not self._is_restored:
            return
        self._is_restored = False
        record, is_resharded = self._record, self._is_resharded
        found = self._walk()
        for name, late in record.copies.items():
            if name not in found.modules and late.parent in found.holders and late.source in (trained := self._trained_modules()):
                found.holders[late.parent][late.key] = _copied(trained[late.source], late)
        found = self._walk() if record.copies else found

        missing = list(record.lost)
        used: set[int] = set()
        for name, saved in record.saved.items():
            is_other_shard = is_resharded and (name in self._own or (saved.parent is None and name not in self._tensors))
            if is_other_shard or not self._put(name, saved, found, used):
                missing += [name] if name in self._tensors or is_other_shard else []
        self._changed |= self._tensors.keys()
        if not is_resharded:
            now = self._constants(name for name, slot in found.slots.items() if name in self._changes and name not in self._changed)
            missing += [name for name, digest in record.constants.items() if now.get(name, digest) != digest]
        if missing:
            self.mismatch = f"{_listed(sorted(set(map(_object_of, missing))))} could not be given its earlier values"

    def _put(self, name: str, saved: Saved, found: Found, used: set[int]) -> bool:
        """Restore one slot. Returns False if it has no place."""
        slot, values = found.slots.get(name), list(map(sharded.local, self._tensors.get(name, [])))
        is_optimizer = slot is not None and isinstance(slot.value, Optimizer)
        if slot is not None and not is_optimizer and _can_fill(slot.tensors, form_of(values), used):
            for target, value in zip(slot.tensors, values, strict=True):
                if tensors.view_key(target) != tensors.view_key(value):
                    target.detach().copy_(value)
            values = slot.tensors
            if saved.parent is None:
                wrappers.drop_caches(sharded.local(slot.value))
                return True
        if saved.parent not in found.holders:
            return False
        holder, key = found.holders[saved.parent], saved.key if slot is None else slot.key
        try:
            value = joined(saved.skeleton, values, None if slot is None or is_optimizer else slot.value, self._device)
        except IndexError:  # the tensors were another rank's own
            return False
        if isinstance(holder, Optimizer):
            return _load_optimizer(holder, value)
        if isinstance(holder, torch.Tensor):
            holder.grad = value
            return True
        if slot is not None and value is slot.value:
            return True
        is_settable = isinstance(holder, dict) or (isinstance(holder, list) and slot is not None)
        if is_settable:
            holder[key] = value
        return is_settable


def _warn(text: str) -> None:
    if not (torch.distributed.is_initialized() and torch.distributed.get_rank()):
        logger.warning(f"WARNING: {text}")


def _outside_models(parts: Parts) -> dict[str, torch.Tensor]:
    """Name by position the parameters that only an optimizer knows. DeepSpeed and FSDP1 optimize tensors of their own."""
    if parts.engines or sharded.fsdp1_handles(parts.models):
        return {}
    sharded.reshard(parts.models)
    known, found = set(names.parameter_names(parts.models)), {}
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


def _is_training_state(slot: Slot, *, has_tensors: bool) -> bool:
    """Guess whether a value without tensors belongs to the training, and not to the process, as a start time or a log does."""
    kind = type(slot.value)
    if slot.owner == TRAINER:
        return kind is not bool  # a trainer's flags say what it has prepared
    if slot.owner == MODEL or (slot.owner.startswith(f"{MODEL}.") and not has_tensors):
        return kind in (bool, int, float)
    return has_tensors or kind is int


def _is_scheduler(slot: Slot, found: Found) -> bool:
    attributes = found.holders.get(slot.owner)
    return isinstance(attributes, dict) and "last_epoch" in attributes


def _can_fill(live: Sequence[torch.Tensor], forms: Sequence[Any], used: set[int]) -> bool:
    """Return True if the tensors have these forms, and no memory in common with each other or with `used`, which then includes them."""
    addresses = [tensor.data_ptr() for tensor in live if tensor.numel()]
    is_shared = len(set(addresses)) < len(addresses) or not used.isdisjoint(addresses)
    if is_shared or form_of(live) != list(forms) or any(map(tensors.unwritable, live)):
        return False
    used.update(addresses)
    return True


def _saved(slot: Slot) -> Saved:
    return Saved() if slot.is_fixed else Saved(slot.parent, slot.key if type(slot.key) in (str, int) else None, slot.skeleton)


def _decode(stored: bytes) -> Record:
    try:
        return msgspec.msgpack.decode(stored, type=Record) if stored else Record()
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/held", f"is not valid: {error}") from error


def _load_optimizer(optimizer: Optimizer, saved: Mapping[str, Any]) -> bool:
    groups = optimizer.state_dict()["param_groups"]
    if len(groups) != len(saved["options"]):
        return False
    groups = [group | options for group, options in zip(groups, saved["options"], strict=True)]
    load_optimizer(optimizer, optimizer.state_dict() | {"state": saved["state"], "param_groups": groups})
    return True


def _source_of(module: nn.Module, trained: Mapping[str, nn.Module]) -> str | None:
    """Return the name of a trained module of the same class and with the same layers."""

    def layout(one: nn.Module) -> list[Any]:
        return [repr(one), *((name, type(p), p.shape, p.dtype, p.device) for name, p in one.named_parameters())]

    alike = (name for name, other in trained.items() if type(other) is type(module) and layout(other) == layout(module))
    return next(alike, None) if all(map(tensors.is_plain, module.parameters())) else None


def _copied(source: nn.Module, late: Copy) -> nn.Module:
    module = copy.deepcopy(source)
    for one, is_training in zip(module.modules(), late.modes, strict=False):
        one.training = is_training
    for parameter, requires_grad in zip(module.parameters(), late.requires_grad, strict=False):
        parameter.requires_grad_(requires_grad)
    return module


def _prefixes(name: str) -> list[str]:
    """Return the names of the objects and containers on the way to `name`, and that name."""
    return [*(name[:end] for end, character in enumerate(name) if character in ".["), name]


def _object_of(name: str) -> str:
    """Return the name of the root's attribute, such as "trainer.ref_model"."""
    return ".".join(name.split(".")[:2])


def _listed(found: Sequence[str]) -> str:
    more = f" and {len(found) - MAX_NAMED} more" if len(found) > MAX_NAMED else ""
    return ", ".join(found[:MAX_NAMED]) + more
