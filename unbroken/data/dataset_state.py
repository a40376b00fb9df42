"""Save the attributes that change in a dataset, its stages and the collate function.

Examples are a counter in `__getitem__`, and a plan that a callback shuffles after each epoch.
Attributes that have never changed come from the script.

A *fetch* loads one batch. A *shard* is a value that fetches replace as a whole, such as the rows of
the current file. Attributes that the script changes between fetches are saved independently. Those
that fetches change may describe each other, so one that cannot be saved takes others with it.

    If this cannot be saved      these are left out too:
    a cache that only grows      what changes whenever it grows, such as the set of its keys
    a shard, a file, a buffer    all that fetches change, such as the number of the open shard

After a restart, this happens to an attribute that was left out:

- The script fills a cache again, and `CacheCheck` tests that it gets the same entries.
- The script loads a shard again, which also sets the attributes that change only along with it.
- Loading the epoch from its start rebuilds the counters beside a shard, and a DataLoader worker's
  large data (`is_built_since`). That works if they had not changed before the epoch.
- Any other attribute is compared with a saved fingerprint, and named if it differs. The restart
  stops if no fetch can bring it back. That holds for a table whose entries change, and for
  data or a transform that the script itself had changed.

A fetch that opens a handle may change a setting too, as in `Client(self.options.pop("type"))`. Each
process does that once, so such a fingerprint is compared after the restart has opened its handle.
"""

from __future__ import annotations

import copy
import os
import weakref
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, IterDataPipe

from unbroken.core.journal.inexact import Finding
from unbroken.core.log import logger
from unbroken.data.attribute_codec import AttributeCodec, codec_of, is_opaque_data
from unbroken.data.attribute_history import (
    ABSENT,
    MAX_SCRIPT_BYTES,
    STATISTICS,
    AttributeHistory,
    Mark,
    cost_bytes,
    is_data,
    is_key,
    marks_of,
)
from unbroken.data.caches import CacheCheck
from unbroken.data.fetch_watch import observe_fetches
from unbroken.data.loader_graph import objects_below
from unbroken.data.own_state import has_own_state, is_library_stream
from unbroken.data.summaries import fingerprint, is_collection, sample_fingerprint
from unbroken.state.discovery import library_data
from unbroken.state.discovery.origins import is_library_class
from unbroken.state.packing import SCALARS, decode, encode, fill

MAX_BYTES = 1 << 20
"""The largest cache, shard or worker's attribute that is saved, as estimated from a sample of its
items. Other attributes are saved up to `MAX_SCRIPT_BYTES`.
"""

_FEW_OBJECTS = 4
"""Up to this many objects, values of `MAX_BYTES` are compared whole. More share that allowance."""

_FEW_ITEMS = 64

_OF_EACH_PASS = ("_valid_iterator_id", "_number_of_samples_yielded", "_snapshot_state")
"""The attributes that torch sets in every DataPipe when a pass begins."""

_ADVICE = (
    "An attribute is left out if it is too large, is no plain data, or may describe such a value "
    "or a missing file. If the samples depend on it, give the dataset state_dict() and "
    "load_state_dict()."
)

Attributes = dict[str, dict[str, Any]]
"""Attribute values, by their object's key in the `LoaderGraph` and then by name."""

Name = tuple[str, str]
"""The key of an object, and the name of its attribute."""

_histories: dict[int, AttributeHistory] = {}
"""By the object's id. A dataset may serve a new loader in each epoch."""

_announced: set[str] = set()


class Fetches(Enum):
    """Where the batches are loaded."""

    HERE = auto()
    """By a DataLoader, whose workers, if it has any, change only their own copies."""
    IN_THIS_WORKER = auto()
    """The worker calls `begin_fetch` and `end_fetch` itself."""
    UNSEEN = auto()
    """By another kind of loader, so any change may be a fetch's."""


