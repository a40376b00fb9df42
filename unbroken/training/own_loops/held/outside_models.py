"""Name the parameters that are in a registered optimizer but in no model, as those of a loss are.

The optimizer's state is stored under these names. One that the optimizer has after the set-up is
named by its position. One that *joins* it later keeps the path that it had in the set-up:

    optimizer = AdamW(head.parameters())
    ...
    if epoch == 3:
        optimizer.add_param_group({"params": backbone.parameters()})
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from weakref import WeakValueDictionary

import torch

from unbroken.state import names, sharded
from unbroken.state.parts import Parts


class OutsideModels:
    """The optimized parameters outside the models, by name. Create it after the set-up.

    There are none under DeepSpeed and FSDP1, whose optimizers have tensors of their own in the
    place of the model's parameters.

    Attributes:
        initial: Those that were in an optimizer after the set-up.
    """

    def __init__(self, parts: Parts) -> None:
        has_own_tensors = parts.engines or sharded.fsdp1_handles(parts.models)
        self._optimizers = {} if has_own_tensors else parts.optimizers
        self._candidates: WeakValueDictionary[str, torch.Tensor] = WeakValueDictionary()
        self._joined: dict[str, torch.Tensor] = {}
        self._sizes = self._group_sizes()
        self.initial: dict[str, torch.Tensor] = {}
        if has_own_tensors:
            return
        sharded.reshard(parts.models)  # the optimizer has the shards, not the gathered parameters
        seen_ids = set(names.parameter_names(parts.models))
        for key, parameters in self._groups():
            for parameter in parameters:
                if id(parameter) not in seen_ids:
                    seen_ids.add(id(parameter))
                    self.initial[f"optimizer{key} parameter {len(self.initial)}"] = parameter

    def expect(self, tensors: Mapping[str, Any]) -> None:
        """Remember the set-up's other tensors by path, any of which may join an optimizer."""
        self._candidates.update(
            (path, one)
            for path, one in tensors.items()
            if self._optimizers and torch.is_tensor(one) and path not in self.initial
        )

    def join(self, paths: Iterable[str]) -> None:
        """Count the set-up's tensors at these paths as optimized. Other paths are ignored."""
        self._joined |= {path: self._candidates[path] for path in paths if path in self._candidates}

    def read(self) -> dict[str, torch.Tensor]:
        """Return the parameters by name. It looks for new ones only if a group's size changes."""
        if self._candidates and (sizes := self._group_sizes()) != self._sizes:
            self._sizes = sizes
            ids = {id(one) for _, parameters in self._groups() for one in parameters}
            self.join([path for path, one in self._candidates.items() if id(one) in ids])
        return self.initial | self._joined

    def _group_sizes(self) -> list[int]:
        return [len(parameters) for _, parameters in self._groups()]

    def _groups(self) -> Iterator[tuple[str, list[torch.Tensor]]]:
        for key, optimizer in self._optimizers.items():
            for group in getattr(optimizer, "param_groups", ()):
                yield key, group["params"]
