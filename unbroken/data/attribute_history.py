"""Find out which attributes of a dataset change, and whether a fetch or the script changes them.

`DatasetState` keeps an `AttributeHistory` for each object below a loader, and decides from it what
a snapshot saves. For example, a dict that grows in `__getitem__` may be a cache that a restart
fills again, whereas a list that the script shuffles between epochs must be saved.

A *fetch* loads one batch. A *shard* is a value that fetches replace as a whole, such as the rows of
the current file. A *summary* is a hash or a few items of a value (`summaries.py`).
"""

from __future__ import annotations

import os
import re
from collections import Counter, deque
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch

from unbroken.core.ports import COST_CLOCK, SystemClock, unix_time
from unbroken.data.attribute_codec import AttributeCodec, is_opaque_data
from unbroken.data.caches import CacheCheck
from unbroken.data.fetch_watch import opened_files
from unbroken.data.summaries import is_collection, sample_summary, size_bytes, whole_digest
from unbroken.state.discovery import python_containers
from unbroken.state.discovery.audited_changes import SNAPSHOT_S
from unbroken.state.discovery.deep_watch import SCAN_SHARE, DeepWatch
from unbroken.state.discovery.process_values import files_of_class, may_be_from_clock
from unbroken.state.generators import KINDS
from unbroken.state.packing import SCALARS

ABSENT: Any = object()

STATISTICS = re.compile("cache|hits|miss|time|clock|pid", re.IGNORECASE)
"""The names of attributes that differ after a restart without an effect on the samples."""

WORKER_SHARE = 16
"""A loader's worker reads its objects for each batch, so the size limit for its Python containers
is divided by this factor. Arrays keep the full limit, because they are faster to copy and hash.
"""

MAX_SCRIPT_BYTES = 256 << 20
"""Up to this size, an attribute is audited, and saved unless it is a cache or a shard."""

MAX_FILES = 64
_FREE_AUDIT_S = 0.002
_YEAR_S = 365 * 86400
_GROWABLE = (list, dict, set, deque)


class _SearchBudget:
    """The time for audits where a script is likely to have edited its data, as between epochs.

    The occasional audit of a million rows may come a minute later, when snapshots have missed the
    edit. An epoch over those rows pays for the audit, unless the script cuts its epochs short.
    """

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._spent_s = 0.0

    def scan(self, audit: DeepWatch) -> None:
        now_s = COST_CLOCK.monotonic()
        self._began_s = now_s if self._began_s is None else self._began_s
        if audit.is_affordable(SNAPSHOT_S + SCAN_SHARE * (now_s - self._began_s) - self._spent_s):
            audit.scan()
            self._spent_s += COST_CLOCK.monotonic() - now_s


_budget = _SearchBudget()


