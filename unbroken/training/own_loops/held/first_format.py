"""Restore a script's unregistered state from the *first format*, which only old runs have.

In that format, each changed attribute or item has a list of tensors and a *skeleton*: the value as
plain data. A skeleton is a scalar, or one of these lists:

    ["tensor", index, is_cpu]                         a tensor in that list
    ["array", index]                                  the same, as a NumPy array
    ["packed", data]                                  a value that `packing` has encoded
    ["generator", name, state]                        a random generator
    ["list" | "tuple" | "deque", skeletons, maxlen]
    ["dict" | "OrderedDict" | "defaultdict", pairs]   each pair has two skeletons

Nothing writes this format any more. `tests/golden/held.json` has an example.
"""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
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
from unbroken.training.own_loops.held.changes import claim_for_filling, form_of
from unbroken.training.own_loops.held.codec import restore_optimizer, trained_modules
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import FirstFormatValue, Record

_DICTS = (dict, OrderedDict, defaultdict)
_SEQUENCES = (list, tuple, deque)
_CLASS_BY_TAG: dict[str, Any] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "defaultdict": dict,  # the factory was not stored
    "list": list,
    "tuple": tuple,
}


def create_copies(record: Record, graph: HeldGraph, models: Mapping[str, nn.Module]) -> None:
    """Create again the modules that the script had copied from trained ones during training.

    The copies have the trained modules' values. Walk the script's objects again afterwards, and
    then restore the copies' tensors.
    """
    trained = trained_modules(models)
    for path, stored in record.copies.items():
        can_create = stored.parent in graph.objects and stored.source in trained
        if path in graph.objects or not can_create:
            continue
        module = copy.deepcopy(trained[stored.source])
        for layer, is_training in zip(module.modules(), stored.modes, strict=False):
            layer.training = is_training
        for parameter, flag in zip(module.parameters(), stored.requires_grad, strict=False):
            parameter.requires_grad_(flag)
        entries.put(graph.objects[stored.parent], stored.key, module)


def restore_value(
    path: str, saved: FirstFormatValue, graph: HeldGraph, decoder: SkeletonDecoder
) -> None:
    """Restore one attribute, item, gradient or optimizer.

    Raises:
        Missing, LookupError: The script has no place for the value, or a tensor is absent.
    """
    parent = saved.parent or ""
    if parent in graph.with_gradients:
        graph.with_gradients[parent].grad = decoder.decode(saved.skeleton)
        return
    holder = graph.objects[parent]
    if isinstance(holder, Optimizer):
        restore_optimizer(holder, decoder.decode(saved.skeleton))
        return
    live = dict(enumerate(holder)) if type(holder) in _SEQUENCES else entries.read(holder) or {}
    key = saved.key
    if key is None:  # it is no string or integer, so find the dict's entry that has this path
        key = {parent + label_of(one, position): one for position, one in enumerate(live)}[path]
    value = decoder.decode(saved.skeleton, live.get(key))
    if type(holder) is not tuple:
        entries.put(holder, key, value)
    elif value is not live[key]:  # an item of a tuple can only be filled in place
        raise Missing


@dataclass
class SkeletonDecoder:
    """Builds one value from its skeleton.

    Attributes:
        tensors: The stored tensors of the value.
        device: Where a new tensor goes, unless it was on the CPU.
        claimed_addresses: The addresses of the tensors that have been filled. Share one set among
            all values of a restore.
    """

    tensors: Sequence[torch.Tensor]
    device: torch.device
    claimed_addresses: set[int]

    def decode(self, skeleton: Any, live: Any = None) -> Any:
        """Return the value. `live` is what the restarted script has in its place, or None.

        The tensors, containers and generators of `live` are filled in place, because other objects
        may refer to them.
        """
        if type(skeleton) is not list:
            return skeleton
        tag, content = skeleton[:2]
        if tag in ("tensor", "array"):
            return self._tensor(skeleton, live)
        if tag == "packed":
            return packing.decode(content)
        if tag == "generator":
            return _generator(content, packing.decode(skeleton[2]), live)
        if tag in ("list", "tuple", "deque"):
            return self._sequence(tag, content, skeleton[2], live)
        return self._dict(tag, content, live)

    def _tensor(self, skeleton: list[Any], live: Any) -> Any:
        tag, index = skeleton[:2]
        stored = self.tensors[index]
        target = live if type(live) is torch.Tensor else tensor_of(live)
        form = form_of([stored])
        if target is not None and claim_for_filling([target], form, self.claimed_addresses):
            target.detach().copy_(stored)
            return live
        if tag == "array":
            return stored.numpy()
        is_cpu = skeleton[2]
        return stored.to("cpu" if is_cpu else self.device)

    def _sequence(self, tag: str, skeletons: list[Any], maxlen: int | None, live: Any) -> Any:
        live_items = list(live) if type(live) in _SEQUENCES else []
        live_items += [None] * len(skeletons)  # the stored sequence may be the longer one
        items = [self.decode(one, item) for one, item in zip(skeletons, live_items, strict=False)]
        if tag != "tuple" and type(live).__name__ == tag:
            live.clear()
            live.extend(items)
            return live
        return deque(items, maxlen) if tag == "deque" else _CLASS_BY_TAG[tag](items)

    def _dict(self, tag: str, pairs: list[Any], live: Any) -> Any:
        target = live if type(live) in _DICTS else _CLASS_BY_TAG[tag]()
        # A defaultdict's factory supplies a live value for each stored key.
        has_factory = getattr(target, "default_factory", None) is not None
        restored = {}
        for key_skeleton, skeleton in pairs:
            key = self.decode(key_skeleton)
            restored[key] = self.decode(skeleton, target[key] if has_factory else target.get(key))
        target.clear()
        target.update(restored)
        return target


def _generator(name: str, state: dict[str, Any], live: Any) -> Any:
    """Return a random generator in this state. It is `live` if that has the right class."""
    kind = BY_NAME[name]
    if KINDS.get(type(live)) is not kind:
        return kind.make(state)
    kind.put(live, state)
    return live
