"""Load pieces into live objects, in place.

Everything is compared first, so a mismatch leaves the target unchanged.

- Tensors, arrays and generators are filled.
- An object gets `load_state_dict()`.
- A plain value, or a container of plain values, is replaced by what was saved.
- A dict or list that holds tensors or objects must have the checkpoint's keys or length. Below a
  pointer that the caller names as *resizable*, it takes the stored keys, length and shapes instead.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from unbroken.compat.pytorch import keeping_state_dtypes
from unbroken.core.errors import LayoutMismatch
from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.core.limits import MAX_DEPTH
from unbroken.core.log import logger
from unbroken.core.readable.amounts import abbreviate
from unbroken.state import (
    generators,
    module_hooks,
    parameter_order,
    pointers,
    scalars,
    sharded,
    structured,
    tensors,
    wrappers,
)
from unbroken.state.flatten import OBJECT, flatten, has_state
from unbroken.state.names import member
from unbroken.state.rebuild import DICT_LIKE, LIST_LIKE, Builder, Pieces

_WRAPPERS = ("module.", "_orig_mod.")
_INNER_WRAPPER = re.compile(r"(?:(?<=^)|(?<=\.))(?:module|_orig_mod)\.")

_EXTRAS = ("/extras/", "/rank_extras/")
"""If an object below these pointers fails to load, the user may let the restart do without it."""
_TRAINERS_COUNTERS = "/extras/trainer"
"""The one extra that is never skipped: without its step and epoch, a trainer would start over."""

Path = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class LoadReport:
    """The names that a load skipped: `missing` from the checkpoint, `unexpected` in it, or
    `mismatched` in shape or dtype.

    All are empty after a strict load. `step` is the checkpoint's step, if known.
    """

    missing: tuple[str, ...] = ()
    unexpected: tuple[str, ...] = ()
    mismatched: tuple[str, ...] = ()
    step: int | None = None


def _peeled(names: list[str]) -> Iterator[list[str]]:
    yield names
    while names:
        prefix = next((w for w in _WRAPPERS if all(name.startswith(w) for name in names)), None)
        if prefix is None:
            return
        names = [name.removeprefix(prefix) for name in names]
        yield names


def match_names(wanted: Iterable[str], saved: Iterable[str]) -> dict[str, str] | None:
    """Map each wanted name to a saved name, ignoring the `module.` and `_orig_mod.` prefixes of
    wrappers.

    Prefixes common to all names of a side are removed one by one, and finally those inside names,
    as for a compiled submodule. Returns None if the names still differ.
    """
    ours, theirs = list(wanted), list(saved)
    candidates = [(a, b) for a in _peeled(ours) for b in _peeled(theirs)]
    candidates.append(
        (
            [_INNER_WRAPPER.sub("", name) for name in ours],
            [_INNER_WRAPPER.sub("", name) for name in theirs],
        )
    )
    for a, b in candidates:
        if set(a) == set(b) and len(set(a)) == len(a) == len(b):
            found = dict(zip(b, theirs, strict=True))
            return {name: found[bare] for name, bare in zip(ours, a, strict=True)}
    return None


def _holds_state(value: Any, depth: int = 0) -> bool:
    if depth > MAX_DEPTH:
        raise ValueError(f"into= nests containers more than {MAX_DEPTH} deep, or holds itself")
    if isinstance(value, dict):
        return any(_holds_state(child, depth + 1) for child in value.values())
    if isinstance(value, list | tuple | deque):
        return any(_holds_state(child, depth + 1) for child in value)
    return (
        isinstance(value, torch.Tensor | np.ndarray)
        or type(value) in generators.KINDS
        or has_state(value)
    )


def _padded(values: Iterable[Any], length: int) -> list[Any]:
    return [*values, *[None] * length][:length]


def _registered(module: torch.nn.Module, key: str) -> tuple[dict[str, Any], str]:
    """Return the buffers of the submodule that a state_dict key belongs to, and the last part of
    the key.
    """
    *path, name = key.split(".")
    owner: Any = module
    for part in path:
        owner = member(getattr(owner, "_modules", {}), part)
    return getattr(owner, "_buffers", {}), name


def _storage_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor that holds this rank's values."""
    return wrappers.values_of(sharded.local(tensor))