class AttributeHistory:
    """What is known of one object's attributes since it was first seen. The sets hold their names.

    Args:
        owner: The object.
        whole_bytes: A value up to this size is compared whole, and a larger one by samples and
            by an occasional full scan (an *audit*).
        codec: Encodes what the script has changed.
        is_worker: The object is in a DataLoader's worker, where less is compared (`WORKER_SHARE`).
        ignored: The attributes whose changes do not count.

    Attributes:
        changed: Those that have had another value, in this process or before the restart.
        replaced: Those that were bound to another object. The script may still use the first one.
        unsavable: Those that have been too large, or no plain data.
        fetched: Those that a fetch has changed.
        slots: The lists that began as `[None] * n`. They are unrelated to a snapshot's slots.
        growths: In how many fetches each container has grown.
        evicting: The containers from which a fetch has removed something.
        counters: The scalars that have changed in a fetch which replaced no other object.
        no_keys: The scalars that a fetch has set to a value that no dict of the object has as a
            key. Such a scalar does not describe a cache, so it is saved even if the cache is not.
        independent: The containers that were saved beside a cache before the restart.
        files: For a container, some files of the fetches in which it has grown.
        no_caches: The large data that fetches change in place, and that is no cache.
        caches: A check for each dict or list that is not saved, because a restart fills it again.
        overwritten: The object that each attribute held before a restore, and its encoded content.
        at_opening: The summaries after the first fetch that opened a handle, such as a client.
        expected: The fingerprints that attributes must have from that fetch on, after a restore.
    """

    def __init__(
        self,
        owner: Any,
        whole_bytes: int,
        codec: AttributeCodec,
        *,
        is_worker: bool,
        ignored: Collection[str] = (),
    ) -> None:
        self._cls, attributes = type(owner), vars(owner)
        self.changed: set[str] = set()
        self.replaced: set[str] = set()
        self.unsavable: set[str] = set()
        self.growths: Counter[str] = Counter()
        self.evicting: set[str] = set()
        self.counters: set[str] = set()
        self.no_keys: set[str] = set()
        self.independent: set[str] = set()
        self.files: dict[str, set[str]] = {}
        self.no_caches: set[str] = set()
        self.caches: dict[str, CacheCheck] = {}
        self.overwritten: dict[str, tuple[Any, bytes | None]] = {}
        self.at_opening: dict[str, Any] = {}
        self.expected: dict[str, str] = {}
        # Lists like `[None] * n` are assumed to be filled by fetches. A comparison by samples would
        # miss a single new entry.
        self.slots = {
            name
            for name, value in attributes.items()
            if type(value) is list and value and value[0] is None and value[-1] is None
        }
        self.fetched = set(self.slots)
        self.codec = codec

        self._is_worker = is_worker
        self._ignored = ignored
        self._empty = {name for name, value in attributes.items() if _is_empty(value)}
        self._whole_bytes = whole_bytes // WORKER_SHARE if is_worker else whole_bytes
        self._whole = {
            name
            for name, value in attributes.items()
            if cost_bytes(value, is_worker=is_worker) <= whole_bytes
        }
        self._ids = {name: id(value) for name, value in attributes.items()}
        self._initial = self.summaries(attributes)
        # The codec watches what is inside sample objects. `python_containers` are caches here.
        watched = {id(one.container): one.items for one in codec.samples.values()}
        self._audits = {
            name: DeepWatch(
                [value], set(map(id, watched.get(id(value), ()))), python_containers.CLASSES
            )
            for name, value in attributes.items()
            if not is_worker and (name not in self._whole or is_opaque_data(value))
            if name not in ignored and cost_bytes(value, is_worker=False) <= MAX_SCRIPT_BYTES
        }
        self._probed: set[int] = set()
        self._probes: dict[str, DeepWatch] = {}

    def summaries(self, attributes: Mapping[str, Any]) -> dict[str, Any]:
        return {name: self._summary(name, value) for name, value in list(attributes.items())}

    def is_initial(self, name: str, value: Any) -> bool:
        """Return True if the attribute is as the script's set-up has made it."""
        # The summary of most objects is only their type.
        if type(value) not in SCALARS and id(value) != self._ids.get(name, id(ABSENT)):
            return False
        return value is ABSENT or bool(
            self._summary(name, value) == self._initial.get(name, ABSENT)
        )

    def is_as_opened(self, name: str, value: Any) -> bool:
        """Return True if a small attribute has not changed since a fetch opened a handle."""
        if name not in self.at_opening or name not in self._whole:
            return False
        is_small = is_data(value) and size_bytes(value) <= self._whole_bytes
        return is_small and bool(self._summary(name, value) == self.at_opening[name])

    def find_changes(self, attributes: Mapping[str, Any], *, expects_edits: bool = False) -> None:
        """Bring `changed` and `replaced` up to date. `expects_edits` brings the audits forward."""
        for audit in self._due_audits():
            if audit.is_affordable(_FREE_AUDIT_S):
                audit.scan()
            elif expects_edits:
                _budget.scan(audit)
        for name in attributes.keys() | self._ids.keys():
            value = attributes.get(name, ABSENT)
            if name not in self.changed:
                if type(value) in KINDS or name in self._ignored:
                    continue
                if is_of_process(self._cls, name, value, is_fetched=name in self.fetched):
                    continue
                is_loaded = name in self.replaced and type(value) not in SCALARS
                if (
                    not is_loaded
                    and self.is_initial(name, value)
                    and not self._is_written(name, value)
                ):
                    continue
                self.changed.add(name)
            self._audits.pop(name, None)
            if id(value) != self._ids.get(name):
                self.replaced.add(name)

    def _due_audits(self) -> list[DeepWatch]:
        samples = self.codec.samples.values()
        inner = (one.watch for one in samples if not (one.is_edited or one.is_filled_by_fetches))
        return [*self._audits.values(), *filter(None, inner)]

    def _is_written(self, name: str, value: Any) -> bool:
        """Return True if there is a change that the summaries have missed."""
        if name in self.codec.samples and self.codec.samples[name].is_edited:
            return True
        if (audit := self._audits.get(name)) is None:
            return name in self._whole and self.codec.is_rearranged(name, value)
        return bool(audit.written)

    def probe_samples(self, dataset: Any) -> None:
        """Have `note_fetch` find out whether this dataset's first fetch writes into samples."""
        if id(dataset) not in self._probed:
            self._probed.add(id(dataset))
            self._probes = {
                name: samples.unwritten_watch()
                for name, samples in self.codec.samples.items()
                if samples.watch is not None and not samples.is_filled_by_fetches
            }

    def forget_reset(self, attributes: Mapping[str, Any]) -> None:
        """Forget the changes of buffers that are empty again, and of handles that are None again.

        Call it at the end of a stream. A new process has the same values without a restore.
        """
        for name, value in attributes.items():
            is_emptied = name in self._empty and _is_empty(value)
            if is_emptied or (value is None and self.is_initial(name, value)):
                for names in (self.changed, self.replaced, self.unsavable):
                    names.discard(name)
                self.caches.pop(name, None)
                self._ids[name] = id(value)
                self._initial[name] = self._summary(name, value)

    def note_fetch(
        self, before: Mapping[str, Mark], attributes: Mapping[str, Any]
    ) -> tuple[list[str], bool]:
        """Record what a fetch has changed. `before` is what `marks_of` returned before it.

        Returns:
            The scalars that it has changed, and whether it has replaced another object.
        """
        while self._probes:
            name, probe = self._probes.popitem()
            probe.scan()
            self.codec.samples[name].is_filled_by_fetches = bool(probe.written)
        scalars, has_loaded, has_opened = [], False, False
        for name, (value, length, first) in marks_of(attributes).items():
            if name in self._ignored:
                continue
            old, old_length, old_first = before.get(name, (ABSENT, 0, None))
            if type(value) in SCALARS:
                if type(old) is not type(value) or old != value:
                    scalars.append(name)
            elif value is not old:
                self.fetched.add(name)
                self.replaced.add(name)
                has_loaded |= type(value) not in KINDS
                has_opened |= type(value) not in KINDS and not is_data(value)
            elif length != old_length or first is not old_first:
                self._note_resize(name, has_grown=length > old_length)
                if old_length and first is not old_first:
                    self.evicting.add(name)
        if has_opened and not self.at_opening:
            self.at_opening = self.summaries(attributes)
        self.fetched.update(scalars)
        self.no_keys.update(
            name
            for name in scalars
            if name not in self.no_keys and not is_key(attributes[name], attributes)
        )
        return scalars, has_loaded

    def _note_resize(self, name: str, *, has_grown: bool) -> None:
        self.fetched.add(name)
        self.changed.add(name)
        if not has_grown:
            self.evicting.add(name)
            return
        self.growths[name] += 1
        files = self.files.setdefault(name, set())
        if name not in self.unsavable and len(files) < MAX_FILES:
            # A temporary file is gone by now.
            found = (path for path in opened_files() if path not in files and os.path.isfile(path))
            files.update(islice(found, MAX_FILES - len(files)))

    def _summary(self, name: str, value: Any) -> Any:
        if name in self._whole and type(value) not in SCALARS:
            if (digest := whole_digest(value, self._whole_bytes)) is not None:
                return digest
            self._whole.remove(name)
        return sample_summary(value, is_brief=self._is_worker)


