"""Test a bucket before a run is written to it. `single_writer.settled` acts on the result.

The commit log relies on put-if-absent, and some servers accept a conditional put but ignore its
condition.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass

from unbroken.core.errors import StoreError
from unbroken.core.ports import Nonces, SystemNonces, Tier

_RACERS = 4
_WAIT_S = 120.0


@dataclass(frozen=True)
class Probe:
    """The result of a probe.

    `faults` describes the failed checks, and is empty if the store can hold a run.
    """

    conditional_put: bool
    faults: tuple[str, ...]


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
    won: list[int] = []
    errors: list[StoreError] = []
    gate = threading.Barrier(_RACERS)

    def put(i: int) -> None:
        gate.wait(_WAIT_S)
        try:
            tier.create(path, [b"%d" % i])
            won.append(i)
        except FileExistsError:
            pass
        except StoreError as error:
            errors.append(error)

    threads = [threading.Thread(target=put, args=(i,), daemon=True) for i in range(_RACERS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(_WAIT_S)
    if errors:
        raise errors[0]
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