def _same_bytes(a: memoryview, b: memoryview) -> bool:
    return np.array_equal(np.frombuffer(a, np.uint8), np.frombuffer(b, np.uint8))


@dataclass(slots=True)
class _Load:
    """One call of `load_into`, in two passes.

    `compare` collects the differences, and notes by pointer what `put` must then do: keep the
    target (`skipped`), give it the stored form (`resized`), replace its whole content (`whole`), or
    load its entries one by one (`pairs`).

    Attributes:
        cast, resizable, device: See `load_into`.
        order: The stored names of each optimizer's parameters.
        parameters: The target's parameters, by those names.
        groups: For each optimizer whose names were all found, its parameters in the stored order.
        fields: The live fields of each structured value, such as a dataclass.
        views: Where each live tensor has first appeared, to recognize tied ones.
    """

    builder: Builder
    cast: bool
    resizable: Set[str] = frozenset()
    order: parameter_order.Order = field(default_factory=dict)
    parameters: dict[str, torch.nn.Parameter] = field(default_factory=dict)
    device: torch.device | None = None
    groups: dict[str, list[list[torch.nn.Parameter]]] = field(default_factory=dict)
    resized: set[str] = field(default_factory=set)
    missing: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)
    mismatched: list[str] = field(default_factory=list)
    num_loaded: int = 0
    skipped: set[str] = field(default_factory=set)
    whole: set[str] = field(default_factory=set)
    pairs: dict[str, dict[Any, str]] = field(default_factory=dict)
    fields: dict[str, dict[Any, Any]] = field(default_factory=dict)
    views: dict[tensors.View, tuple[str, Path]] = field(default_factory=dict)
    # Keeps compared tensors alive. A new tensor at a freed one's address would look tied to it.
    alive: list[Any] = field(default_factory=list)

    def compare(self, pointer: str, target: Any, path: Path) -> None:
        """Record every difference between the stored value at `pointer` and `target`.

        Raises Damaged for unreadable bytes.
        """
        if self._may_resize(pointer) and self._has_other_form(pointer, target):
            self.builder.check(pointer)
            self.resized.add(pointer)
        elif self.builder.is_structured(pointer) and not has_state(target):
            self._compare_structured(pointer, target, path)
        elif isinstance(target, torch.Tensor):
            self._compare_tensor(pointer, target, path)
        elif isinstance(target, np.ndarray):
            self._compare_array(pointer, target, path)
        elif type(target) in generators.KINDS:
            self._compare_generator(pointer, target, path)
        elif type(target) is torch.Size:
            self._compare_plain(pointer, target, path)
        elif isinstance(target, dict):
            self._compare_dict(pointer, target, path)
        elif isinstance(target, list | tuple | deque):
            self._compare_list(pointer, target, path)
        elif has_state(target):
            self._compare_object(pointer, target, path)
        else:
            self._compare_plain(pointer, target, path)

    def _may_resize(self, pointer: str) -> bool:
        return any(f"{pointer}/".startswith(f"{top}/") for top in self.resizable)

    def _has_other_form(self, pointer: str, target: Any) -> bool:
        piece = self.builder.target(pointer)[1]
        if wrappers.is_wrapper(target):
            return False
        if isinstance(target, torch.Tensor):
            return not sharded.is_distributed(target) and (piece.dtype, piece.shape) != (
                tensors.name_of(target.dtype),
                target.shape,
            )
        if isinstance(target, np.ndarray):
            return piece.shape != tuple(target.shape)
        if type(target) in (list, tuple, dict):  # as after `history = torch.stack(history)`
            return piece.dtype not in (
                DICT_LIKE if type(target) is dict else LIST_LIKE
            ) and not _holds_state(target)
        is_scalar = scalars.is_scalar(piece.dtype) and not scalars.is_array(piece.dtype)
        # As after `best = min(best, loss)`.
        return isinstance(target, int | float) and not is_scalar

    def _compare_structured(self, pointer: str, target: Any, path: Path) -> None:
        is_plain = isinstance(target, torch.Tensor) and not wrappers.is_wrapper(target)
        fields = None if is_plain else structured.describe(target)
        if fields is None:
            is_sparse = isinstance(target, torch.Tensor) and target.is_sparse
            if not path or (_holds_state(target) and not is_sparse):
                return self._differ(
                    pointer,
                    path,
                    self.builder.build(f"{pointer}/{structured.CLASS_KEY}"),
                    type(target).__name__,
                )
            self.fields[pointer] = {}
            return self._replace(pointer)
        self.fields[pointer] = fields
        return self._compare_dict(pointer, fields, path)

    def _differ(self, pointer: str, path: Path, stored: str, live: str) -> None:
        self.mismatched.append(
            f"{pointers.spell(path)}: {stored} in the checkpoint, {live} in the target"
        )
        self.skipped.add(pointer)

    def _form(self, pointer: str) -> str:
        _, piece, _ = self.builder.target(pointer)
        return (
            f"{piece.dtype}{list(piece.shape)}"
            if piece.dtype in tensors.DTYPES or piece.shape
            else piece.dtype
        )

    def _compare_tensor(self, pointer: str, target: torch.Tensor, path: Path) -> None:
        where, piece, _ = self.builder.target(pointer)
        target = _storage_of(target)
        live = f"{tensors.name_of(target.dtype)}{list(target.shape)}"
        reason = tensors.unwritable(target)
        if reason is not None:
            return self._differ(pointer, path, self._form(pointer), reason)
        if piece.dtype not in tensors.DTYPES or piece.shape != tuple(target.shape):
            return self._differ(pointer, path, self._form(pointer), live)
        castable = self.cast and torch.can_cast(tensors.DTYPES[piece.dtype], target.dtype)
        if tensors.DTYPES[piece.dtype] is not target.dtype and not castable:
            return self._differ(pointer, path, self._form(pointer), live)
        self.builder.check(where)
        if not self._tie_drifted(pointer, target, path):
            self.num_loaded += 1
        return None

    def _tie_drifted(self, pointer: str, target: torch.Tensor, path: Path) -> bool:
        """Record a difference and return True if the target is tied to an earlier tensor but the
        checkpoint has two values for them.
        """
        where, _, data = self.builder.target(pointer)
        view = tensors.view_key(target)
        first, first_path = (
            (where, path) if view is None else self.views.setdefault(view, (where, path))
        )
        if first == where or _same_bytes(data, self.builder.target(first)[2]):
            return False
        other = pointers.spell(first_path)
        self._differ(
            pointer, path, f"values other than those of {other}", f"one tensor with {other}"
        )
        return True

    def _compare_array(self, pointer: str, target: np.ndarray[Any, Any], path: Path) -> None:
        piece, _ = self.builder.node(pointer)
        live = f"np.array:{target.dtype.name}{list(target.shape)}"
        if not target.flags.writeable:
            return self._differ(pointer, path, self._form(pointer), f"{live}, read-only")
        if not scalars.is_array(piece.dtype) or piece.shape != target.shape:
            return self._differ(pointer, path, self._form(pointer), live)
        saved = self.builder.build(pointer)
        if saved.dtype != target.dtype and not (
            self.cast and np.can_cast(saved.dtype, target.dtype, "same_kind")
        ):
            return self._differ(pointer, path, self._form(pointer), live)
        self.num_loaded += 1
        return None

    def _compare_generator(self, pointer: str, target: Any, path: Path) -> None:
        kind = generators.KINDS[type(target)]
        if self.builder.node(pointer)[0].dtype != kind.name:
            return self._differ(pointer, path, self._form(pointer), kind.name)
        if not kind.same(target, self.builder.entries(pointer)):
            return self._differ(
                pointer, path, f"a {kind.name} of another kind or device", f"{kind.name} {target!r}"
            )
        self.builder.check(pointer)
        self.num_loaded += 1
        return None

    def _compare_plain(self, pointer: str, target: Any, path: Path) -> None:
        dtype = self.builder.node(pointer)[0].dtype
        if target is not None and not isinstance(target, set | frozenset):
            scalar = (
                scalars.is_scalar(dtype) and not scalars.is_array(dtype)
            ) or dtype in tensors.NAMED
            if not scalar:
                return self._differ(pointer, path, self._form(pointer), type(target).__name__)
        return self._replace(pointer)

    def _replace(self, pointer: str) -> None:
        self.builder.check(pointer)
        self.whole.add(pointer)
        self.num_loaded += 1

    def _match(self, pointer: str, keys: Iterable[Any], path: Path) -> dict[Any, str]:
        """Map live keys to the tokens of saved entries, and record those without a match."""
        wanted = {pointers.token(key): key for key in keys}
        saved = self.builder.tokens(pointer)
        found = match_names(wanted, saved)
        if found is None and self._may_resize(pointer):
            return {pointers.key(name): name for name in saved}
        if found is None:
            found = {name: name for name in wanted if name in set(saved)}
            self.missing += [
                pointers.spell((*path, key)) for name, key in wanted.items() if name not in found
            ]
            self.unexpected += [
                pointers.spell((*path, pointers.key(name))) for name in saved if name not in found
            ]
        order = {name: i for i, name in enumerate(saved)}
        return {
            wanted[name]: found[name] for name in sorted(found, key=lambda name: order[found[name]])
        }

    def _compare_dict(self, pointer: str, target: dict[Any, Any], path: Path) -> None:
        if self.builder.node(pointer)[0].dtype not in DICT_LIKE:
            return self._differ(pointer, path, self._form(pointer), type(target).__name__)
        self.builder.keys(pointer)
        if not target or (
            path and not _holds_state(target) and not self.builder.holds_state(pointer)
        ):
            return self._replace(pointer)
        self.pairs[pointer] = self._match(pointer, target, path)
        for key, name in self.pairs[pointer].items():
            self.compare(f"{pointer}/{name}", target.get(key), (*path, key))
        return None

    def _compare_list(self, pointer: str, target: Sequence[Any] | deque[Any], path: Path) -> None:
        if self.builder.node(pointer)[0].dtype not in LIST_LIKE:
            return self._differ(pointer, path, self._form(pointer), type(target).__name__)
        if not target or (not _holds_state(target) and not self.builder.holds_state(pointer)):
            return self._replace(pointer)
        num = self.builder.length(pointer)[0]
        if num != len(target) and not self._may_resize(pointer):
            return self._differ(pointer, path, f"{num} items", f"{len(target)}")
        for i, child in enumerate(_padded(target, num)):
            self.compare(f"{pointer}/{i}", child, (*path, pointers.Index(i)))
        return None

    def _compare_object(self, pointer: str, target: Any, path: Path) -> None:
        if self.builder.node(pointer)[0].dtype not in DICT_LIKE:
            return self._differ(pointer, path, self._form(pointer), type(target).__name__)
        self.builder.check(pointer)
        state = target.state_dict()
        if isinstance(target, torch.nn.Module):
            for key in set(self.builder.keys(pointer)) - state.keys():
                buffers, name = _registered(target, str(key))
                # A placeholder that training has filled.
                if name in buffers and buffers[name] is None:
                    state[key] = None
            self.pairs[pointer] = self._match(pointer, state, path)
            self.alive.append(state)
            for key, name in self.pairs[pointer].items():
                place, value = f"{pointer}/{name}", state.get(key)
                if is_lazy(value) or self._is_resized_buffer(place, target, key):
                    continue
                self._compare_inside(place, value, (*path, key))
                if isinstance(value, torch.Tensor) and place not in self.skipped:
                    self._tie_drifted(place, _storage_of(value), (*path, key))
            self.num_loaded += bool(self.pairs[pointer]) or not state
            return None
        before = len(self.mismatched)
        if isinstance(target, torch.optim.Optimizer):
            self._compare_optimizer(pointer, target, state, path)
        elif not self._may_resize(pointer):
            self._compare_inside(pointer, state, path)
        if len(self.mismatched) > before:
            self.skipped.add(pointer)
        else:
            self.num_loaded += 1
        return None

    def _is_resized_buffer(self, pointer: str, module: torch.nn.Module, key: str) -> bool:
        """Return True for a buffer that may take the stored shape: it is an empty placeholder, or
        its module has its own load code.
        """
        buffers, name = _registered(module, key)
        piece = self.builder.target(pointer)[1]
        if name not in buffers or piece.dtype not in tensors.DTYPES:
            return False
        if buffers[name] is not None and sharded.local(buffers[name]).shape == piece.shape:
            return False
        if buffers[name] is None or not buffers[name].numel() or self._may_resize(pointer):
            self.resized.add(pointer)
            return True
        return module_hooks.has_load_code(module.get_submodule(key.rpartition(".")[0]))

    def _compare_inside(self, pointer: str, value: Any, path: Path) -> None:
        """Compare only the shapes and dtypes of tensors that both sides have.

        The object's own load code checks the rest.
        """
        _, piece, _ = self.builder.target(pointer)
        if isinstance(value, torch.Tensor) and piece.dtype in tensors.DTYPES:
            other, value = tensors.DTYPES[piece.dtype], sharded.local(value)
            castable = other is value.dtype or (self.cast and torch.can_cast(other, value.dtype))
            if (piece.shape != tuple(value.shape) and value.shape != (0,)) or not castable:
                self._differ(
                    pointer,
                    path,
                    self._form(pointer),
                    f"{tensors.name_of(value.dtype)}{list(value.shape)}",
                )
        elif isinstance(value, dict) and piece.dtype in DICT_LIKE:
            saved = set(self.builder.tokens(pointer))
            for key, child in value.items():
                name = pointers.token(key)
                if name in saved:
                    self._compare_inside(f"{pointer}/{name}", child, (*path, key))
        elif isinstance(value, list | tuple) and piece.dtype in LIST_LIKE:
            for i, (child, place) in enumerate(
                zip(value, self.builder.children(pointer), strict=False)
            ):
                self._compare_inside(place, child, (*path, pointers.Index(i)))

    def _compare_optimizer(
        self, pointer: str, optimizer: torch.optim.Optimizer, state: Any, path: Path
    ) -> None:
        """Compare the groups by parameter name if all names are known, and else by position."""
        names = self.order.get(pointer, [])
        live = [group["params"] for group in optimizer.param_groups]
        saved = (
            self.builder.build(f"{pointer}/param_groups")
            if "param_groups" in self.builder.tokens(pointer)
            else None
        )
        saved = (
            [g for g in saved if isinstance(g, dict) and "params" in g]
            if isinstance(saved, list)
            else []
        )
        where = (*path, "param_groups")
        if len(names) >= len(live) and all(
            name in self.parameters for group in names for name in group
        ):
            self.groups[pointer] = [[self.parameters[name] for name in group] for group in names]
            known = {id(p): name for name, p in self.parameters.items()}
            for i, (stored, now) in enumerate(zip(self.groups[pointer], live, strict=False)):
                a, b = ({known.get(id(p), "?") for p in group} for group in (stored, now))
                if a != b:
                    self._differ(
                        pointer,
                        (*where, pointers.Index(i)),
                        f"parameters {sorted(a - b)[:8]}",
                        f"{sorted(b - a)[:8]}",
                    )
        else:
            self._compare_inside(pointer, state, path)
            sizes = [len(group["params"]) for group in saved]
            if "param_groups" in state and sizes != list(map(len, live)):
                self._differ(
                    pointer,
                    where,
                    f"groups of {sizes} parameters",
                    f"groups of {list(map(len, live))}",
                )
        for i, (before, group) in enumerate(zip(saved, optimizer.param_groups, strict=False)):
            gone, new = (
                sorted(map(str, x.keys() - y.keys() - {"initial_lr", "param_names"}))
                for x, y in ((before, group), (group, before))
            )
            if gone and new:  # another class of optimizer
                self._differ(pointer, (*where, pointers.Index(i)), f"options {gone}", f"{new}")
        if pointer in self.groups and self._has_mismatched_parameter(pointer):
            self._differ(
                pointer, (*path, "state"), "state for parameters of another shape", "the new shape"
            )

    def _has_mismatched_parameter(self, pointer: str) -> bool:
        """Return True if a parameter of this optimizer has another shape in the checkpoint.

        The recorded name of a parameter is also the pointer of its value, unless the module was
        wrapped.
        """
        stored = [name for group in self.order[pointer] for name in group if name in self.skipped]
        return any(
            self.builder.target(name)[1].shape != self.parameters[name].shape for name in stored
        )

    def put(self, pointer: str, target: Any) -> Any:
        """Load the value at `pointer`.

        Returns `target` if it was filled in place, and otherwise its replacement.
        """
        if pointer in self.skipped:
            return target
        if pointer in self.resized:
            built = self.builder.build(pointer)
            if (
                isinstance(target, int | float)
                and isinstance(built, torch.Tensor)
                and not built.dim()
            ):
                # `total += loss` works on an accelerator wherever the loss is, but not on the CPU.
                return built.to(self.device)
            if (
                not (isinstance(target, torch.Tensor) and isinstance(built, torch.Tensor))
                or target.is_sparse
                or built.is_sparse
            ):
                return built
            target.data = built.to(target.device)
            return target
        if pointer in self.fields and wrappers.is_wrapper(target):
            for name, part in self._put_dict(pointer, self.fields[pointer])["inner"].items():
                setattr(target, name, part)
            wrappers.drop_caches(target)
            return target
        if pointer in self.fields:
            return self.builder.create(
                pointer, self._put_dict(pointer, self.fields[pointer]), target
            )
        if isinstance(target, torch.Tensor):
            _, piece, data = self.builder.target(pointer)
            tensors.fill(_storage_of(target), piece.dtype, piece.shape, data)
            wrappers.drop_caches(sharded.local(target))
            return target
        if isinstance(target, np.ndarray):
            np.copyto(target, self.builder.build(pointer), casting="same_kind")
            return target
        if type(target) in generators.KINDS:
            generators.KINDS[type(target)].put(target, self.builder.entries(pointer))
            return target
        if isinstance(target, dict | list | tuple | deque | set) and type(target) is not torch.Size:
            return self._put_container(pointer, target)
        if has_state(target) and pointer.startswith(_EXTRAS) and pointer != _TRAINERS_COUNTERS:
            restore_value(f"`{pointer[1:]}`", lambda: self._put_object(pointer, target))
            return target
        if has_state(target):
            return self._put_object(pointer, target)
        return self.builder.build(pointer)

    def _put_container(self, pointer: str, target: Any) -> Any:
        if isinstance(target, dict):
            return self._put_dict(pointer, target)
        if pointer in self.whole:
            values: Any = self.builder.build(pointer)
        else:
            values = [
                self.put(f"{pointer}/{i}", child)
                for i, child in enumerate(_padded(target, self.builder.length(pointer)[0]))
            ]
        if isinstance(target, tuple):
            return tuple(values)
        if not isinstance(
            values, set | frozenset if isinstance(target, set) else list | tuple | deque
        ):
            return values
        target.clear()
        target.update(values) if isinstance(target, set) else target.extend(values)
        return target

    def _put_dict(self, pointer: str, target: dict[Any, Any]) -> dict[Any, Any]:
        if pointer in self.whole:
            values = self.builder.entries(pointer)
            target.clear()
        else:
            values = {
                key: self.put(f"{pointer}/{name}", target.get(key))
                for key, name in self.pairs[pointer].items()
            }
            if (len(values) == len(target) or self._may_resize(pointer)) and list(values) != list(
                target
            ):
                # Same keys in the order of the checkpoint, so that the next save has the same
                # bytes.
                target.clear()
        for key, value in values.items():
            target[key] = value
        return target

    def _put_object(self, pointer: str, target: Any) -> Any:
        if isinstance(target, torch.nn.Module):
            state = target.state_dict()
            for key, name in self.pairs[pointer].items():
                if f"{pointer}/{name}" not in self.skipped:
                    built = self.builder.build(f"{pointer}/{name}")
                    state[key] = (
                        sharded.alike(state[key], built)
                        if isinstance(state.get(key), torch.Tensor)
                        else built
                    )
                    if f"{pointer}/{name}" in self.resized:
                        buffers, attribute = _registered(target, key)
                        buffers[attribute] = built.to(next(target.parameters(), built).device)
            target.load_state_dict(state)
        elif isinstance(target, torch.optim.Optimizer):
            self._put_optimizer(pointer, target)
        else:
            target.load_state_dict(
                _adopt(self.builder, pointer, self.builder.build(pointer), target.state_dict())
            )
        return target

    def _put_optimizer(self, pointer: str, optimizer: torch.optim.Optimizer) -> None:
        """Load with the parameters in their stored order, because torch matches by position.

        Then restore the script's order.
        """
        stored = self.groups.get(pointer, [])
        # Create the groups that were added during training, usually on unfreezing.
        for i in range(len(optimizer.param_groups), len(stored)):
            parameters = [
                self.parameters[name].requires_grad_(flag)
                for name, flag in self.order[pointer][i].items()
            ]
            is_named = "param_names" in optimizer.param_groups[0]
            optimizer.add_param_group(
                {"params": [("", p) for p in parameters] if is_named else parameters}
            )
        own = [list(group["params"]) for group in optimizer.param_groups]
        try:
            _reorder(optimizer, stored)
            load_optimizer(optimizer, self.builder.build(pointer))
        finally:
            _reorder(optimizer, own[: len(stored)])

    def text(self) -> str:
        """All differences in one text."""
        lines = [f"missing from the checkpoint: {name}" for name in self.missing]
        lines += [f"unexpected in the checkpoint: {name}" for name in self.unexpected]
        lines += self.mismatched
        return "\n  ".join(lines)


