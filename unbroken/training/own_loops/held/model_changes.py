"""Notice the changes to a model that a restart may lack: added hooks and replaced layers.

    if step == 1000:
        mask_gradients(layer)    # with a hook on its weight
        model.head = QuantizedHead(model.head)

A restart from step 1,500 skips those lines, and would train another model. So a snapshot lists the
changes, and a restart compares its own list once the start of the epoch has run again.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from unbroken.state import names
from unbroken.state.discovery import entries, origins
from unbroken.state.model_state import describe_module
from unbroken.state.optimizer_state import members

_OF_MODULE = attrgetter(
    "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"
)
_OF_ALL_MODULES = attrgetter("_global_forward_hooks", "_global_forward_pre_hooks")
_OF_PARAMETER = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
_OF_OPTIMIZER = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


class _Renewals:
    """Tells what a forward pass may renew all the time from what training changes in stages.

    Attributes:
        constant: The names that were renewed right after the last search, or for the second time.
            A restart soon renews those too, so they are not reported.
    """

    def __init__(self) -> None:
        self.constant: set[str] = set()
        self._last: set[str] = set()
        self._counts: Counter[str] = Counter()

    def note(self, added: set[str], removed: set[str]) -> None:
        """Call once for each search, with the names that have come and gone since the last."""
        self._counts.update(added)
        renewed = added & removed
        self.constant |= {one for one in renewed if one in self._last or self._counts[one] >= 3}
        self._last = added


class AddedHooks:
    """Counts the script's hooks on modules and optimizers by name, such as "hooks.apply_mask".

    Create it after the set-up. Torch numbers all hooks with the counter `RemovableHandle.next_id`,
    so a search for new hooks is needed only when that counter has moved.
    """

    def __init__(self, modules: Mapping[str, nn.Module], optimizers: Iterable[Optimizer]) -> None:
        self._modules = modules
        self._optimizers = list(optimizers)
        self._searched_up_to = 0
        self._hooks: dict[int, tuple[str, Mapping[int, Any]]] = {}
        """By its number, each hook's name and the dict that holds it."""
        self._update()
        self._initial = self._counts()
        self._renewals = _Renewals()

    def read(self) -> dict[str, int]:
        """Return how many more hooks of each name there are than after the set-up, if not 0."""
        if (
            not self._hooks
            and not self._initial
            and RemovableHandle.next_id == self._searched_up_to
        ):
            return {}
        self._renewals.note(*self._update())
        counts = self._counts()
        counts.subtract(self._initial)
        renewed = self._renewals.constant
        return {name: num for name, num in counts.items() if num and name not in renewed}

    def differing(self, saved: Mapping[str, int]) -> list[str]:
        """Return the names whose count is not that of `saved`, an earlier result of `read`."""
        now = self.read()
        return [name for name, num in saved.items() if now.get(name) != num]

    def _counts(self) -> Counter[str]:
        return Counter(name for name, _ in self._hooks.values())

    def _update(self) -> tuple[set[str], set[str]]:
        """Bring `_hooks` up to date, and return the names of the added and the removed ones."""
        removed = [number for number, (_, holder) in self._hooks.items() if number not in holder]
        removed_names = {self._hooks.pop(number)[0] for number in removed}
        first, self._searched_up_to = self._searched_up_to, RemovableHandle.next_id
        added: set[str] = set()
        if first == self._searched_up_to:
            return added, removed_names
        for holder in _hook_tables(list(self._modules.values()), self._optimizers):
            for number, hook in holder.items():
                if number >= first and (name := _name_of(hook)):
                    self._hooks[number] = name, holder
                    added.add(name)
        return added, removed_names


