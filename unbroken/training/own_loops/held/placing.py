"""Put restored values into the objects that a restarted script has built."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.state import sharded, tensors, wrappers
from unbroken.state.restore import load_optimizer
from unbroken.training.own_loops.held.changes import form_of
from unbroken.training.own_loops.held.record import Copy, Saved
from unbroken.training.own_loops.held.values import joined
from unbroken.training.own_loops.held.walk import Slot


def put(saved: Saved, slot: Slot | None, values: list[torch.Tensor], holder: Any, *, used: set[int], device: torch.device) -> bool:
    """Restore one slot. Returns False if it has no place."""
    is_optimizer = slot is not None and isinstance(slot.value, Optimizer)
    if slot is not None and not is_optimizer and can_fill(slot.tensors, form_of(values), used):
        for target, value in zip(slot.tensors, values, strict=True):
            if tensors.view_key(target) != tensors.view_key(value):
                target.detach().copy_(value)
        values = slot.tensors
        if saved.parent is None:
            wrappers.drop_caches(sharded.local(slot.value))
            return True
    if holder is None:
        return False
    key = saved.key if slot is None else slot.key
    try:
        value = joined(saved.skeleton, values, None if slot is None or is_optimizer else slot.value, device)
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


def can_fill(live: Sequence[torch.Tensor], forms: Sequence[Any], used: set[int]) -> bool:
    """Return True if the tensors have these forms, and no memory in common with each other or with `used`, which then includes them."""
    addresses = [tensor.data_ptr() for tensor in live if tensor.numel()]
    is_shared = len(set(addresses)) < len(addresses) or not used.isdisjoint(addresses)
    if is_shared or form_of(live) != list(forms) or any(map(tensors.unwritable, live)):
        return False
    used.update(addresses)
    return True


def source_of(module: nn.Module, trained: Mapping[str, nn.Module]) -> str | None:
    """Return the name of a trained module of the same class and with the same layers."""

    def layout(one: nn.Module) -> list[Any]:
        return [repr(one), *((name, type(p), p.shape, p.dtype, p.device) for name, p in one.named_parameters())]

    alike = (name for name, other in trained.items() if type(other) is type(module) and layout(other) == layout(module))
    return next(alike, None) if all(map(tensors.is_plain, module.parameters())) else None


def copy_of(source: nn.Module, late: Copy) -> nn.Module:
    """Create a module again that was copied during training. Its values are restored next."""
    module = copy.deepcopy(source)
    for one, is_training in zip(module.modules(), late.modes, strict=False):
        one.training = is_training
    for parameter, requires_grad in zip(module.parameters(), late.requires_grad, strict=False):
        parameter.requires_grad_(requires_grad)
    return module


def _load_optimizer(optimizer: Optimizer, saved: Mapping[str, Any]) -> bool:
    groups = optimizer.state_dict()["param_groups"]
    if len(groups) != len(saved["options"]):
        return False
    groups = [group | options for group, options in zip(groups, saved["options"], strict=True)]
    load_optimizer(optimizer, optimizer.state_dict() | {"state": saved["state"], "param_groups": groups})
    return True
