"""Save and restore the state that a user's samplers, dataset and collate function keep in their
attributes.

Every random number generator that they can reach is saved. For samplers, so is every attribute that
has changed since the run was opened, such as an epoch counter or a list shuffled in place.
Unchanged attributes come from the script. `DatasetState` has the attributes of the other objects.
What an object returns from its own `state_dict` is saved in addition.
"""

from __future__ import annotations

import argparse
import ctypes
import warnings
from collections.abc import Callable, Container, Iterator, Mapping
from functools import cached_property
from multiprocessing.sharedctypes import Synchronized
from types import SimpleNamespace
from typing import Any

from torch.utils.data import DataLoader, Dataset, IterableDataset

from unbroken.core.errors import SaveWarning
from unbroken.data.dataset_state import DatasetState, Fetches, SettingsBesideState
from unbroken.data.loader_graph import LoaderGraph, objects_below
from unbroken.data.own_state import has_own_state, read_own_state, write_own_states
from unbroken.state.discovery.origins import is_library_class
from unbroken.state.generators import BY_NAME, KINDS
from unbroken.state.packing import SCALARS, decode, encode, fill, fingerprint_of

Numbers = dict[str, float]
"""The samplers' numeric attributes, by the sampler's key and the attribute's name, such as
"DistributedSampler 0.epoch".
"""

_NAMESPACES = (argparse.Namespace, SimpleNamespace)
_NO_OWNER = "others"
_LOADER = "loader"