Mark = tuple[Any, int, Any]
"""An attribute's object, its length if it can grow, and the oldest key of a dict."""


def marks_of(attributes: Mapping[str, Any]) -> dict[str, Mark]:
    """Return what is compared around each fetch. It takes no longer for a large container."""
    return {
        name: (value, len(value), next(iter(value), None) if isinstance(value, dict) else None)
        if isinstance(value, _GROWABLE)
        else (value, 0, None)
        for name, value in list(attributes.items())
    }


def cost_bytes(value: Any, *, is_worker: bool) -> float:
    """Return a value's size, weighted by how long it takes to read it."""
    is_slow = is_worker and is_collection(value)
    if isinstance(value, torch.Tensor) and (value.layout is not torch.strided or value.is_nested):
        return np.inf  # it has no `nbytes`
    return size_bytes(value) * (WORKER_SHARE if is_slow else 1)


def is_data(value: Any) -> bool:
    """Return False for an object that nothing looks into, such as a function or a client."""
    is_array = isinstance(value, np.ndarray | torch.Tensor)
    return is_array or is_collection(value) or type(value) in SCALARS


def is_key(scalar: Any, attributes: Mapping[str, Any]) -> bool:
    """Return True if one of the attributes is a dict with this key."""
    return any(isinstance(one, dict) and scalar in one for one in attributes.values())


def _is_empty(value: Any) -> bool:
    return isinstance(value, _GROWABLE) and not value


def is_of_process(cls: Any, name: str, value: Any, *, is_fetched: bool = True) -> bool:
    """Return True for a pid, or a float that an instance of `cls` has from a clock.

    Saving it would make two equal runs differ. The name or the value only suggests a clock: the
    script may set `time_mask_prob`, and a fetch may advance the `time` of a simulation.
    """
    if type(value) is float:
        is_statistic = is_fetched and bool(STATISTICS.search(name))
        is_time = is_statistic or abs(value - unix_time(SystemClock())) < _YEAR_S
        return is_time and may_be_from_clock(name, files_of_class(cls))
    return type(value) is int and "pid" in name and value == os.getpid()