class _Outcome(Enum):
    """What a snapshot does with a changed attribute."""

    SAVED = auto()
    CACHE = auto()
    """Fetches fill it again. The snapshot has the digests of a few entries."""
    LEFT = auto()
    """The next fetch makes it again."""
    REOPENED = auto()
    """The fetch that opens a handle changes it again, which the restart checks."""
    NAMED = auto()
    """The snapshot has a fingerprint, and a restart names the attribute if it differs."""


class Losses:
    """The attributes that a restart has not restored.

    A loader's worker reports both sets to the training process.

    Attributes:
        attributes: Those whose loss may be harmless, as when each new worker sets them up alike.
        refilled: The caches in which an entry has come back with another value.
        mismatch: The findings about `attributes`, `refilled` and the losses that surely matter.
    """

    def __init__(self) -> None:
        self.attributes: set[Name] = set()
        self.refilled: set[Name] = set()
        self.mismatch: list[Finding] = []

    def add(self, attributes: Iterable[Name] = (), *, refilled: Iterable[Name] = ()) -> None:
        """Add a finding about the attributes that are new."""
        if new := set(attributes) - self.attributes:
            self.attributes |= new
            reason = f"the restart has not restored {', '.join(_spell(new))}"
            self.mismatch.append(Finding.suspected(reason, _ADVICE))
        if new := set(refilled) - self.refilled:
            self.refilled |= new
            reason = f"{', '.join(_spell(new))} was filled again with other entries"
            self.mismatch.append(Finding.differed(reason, _ADVICE))

    def add_certain(self, attributes: Collection[Name]) -> None:
        """Add a finding about attributes that are gone, and that no fetch brings back."""
        if attributes:
            reason = f"{', '.join(_spell(attributes))} could not be restored"
            self.mismatch.append(Finding.lost(reason, _ADVICE))

    def add_left_out(self, results: Iterable[bytes]) -> None:
        """Add the attributes of which results of `DatasetState.read` have only a fingerprint."""
        parts = [decode(saved) for saved in results if saved]
        needed = {name for stored in parts for name in stored.get("needed", ())}
        self.add_certain(needed)
        self.add({name for stored in parts for name in stored.get("fingerprints", ())} - needed)


