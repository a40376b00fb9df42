"""Compare a script's training data with the data that it had when the run was created.

At each start, `JobCheck` makes a *sketch* of the data: a few hashes for each column, such as the
texts or the labels. A *selection* is the list of indices of a `Subset`, a shuffle or a split.

A *sample* is the hash of one of `NUM_SAMPLES` evenly spaced rows. A *key* is a column whose values
identify rows, such as the texts but not the labels.

Different samples alone prove nothing, because a script may shuffle or split its data without a
seed. So the earlier samples of each key are also looked for among all rows.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import islice
from typing import Any, Literal

import msgspec
import numpy as np
import torch
from torch.utils.data import TensorDataset

from unbroken.core.ports import Clock
from unbroken.training.own_loops.identity.columns import (
    Column,
    columns_of,
    exact_hash,
    indices_of,
    is_table,
    row_hash,
)

MAX_COLUMNS = 8
NUM_SAMPLES = 32
NUM_INDICES = 64
MAX_INDICES = 1 << 20

READING_S = 2.0
"""How long the pass over all rows may take. Of larger data, only the samples are compared."""

MAX_SEARCHED_ROWS = 1 << 21
"""If the samples have moved, they are looked for among this many rows, however long that takes."""

MIN_CUT_SAMPLES = 2
"""A lower maximum length is recognized from so many samples that it cuts, and so many others."""

_MASK = (1 << 32) - 1
_NO_INDICES = row_hash([])[0] & _MASK

Verdict = Literal[
    "same", "shuffled", "resplit", "unclear", "replaced", "edited", "amended", "retokenized"
]
"""How the data compares with the first start's, if it is not the "same":

    shuffled     the same rows in another order
    resplit      partly the same rows, as from another random split
    unclear      other rows, which the script may have drawn without a seed
    replaced     other data
    edited       a few rows have other values
    amended      rows were removed or added, and the others kept
    retokenized  the same rows with other tokens, as after a lower `max_length` or another template