def _reorder(optimizer: torch.optim.Optimizer, groups: list[list[torch.nn.Parameter]]) -> None:
    for group, parameters in zip(optimizer.param_groups, groups, strict=False):
        if "param_names" in group:
            names = dict(zip(map(id, group["params"]), group["param_names"], strict=True))
            group["param_names"] = [names[id(p)] for p in parameters]
        group["params"][:] = parameters


def build_for(pieces: Pieces, pointer: str, current: Any) -> Any:
    """Build the argument for an object's `load_state_dict()`, given its `current` state dict.

    A state dict may hold other objects, such as the scheduler that follows a warm-up. Those are
    loaded in place and passed back as themselves. Tensors go to the device of the tensors that they
    replace.
    """
    builder = Builder(pieces)
    return _adopt(builder, pointer, builder.build(pointer), current)


def _adopt(builder: Builder, pointer: str, built: Any, live: Any) -> Any:
    """Put the objects and devices of `live` into `built`, as `build_for` describes.

    This is unrelated to the argument `adopt`, which concerns the pieces' memory.
    """
    if has_state(live) and builder.node(pointer)[0].dtype == OBJECT:
        if isinstance(live, torch.optim.Optimizer):
            load_optimizer(live, built)
        else:
            live.load_state_dict(_adopt(builder, pointer, built, live.state_dict()))
        return live
    if isinstance(built, torch.Tensor) and isinstance(live, torch.Tensor):
        if sharded.is_distributed(live) and built.shape == sharded.local(live).shape:
            return sharded.alike(live, built)
        return built if live.is_meta else built.to(live.device)
    if builder.is_structured(pointer):
        return _adopt_fields(builder, pointer, built, live)
    if isinstance(built, dict) and isinstance(live, dict):
        for key in filter(live.__contains__, built):
            built[key] = _adopt(builder, f"{pointer}/{pointers.token(key)}", built[key], live[key])
    elif type(built) in (list, tuple, deque) and isinstance(live, list | tuple | deque):
        pairs = zip(built, _padded(live, len(built)), strict=True)
        items = [_adopt(builder, f"{pointer}/{i}", *pair) for i, pair in enumerate(pairs)]
        return deque(items, built.maxlen) if type(built) is deque else type(built)(items)
    return built