class DatasetState:
    """Saves and restores the attributes of the objects below one loader, except generators.

    Call `read` for a snapshot, `write` to restore it, and `compare` to learn what is still missing.

    An object with its own `state_dict` is left to that, and to `SettingsBesideState`.

    Args:
        members: The objects that a `LoaderGraph` has found, by their key.
        fetches: Where the batches are loaded.
        is_stream: A restart reads the epoch again, which brings the dataset's counters back.

    Attributes:
        has_objects: False for a list or a tensor with a library's collate function.
        losses: The attributes that a restore has not reproduced.
        left: The caches and shards that snapshots leave to the script.
    """

    def __init__(
        self,
        members: Mapping[str, Any],
        fetches: Fetches = Fetches.HERE,
        *,
        is_stream: bool = False,
    ) -> None:
        self.losses = Losses()
        self.left: set[Name] = set()
        self._fetches = fetches
        self._is_worker = fetches is Fetches.IN_THIS_WORKER
        self._is_stream = is_stream
        self._objects = {key: owner for key, owner in members.items() if self._watches(owner)}
        self._histories = {key: self._history_of(owner) for key, owner in self._objects.items()}
        self.has_objects = bool(self._objects)

        # Torch's own datasets change nothing in a fetch.
        self._fetching = {
            key: owner
            for key, owner in self._objects.items()
            if not type(owner).__module__.startswith("torch.")
        }
        self._num_fetches: Counter[int] = Counter()
        self._marks: dict[str, dict[str, Mark]] = {}
        self._summaries: Attributes = {}
        self._expects_edits = False
        if self._fetching and fetches is Fetches.HERE:
            observe_fetches(self)

    def begin_fetch(self, dataset: Any = None) -> None:
        """Note the attributes, for `end_fetch`. `dataset` is that of the loader which fetches."""
        self._marks = {key: marks_of(vars(owner)) for key, owner in self._fetching.items()}
        self._num_fetches[id(dataset)] += 1
        # A change that keeps a container's length shows only in its content. That takes longer to
        # read, so only each dataset's fetches 1, 2, 4, 8, ... are searched for one.
        is_due = self._num_fetches[id(dataset)].bit_count() == 1
        is_searched = self._fetches is Fetches.HERE and is_due
        self._summaries = {
            key: self._histories[key].summaries(vars(owner))
            for key, owner in self._fetching.items()
            if is_searched
        }
        # Each scan reads all samples. A fetch has no dataset yet while a stream's `__iter__` runs.
        if is_searched and dataset is not None and self._is_below(dataset):
            for key in self._fetching:
                self._histories[key].probe_samples(dataset)

    def _is_below(self, dataset: Any) -> bool:
        """Return True if this dataset is, or holds, one of the objects."""
        if not any(history.codec.samples for history in self._histories.values()):
            return False
        return not set(map(id, self._objects.values())).isdisjoint(map(id, objects_below(dataset)))

    def end_fetch(self) -> None:
        """Record what the fetch has changed, and check the caches that it has filled."""
        noted = {
            key: self._histories[key].note_fetch(marks, vars(self._objects[key]))
            for key, marks in self._marks.items()
        }
        self._marks = {}  # they would keep a replaced shard alive
        has_loaded = any(has_replaced for _, has_replaced in noted.values())
        for key, (scalars, _) in noted.items():
            history, live = self._histories[key], vars(self._objects[key])
            if not has_loaded:
                history.counters.update(scalars)
            if before := self._summaries.get(key):
                now = history.summaries(live)
                history.fetched.update(name for name in now if now[name] != before.get(name))
            if history.caches:
                self._check_caches(key)
            if history.expected and history.at_opening:
                self._check_reopened(key)

    def end_stream(self) -> None:
        """Call in a worker after `end_fetch`, if that fetch has found the end of the stream."""
        for key, owner in self._objects.items():
            self._histories[key].forget_reset(vars(owner))

    def expect_edits(self) -> None:
        """Have the next `read` search large values too. Call after the script's turn."""
        self._expects_edits = True

    @property
    def has_large_state(self) -> bool:
        """Whether fetches change a large value that is saved, such as an array of visits."""
        return any(history.no_caches for history in self._histories.values())

    def copy_attributes(self, *, with_large: bool) -> Attributes:
        """Return a shallow copy of the attributes before a fetch, for a later `read`.

        Unless `with_large`, it refers to the large values, which the fetch may still change.
        """
        return {key: self._copy(key, with_large=with_large) for key in self._objects}

    def read(self, earlier: Attributes | None = None) -> bytes:
        """Return the changed attributes, or b"" if there is nothing to restore or to check.

        `earlier` is a result of `copy_attributes`, whose values are returned instead of live ones.
        """
        if not self.has_objects:
            return b""
        sources = earlier or {key: vars(owner) for key, owner in self._objects.items()}
        if earlier is None:
            for key, history in self._histories.items():
                history.find_changes(sources[key], expects_edits=self._expects_edits)
            self._expects_edits = False
        encoded = {
            (key, name): self._encode(key, name, sources[key].get(name, ABSENT))
            for key in self._histories
            for name in sorted(self._changed(key))
        }
        # A snapshot before the restart's first fetch passes the check on.
        unchecked = {
            (key, name): digest
            for key, history in self._histories.items()
            for name, digest in history.expected.items()
            if not history.at_opening
        }
        filled = [
            (key, name)
            for key, history in self._histories.items()
            for name, samples in history.codec.samples.items()
            if samples.is_filled_by_fetches and name not in history.fetched
        ]
        if not (encoded or unchecked or filled):
            return b""

        found = {"reopened": unchecked, "filled": filled}
        stored: dict[str, Any] = {key: value for key, value in found.items() if value}
        outcomes = self._outcomes(encoded)
        for (key, name), outcome in outcomes.items():
            history, live = self._histories[key], vars(self._objects[key])
            if outcome is _Outcome.SAVED:
                own = stored.setdefault("values", {}).setdefault(key, {})
                own[name] = name in history.replaced, encoded[key, name]
                if files := sorted(history.files.get(name, ())):
                    stored.setdefault("files", {})[key, name] = files, _folders_of(files, live)
            elif outcome is _Outcome.NAMED:
                digest = fingerprint(live.get(name), 0 if self._is_worker else MAX_BYTES)
                stored.setdefault("fingerprints", {})[key, name] = digest
                if self._is_needed(key, name):
                    stored.setdefault("needed", []).append((key, name))
                is_counter = name in history.counters and type(live.get(name)) in SCALARS
                if is_counter or (self._is_worker and _is_private_data(name, live.get(name))):
                    stored["lacks_data"] = True
            elif outcome is _Outcome.REOPENED:
                stored.setdefault("reopened", {})[key, name] = fingerprint(live[name], MAX_BYTES)
            # A table of numbers may be a cache after all, such as one of the samples' lengths.
            if outcome in (_Outcome.CACHE, _Outcome.NAMED) and name in history.caches:
                stored.setdefault("caches", {})[key, name] = history.caches[name].digests
            if outcome in (_Outcome.CACHE, _Outcome.LEFT) and name in history.unsavable:
                self.left.add((key, name))
        if guards := self._guards(outcomes):
            stored["guards"] = guards
        if not self._is_worker:
            announce_left(self.left)
        return (encode(stored) or b"") if stored else b""

    def write(self, saved: bytes, *, only_scalars: bool = False, is_early: bool = False) -> None:
        """Restore a result of `read`, and undo the other effects of earlier calls.

        Args:
            saved: What `read` returned.
            only_scalars: Leave the other values as they are.
            is_early: The script has yet to prepare the epoch, so hold back the values of `_guards`.
        """
        stored = decode(saved) if saved else {}
        stale = self._restore_files(stored.get("files", {}))
        held_back = {*stale, *(stored.get("guards", ()) if is_early else ())}
        for key, owner in self._objects.items():
            history, live = self._histories[key], vars(owner)
            own = stored.get("values", {}).get(key, {})
            for name in history.overwritten.keys() - own.keys():
                _put(live, name, *history.overwritten.pop(name), history.codec)
            for name, (is_replaced, data) in own.items():
                history.changed.add(name)
                if data is not None and len(data) > MAX_BYTES:
                    history.no_caches.add(name)
                is_scalar = only_scalars and data is not None and type(decode(data)) in SCALARS
                if (key, name) not in held_back and (is_scalar or not only_scalars):
                    self._overwrite(key, name, data, is_replaced=is_replaced)
            if "caches" in stored:
                history.independent.update(own)
        for (key, name), digests in stored.get("caches", {}).items():
            if cached := self._histories.get(key):
                cached.caches[name] = CacheCheck(digests)
                for names in (cached.changed, cached.fetched, cached.unsavable):
                    names.add(name)
        for (key, name), digest in stored.get("reopened", {}).items():
            if key in self._histories:
                self._histories[key].expected[name] = digest
        self.losses.add(name for name in stale if not self._checks_as_cache(*name, stored))
        self.losses.add(stored.get("filled", ()))

    def compare(self, saved: bytes, *, has_gone_on: bool = False) -> None:
        """Add to `losses` what differs from its fingerprint in a result of `read`.

        `has_gone_on` says that the script has prepared the next epoch since the restore. What it
        has set meanwhile is then no loss. The `_guards` that it has not set get their saved values,
        which `write(is_early=True)` has held back.
        """
        stored = decode(saved) if saved else {}
        lost = []
        for (key, name), digest in stored.get("fingerprints", {}).items():
            if key not in self._objects:
                continue
            value = vars(self._objects[key]).get(name, ABSENT)
            is_set = not self._histories[key].is_initial(name, value)
            is_same = digest in (fingerprint(value, MAX_BYTES), sample_fingerprint(value))
            # The fingerprint of a function or a transform is only its type.
            is_same &= is_set or is_data(value)
            if not is_same and not (has_gone_on and is_set):
                lost.append((key, name))
        for key, name in stored.get("guards", ()) if has_gone_on else ():
            if key in self._objects and not self._settle_guard(key, name, stored):
                lost.append((key, name))
        needed = [name for name in lost if name in stored.get("needed", ())]
        self.losses.add_certain(needed)
        self.losses.add(set(lost) - set(needed))

    def _watches(self, owner: Any) -> bool:
        return is_watched(owner)

    def _changed(self, key: str) -> set[str]:
        return self._histories[key].changed

    def _is_needed(self, key: str, name: str) -> bool:
        """Return True for an attribute that is left out, and that no fetch brings back."""
        if self._is_fetched(key, name):
            check = self._histories[key].caches.get(name)
            return check is not None and check.has_changed
        value = vars(self._objects[key]).get(name)
        return is_data(value) or is_opaque_data(value) or callable(value)

    def _history_of(self, owner: Any) -> AttributeHistory:
        if not self._is_worker and id(owner) in _histories:
            return _histories[id(owner)]
        whole_bytes = MAX_BYTES * _FEW_OBJECTS // max(len(self._objects), _FEW_OBJECTS)
        codec = AttributeCodec({}) if self._is_worker else codec_of(owner)  # no script runs there
        history = AttributeHistory(
            owner, whole_bytes, codec, is_worker=self._is_worker, ignored=_set_by_torch(owner)
        )
        if not self._is_worker and type(owner).__weakrefoffset__:  # an IntEnum has none
            weakref.finalize(owner, _histories.pop, id(owner), None)
            _histories[id(owner)] = history
        return history

    def _copy(self, key: str, *, with_large: bool) -> dict[str, Any]:
        history, attributes = self._histories[key], {**vars(self._objects[key])}
        for name, value in attributes.items():
            if name in history.unsavable or type(value) in SCALARS:
                continue
            # The next fetch may be the first to change a short container.
            is_short = isinstance(value, list | dict | set | deque) and len(value) <= _FEW_ITEMS
            is_changing = name in history.changed or name in history.fetched
            if not is_short and not (is_changing and self._is_small(value)):
                is_large_state = with_large and self._is_fetched_state(key, name, value)
                if not is_large_state:
                    continue
            if isinstance(value, list | dict | set | deque | np.ndarray):
                attributes[name] = copy.copy(value)
            elif isinstance(value, torch.Tensor):
                attributes[name] = value.clone()
        return attributes

    def _is_small(self, value: Any, max_bytes: int = MAX_BYTES) -> bool:
        return cost_bytes(value, is_worker=self._is_worker) <= max_bytes

    def _encode(self, key: str, name: str, value: Any) -> bytes | None:
        """Encode an attribute, and add it to `unsavable` if it is too large or no plain data.

        Returns None if it is absent or was not encoded.
        """
        unsavable = self._histories[key].unsavable
        if value is ABSENT:
            return None
        is_state = not self._is_small(value) and self._is_fetched_state(key, name, value)
        if name in unsavable:
            return None
        is_limited = self._is_fetched(key, name) and not is_state
        max_bytes = MAX_BYTES if is_limited else MAX_SCRIPT_BYTES
        data = None
        codec = self._histories[key].codec
        edited_bytes = codec.samples[name].edited_bytes() if name in codec.samples else 0
        if self._is_small(value, max_bytes - int(edited_bytes)):
            data = encode(value) if self._is_fetched(key, name) else codec.encode(name, value)
        # The estimate misses a few large entries among many empty ones.
        if data is None or len(data) > 4 * max_bytes:
            unsavable.add(name)
        return data

    def _is_fetched_state(self, key: str, name: str, value: Any) -> bool:
        """Return True for large data that fetches change in place, and that is no cache.

        Examples are a vocabulary and an array of visits. They must be saved, because the fetches
        after a restart would not bring them back. A stream is read again instead.
        """
        history = self._histories[key]
        if self._fetches is not Fetches.HERE or self._is_stream or name not in history.fetched:
            return False
        if _is_loaded(history, name) or not is_data(value):
            return False
        if name not in history.no_caches:
            check = history.caches.get(name) or self._test_cache(history, name, value)
            if check is not None and not check.has_failed:
                return False
            history.no_caches.add(name)
            history.unsavable.discard(name)
        return True

    def _test_cache(self, history: AttributeHistory, name: str, value: Any) -> CacheCheck | None:
        """Bring a table's check up to date. Returns None for a value that cannot be a cache."""
        is_filled = isinstance(value, list) and (name in history.slots or history.growths[name])
        if not isinstance(value, dict) and not is_filled and name not in history.caches:
            return None
        check = history.caches.setdefault(name, CacheCheck())
        check.update(value if is_collection(value) else {}, is_brief=self._is_worker)
        return check

    def _is_fetched(self, key: str, name: str) -> bool:
        return self._fetches is not Fetches.HERE or name in self._histories[key].fetched

    def _outcomes(self, changed: Collection[Name]) -> dict[Name, _Outcome]:
        """Decide which changed attributes are saved, by the rules in the module's docstring."""
        # The obstacles are the left column of that table. With `only_grow`, all are caches.
        obstacles = [
            (self._histories[key], name)
            for key, name in changed
            if name in self._histories[key].unsavable and self._is_fetched(key, name)
        ]
        # A position in an open file changes unseen.
        has_file = any(
            hasattr(type(value), "seek")
            for owner in self._objects.values()
            for value in vars(owner).values()
        )
        only_grow = not has_file and all(
            name not in history.evicting and not _is_loaded(history, name)
            for history, name in obstacles
        )
        most_growths = max((history.growths[name] for history, name in obstacles), default=0)

        outcomes = {}
        for key, name in changed:
            history, live = self._histories[key], vars(self._objects[key])
            value = live.get(name)
            if not self._is_fetched(key, name):
                is_saved = name not in history.unsavable
            elif name in history.unsavable or not only_grow:
                is_saved = False
            elif type(value) in SCALARS:
                # A scalar such as `self.last_key` describes the cache.
                is_saved = not obstacles or name in history.no_keys or not is_key(value, live)
            else:
                # A container that has grown less often than the cache does not mirror it.
                grows_less = 0 < history.growths[name] < most_growths
                is_saved = not obstacles or grows_less or name in history.independent
            outcome = _Outcome.SAVED if is_saved else self._without(key, name)
            is_reopened = outcome is _Outcome.NAMED and self._is_changed_by_opening(key, name)
            outcomes[key, name] = _Outcome.REOPENED if is_reopened else outcome
        return outcomes

    def _is_changed_by_opening(self, key: str, name: str) -> bool:
        # A stream is compared after it has been read again.
        if self._is_stream or not self._is_fetched(key, name):
            return False
        return self._histories[key].is_as_opened(name, vars(self._objects[key]).get(name, ABSENT))

    def _without(self, key: str, name: str) -> _Outcome:
        """Decide what a restart does about an attribute that is not saved."""
        history, live = self._histories[key], vars(self._objects[key])
        value = live.get(name)
        if hasattr(type(value), "seek"):  # an open file belongs to the process
            return _Outcome.LEFT
        if not self._is_fetched(key, name):
            return _Outcome.NAMED
        if type(value) in SCALARS and name not in history.caches:
            counts = name in history.counters and not self._is_stream
            is_named = counts and not _describes_table(live, name) and not STATISTICS.search(name)
            return _Outcome.NAMED if is_named else _Outcome.LEFT
        if _is_loaded(history, name) or (self._is_stream and name in history.evicting):
            return _Outcome.LEFT
        check = self._test_cache(history, name, value)
        return _Outcome.NAMED if check is None or check.has_failed else _Outcome.CACHE

    def _check_caches(self, key: str) -> None:
        live, caches = vars(self._objects[key]), self._histories[key].caches
        names = [name for name, one in caches.items() if one.finds_other_entry(live.get(name))]
        self.losses.add(refilled=[(key, name) for name in names])

    def _check_reopened(self, key: str) -> None:
        """Call after each fetch: a counter, too, has its first value once in every process."""
        live, expected = vars(self._objects[key]), self._histories[key].expected
        for name, digest in list(expected.items()):
            if fingerprint(live.get(name), MAX_BYTES) != digest:
                del expected[name]
                self.losses.add([(key, name)])

    def _guards(self, outcomes: Mapping[Name, _Outcome]) -> list[Name]:
        """Return the attributes to restore only after the script has prepared the epoch.

        These are the integers, flags and strings that the script has set on an object in which it
        has also set something that cannot be saved. For example, `set_epoch` may build a large
        order only if its argument differs from `self.epoch`. With that restored first, it would
        not.
        """
        own = {name: one for name, one in outcomes.items() if not self._is_fetched(*name)}
        keys = {key for (key, _), outcome in own.items() if outcome is _Outcome.NAMED}
        return [
            (key, name)
            for (key, name), outcome in own.items()
            if key in keys and outcome is _Outcome.SAVED
            if type(vars(self._objects[key]).get(name)) in (int, bool, str)
        ]

    def _settle_guard(self, key: str, name: str, stored: Mapping[str, Any]) -> bool:
        """Restore one of the `_guards`, unless the script has set it since the restart.

        Returns False for an integer below its saved value: the script has begun to count anew.
        """
        is_replaced, data = stored["values"][key][name]
        value = vars(self._objects[key]).get(name, ABSENT)
        if self._histories[key].is_initial(name, value):
            self._overwrite(key, name, data, is_replaced=is_replaced)
            return True
        before = None if data is None else decode(data)
        return not (type(value) is int and type(before) is int and value < before)

    def _overwrite(self, key: str, name: str, data: bytes | None, *, is_replaced: bool) -> None:
        history, live = self._histories[key], vars(self._objects[key])
        present = live.get(name, ABSENT)
        if name not in history.overwritten:
            content = None if is_replaced else history.codec.encode(name, present)
            history.overwritten[name] = present, content
        if is_replaced:
            history.replaced.add(name)
        _put(live, name, ABSENT if is_replaced else present, data, history.codec)

    def _restore_files(self, stored: Mapping[Name, tuple[list[str], list[str]]]) -> list[Name]:
        """Return the containers whose files are gone or elsewhere, as on another host's disk.

        Such a container may say which shards have been copied there.
        """
        stale = []
        for (key, name), (files, folders) in stored.items():
            if key not in self._objects:
                continue
            is_same_place = _folders_of(files, vars(self._objects[key])) == folders
            if is_same_place and all(map(os.path.exists, files)):
                self._histories[key].files[name] = set(files)
            else:
                stale.append((key, name))
        return stale

    def _checks_as_cache(self, key: str, name: str, stored: Mapping[str, Any]) -> bool:
        """Treat a saved table that was not restored as a cache, and check it as fetches refill it.

        Returns False if it is no cache.
        """
        _, data = stored["values"][key][name]
        table, check = decode(data) if data else None, CacheCheck()
        if not isinstance(table, dict):
            return False
        check.update(table, is_brief=False)
        self._histories[key].caches[name] = CacheCheck(check.digests)
        return not check.has_failed