"""


class ColumnSketch(msgspec.Struct, array_like=True):
    """The stored hashes of one column.

    Attributes:
        samples: The hashes of evenly spaced rows. Floats are hashed coarsely.
        total: The sum of all rows' hashes, or None if there was no time to read them all.
        exact: The hashes of the same samples with all bits of their floats.
    """

    length: int
    has_floats: bool
    samples: list[int]
    total: int | None
    exact: list[int] = []


class WholeHashes(msgspec.Struct, array_like=True):
    """Hashes that cover more of the data than the rest of a `Sketch` does.

    Attributes:
        floats: Each column's `total` with all floats of a row, if there was time for that.
        indices: A hash of up to `MAX_INDICES` of each selection, in their order.
        selected: A hash of all selected indices, in any order.
        sampled, num_selected: Evenly spaced indices of the outermost selection, and its length.
    """

    floats: dict[str, int]
    indices: int
    selected: int | None = None
    sampled: list[int] = []
    num_selected: int | None = None


class Sketch(msgspec.Struct, array_like=True):
    """What a run stores about its training data.

    Attributes:
        selected_from: Describes a source with another number of rows, which the data is a selection
            or a repacking of.
        indices: A hash of the first indices of each selection.
        whole: None in a run of an older release.
    """

    columns: dict[str, ColumnSketch] = {}
    selected_from: str = ""
    indices: int | None = None
    whole: WholeHashes | None = None

    @property
    def lengths(self) -> list[int | None]:
        """The number of selected rows, and that of each column."""
        num_selected = None if self.whole is None else self.whole.num_selected
        return [num_selected, *(column.length for column in self.columns.values())]


class DataSketcher:
    """Samples a data set once, and compares it with the samples that the run has stored.

    Keeps the hashes of all rows, to find the earlier samples in another order.

    Args:
        dataset: The training data.
        clock: Measures the reading.
        reading_s: Replaces `READING_S`.
    """

    def __init__(self, dataset: Any, clock: Clock, reading_s: float | None = None) -> None:
        self._clock = clock
        self._deadline_s = clock.monotonic() + (READING_S if reading_s is None else reading_s)
        self._hashes: dict[str, list[int]] = {}
        self._has_only_rows = is_table(dataset) or type(dataset) in (list, tuple, TensorDataset)
        found = [column for column in islice(columns_of(dataset), MAX_COLUMNS) if column.length]
        columns = {column.name: self._read(column) for column in found}
        floats = {
            column.name: sum(hashes)
            for column in found
            if columns[column.name].has_floats and column.name in self._hashes
            if (hashes := self._read_all(column, is_whole=True))
        }
        self._columns = {column.name: column for column in found}
        selections = list(indices_of(dataset, sys.maxsize))
        indices = [one[:MAX_INDICES] for one in selections]
        first_indices = [one[:NUM_INDICES].tolist() for one in indices]
        self._selection = selections[0] if selections else None
        sampled = [int(one[at]) for one in selections[:1] for at in _sampled_positions(len(one))]
        self._whole = WholeHashes(
            floats,
            row_hash(indices)[0] & _MASK,
            _hash_of_sets(selections),
            sampled,
            sum(map(len, selections[:1])),
        )
        self.sketch = Sketch(
            columns, _source_of(dataset), row_hash(first_indices)[0] & _MASK, self._whole
        )

    def judge(self, created: Sketch) -> Verdict:
        """Compare with the sketch of the run's first start. Columns of another length are ignored.

        1. If the columns hold the same rows, only their selection, order or tokens can differ.
        2. If each key has at least half of its samples in place, rows were changed in place.
        3. Otherwise the rows have moved or gone. If a quarter of a key's samples is found anywhere,
           they are the same data in another order or split.
        """
        now = self.sketch.columns
        before = {
            name: one
            for name, one in created.columns.items()
            if name in now and one.length == now[name].length
        }
        # For each column, the share of its samples that are still in place.
        kept = {name: _share_equal(one.samples, now[name].samples) for name, one in before.items()}
        whole = created.whole or self._whole
        edited = {
            name
            for name, total in whole.floats.items()
            if self._whole.floats.get(name, total) != total
        }
        changed = [
            name
            for name, one in before.items()
            if _differs(one, now[name], kept[name], has_other_floats=name in edited)
        ]
        has_same_rows = not changed or self._has_only_other_tokens(before, changed)
        if has_same_rows and whole.selected not in (None, self._whole.selected):
            return "resplit"
        if has_same_rows:
            is_same = created.indices in (None, self.sketch.indices)
            if not is_same or whole.indices != self._whole.indices:
                return "shuffled"
            return "retokenized" if changed else "same"

        # Only a column whose rows differ from each other shows where a row has gone.
        keys = [name for name, one in before.items() if _is_key(one)]
        moved = [name for name in keys if kept[name] < 0.5]
        if not moved and keys:
            return "edited" if all(kept[name] >= 0.9 for name in changed) else "replaced"
        if not moved or any(now[name].length > MAX_SEARCHED_ROWS for name in moved):
            return "unclear"
        # The verdict must not depend on how much there was time to read.
        hashes = {name: self._hashes.get(name) or self._read_now(name) for name in moved}
        found = {name: _share_found(before[name].samples, set(hashes[name])) for name in moved}
        if max(found.values()) >= 0.25:
            has_same_rows = any(
                found[name] == 1 and before[name].total in (None, sum(hashes[name]))
                for name in moved
            )
            return "shuffled" if has_same_rows else "resplit"
        is_drawn_from_same = (
            bool(created.selected_from) and created.selected_from == self.sketch.selected_from
        )
        # A class may draw a seed or an offset for each row.
        may_be_seeds = not self._has_only_rows and len(moved) < len(keys)
        return "unclear" if is_drawn_from_same or may_be_seeds else "replaced"

    def judge_other_length(self, created: Sketch) -> Verdict:
        """Like `judge`, for data with another number of samples. Looks for the earlier ones."""
        verdict = self.judge(created)
        if verdict in ("edited", "replaced"):
            return verdict
        searches = [
            (one.samples, self._hashes.get(name) or self._read_now(name))
            for name, one in created.columns.items()
            if _is_key(one) and (now := self.sketch.columns.get(name)) is not None
            if one.length != now.length <= MAX_SEARCHED_ROWS
        ]
        sampled = [] if created.whole is None else created.whole.sampled
        if self._selection is not None and sampled:
            searches.append((sampled, self._selection.tolist()))
        elif created.indices == _NO_INDICES != self.sketch.indices:
            # A filter has been added. A `Subset` gives the same columns other names.
            columns = [one.samples for one in self.sketch.columns.values()]
            if any(one.samples in columns for one in created.columns.values() if _is_key(one)):
                return "amended"
        verdicts = {_verdict_of_search(*search) for search in searches}
        worst_first: tuple[Verdict, ...] = ("replaced", "resplit", "amended")
        return next((one for one in worst_first if one in verdicts), "unclear")

    def _has_only_other_tokens(self, before: dict[str, ColumnSketch], changed: list[str]) -> bool:
        """Return True if only lists of tokens have changed, and each row is still in its place.

        An unchanged column of texts shows that. Without one, the rows that were short enough must
        be unchanged, and the others must all be cut to one length.
        """
        values = {
            name: list(map(self._columns[name].row, _sampled_positions(one.length)))
            for name, one in before.items()
        }
        if not all(_is_tokens(value) for name in changed for value in values[name]):
            return False
        keys = [name for name, one in before.items() if _is_key(one)]
        if any(isinstance(values[name][0], str) for name in keys if name not in changed):
            return True
        is_cut = (
            _is_cut(before[name].samples, self.sketch.columns[name].samples, values[name])
            for name in changed
        )
        return not set(keys).isdisjoint(changed) and all(is_cut)

    def _read(self, column: Column) -> ColumnSketch:
        positions = _sampled_positions(column.length)
        samples, floats = zip(
            *(row_hash(column.row(position)) for position in positions), strict=True
        )
        exact = (
            [exact_hash(column.row(position)) & _MASK for position in positions]
            if any(floats)
            else []
        )
        total = None
        if hashes := self._read_all(column):
            self._hashes[column.name], total = hashes, sum(hashes)
        return ColumnSketch(
            column.length, any(floats), [sample & _MASK for sample in samples], total, exact
        )

    def _read_now(self, name: str) -> list[int]:
        return [row_hash(value)[0] & _MASK for value in self._columns[name].rows()]

    def _read_all(self, column: Column, *, is_whole: bool = False) -> list[int]:
        """Return the hashes of all rows, or none if that takes too long."""
        began_s, hashes = self._clock.monotonic(), []
        for value in column.rows():
            hashes.append(row_hash(value, is_whole=is_whole)[0] & _MASK)
            now_s = self._clock.monotonic()
            # Check the deadline after each row, which may be large. Every 256 rows, also give up if
            # the estimated rest would miss it.
            rest_s = (now_s - began_s) * (column.length / len(hashes) - 1)
            if now_s + (0 if len(hashes) % 256 else rest_s) > self._deadline_s:
                return []
        return hashes


def _differs(
    before: ColumnSketch, now: ColumnSketch, kept: float, *, has_other_floats: bool
) -> bool:
    """Return True if a column has changed. `kept` is the share of its samples that are equal."""
    # Other hardware changes the last bits of most rows, and a few then get another coarse hash. An
    # edit leaves all bits of the unedited rows as they were.
    may_round = before.has_floats and _share_equal(before.exact, now.exact) < kept
    if may_round:
        return kept < 0.25
    has_other_total = None not in (before.total, now.total) and before.total != now.total
    return kept < 1 or has_other_total or has_other_floats


def _is_tokens(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return value.ndim == 1 and value.dtype.kind in "biu"
    if isinstance(value, torch.Tensor):
        return value.ndim == 1 and not value.is_floating_point()
    return isinstance(value, list | tuple) and all(isinstance(one, int) for one in value)


def _is_cut(before: list[int], now: list[int], rows: list[Any]) -> bool:
    """Return True if all sampled `rows` whose hashes have changed now have the greatest length."""
    longest = max(map(len, rows))
    cut = [len(row) for row, old, new in zip(rows, before, now, strict=True) if old != new]
    num_shorter = sum(len(row) < longest for row in rows)
    return set(cut) == {longest} and min(len(cut), num_shorter) >= MIN_CUT_SAMPLES


def _sampled_positions(length: int) -> list[int]:
    return sorted({number * length // NUM_SAMPLES for number in range(NUM_SAMPLES) if length})


def _is_key(column: ColumnSketch) -> bool:
    """Return True if most values are distinct, so that they identify rows, unlike labels."""
    return len(set(column.samples)) >= 0.75 * len(column.samples)


def _verdict_of_search(samples: list[int], rows: list[int]) -> Verdict:
    """Removing rows keeps the order of the others. A new split loses some, and mixes the rest."""
    present = set(rows)
    found = [sample for sample in samples if sample in present]
    if len(found) < 0.25 * len(samples):
        return "replaced"
    # `in` consumes the iterator, so each sample is looked for only after the one before.
    later = iter(rows)
    is_in_order = all(sample in later for sample in found)
    return "amended" if is_in_order or found == samples else "resplit"


def _hash_of_sets(selections: Iterable[np.ndarray[Any, Any]]) -> int:
    """Hash which rows are selected. A shuffle of all rows changes nothing."""
    total = 0
    for indices in selections:
        mixed = (indices.astype(np.uint64) + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
        total += int((mixed ^ (mixed >> np.uint64(29))).sum())
    return total & _MASK


def _share_equal(one: list[int], other: list[int]) -> float:
    return sum(a == b for a, b in zip(one, other, strict=False)) / max(len(one), 1)


def _share_found(samples: list[int], hashes: set[int]) -> float:
    return sum(sample in hashes for sample in samples) / len(samples)


def _source_of(dataset: Any) -> str:
    """Describe the larger `datasets` source that a table is taken from, or return ""."""
    if not is_table(dataset) or not dataset.info.splits:
        return ""
    splits = sorted(
        (name, split.num_examples, split.num_bytes) for name, split in dataset.info.splits.items()
    )
    is_whole = any(num_examples == dataset.data.num_rows for _, num_examples, _ in splits)
    return "" if is_whole else f"{dataset.info.dataset_name} {splits}"