def _adopt_fields(builder: Builder, pointer: str, built: Any, live: Any) -> Any:
    """Adopt the objects in a structured value, such as a module in a dataclass."""
    if type(built) is not type(live) or not builder.holds_object(pointer):
        return built
    fields, live_fields = builder.entries(pointer), structured.describe(live) or {}
    for key in fields.keys() & live_fields.keys():
        below = f"{pointer}/{pointers.token(key)}"
        fields[key] = _adopt(builder, below, fields[key], live_fields[key])
    return builder.create(pointer, fields)


def build_for_owner(pieces: Pieces, pointer: str, owner: Any) -> Any:
    """Like `build_for`, for state that no later check compares. A lost type causes a warning."""
    state = build_for(pieces, pointer, owner.state_dict())
    kept = {item.piece.pointer for item in flatten(state, pointer) if item.piece.dtype == OBJECT}
    stored = [name for name, (piece, _) in pieces.items() if piece.dtype == OBJECT]
    warn_of_lost_types(pieces, [name for name in stored if name not in kept])
    return state


def warn_of_lost_types(pieces: Pieces, objects: Sequence[str]) -> None:
    """Name the values that a restore gives to the program as dicts.

    Args:
        pieces: What is restored. A structured value stays a dict if its class is not imported.
        objects: The pointers of the objects with `state_dict()` that have no live counterpart.
    """
    names = list(objects)
    for pointer, (piece, data) in pieces.items():
        if pointer.endswith(structured.CLASS_KEY) and piece.dtype == "py:str":
            name = bytes(data).decode(errors="replace")
            if not structured.can_create(name):
                names.append(f"{pointer.rpartition('/')[0]} ({name})")
    if names:
        logger.warning(
            f"saved as objects, but restored as dicts: {abbreviate(names, 3)}. "
            "Create the object before training begins, or save its state_dict() instead."
        )