class ReplacedLayers:
    """Finds the layers that training has replaced or removed. Create it after the set-up.

    Added layers are not its concern. One without tensors is saved as an assignment. One with
    tensors is saved with the model, and does not fit the model that a restart builds.
    """

    def __init__(self, models: Mapping[str, nn.Module]) -> None:
        self._parents = {
            ".".join(filter(None, ("model", key, name))): module
            for key, model in models.items()
            for name, module in names.modules(model)
            if type(module._modules) is dict and module._modules
        }
        self._layers = self._read_layers()
        self._initial = {path: describe_module(layer) for path, layer in self._layers.items()}
        self._contents = entries.Contents([one._modules for one in self._parents.values()])
        self._replaced: set[str] = set()
        self._renewals = _Renewals()

    def read(self) -> dict[str, str]:
        """Describe the new layers by path, unless they are like the set-up's. "" is no layer."""
        paths = set()
        if not self._contents.are_unchanged():
            before, self._layers = self._layers, self._read_layers()
            self._contents = entries.Contents([one._modules for one in self._parents.values()])
            paths = {
                path for path in self._initial if before.get(path) is not self._layers.get(path)
            }
        self._renewals.note(paths, paths)
        self._replaced |= paths
        now = self._describe(sorted(self._replaced - self._renewals.constant), self._layers)
        return {path: text for path, text in now.items() if text != self._initial[path]}

    def differing(self, saved: Mapping[str, str]) -> list[str]:
        """Return the paths whose layer is not that of `saved`, an earlier result of `read`."""
        now = self._describe(saved, self._read_layers() if saved else {})
        return [path for path in saved if now[path] != saved[path]]

    @staticmethod
    def _describe(paths: Iterable[str], layers: Mapping[str, nn.Module]) -> dict[str, str]:
        return {path: describe_module(layers[path]) if path in layers else "" for path in paths}

    def first_descriptions(self, also: Iterable[str]) -> dict[str, str]:
        """Describe the set-up's layers that `read` has found replaced, by name in the model.

        `also` has further paths, such as those of the objects whose class has changed.
        """
        paths = self._replaced | (self._initial.keys() & also)
        return {path.removeprefix("model."): self._initial[path] for path in paths}

    def _read_layers(self) -> dict[str, nn.Module]:
        return {
            f"{path}.{name}": layer
            for path, parent in self._parents.items()
            for name, layer in parent._modules.items()
            if layer is not None
        }


def project_hooks(modules: list[nn.Module], optimizers: Iterable[Optimizer]) -> dict[str, Any]:
    """Return the hooks that the project has defined, by paths such as "hooks.apply_mask 1"."""
    counts: Counter[str] = Counter()
    found = {}
    for table in _hook_tables(modules, optimizers):
        for hook in table.values():
            if origins.is_from_project(_code_of(hook)):
                counts[name := _name_of(hook)] += 1
                found[f"{name} {counts[name]}"] = hook
    return found


def _hook_tables(
    modules: list[nn.Module], optimizers: Iterable[Optimizer]
) -> Iterator[Mapping[int, Any]]:
    """Yield the dicts in which torch keeps hooks by their numbers, unless they are empty."""
    by_module = map(attrgetter("_parameters"), modules)
    parameters = [one for held in by_module for one in held.values() if one is not None]
    inner = (member for one in optimizers for member in members(one).values())
    tables = chain(
        *map(_OF_MODULE, modules),
        *map(_OF_PARAMETER, parameters),
        (vars(member).get(name) for member in inner for name in _OF_OPTIMIZER),
        _OF_ALL_MODULES(nn.modules.module),
    )
    return filter(None, tables)


def _code_of(hook: Any) -> Any:
    """Return the function or the class behind a hook."""
    while type(hook) in (functools.partial, MethodType):
        hook = hook.func if type(hook) is functools.partial else hook.__func__
    return hook if type(hook) in (FunctionType, BuiltinFunctionType) else type(hook)


def _name_of(hook: Any) -> str:
    """Return the name of a hook, or "" for one of a framework, which adds its hooks again."""
    code = _code_of(hook)
    # No framework hooks in a bare operator, such as `torch.sign`.
    is_of_script = type(code) is BuiltinFunctionType or not origins.is_from_library(code)
    return f"hooks.{code.__name__.strip('<>')}" if is_of_script else ""
