"""Capture and restore an optimizer by parameter name, including the optimizers that it wraps.

Torch numbers an optimizer's parameters by position. Names still fit if a restarted script lists the
parameters in another order. The state is stored under these pointers:

    /optimizer/groups   each group's options, and the names of its parameters
    /optimizer/state    each parameter's state, such as /optimizer/state/head.weight/exp_avg
    /optimizer/other    what wrappers and a custom `state_dict()` add (`OptimizerState.other`)
    /rank_optimizer     shards that cannot be resharded, saved per rank (`unportable.py`)

*Load code* is an optimizer's own `load_state_dict`, or a hook for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.compat.pytorch import keeping_state_dtypes
from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Unsupported
from unbroken.state import local_shards, optimizer_memory, pointers, sharded, unportable, wrappers
from unbroken.state.flatten import flatten
from unbroken.state.rebuild import Builder, Pieces, rebuild
from unbroken.state.removed_parameters import RemovedParameters, is_removed, name_at
from unbroken.state.restore import build_for

_MAX_SPREAD = 4096
"""Recorded strides may make a tensor occupy at most this many times its own size."""

NAME_LISTS = ("params", "param_names")
"""The entries of a parameter group that list its parameters."""

_PARAMETER = "unbroken.parameter"
_PROXIES = frozenset({"AcceleratedOptimizer", "_FabricOptimizer", "LightningOptimizer"})
_STANDARD_KEYS = ("state", "param_groups")


def is_zero(optimizer: Optimizer) -> bool:
    """Return True for a ZeroRedundancyOptimizer.

    It is treated as one optimizer that has state for some of its parameters.
    """
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer inside the proxies of Accelerate, Fabric and Lightning, which have no
    state. Other values pass through.
    """
    while _PROXIES.intersection(kind.__name__ for kind in type(optimizer).__mro__):
        optimizer = optimizer.optimizer
    return optimizer


class UnnamedParameter(TypeError, ValueError):
    """An optimizer holds a parameter that a restart could not find.

    When a run is opened, that is a wrong argument. Later, it is a value that cannot be stored.
    """


def members(optimizer: Optimizer) -> dict[str, Optimizer]:
    """Return the optimizer under "", and every optimizer that it holds under its attribute path."""
    found = [("", optimizer)]
    for path, outer in found:
        if is_zero(outer):
            continue
        for name, value in vars(outer).items():
            children = (
                value.values()
                if isinstance(value, dict)
                else value
                if isinstance(value, list | tuple)
                else [value]
            )
            for i, child in enumerate(children):
                if isinstance(child, Optimizer) and all(child is not known for _, known in found):
                    found.append(
                        (f"{path}.{name}".lstrip(".") + ("" if child is value else f".{i}"), child)
                    )
    return dict(found)