def load_optimizer(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """load_state_dict(), undoing its silent cast of floating state to the parameter's dtype."""
    with keeping_state_dtypes():
        optimizer.load_state_dict(state)
    if "param_groups" not in state or not hasattr(optimizer, "state"):
        return
    live = [p for group in optimizer.param_groups for p in group["params"]]
    saved = [number for group in state["param_groups"] for number in group["params"]]
    for number, parameter in zip(saved, live, strict=True):
        for name, value in state.get("state", {}).get(number, {}).items():
            now = optimizer.state.get(parameter, {}).get(name)
            # torch rebuilds a string like any other iterable, which garbles it.
            if isinstance(value, str) and isinstance(now, str):
                optimizer.state[parameter][name] = value
            if (
                isinstance(value, torch.Tensor)
                and isinstance(now, torch.Tensor)
                and now.dtype is not value.dtype
            ):
                optimizer.state[parameter][name] = value.to(now.device)


def differences(
    pieces: Pieces, into: Any, *, pointer: str = "", resizable: Set[str] = frozenset()
) -> LoadReport:
    """Report what a strict `load_into` would reject, without changing anything."""
    load = _Load(Builder(pieces), cast=False, resizable=resizable)
    load.compare(pointer, into, ())
    return LoadReport(tuple(load.missing), tuple(load.unexpected), tuple(load.mismatched))


def load_into(
    pieces: Pieces,
    into: Any,
    *,
    strict: bool = True,
    pointer: str = "",
    cast: bool = False,
    resizable: Set[str] = frozenset(),
    adopt: bool = False,
    device: torch.device | None = None,
) -> LoadReport:
    """Load stored state in place.

    Needs temporary memory for the largest tensor, or for one object's state.

    Args:
        pieces: The checkpoint.
        into: A tensor, array, container, generator, configuration object, or an object with
            `load_state_dict()`.
        strict: If False, load what fits and report the rest.
        pointer: The part of the checkpoint to load.
        cast: Convert dtypes where `torch.can_cast` allows it.
        resizable: Pointers below which the target takes the stored keys, lengths and shapes.
        adopt: New tensors may take over the memory of the pieces, which the caller must not use
            again.
        device: Where a scalar tensor goes that replaces a number.

    Returns:
        What was left out.

    Raises:
        LayoutMismatch: There is a difference or, with `strict=False`, nothing fits. `into` is
            unchanged.
        Damaged: The pieces cannot be read. `into` is unchanged.
    """
    fillable = (
        isinstance(into, torch.Tensor | np.ndarray | dict | list | deque | set)
        or type(into) in generators.KINDS
        or has_state(into)
    )
    if not fillable and not structured.is_mutable(into):
        raise TypeError(
            f"into= is a {type(into).__name__}, which cannot be filled in place; pass a dict, "
            "list, tensor, array or module"
        )
    order = parameter_order.recorded(pieces)
    load = _Load(
        Builder(pieces, adopt=adopt),
        cast,
        resizable,
        order,
        parameter_order.named_parameters(into) if order else {},
        device,
    )
    load.compare(pointer, into, ())
    differs = load.missing or load.unexpected or load.mismatched
    if differs and (strict or not load.num_loaded):
        remedy = "strict=False loads what fits" if strict else "nothing fits"
        raise LayoutMismatch(
            f"the checkpoint does not fit the target, which is untouched ({remedy}):\n  "
            f"{load.text()}",
            tuple(load.missing),
            tuple(load.unexpected),
            tuple(load.mismatched),
        )
    load.put(pointer, into)
    return LoadReport(tuple(load.missing), tuple(load.unexpected), tuple(load.mismatched))
