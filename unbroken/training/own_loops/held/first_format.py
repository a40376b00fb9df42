"""Restore the held state of a snapshot in the first format, where each attribute has a *skeleton*
of plain data and a list of tensors.
"""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.state import packing
from unbroken.state.discovery import entries
from unbroken.state.discovery.decoder import Missing
from unbroken.state.discovery.graph import label_of
from unbroken.state.discovery.kinds import tensor_of
from unbroken.state.generators import BY_NAME, KINDS
from unbroken.training.own_loops.held.changes import can_fill, form_of
from unbroken.training.own_loops.held.codec import restore_optimizer, trained_modules
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import Record, Saved

DICTS = (dict, OrderedDict, defaultdict)
SEQUENCES = (list, tuple, deque)
_BUILDERS: dict[str, Any] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "defaultdict": dict,
    "list": list,
    "tuple": tuple,
}


def create_copies(record: Record, graph: HeldGraph, models: Mapping[str, nn.Module]) -> None:
    """Create the modules again that were copied from trained ones during training.

    Their values are restored next.
    """
    trained = trained_modules(models)
    for name, late in record.copies.items():
        if name in graph.objects or late.parent not in graph.objects or late.source not in trained:
            continue
        module = copy.deepcopy(trained[late.source])
        for layer, is_training in zip(module.modules(), late.modes, strict=False):
            layer.training = is_training
        for parameter, requires_grad in zip(module.parameters(), late.requires_grad, strict=False):
            parameter.requires_grad_(requires_grad)
        entries.put(graph.objects[late.parent], late.key, module)


def put(
    name: str,
    saved: Saved,
    values: list[torch.Tensor],
    graph: HeldGraph,
    *,
    device: torch.device,
    filled: set[int],
) -> None:
    """Restore one attribute or item. Raises Missing or LookupError if it has no place."""
    parent = saved.parent or ""
    if parent in graph.with_gradients:
        graph.with_gradients[parent].grad = _joined(saved.skeleton, values, None, device, filled)
        return
    holder = graph.objects[parent]
    if isinstance(holder, Optimizer):
        restore_optimizer(holder, _joined(saved.skeleton, values, None, device, filled))
        return
    found = dict(enumerate(holder)) if type(holder) in SEQUENCES else entries.read(holder) or {}
    key = saved.key
    if key is None:
        key = {parent + label_of(one, position): one for position, one in enumerate(found)}[name]
    value = _joined(saved.skeleton, values, found.get(key), device, filled)
    if type(holder) is not tuple:
        entries.put(holder, key, value)
    elif value is not found[key]:
        raise Missing


def _joined(
    skeleton: Any,
    tensors: Sequence[torch.Tensor],
    live: Any,
    device: torch.device,
    filled: set[int],
) -> Any:
    """Build a value.

    The tensors, containers and generators of `live` are filled in place, because other objects may
    refer to them.
    """
    if type(skeleton) is not list:
        return skeleton
    kind, content = skeleton[:2]
    if kind in ("tensor", "array"):
        tensor = tensors[content]
        target = live if type(live) is torch.Tensor else tensor_of(live)
        if target is not None and can_fill([target], form_of([tensor]), filled):
            target.detach().copy_(tensor)
            return live
        return tensor.numpy() if kind == "array" else tensor.to("cpu" if skeleton[2] else device)
    if kind == "packed":
        return packing.decode(content)
    if kind == "generator":
        return _generator(content, packing.decode(skeleton[2]), live)
    if kind in ("list", "tuple", "deque"):
        olds = [*live, *[None] * len(content)] if type(live) in SEQUENCES else [None] * len(content)
        children = [
            _joined(child, tensors, old, device, filled)
            for child, old in zip(content, olds, strict=False)
        ]
        return _sequence(kind, children, skeleton[2], live)
    target = live if type(live) in DICTS else _BUILDERS[kind]()
    entries = {}
    for stored_key, child in content:
        key = _joined(stored_key, tensors, None, device, filled)
        has_default = getattr(target, "default_factory", None) is not None
        entries[key] = _joined(
            child, tensors, target[key] if has_default else target.get(key), device, filled
        )
    target.clear()
    target.update(entries)
    return target


def _generator(name: str, state: dict[str, Any], live: Any) -> Any:
    kind = BY_NAME[name]
    if KINDS.get(type(live)) is not kind:
        return kind.make(state)
    kind.put(live, state)
    return live


def _sequence(kind: str, children: list[Any], maxlen: int | None, live: Any) -> Any:
    if kind != "tuple" and type(live).__name__ == kind:
        live.clear()
        live.extend(children)
        return live
    return deque(children, maxlen) if kind == "deque" else _BUILDERS[kind](children)