class SettingsBesideState(DatasetState):
    """Saves the small public attributes that the script sets in objects with a `state_dict`.

    A dataset's `state_dict` usually has its position, but not the `mask_prob` that a callback has
    lowered. What fetches change is left to that method. Call `write` after `load_state_dict`.
    """

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Wrap the calls of `load_state_dict`. What they change is left to them from then on."""
        watched = [(self._histories[key], vars(owner)) for key, owner in self._objects.items()]
        before = [history.summaries(live) for history, live in watched]
        yield
        for (history, live), old in zip(watched, before, strict=True):
            now = history.summaries(live)
            history.fetched.update(name for name in now if now[name] != old.get(name, ABSENT))

    def _watches(self, owner: Any) -> bool:
        kind: Any = type(owner)
        return has_own_state(owner) and not is_library_class(kind) and not is_library_stream(kind)

    def _changed(self, key: str) -> set[str]:
        history, live = self._histories[key], vars(self._objects[key])
        public = (name for name in history.changed - history.fetched if name[0] != "_")
        return {name for name in public if self._is_small(live.get(name))}


def is_built_since(now: Iterable[bytes], at_start: Iterable[bytes]) -> bool:
    """Return True if a restart must load the epoch again, for data that its fetches have built.

    The arguments are results of `DatasetState.read`, one for each copy of the dataset.
    """
    lacks_now, lacked = (
        any("lacks_data" in decode(saved) for saved in one if saved) for one in (now, at_start)
    )
    if lacks_now and not lacked:
        logger.info("Loading this epoch's batches again, to rebuild the dataset's state.")
    return lacks_now and not lacked


def _is_private_data(name: str, value: Any) -> bool:
    """Return True for a container or an array that only its own worker changes."""
    is_shared = isinstance(value, torch.Tensor) and value.is_shared()  # type: ignore[no-untyped-call]
    is_large = is_data(value) and type(value) not in SCALARS
    return is_large and not is_shared and not STATISTICS.search(name)


def announce_left(attributes: Collection[Name]) -> None:
    """Say once for each attribute that a restart leaves it to the script."""
    if names := [name for name in _spell(attributes) if name not in _announced]:
        _announced.update(names)
        logger.info(f"Snapshots leave out {', '.join(names)}, which a restart has to load again.")


def _spell(attributes: Collection[Name]) -> list[str]:
    # A key is a class's name and a number.
    return sorted({f"{key.partition(' ')[0]}.{name}" for key, name in attributes})


def is_tracked(owner: Any) -> bool:
    """Return True if a loader of this process has had the object, and so saves its attributes."""
    return id(owner) in _histories


def is_watched(owner: Any) -> bool:
    """Return True if `DatasetState` tracks this object's attributes.

    Of the libraries' objects, only datasets count: a `Subset` may get other indices.
    """
    kind: Any = type(owner)
    if issubclass(kind, IterDataPipe) and kind.__module__.startswith("torch."):
        return False  # each pass resets it
    return (issubclass(kind, Dataset) or not is_library_class(kind)) and not has_own_state(owner)


def _set_by_torch(owner: Any) -> Collection[str]:
    """Return the attributes of a DataPipe that belong to the coming pass, such as its seed."""
    kind: Any = type(owner)
    if not issubclass(kind, IterDataPipe):
        return ()
    return (*_OF_EACH_PASS, "_seed") if hasattr(kind, "set_seed") else _OF_EACH_PASS


def _is_loaded(history: AttributeHistory, name: str) -> bool:
    """Return True for what fetches replace as a whole, such as a shard."""
    return name in history.replaced and not history.growths[name] and name not in history.caches


def _folders_of(files: Collection[str], attributes: Mapping[str, Any]) -> list[str]:
    """Return the attributes' values with which one of the paths begins."""
    texts = {str(value) for value in attributes.values() if isinstance(value, str | PurePath)}
    return sorted(text for text in texts if text and any(one.startswith(text) for one in files))


def _describes_table(attributes: Mapping[str, Any], name: str) -> bool:
    """Return True for a scalar that is the length or a key of a dict beside it, as of a cache."""
    value = attributes.get(name)
    lengths = [len(one) for one in attributes.values() if isinstance(one, dict) and one]
    return value in lengths or is_key(value, attributes)


def _put(
    live: dict[str, Any], name: str, target: Any, data: bytes | None, codec: AttributeCodec
) -> None:
    """Give an attribute the content `data`, in the object `target` if it has the right type."""
    if data is None:
        if target is ABSENT:
            live.pop(name, None)
        else:
            live[name] = target
    elif encode(target) == data:
        live[name] = target
    else:
        value = codec.decode(name, data, live.get(name))
        put = library_data.fill if is_opaque_data(value) else fill
        is_filled = type(target) is type(value) and target is not value
        live[name] = put(target, value) if is_filled else value