class OrderState:
    """Saves the state of a loader's samplers, dataset and collate function.

    `PositionedLoader` has one, and so has each tracked DataLoader worker. It keeps a copy of the
    samplers' lists and arrays, and compares them on each `read`.
    """

    def __init__(
        self, loader: Any, previous: OrderState | None = None, *, is_worker: bool = False
    ) -> None:
        """Find the objects.

        `previous` belongs to a loader that this one replaces, and with which it may share samplers.
        """
        base = getattr(loader, "base_dataloader", loader)
        self._dataset = getattr(base, "dataset", base)
        samplers = LoaderGraph(
            [getattr(base, "batch_sampler", None), getattr(base, "sampler", None)], self._dataset
        )
        sources = LoaderGraph([self._dataset, getattr(base, "collate_fn", None)])
        self.samplers = samplers.members
        # Workers have a `DatasetState` of their own, and persistent ones never see this one's.
        is_copied = is_worker or getattr(base, "persistent_workers", False)
        self.dataset = DatasetState(
            {} if is_copied else sources.members,
            Fetches.HERE if isinstance(base, DataLoader) else Fetches.UNSEEN,
            is_stream=isinstance(self._dataset, IterableDataset),
        )
        is_seen = isinstance(base, DataLoader) and not is_copied
        self._settings = SettingsBesideState(sources.members if is_seen else {})
        self._objects = self.samplers | _of_data(sources.members)
        self._other_generators = samplers.other_generators() | _of_data(sources.other_generators())
        for path in samplers.unsearched + sources.unsearched:
            warnings.warn(
                f"the loader's random number generators are not searched for from {path} on",
                SaveWarning,
                stacklevel=2,
            )
        given = {id(getattr(base, name, None)) for name in ("dataset", "collate_fn")}
        self._stateful = {
            key: owner
            for key, owner in self._objects.items()
            if id(owner) in given
            or isinstance(owner, Dataset)
            or (key in self.samplers and hasattr(type(owner), "__iter__"))
            if has_own_state(owner)
        }
        is_known = any(owner is base for owner in self._stateful.values())  # a bare dataset
        if not is_known and _is_own_stateful_loader(base):
            self._objects[_LOADER] = self._stateful[_LOADER] = base
        self.unsaved = ""
        """Names an object whose `state_dict` could not be read."""
        known = previous._initial if previous else {}
        self._initial: dict[int, dict[str, tuple[Any, bytes | None]]] = {}
        for key, owner in self._objects.items():
            found = {name: (value, encode(value)) for name, value in self._attributes(key)}
            self._initial[id(owner)] = known.get(id(owner), found)

    @cached_property
    def initial_fingerprint(self) -> bytes | None:
        """Identifies the attributes that the samplers had when they were found."""
        initial = (self._initial[id(sampler)] for sampler in self.samplers.values())
        return fingerprint_of([{name: data for name, (_, data) in one.items()} for one in initial])

    def member_ids(self) -> set[int]:
        """Return the ids of the objects and of their generators, which nothing else may restore."""
        generators = (
            value
            for owner in self._objects.values()
            for value in vars(owner).values()
            if type(value) in KINDS
        )
        # The attributes of a namespace, such as the script's `args`, are not saved here.
        saved = (one for one in self._objects.values() if type(one) not in _NAMESPACES)
        return {*map(id, saved), *map(id, generators)}

    def leave_generators(self, is_saved: Callable[[Any], object]) -> None:
        """Drop those generators in globals, closures and containers that the caller saves."""
        self._other_generators = {
            path: one for path, one in self._other_generators.items() if not is_saved(one)
        }

    def lacks_generators(self, saved: Mapping[str, Any]) -> bool:
        """Return True if `write` would find no place for a generator in a global or a container."""
        return not self._other_generators.keys() >= saved["generators"].get(_NO_OWNER, {}).keys()

    def read(self) -> dict[str, Any]:
        """Return a copy of the state."""
        attributes = {
            key: changed
            for key in self._objects
            if self._has_attributes(key) and (changed := self._changed(key)) is not None
        }
        state = self._generators() | self._own_states(self._objects) | {"attributes": attributes}
        if shared := {path: number.value for path, number in self._shared_numbers()}:
            state["shared"] = shared
        if settings := self._settings.read():
            state["settings"] = settings
        return state | ({"dataset": dataset} if (dataset := self.dataset.read()) else {})

    def read_generators(self) -> dict[str, Any]:
        """Return the part of the state that loading a batch may change.

        This runs for every batch.
        """
        if not self._stateful:
            return self._generators()
        return self._generators() | self._own_states(self._stateful.keys() - self.samplers.keys())

    def read_numbers(self) -> Numbers:
        return {
            f"{key}.{name}": value
            for key, sampler in self.samplers.items()
            for name, value in vars(sampler).items()
            if type(value) in (int, float)
        }

    def write_numbers(self, numbers: Numbers) -> None:
        for path, value in numbers.items():
            key, _, name = path.rpartition(".")
            if key in self.samplers:
                vars(self.samplers[key])[name] = value

    def _own_states(self, keys: Container[str]) -> dict[str, Any]:
        found = {}
        for key, owner in [(key, owner) for key, owner in self._stateful.items() if key in keys]:
            try:
                found[key] = read_own_state(owner)
            except (TypeError, ValueError, NotImplementedError) as error:
                del self._stateful[key]
                self.unsaved = f"{type(owner).__name__}.state_dict() cannot be saved"
                warnings.warn(
                    f"{self.unsaved}, so a restart may change the data: {error}",
                    SaveWarning,
                    stacklevel=2,
                )
        return {"state_dicts": found} if found else {}

    def _shared_numbers(self) -> Iterator[tuple[str, Any]]:
        """Yield the `multiprocessing.Value`s with which a script tells the workers its stage.

        Those of a stream are left to `epoch_counters`, because its workers change them too.
        """
        if isinstance(self._dataset, IterableDataset):
            return
        for key, owner in self._objects.items():
            for name, value in vars(owner).items():
                # A worker that is killed may hold the lock.
                number = value.get_obj() if type(value) is Synchronized else value
                if issubclass(type(number), ctypes._SimpleCData) and type(number.value) in SCALARS:
                    yield f"{key}.{name}", number

    def _generators(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for key, owner in self._objects.items():
            for name, value in owner.__dict__.items():
                if type(value) in KINDS:
                    kind = KINDS[type(value)]
                    found.setdefault(key, {})[name] = kind.name, kind.take(value)
        for path, generator in self._other_generators.items():
            kind = KINDS[type(generator)]
            found.setdefault(_NO_OWNER, {})[path] = kind.name, kind.take(generator)
        return {"generators": found}

    def write(
        self,
        saved: Mapping[str, Any],
        *,
        is_resplit: bool = False,
        keeps_dataset: bool = False,
        is_early: bool = False,
    ) -> None:
        """Restore what `read` or `read_generators` returned.

        Args:
            saved: The state. Objects that no longer exist are ignored.
            is_resplit: Restore only generators and scalars. Lists of indices belong to the old
                batch size or rank.
            keeps_dataset: Leave the attributes of `dataset` as they are.
            is_early: The script has yet to prepare the epoch. See `DatasetState.write`.
        """
        if "attributes" in saved and not keeps_dataset:  # it is a result of `read`
            self.dataset.write(
                saved.get("dataset", b""), only_scalars=is_resplit, is_early=is_early
            )
            for path, number in self._shared_numbers():
                number.value = saved.get("shared", {}).get(path, number.value)
        for key, owner in self._objects.items():
            if key in saved.get("attributes", {}):
                self._write_attributes(
                    key, saved["attributes"][key], saved["generators"].get(key, {}), is_resplit
                )
            live = vars(owner)
            for name, (kind, state) in saved["generators"].get(key, {}).items():
                if KINDS.get(type(live.get(name))) is BY_NAME[kind]:
                    BY_NAME[kind].put(live[name], state)
                else:
                    live[name] = BY_NAME[kind].make(state)
        for path, (kind, state) in saved["generators"].get(_NO_OWNER, {}).items():
            if KINDS.get(type(self._other_generators.get(path))) is BY_NAME[kind]:
                BY_NAME[kind].put(self._other_generators[path], state)
        states = {
            key: state
            for key, state in saved.get("state_dicts", {}).items()
            if not (is_resplit and key in self.samplers)
        }
        with self._settings.loading():
            write_own_states(
                [(owner, states[key]) for key, owner in self._stateful.items() if key in states]
            )
        if "attributes" in saved:
            self.write_settings(saved, is_resplit=is_resplit)

    def write_settings(self, saved: Mapping[str, Any], *, is_resplit: bool = False) -> None:
        """Restore only the `SettingsBesideState` of a result of `read`."""
        self._settings.write(saved.get("settings", b""), only_scalars=is_resplit)

    def _write_attributes(
        self,
        key: str,
        changed: Mapping[str, tuple[bool, bytes]],
        generators: Container[str],
        is_resplit: bool,
    ) -> None:
        """Write the `changed` attributes, and give the others their initial values again.

        The sampler may have been iterated since the run was opened. `generators` names the
        attributes that the caller restores.
        """
        live, initial = vars(self._objects[key]), self._initial[id(self._objects[key])]
        for name in dict(self._attributes(key)).keys() - initial.keys() - changed.keys():
            del live[name]
        unchanged = {
            name: (True, data)
            for name, (_, data) in initial.items()
            if data is not None and name not in generators
        }
        for name, (in_place, data) in {**unchanged, **changed}.items():
            if name in live and encode(live[name]) == data:
                continue
            value = decode(data)
            if not is_resplit or type(value) in SCALARS:
                live[name] = (
                    fill(initial[name][0], value) if in_place and name in initial else value
                )

    def _has_attributes(self, key: str) -> bool:
        """Return True for a sampler, and for an iterable dataset that counts its own epochs.

        That dataset's `epoch` is saved here, because `DatasetState` may have to leave it out.
        """
        owner = self._objects[key]
        return key in self.samplers or (
            isinstance(owner, IterableDataset) and not hasattr(owner, "set_epoch")
        )

    def _attributes(self, key: str) -> Iterator[tuple[str, Any]]:
        for name, value in vars(self._objects[key]).items():
            if (
                (key in self.samplers or name in ("epoch", "_epoch"))
                and value is not self._dataset
                and type(value) not in KINDS
            ):
                yield name, value

    def _changed(self, key: str) -> dict[str, tuple[bool, bytes]] | None:
        """Encode the changed attributes, and note which were changed in place.

        Returns None if a changed one cannot be encoded. Nothing of the object is saved then.
        """
        changed = {}
        initial = self._initial[id(self._objects[key])]
        for name, value in self._attributes(key):
            first, first_data = initial.get(name, (None, None))
            data = encode(value)
            if data is None:
                if value is not first or first_data is not None:
                    # Restoring a flag without the iterator or file that it describes would break
                    # the sampler.
                    return None
            elif data != first_data:
                changed[name] = value is first, data
        return changed


def _is_own_stateful_loader(loader: Any) -> bool:
    """Return True for a loader of the script's own whose `state_dict` can be called at any time.

    The `state_dict` of torchdata's loaders starts an iterator, which draws random numbers. A loader
    that is built on one of them, or on any DataLoader, may pass the call on.
    """
    kind: Any = type(loader)
    if is_library_class(kind) or not hasattr(loader, "__dict__") or not has_own_state(loader):
        return False
    bases = (base for part in (loader, *objects_below(loader)) for base in type(part).__mro__)
    return not any(base is DataLoader or base.__module__.startswith("torchdata.") for base in bases)


def _of_data(found: Mapping[str, Any]) -> dict[str, Any]:
    return {f"data {key}": value for key, value in found.items()}
