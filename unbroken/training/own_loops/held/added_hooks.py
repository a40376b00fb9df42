"""Notice the hooks that training has added to the model or removed, which no snapshot can hold.

    if step == 1000:
        layer.weight.register_hook(lambda gradient: gradient * mask)

A restart from step 1,500 skips that line, and would train the masked weights. So a snapshot counts
the script's hooks, and a restart compares its own count once the start of the epoch has run again.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Mapping
from itertools import chain
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle

from unbroken.state import names
from unbroken.state.discovery import origins

_OF_MODULE = attrgetter(
    "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"
)
_OF_PARAMETER = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")


class AddedHooks:
    """Counts the script's hooks on the trained models by name, such as "hooks.apply_mask".

    Create it after the set-up. Each hook has a number from torch, so a search is needed only when
    that counter has moved.
    """

    def __init__(self, models: Mapping[str, nn.Module]) -> None:
        self._modules = [module for one in models.values() for _, module in names.modules(one)]
        self._searched_up_to = 0
        self._hooks: dict[int, tuple[str, Mapping[int, Any]]] = {}
        """By its number, each hook's name and the dict that holds it."""
        self._renewed: set[str] = set()
        """The hooks that training replaces all the time. A restart soon adds them too."""
        self._update()
        self._initial = self._counts()

    def read(self) -> dict[str, int]:
        """Return how many more hooks of each name there are than after the set-up, if not 0."""
        if (
            not self._hooks
            and not self._initial
            and RemovableHandle.next_id == self._searched_up_to
        ):
            return {}
        self._update()
        counts = self._counts()
        counts.subtract(self._initial)
        return {name: num for name, num in counts.items() if num and name not in self._renewed}

    def differing(self, saved: Mapping[str, int]) -> list[str]:
        """Return the names whose count is not that of `saved`, an earlier result of `read`."""
        now = self.read()
        return [name for name, num in saved.items() if now.get(name) != num]

    def _counts(self) -> Counter[str]:
        return Counter(name for name, _ in self._hooks.values())

    def _update(self) -> None:
        removed = [number for number, (_, holder) in self._hooks.items() if number not in holder]
        removed_names = {self._hooks.pop(number)[0] for number in removed}
        first, self._searched_up_to = self._searched_up_to, RemovableHandle.next_id
        if first == self._searched_up_to:
            return
        by_module = map(attrgetter("_parameters"), self._modules)
        parameters = [one for held in by_module for one in held.values() if one is not None]
        holders = chain(*map(_OF_MODULE, self._modules), *map(_OF_PARAMETER, parameters))
        for holder in filter(None, holders):
            for number, hook in holder.items():
                if number >= first and (name := _name_of(hook)):
                    self._hooks[number] = name, holder
                    self._renewed |= removed_names & {name}


def _name_of(hook: Any) -> str:
    """Return the name of a hook that the script has defined, or else ""."""
    while type(hook) in (functools.partial, MethodType):
        hook = hook.func if type(hook) is functools.partial else hook.__func__
    code = hook if type(hook) is FunctionType else type(hook)
    return f"hooks.{code.__name__.strip('<>')}" if origins.is_from_project(code) else ""
