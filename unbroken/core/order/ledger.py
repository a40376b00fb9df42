"""Metadata that defines a run's sample order, and the sample digests that each step must show.

run.json stores the order (`describe`), and the journal a digest of each unit's sample ids. Anyone
can therefore recompute the order (`parse`, `digests`), and check what the run has trained on.

The metadata comes from files that may be damaged or malicious, so it is validated before use.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from unbroken.core.errors import Damaged, LayoutMismatch, NewerFormat
from unbroken.core.order.mixture import Part
from unbroken.core.order.skips import NO_SKIPS, Skips
from unbroken.core.order.units import SampleOrder

ORDER_VERSION = 3
"""Version of the ordering rules, frozen by golden values.

1: one data set without skips. 2: adds mixtures and skips. 3: drop_last.
"""

RECOMPUTABLE = ("batches", "sampler")
"""Kinds of data whose order can be recomputed. The order of a "foreign" loader is unknown."""

SKIPS = "/skips"
"""Key under which lists of skipped ids are stored by digest.

They are too long for run.json but needed to verify the order.
"""

MAX_NAMED = 16
"""Differences to list in one error."""

MAX_LISTED_UNITS = 64
"""The journal lists the digests of up to this many units of a step. Part of the format."""

_DIGEST_BYTES = 16
_WHERE = "run.json"


def unit_digest(ids: NDArray[np.int64]) -> str:
    """Return the BLAKE3-128 of a unit's sample ids, as little-endian int64 in loading order, in
    hex.
    """
    return blake3(np.ascontiguousarray(ids, dtype="<i8").tobytes()).hexdigest(length=_DIGEST_BYTES)


UNKNOWN_PART = "0" * 8
UNKNOWN_UNIT = 4 * UNKNOWN_PART
"""Zeros stand for a digest, or a quarter of one, that a step has not computed.

