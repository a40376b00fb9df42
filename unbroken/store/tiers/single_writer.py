"""A wrapper for stores without conditional puts: `create` checks for the object and then writes it.

Two simultaneous writers can overwrite each other, so the caller must ensure that there is only one.
"""

from __future__ import annotations

from collections.abc import Iterable

from unbroken.core.errors import Permanent
from unbroken.core.ports import Buffer, Nonces, Tier
from unbroken.store.tiers.probe import probe
from unbroken.store.tiers.wrapper import WrappedTier

LOWER_LEVEL = (
    "this store has no conditional puts, so it cannot exclude a second writer: make sure that "
    "only one job writes"
)


class SingleWriterTier(WrappedTier):
    """Wraps a store without conditional writes, and rejects `create` for an existing name.

    Costs one `size` per `create`.
    """

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        try:
            self._tier.size(path)
        except FileNotFoundError:
            return self._tier.create(path, parts)
        raise FileExistsError(path)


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
