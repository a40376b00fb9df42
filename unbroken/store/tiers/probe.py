"""Test a bucket before a run is written to it. `settled` acts on the result.

The commit log relies on put-if-absent, and some servers accept a conditional put but ignore its
condition.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from unbroken.core.errors import Permanent, StoreError
from unbroken.core.ports import Buffer, Nonces, SystemNonces, Tier
from unbroken.store.pipeline import side_by_side
from unbroken.store.tiers.traits import size_of
from unbroken.store.tiers.wrapper import WrappedTier

_RACERS = 4
_WAIT_S = 120.0

LOWER_LEVEL = (
    "this store has no conditional puts, so it cannot exclude a second writer: make sure that "
    "only one job writes"
)


@dataclass(frozen=True)
class Probe:
    """The result of a probe.

    `faults` describes the failed checks, and is empty if the store can hold a run.
    """

    conditional_put: bool
    faults: tuple[str, ...]


class SingleWriterTier(WrappedTier):
    """Wraps a store without conditional writes, and rejects `create` for an existing name.

    Costs one `size` per `create`. Two simultaneous writers can still overwrite each other, so the
    caller must ensure that there is only one.
    """

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        if size_of(self._tier, path) is not None:
            raise FileExistsError(path)
        return self._tier.create(path, parts)


def settled(tier: Tier, nonces: Nonces | None = None) -> tuple[Tier, str]:
    """Probe a tier with about 25 requests. Returns the tier to write through, and a warning or "".

    Raises Permanent if the store cannot hold a run safely, and StoreError if it cannot be used at
    all.
    """
    found = probe(tier, nonces)
    if not found.faults:
        return tier, ""
    if found.conditional_put:
        raise Permanent(f"this store is unsafe for checkpoints: {'; '.join(found.faults)}")
    careful = SingleWriterTier(tier)
    others = [fault for fault in probe(careful, nonces).faults if "put-if-absent" not in fault]
    if others:
        raise Permanent(f"this store is unsafe for checkpoints: {'; '.join(others)}")
    return careful, LOWER_LEVEL


def probe(tier: Tier, nonces: Nonces | None = None) -> Probe:
    """Test put-if-absent, reads, listings, appends and deletes in a temporary folder of the tier.

    Raises StoreError when the store cannot be used at all. Cost: about 25 requests.
    """
    folder = f".probe-{(nonces or SystemNonces()).nonce()}"
    try:
        faults = [*_again(tier, f"{folder}/again"), *_race(tier, f"{folder}/race")]
        is_conditional = not faults
        faults += (
            _reading(tier, f"{folder}/again")
            + _listing(tier, folder)
            + _appending(tier, f"{folder}/appended")
        )
    finally:
        # Ignore a failed clean-up: the files are small, and an earlier error matters more.
        with suppress(StoreError):
            for path in tier.list(folder):
                tier.delete(path)
    return Probe(is_conditional, tuple(faults))


def _again(tier: Tier, path: str) -> list[str]:
    tier.create(path, [b"first"])
    try:
        tier.create(path, [b"later"])
    except FileExistsError:
        return (
            []
            if tier.read(path) == b"first"
            else ["put-if-absent reports an existing object, but replaces it anyway"]
        )
    return [
        "put-if-absent does not hold: a second create of one name succeeds, so two writers would "
        "overwrite each other"
    ]


def _race(tier: Tier, path: str) -> list[str]:
    gate = threading.Barrier(_RACERS)

    def put(i: int) -> list[int]:
        gate.wait(_WAIT_S)
        with suppress(FileExistsError):
            tier.create(path, [b"%d" % i])
            return [i]
        return []

    won = [i for found in side_by_side(range(_RACERS), put, _RACERS) for i in found]
    if len(won) != 1 or tier.read(path) != b"%d" % won[0]:
        return [
            f"put-if-absent does not hold: of {_RACERS} creates of one name at once {len(won)} "
            "succeeded"
        ]
    return []


def _reading(tier: Tier, path: str) -> list[str]:
    content = tier.read(path)
    is_right = (
        tier.read(path, 1, 3) == content[1:4]
        and tier.read(path, 99, 1) == b""
        and tier.size(path) == len(content)
    )
    return [] if is_right else ["parts of an object cannot be read"]


def _listing(tier: Tier, folder: str) -> list[str]:
    return (
        []
        if tier.list(folder) == [f"{folder}/again", f"{folder}/race"]
        else ["a new object is not listed: listings are not consistent"]
    )


def _appending(tier: Tier, path: str) -> list[str]:
    tier.append(path, b"one")
    tier.append(path, b"two")
    if tier.read(path) != b"onetwo":
        return ["appended data cannot be read back"]
    tier.delete(path)
    return (
        []
        if tier.list(path.rpartition("/")[0])
        == [path.replace("appended", "again"), path.replace("appended", "race")]
        else ["delete leaves objects"]
    )
