"""Save and restore the values that the search for held state does not reach.

These are the states of DDP's communication hooks, such as PowerSGD's residuals, and the values that
the user names in the option `variables`, such as `trainer.memory_bank`.
"""

from __future__ import annotations

import ast
import functools
import re
import sys
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from unbroken.core.journal.inexact import Finding
from unbroken.core.log import warn_once
from unbroken.state.discovery import entries
from unbroken.state.discovery.decoder import Missing
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.discovery.in_place import content_of, has_content, restore_content
from unbroken.state.parts import Parts
from unbroken.training.own_loops.ddp_buckets import can_replay, hook_states
from unbroken.worker.attach.wrapping import process_rank

NOT_FOUND = (
    "variables (UNBROKEN_VARIABLES) names {}, which the job does not have. Write it as the "
    "messages do, or as MODULE.NAME"
)
INCOMPLETE = "{} has no state_dict() and no Python attributes, so it cannot be saved"

_LAST_PART = re.compile(r"(.+)(?:\.(\w+)|\[(\d+|'[^'\\]*')\])")


class _Place(NamedTuple):
    """A value, with the object and the key under which it can be replaced, if there are any."""

    value: Any
    holder: Any = None
    key: Any = None


class NamedState:
    """Saves one rank's hook states and named values whole, at every snapshot.

    Args:
        names: The paths in the option `variables`.
        objects: Returns the discovered objects by path, at which the `names` begin.
    """

    def __init__(
        self,
        parts: Parts,
        wrappers: Mapping[str, DistributedDataParallel],
        names: Sequence[str],
        objects: Callable[[], Mapping[str, Any]],
        device: torch.device,
    ) -> None:
        self._parts = parts
        self._wrappers = wrappers
        self._names = names
        self._objects = objects
        self._device = device

    def state(self, *, has_stepped: bool) -> dict[str, Any]:
        """Return the encoded values by name.

        A missing name is reported only if the loop `has_stepped`, because a step may create it.
        """
        state = {}
        for name, place in self._places().items():
            if place.value is not ABSENT:
                state[name] = content_of(self._elsewhere, name, place.value)
                for path in state[name]["unsaved"]:
                    self._warn(INCOMPLETE.format(path))
            elif has_stepped:
                self._warn(NOT_FOUND.format(name))
        return state

    def restore(self, saved: Mapping[str, Any]) -> Finding | None:
        """Put the values back, and return a finding if some are missing.

        Call after all code that a restart repeats.
        """
        places = self._places()
        lost = [
            name
            for name, content in saved.items()
            if name in places and not self._put(places[name], content)
        ]
        if lost:
            return Finding.lost(f"{', '.join(lost)} could not be restored")
        # The parts that could not be saved, and the saved values that the option does not name.
        missing = [
            path
            for name, content in saved.items()
            for path in (content["unsaved"] if name in places else [name])
        ]
        if missing:
            return Finding.suspected(f"{', '.join(missing)} could not be restored")
        if saved and any(map(_moves_buckets_of_hook, self._wrappers.values())):
            return Finding.suspected(
                "DDP's communication hook gets other buckets in the first step"
            )
        return None

    def _put(self, place: _Place, content: Mapping[str, Any]) -> bool:
        try:
            value = restore_content(self._elsewhere, content, place.value, self._device)
        except Missing:
            return False
        if value is not place.value and place.holder is not None:
            entries.put(place.holder, place.key, value)
        is_in_place = value is place.value or place.holder is not None
        return is_in_place and has_content(self._elsewhere, content, value)

    def _places(self) -> dict[str, _Place]:
        places = {
            f"the state of DDP's hook {key}{number}": _Place(state)
            for key, ddp in self._wrappers.items()
            for number, state in enumerate(hook_states(ddp))
        }
        if self._names:
            roots = ChainMap[str, Any](dict(self._objects()), sys.modules)
            places |= {name: _find(name, roots) for name in self._names}
        return places

    @functools.cached_property
    def _elsewhere(self) -> ObjectGraph:
        """The models, optimizers and schedulers, which a value refers to instead of copying."""
        graph = ObjectGraph()
        parts = self._parts
        for key, model in chain(parts.models.items(), self._wrappers.items()):
            for name, member in chain(model.named_modules(), model.named_parameters()):
                graph.register(f"model{key}.{name}", member)
        for key, part in chain(parts.optimizers.items(), parts.schedulers.items()):
            graph.register(f"{type(part).__name__}{key}", part)
        return graph

    def _warn(self, text: str) -> None:
        if process_rank() == 0:
            warn_once(self, text, about=text)


def _moves_buckets_of_hook(ddp: DistributedDataParallel) -> bool:
    rebuilds = ddp.static_graph or not ddp.find_unused_parameters
    return rebuilds and bool(hook_states(ddp)) and not can_replay(ddp)


def _find(name: str, roots: Mapping[str, Any]) -> _Place:
    """Resolve a path such as `a.b[0]` from `a` on, because training may have replaced `b`."""
    parts = _LAST_PART.fullmatch(name)
    if parts is None:
        is_global = name not in roots and name in vars(sys.modules["__main__"])
        return _find(f"__main__.{name}", roots) if is_global else _Place(roots.get(name, ABSENT))
    holder = _find(parts[1], roots).value
    key: Any = parts[2] or ast.literal_eval(parts[3])
    children = dict(enumerate(holder)) if isinstance(holder, list) else entries.read(holder)
    if children is None or (key not in children and name in roots):
        return _Place(roots.get(name, ABSENT))
    return _Place(children.get(key, ABSENT), holder, key)
