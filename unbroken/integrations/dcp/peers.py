"""Let the ranks of a DCP save read each other's shards, to compute the state root.

Tensors are hashed in blocks (*leaves*), and one leaf may span the shards of several ranks.

A storage writer cannot use collectives: it does not know the save's process group, and under
`async_save` it runs beside training. So each rank posts the name of its manifest in torch's
key-value store, and its neighbours read the bytes from storage.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

import msgspec
import torch.distributed as dist

from unbroken.checkpoint.protocol import Ticket
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import Manifest, ManifestRef
from unbroken.core.ports import Tier
from unbroken.core.tensors.ownership import Region
from unbroken.store.packs.manifests import load_written
from unbroken.store.packs.shard_reader import ShardReader

_MIN_WAIT_S = 2.0
_POLL_S = 0.005


class Peers:
    """One rank's access to the other ranks' shares of a save.

    A rank waits for the others about as long as its own write took. Leaves that it cannot read by
    then are hashed by the committer, so neither a failed peer nor a failed store can block or fail
    a save.
    """

    def __init__(self, tier: Tier, ticket: Ticket, rank: int) -> None:
        self._tier = tier
        self._rank = rank
        self._prefix = f"unbroken/dcp/{ticket.generation.nonce}/"
        self._step = ticket.step
        self._reader = ShardReader(tier, self._load)
        self._deadline = self._began = time.monotonic()
        is_distributed = (
            dist.is_available()
            and dist.is_initialized()
            and dist.get_world_size() >= ticket.generation.world_size > 1
        )
        self._store = dist.distributed_c10d._get_default_store() if is_distributed else None

    def announce(self, manifest: ManifestRef) -> None:
        """Post this rank's durable manifest. It replaces that of the previous save."""
        now = time.monotonic()
        self._deadline = now + max(_MIN_WAIT_S, now - self._began)
        if self._store is not None:
            with suppress(RuntimeError):
                self._store.set(
                    f"{self._prefix}{self._rank}",
                    msgspec.json.encode((self._step, manifest)).decode(),
                )

    def fetch(self, rank: int, regions: Sequence[Region]) -> bytes | None:
        """Return the concatenated bytes of regions that another rank wrote, or None if they are not
        readable in time.
        """
        try:
            return b"".join(self._reader.read_regions(rank, regions))
        except (Damaged, TimeoutError, RuntimeError):
            return None

    def _load(self, rank: int) -> Manifest:
        key = f"{self._prefix}{rank}"
        while self._store is not None:
            if self._store.check([key]):  # `wait` would block the store for the other threads
                step, ref = msgspec.json.decode(self._store.get(key), type=tuple[int, ManifestRef])
                if step == self._step:
                    return load_written(self._tier, ref, f"rank {rank}")
            if (now := time.monotonic()) > self._deadline:
                break
            time.sleep(max(_POLL_S, (now - self._began) / 100))
        raise TimeoutError(f"rank {rank} has not written step {self._step}")