Under `--loops`, the first quarter is of the batch, and the others are of the random generators and
the state (`PartedDigest` in `training/recomputed.py`). Most steps compute only the first.
"""


def units_differ(first: Sequence[str], second: Sequence[str]) -> bool:
    """Compare the digests of two steps, as far as both are known."""
    if UNKNOWN_UNIT in (*first, *second):
        return False
    is_partial = any(unit.endswith(3 * UNKNOWN_PART) for unit in (*first, *second))
    known = slice(len(UNKNOWN_PART) if is_partial else None)
    ours, theirs = (fold_digests([unit[known] for unit in units]) for units in (first, second))
    return ours != theirs


def fold_digests(digests: Sequence[str] | NDArray[np.bytes_]) -> tuple[str, ...]:
    """Return a step's unit digests as the journal stores them: a few as they are, and more as one
    digest of their concatenation.

    Idempotent. Older journals list every unit, so fold both sides before comparing.
    """
    if len(digests) <= MAX_LISTED_UNITS:
        return tuple(digests.astype(str).tolist() if isinstance(digests, np.ndarray) else digests)
    joined = digests.tobytes() if isinstance(digests, np.ndarray) else "".join(digests).encode()
    return (blake3(joined).hexdigest(length=_DIGEST_BYTES),)


def describe(kind: str, order: SampleOrder) -> dict[str, Any]:
    """Describe an order as JSON for run.json.

    Skipped ids appear by digest, and `units` is stored separately.
    """
    facts: dict[str, Any] = {
        "kind": kind,
        "global_batch": order.global_batch,
        "seed": order.seed,
        "shuffle": order.shuffle,
    }
    facts["epochs"] = order.epochs
    if not order.parts[0].name:
        (only,) = order.parts
        facts |= {"num_samples": only.num_samples} | _skip_facts(only)
    else:
        facts["datasets"] = {
            p.name: {"num_samples": p.num_samples, "share": p.share} | _skip_facts(p)
            for p in order.parts
        }
    if order.drop_last is not None:
        return facts | {"drop_last": order.drop_last, "order": 3}
    is_plain = "num_samples" in facts and "skip" not in facts
    return facts | {"order": 1 if is_plain else 2}


def _skip_facts(part: Part) -> dict[str, Any]:
    return {"skip": part.skips.facts()} if len(part.skips) else {}


def lists(order: SampleOrder) -> dict[str, Skips]:
    """The lists of skipped ids that an order needs, by digest."""
    return {part.skips.digest: part.skips for part in order.parts if len(part.skips)}


def parse(
    options: Mapping[str, Any], skips: Mapping[str, Skips] = MappingProxyType({})
) -> SampleOrder | None:
    """Return the order that stored options describe, or None for a foreign loader, no data, or a
    skip list missing from `skips`.

    Raises Damaged for a bad field, and NewerFormat for an order from a newer version.
    """
    data = options.get("data")
    if data is None:
        return None
    if not isinstance(data, Mapping) or not isinstance(data.get("kind"), str):
        raise Damaged(_WHERE, "options.data is not a record with a kind")
    if data["kind"] not in RECOMPUTABLE:
        return None
    version = _integer(data, "data.order")
    if version > ORDER_VERSION:
        raise NewerFormat(
            f"{_WHERE}: its sample order has version {version}, this reads <= {ORDER_VERSION}: "
            "upgrade unbroken"
        )
    shuffle = data.get("shuffle")
    if version < 1 or not isinstance(shuffle, bool):
        raise Damaged(
            _WHERE,
            f"options.data.order={version}, options.data.shuffle={shuffle!r}: not facts of an "
            "order",
        )
    try:
        parts = _parts(data, skips)
        if parts is None:
            return None
        return SampleOrder(
            parts,
            global_batch=_integer(data, "data.global_batch"),
            units=_integer(options, "units"),
            seed=_integer(data, "data.seed"),
            shuffle=shuffle,
            epochs=None if data.get("epochs") is None else _integer(data, "data.epochs"),
            drop_last=bool(data.get("drop_last")) if version >= 3 else None,
        )
    except ValueError as error:
        raise Damaged(_WHERE, f"options.data: {error}") from error


def _parts(data: Mapping[str, Any], skips: Mapping[str, Skips]) -> list[Part] | None:
    datasets = data.get("datasets")
    if datasets is None:
        records = {"": data}
    elif (
        isinstance(datasets, Mapping)
        and datasets
        and all(isinstance(record, Mapping) for record in datasets.values())
        and all(datasets)
    ):
        records = dict(datasets)
    else:
        raise Damaged(_WHERE, "options.data.datasets is not a record of records")
    parts = []
    for name, record in sorted(records.items()):
        listed = _listed(record, f"data.datasets.{name}" if name else "data", skips)
        if listed is None:
            return None
        share = _integer(record, f"data.datasets.{name}.share") if name else 1
        where = f"data.datasets.{name}.num_samples" if name else "data.num_samples"
        parts.append(Part(name, _integer(record, where), share, listed))
    return parts


def _listed(record: Mapping[str, Any], where: str, skips: Mapping[str, Skips]) -> Skips | None:
    """The skipped ids that a record names, None if the list itself is not at hand."""
    facts = record.get("skip")
    if facts is None:
        return NO_SKIPS
    if not isinstance(facts, Mapping) or not isinstance(facts.get("digest"), str):
        raise Damaged(_WHERE, f"options.{where}.skip is not a record with a digest")
    found = skips.get(facts["digest"])
    if found is not None and found.facts() != dict(facts):
        raise Damaged(_WHERE, f"options.{where}.skip does not fit the list of skipped samples")
    return found


def _integer(record: Mapping[str, Any], name: str) -> int:
    value = record.get(name.rsplit(".", 1)[-1])
    if isinstance(value, bool) or not isinstance(value, int):
        raise Damaged(_WHERE, f"options.{name} is {value!r}, not an integer")
    return value


def digests(order: SampleOrder, step: int) -> tuple[str, ...]:
    """Return the digests of all units of `step` (>= 1), or () if the data ends before it.

    Costs 0.5 microseconds per sample.
    """
    if order.num_steps is not None and step > order.num_steps:
        return ()
    return tuple(unit_digest(order.unit_ids(step, unit)) for unit in range(order.units))


def check_same(stored: Mapping[str, Any], live: Mapping[str, Any]) -> None:
    """Raise LayoutMismatch, listing both values of each difference, if the data differs from the
    stored description.
    """
    if not isinstance(stored, Mapping):
        raise Damaged(_WHERE, "options.data is not a record")
    before, now = dict(_flat(stored)), dict(_flat(live))
    changed = [
        name for name in sorted(before.keys() | now.keys()) if before.get(name) != now.get(name)
    ]
    if not changed:
        return
    lines = [
        f"{name}: the run was created with {before.get(name)!r:.100}, now it is "
        f"{now.get(name)!r:.100}"
        for name in changed
    ]
    if changed == ["world_size"]:
        remedy = (
            f"this kind of data continues only at world size {stored.get('world_size')!r:.100}: "
            "start that many ranks, or begin a new run with unbroken.Batches or unbroken.Sampler, "
            "which continue at any world size"
        )
    else:
        remedy = "give the data its old settings, or start a new run in another folder"
    if len(lines) > MAX_NAMED:
        lines[MAX_NAMED:] = [f"and {len(lines) - MAX_NAMED} more"]
    raise LayoutMismatch(
        "the data is not what this run was created with:\n  " + "\n  ".join(lines) + f"\n{remedy}",
        mismatched=tuple(changed),
    )


def _flat(facts: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in facts.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