class OptimizerState:
    """Reads and restores one live optimizer for `TrainingState`, by parameter name.

    The optimizer and those that it wraps are its *members*. A `path` argument selects a member by
    its attribute path, and "" is the outer optimizer.

    Args:
        key: The optimizer's key in the run, "" if it is the only one.
        optimizer: The optimizer.
        parameters: The parameters of all models by name.
        is_flat: FSDP1 shards the parameters, and creates no state for those whose shard is empty.
        removed: Knows the parameters that have left the models.

    Attributes:
        is_partitioned: Each rank has state for only some of the parameters.
    """

    def __init__(
        self,
        key: str,
        optimizer: Optimizer,
        parameters: Mapping[str, torch.Tensor],
        *,
        is_flat: bool = False,
        removed: RemovedParameters | None = None,
    ) -> None:
        # A wrapper's state_dict() would need all ranks.
        optimizer = next(filter(is_zero, members(optimizer).values()), optimizer)
        if is_zero(optimizer) and vars(optimizer)["_overlap_with_ddp"]:
            raise Unsupported(
                "ZeroRedundancyOptimizer(overlap_with_ddp=True) has no state to restore into "
                "before its third step: pass False"
            )
        self.is_partitioned = is_flat or is_zero(optimizer)
        self._key = key
        self._optimizer = optimizer
        self._parameters = dict(parameters)
        self._names = {id(p): name for name, p in parameters.items()}
        self._members = members(optimizer)
        self._removed = removed or RemovedParameters()
        self._left: dict[str, torch.Tensor] = {}  # parameters that have left the models, by name
        # Parameters of wrapped optimizers only, such as float32 master weights.
        self._private: dict[str, torch.Tensor] = {}
        for path, member in self._members.items():
            for i, group in enumerate(member.param_groups):
                for j, parameter in enumerate(group["params"]):
                    if id(parameter) in self._names:
                        self._removed.known.add(id(parameter))
                    elif path:
                        name = self._names[id(parameter)] = f"{path}:{i}:{j}"
                        self._parameters[name] = self._private[name] = parameter
                    elif self._removed.accepts(parameter):
                        name = self._names[id(parameter)] = name_at(i, j)
                        self._left[name] = parameter

    def order(self, path: str = "") -> list[list[str]]:
        """Return the parameter names of each group, in the optimizer's order.

        Raises UnnamedParameter.
        """
        for i, group in enumerate(self._optimizer.param_groups):
            if any(
                id(p) not in self._names or self._names[id(p)] in self._private
                for p in group["params"]
            ):
                label = f"optimizer {self._key!r}" if self._key else "the optimizer"
                raise UnnamedParameter(
                    f"{label}, group {i}, holds a parameter that is not in model=: pass its "
                    "module too, as model={...}"
                )
        return [
            [self._names[id(p)] for p in group["params"]]
            for group in self._members[path].param_groups
        ]

    def groups(self, path: str = "") -> list[dict[str, Any]]:
        """Return the parameter groups, with sorted names as the first entry so that the bytes do
        not depend on the order.
        """
        pairs = zip(self._members[path].param_groups, self.order(path), strict=True)
        return [{"params": []} | group | {"params": sorted(names)} for group, names in pairs]

    def options(self) -> list[dict[str, Any]]:
        """Return `groups` with empty `NAME_LISTS`.

        The cost does not depend on the number of parameters.
        """
        return [
            {"params": []} | group | {name: [] for name in NAME_LISTS if name in group}
            for group in self._optimizer.param_groups
        ]

    def live_groups(self) -> list[dict[str, Any]]:
        """Return the parameter groups themselves, including those of wrapped optimizers."""
        return [group for member in self._members.values() for group in member.param_groups]

    def live_states(self) -> list[dict[Any, Any]]:
        """Return `optimizer.state` itself, and that of each wrapped optimizer.

        A state that they share appears once.
        """
        return list({id(state): state for state in map(_state_of, self._members.values())}.values())

    def state(self, path: str = "") -> dict[str, Any]:
        """Return the state of each parameter that has any.

        A partitioned optimizer lists all parameters, so that the ranks agree.
        """
        return {} if self._is_per_rank else self._live_state(path)

    def rank_state(self) -> dict[str, Any]:
        """Return the state of all members if it is sharded and cannot be placed on another mesh.

        `state` is then empty.
        """
        if not self._is_per_rank:
            return {}
        states = {
            path: {
                name: unportable.encode(self._parameters[name], values)
                for name, values in self._live_state(path).items()
            }
            for path, member in self._members.items()
            if not path or _state_of(member) is not _state_of(self._optimizer)
        }
        return {"boxes": self._boxes(), "state": states}

    def check(self, pieces: Pieces) -> None:
        """Raise LayoutMismatch for a difference that would make the comparison of the pieces
        misleading. Only an engine has any.
        """

    def misfit(self, pieces: Pieces) -> str:
        """Return why this rank cannot take state that was saved per rank, or ""."""
        boxes = f"{self._rank_pointer}/boxes"
        if self._pointer("", "per_rank") not in pieces or (
            boxes in pieces and rebuild(pieces, boxes) == self._boxes()
        ):
            return ""
        return (
            f"{self._rank_pointer}: the state of {type(self._optimizer).__name__} is quantized or "
            "factored, and of other shards"
        )

    def other(self) -> dict[str, Any]:
        """Return the remaining state. Empty parts are left out.

        - "shared": the entries of `optimizer.state` whose key is not a parameter
        - "own": what a custom `state_dict()` adds
        - "wrapped": the wrapped optimizers, unless "own" has their state already
        - "parameters": the parameters that only those have, such as master weights
        - "per_rank": True if the state is in `rank_state`
        """
        optimizer = self._optimizer
        is_custom = _overrides(optimizer, "state_dict") or _has_hooks(optimizer, "state_dict")
        saved = optimizer.state_dict() if is_custom else {}
        own = {
            key: value
            for key, value in saved.items()
            if key not in _STANDARD_KEYS and not self._is_keyed_by_id(value)
        }
        found = {"shared": self._shared(optimizer), "own": own, "per_rank": self._is_per_rank}
        if not _holds_optimizer_state(own):
            found["wrapped"] = {
                path: part for path in self._members if path and (part := self._wrapped(path))
            }
            found["parameters"] = self._private
            own |= self._amended(saved)
        return {name: part for name, part in found.items() if part}

    def owners(self) -> dict[str, torch.Tensor]:
        """Map the pointer of each parameter's state to the parameter."""
        return {
            f"{self._pointer(path, 'state')}/{pointers.token(name)}": parameter
            for path in self._members
            for name, parameter in self._parameters.items()
        }

    def held_elsewhere(self) -> set[str]:
        """Return the pointers of the parameter states that only other ranks have."""
        if not self.is_partitioned:
            return set()
        held = {
            id(p)
            for group in _local(self._optimizer).param_groups
            for p in group["params"]
            if p.numel()
        }
        return {
            pointer for pointer, parameter in self.owners().items() if id(parameter) not in held
        }

    def restore(self, pieces: Pieces, order: list[list[str]]) -> None:
        """Load the stored state, adding or removing parameter groups as needed.

        `order` is what `order()` returned at the save.
        """
        groups = {
            path: rebuild(pieces, at)
            for path in self._members
            if (at := self._pointer(path, "groups")) in pieces
        }
        for path, saved in groups.items():
            self._restore_members(self._members[path], saved, order)
            _set_options(self._members[path], saved)
        states = {
            path: self._read_state(pieces, path)
            for path in self._members
            if self._pointer(path, "state") in pieces
        }
        if (at := self._pointer("", "parameters")) in pieces:
            for name, value in rebuild(pieces, at).items():
                self._private[name].detach().copy_(value)
        for path in states:
            _state_of(self._members[path]).clear()
        self._assign(groups, states)
        for path in states:
            _follow_parameters(self._members[path])
        own = self._pointer("", "own")
        if own in pieces or self.has_load_code:
            current = self._optimizer.state_dict()
            self._call_load_state_dict(
                current | (build_for(pieces, own, current) if own in pieces else {})
            )
            # load_state_dict casts state to the dtype of its parameter.
            self._assign(groups, states)

    @property
    def has_load_code(self) -> bool:
        """True if the optimizer overrides `load_state_dict`, or has a hook for it."""
        return _has_load_code(self._optimizer)

    def restore_options(self, pieces: Pieces) -> None:
        """Load only the options of the parameter groups."""
        _set_options(self._optimizer, rebuild(pieces, self._pointer("", "groups")))

    def strides(self) -> dict[str, tuple[int, ...]]:
        """Return the strides of non-contiguous state, such as the factors of an SVD.

        They decide how a matrix product rounds.
        """
        if self.is_partitioned or all(
            _is_contiguous(_state_of(member)) for member in self._members.values()
        ):
            # The recorded strides must be equal on all ranks, which partitioned state cannot
            # ensure. Contiguous state, the usual case, needs none.
            return {}
        return {
            pointer: tensor.stride()
            for pointer, tensor in self._tensors().items()
            if not tensor.is_contiguous()
        }

    def restore_strides(self, strides: Mapping[str, tuple[int, ...]]) -> None:
        """Give restored tensors the memory layout that `strides()` recorded."""
        if not strides:
            return
        for pointer, tensor in self._tensors().items():
            stride = strides.get(pointer, tensor.stride())
            if stride == tensor.stride() or len(stride) != tensor.dim() or min(stride) < 1:
                continue
            if (
                sum((size - 1) * step for size, step in zip(tensor.shape, stride, strict=True))
                < _MAX_SPREAD * tensor.numel()
            ):
                tensor.data = tensor.new_empty_strided(tensor.shape, stride).copy_(tensor)

    def _live_state(self, path: str) -> dict[str, Any]:
        live = _state_of(self._members[path])
        names = sorted({name for group in self.order(path) for name in group} - self._left.keys())
        return {
            name: values
            for name in names
            if (values := live.get(self._parameters[name], {})) or self.is_partitioned
        }

    @cached_property
    def _is_per_rank(self) -> bool:
        """Whether each rank saves the state separately, because it cannot be resharded.

        All ranks must agree, so this holds for the whole optimizer or not at all.
        """
        for member in self._members.values():
            for parameter, values in _state_of(member).items():
                if not (torch.is_tensor(parameter) and isinstance(values, dict) and values):
                    continue
                if unportable.is_quantized_on_any_rank(member, parameter):
                    return True
                if not all(unportable.is_portable(parameter, value) for value in values.values()):
                    return True
        return False

    @property
    def _rank_pointer(self) -> str:
        return f"{unportable.POINTER}/{pointers.token(self._key)}"

    def _boxes(self) -> str:
        return text_digest(
            *(
                f"{name} {unportable.box_name(parameter)}"
                for name, parameter in sorted(self._parameters.items())
            )
        )

    def _tensors(self) -> dict[str, torch.Tensor]:
        items = [
            item
            for path in self._members
            for item in flatten(self.state(path), self._pointer(path, "state"), shards=True)
        ]
        return {
            item.piece.pointer: item.data
            for item in items
            if isinstance(item.data, torch.Tensor) and not item.piece.offsets
        }

    def _pointer(self, path: str, part: str) -> str:
        if not path and part in ("groups", "state"):
            return f"/optimizer/{part}/{self._key}".rstrip("/")
        return f"/optimizer/other/{pointers.token(self._key)}/" + (
            f"wrapped/{pointers.token(path)}/{part}" if path else part
        )

    def _wrapped(self, path: str) -> dict[str, Any]:
        """Return what a wrapped optimizer does not share with the outer one."""
        inner, found = self._members[path], dict[str, Any]()
        if not set(map(id, inner.param_groups)) <= set(map(id, self._optimizer.param_groups)):
            found["groups"] = self.groups(path)
        if _state_of(inner) is not _state_of(self._optimizer):
            found |= {"state": self.state(path), "shared": self._shared(inner)}
        return found

    def _amended(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the standard entries of a custom `state_dict()` that hold more than the live
        `state` and `param_groups` do.
        """
        found = {}
        if _num_entries(saved.get("state")) > sum(
            _num_entries(_state_of(member)) for member in self._members.values()
        ):
            found["state"] = saved["state"]
        options = {
            option
            for member in self._members.values()
            for group in member.param_groups
            for option in group
        }
        if any(
            isinstance(group, dict) and group.keys() - options
            for group in saved.get("param_groups", ())
        ):
            found["param_groups"] = saved["param_groups"]
        return found

    def _is_keyed_by_id(self, value: Any) -> bool:
        """Some wrappers export their `state` under `id(parameter)`, which means nothing in another
        process. It is saved by name.
        """
        return (
            isinstance(value, dict)
            and bool(value)
            and all(type(key) is int and key in self._names for key in value)
        )

    def _restore_members(
        self, optimizer: Optimizer, saved: list[dict[str, Any]], order: list[list[str]]
    ) -> None:
        """Give the optimizer the saved groups, with the saved parameters in each.

        A group that has those parameters already keeps the script's order.
        """
        position = {
            name: i
            for i, name in enumerate(
                [*self._parameters, *(name for group in order for name in group)]
            )
        }
        wanted = [
            [self._named(name) for name in sorted(group["params"], key=position.__getitem__)]
            for group in saved
        ]
        del optimizer.param_groups[len(saved) :]
        for group, parameters in zip(optimizer.param_groups, wanted, strict=False):
            if set(map(id, group["params"])) != set(map(id, parameters)):
                group["params"] = parameters
        for i in range(len(optimizer.param_groups), len(saved)):
            optimizer.add_param_group(saved[i] | {"params": wanted[i]})

    def _named(self, name: str) -> torch.Tensor:
        if name in self._parameters or not is_removed(name):
            return self._parameters[name]
        if name not in self._left:
            self._left[name] = self._removed.placeholder()
            self._names[id(self._left[name])] = name
        return self._left[name]

    def _read_state(self, pieces: Pieces, path: str) -> dict[Any, Any]:
        """Return a member's stored `state`, by live parameter and on that parameter's device."""
        top = self._pointer(path, "state")
        step_on_device = _with_step_on_device(self._members[path])
        found: dict[Any, Any] = {}
        member, names = self._members[path], Builder(pieces).keys(top)
        owners = {f"{top}/{pointers.token(name)}": self._parameters[name] for name in names}
        filled = optimizer_memory.refill(member, _state_of(member), owners, pieces)
        builder = Builder(pieces, built=filled)
        for name in names:
            parameter = self._parameters[name]
            # The state must not pile up in host memory.
            builder.device = sharded.local(parameter).device
            values = builder.build(f"{top}/{pointers.token(name)}")
            for key, value in values.items():
                pointer = f"{top}/{pointers.token(name)}/{pointers.token(key)}"
                if pointer not in filled and (key != "step" or id(parameter) in step_on_device):
                    values[key] = _beside(sharded.local(parameter), value)
                if torch.is_tensor(value):
                    values[key] = local_shards.placed(parameter, values[key], pieces[pointer][0])
            if values:
                found[parameter] = values
        own = f"{self._rank_pointer}/state/{pointers.token(path)}"
        if own in pieces:
            for name in builder.keys(own):
                parameter = self._parameters[name]
                builder.device = sharded.local(parameter).device
                values = unportable.decode(
                    parameter, builder.build(f"{own}/{pointers.token(name)}")
                )
                if id(parameter) in step_on_device and "step" in values:
                    values["step"] = _beside(sharded.local(parameter), values["step"])
                found[parameter] = values
        shared = self._pointer(path, "shared")
        if shared in pieces:
            parameters = {
                (_PARAMETER, name): parameter for name, parameter in self._parameters.items()
            }
            found |= _rekeyed(
                build_for(pieces, shared, self._shared(self._members[path])),
                lambda key: parameters.get(key, key),
            )
        return found

    def _shared(self, optimizer: Optimizer) -> Any:
        """Return the entries of `state` that belong to no parameter.

        Parameters used as keys inside them are replaced by their names.
        """
        state = _state_of(optimizer)
        if set(map(type, state)) <= {torch.nn.Parameter}:
            return {}
        shared = {key: value for key, value in state.items() if not torch.is_tensor(key)}
        return _rekeyed(
            shared,
            lambda key: (_PARAMETER, self._names[id(key)]) if id(key) in self._names else key,
        )

    def _assign(
        self, groups: Mapping[str, list[dict[str, Any]]], states: Mapping[str, dict[Any, Any]]
    ) -> None:
        """Set the members' options and `state` directly, without their load code."""
        for path, saved in groups.items():
            _set_options(self._members[path], saved)
        for path, state in states.items():
            live = _state_of(self._members[path])
            for key in [
                key
                for key in live
                if key not in state and (live[key] if torch.is_tensor(key) else True)
            ]:
                # A parameter's empty entry stays, and so does the order of the entries. Load code
                # has made both, and a custom state dict shows them.
                del live[key]
            # A first step adds the entries in this order, and the job's own checkpoints keep it.
            groups_now = getattr(self._members[path], "param_groups", ())
            ordered = [one for group in groups_now for one in group["params"] if one in state]
            for key in (*ordered, *state):
                live[key] = dict(state[key]) if type(state[key]) is dict else state[key]

    def _call_load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Run the optimizer's own load code, but keep its containers: torch replaces them, which
        disconnects a wrapper that shares them.
        """
        before = [
            (member, {key: vars(member).get(key) for key in _STANDARD_KEYS})
            for member in self._members.values()
        ]
        with keeping_state_dtypes():
            self._optimizer.load_state_dict(state_dict)
        self._members = members(self._optimizer)
        if [member for member, _ in before] != list(self._members.values()):
            return
        for member, kept in before:
            if kept["state"] is not None:
                _replace_content(kept["state"], member.state)
            for group, loaded in zip(kept["param_groups"] or (), member.param_groups, strict=False):
                _set_group(group, dict(loaded))
            vars(member).update({key: value for key, value in kept.items() if value is not None})


def _local(optimizer: Optimizer) -> Any:
    """Return the optimizer that has this rank's state, which ZeroRedundancyOptimizer wraps."""
    return vars(optimizer)["optim"] if is_zero(optimizer) else optimizer


def _is_contiguous(value: Any) -> bool:
    """Return True if `value` is known to hold only contiguous tensors."""
    if isinstance(value, dict):
        return all(map(_is_contiguous, value.values()))
    if isinstance(value, torch.Tensor):
        value = sharded.local(value)
    return type(value) is torch.Tensor and value.layout is torch.strided and value.is_contiguous()


def _state_of(optimizer: Optimizer) -> dict[Any, Any]:
    """A wrapper that skips `Optimizer.__init__` may have no `state`."""
    return getattr(_local(optimizer), "state", {})


def _rekeyed(value: Any, convert: Callable[[Any], Any]) -> Any:
    return (
        {convert(key): _rekeyed(item, convert) for key, item in value.items()}
        if type(value) is dict
        else value
    )


def _overrides(optimizer: Optimizer, method: str) -> bool:
    return not is_zero(optimizer) and getattr(type(optimizer), method) is not getattr(
        Optimizer, method
    )


def _has_load_code(optimizer: Optimizer) -> bool:
    # The method of bitsandbytes only moves the state to the parameters' device, after making a deep
    # copy of all of it.
    is_custom = _overrides(optimizer, "load_state_dict") and not optimizer_memory.is_bitsandbytes(
        type(optimizer).load_state_dict
    )
    return is_custom or _has_hooks(optimizer, "load_state_dict")


def _has_hooks(optimizer: Optimizer, method: str) -> bool:
    return any(vars(optimizer).get(f"_optimizer_{method}_{when}_hooks") for when in ("pre", "post"))


def _holds_optimizer_state(value: Any) -> bool:
    if isinstance(value, dict):
        return all(key in value for key in _STANDARD_KEYS) or any(
            map(_holds_optimizer_state, value.values())
        )
    return isinstance(value, list | tuple) and any(map(_holds_optimizer_state, value))


def _num_entries(state: Any) -> int:
    if not isinstance(state, dict):
        return 0
    if set(map(type, state.values())) <= {dict}:
        return sum(map(len, state.values()))
    return sum(len(values) if isinstance(values, dict) else 1 for values in state.values())


def _follow_parameters(optimizer: Optimizer) -> None:
    """Move restored state to its parameter's device at the next update.

    A script may call `model.to("cuda")` only inside its loop. The first attempt then made the state
    on the GPU, whereas the restore has found the parameters on the host.
    """
    on_host = [
        one for one in _state_of(optimizer) if type(one) is torch.nn.Parameter and one.is_cpu
    ]
    if not on_host or not torch.cuda.is_available():
        return

    def move(*_: object) -> None:
        if not on_host:
            return
        state = _state_of(optimizer)
        with_step = _with_step_on_device(optimizer)
        for parameter in (one for one in on_host if one in state and not one.is_cpu):
            for key, value in state[parameter].items():
                if key != "step" or id(parameter) in with_step:
                    state[parameter][key] = _beside(parameter, value)
        on_host.clear()  # torch does not let a hook remove itself

    optimizer.register_step_pre_hook(move)


def _with_step_on_device(optimizer: Optimizer) -> set[int]:
    """Return the ids of the parameters whose step count is on their device, and not on the host."""
    return {
        id(parameter)
        for group in optimizer.param_groups
        if group.get("capturable") or group.get("fused")
        for parameter in group["params"]
    }


def _beside(parameter: torch.Tensor, value: Any) -> Any:
    """Move tensors to the parameter's device.

    Those of its shape also get its strides, which fused optimizers rely on.
    """
    if type(value) in (list, tuple):
        return type(value)(_beside(parameter, item) for item in value)
    if type(value) is dict:
        return {key: _beside(parameter, item) for key, item in value.items()}
    if not torch.is_tensor(value) or wrappers.is_wrapper(value):
        return value
    if value.shape != parameter.shape or parameter.is_contiguous():
        return value.to(parameter.device)
    if (value.device, value.stride()) == (parameter.device, parameter.stride()):
        return value
    # Assigning to `data` frees the contiguous copy at once, although the builder still refers to
    # the tensor.
    value.data = torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)
    return value


def _set_options(optimizer: Optimizer, saved: list[dict[str, Any]]) -> None:
    for group, options in zip(optimizer.param_groups, saved, strict=True):
        _set_group(group, dict(options))


def _set_group(group: dict[str, Any], options: dict[str, Any]) -> None:
    for option, value in options.items():
        live = group.get(option)
        if (
            torch.is_tensor(live)
            and torch.is_tensor(value)
            and (live.shape, live.dtype) == (value.shape, value.dtype)
        ):
            options[option] = live.copy_(value)
        elif torch.is_tensor(value) and value.dim() and group["params"]:
            options[option] = value.to(group["params"][0].device)
    _replace_content(group, options | {"params": group["params"]})


def _replace_content(target: dict[Any, Any], content: dict[Any, Any]) -> None:
    if target is not content:
        target.clear()
        target.update(content)
