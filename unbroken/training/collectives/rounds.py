"""A name for this launch of the workers that is the same on all nodes.

torchrun keeps one store across restarts, so process groups need a new key prefix each time, or they
find the addresses of dead processes. The restart count is such a prefix only in a job with one
node, because each node counts its own failures.
"""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from unbroken.core.ports import SystemClock, SystemNonces, environment
from unbroken.core.protocol.many_keys import get_many, set_many

FIRST_POLL_S, POLL_S = 0.001, 0.02
_CURRENT = "unbroken/round"


def launch_round(timeout_s: float, store: Any = None) -> str:
    """Return the name. Call on all ranks, which wait `timeout_s` for rank 0.

    `store` defaults to the default process group's.
    """
    # Rank 0 hosts a new store, and the ranks may have supervisors that count separately.
    if not environment("TORCHELASTIC_RUN_ID") and environment("UNBROKEN_KEEPER_PID"):
        return "0"
    if int(environment("GROUP_WORLD_SIZE", "1")) == 1 or (
        store is None and not dist.is_initialized()
    ):
        return environment("TORCHELASTIC_RESTART_COUNT", "0")
    return agree(
        store or dist.distributed_c10d._get_default_store(),
        int(environment("RANK")),
        int(environment("WORLD_SIZE")),
        timeout_s,
    )


def agree(store: Any, rank: int, world_size: int, timeout_s: float) -> str:
    """Agree on a new name through a store that may hold the keys of earlier launches.

    Each rank draws a random *nonce*, and rank 0's becomes the name:

    1. Rank 0 writes the name to `_CURRENT`.
    2. Each other rank reads it, and writes its own nonce under that name and its rank. It may have
       read a stale name, so it answers again whenever the name changes.
    3. Rank 0 collects the nonces, and writes the name under each. No earlier launch can have left
       that key, so the rank accepts the name.
    """
    nonce, clock = SystemNonces().nonce(), SystemClock()
    if rank == 0:
        store.set(_CURRENT, nonce)
        nonces = get_many(store, [f"{_CURRENT}/{nonce}/{other}" for other in range(1, world_size)])
        set_many(store, {f"{_CURRENT}/{other.decode()}": nonce for other in nonces})
        return nonce
    answered = ""
    pause_s = FIRST_POLL_S
    deadline_s = clock.monotonic() + timeout_s
    while clock.monotonic() < deadline_s:
        proposed = store.get(_CURRENT).decode()
        # Look for the answer after that read, because rank 0 may already have proposed again.
        if store.check([f"{_CURRENT}/{nonce}"]):
            return str(store.get(f"{_CURRENT}/{nonce}").decode())
        if proposed != answered:
            store.set(f"{_CURRENT}/{proposed}/{rank}", nonce)
            answered, pause_s = proposed, FIRST_POLL_S
        clock.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_S)
    raise RuntimeError(f"the other ranks did not start within {timeout_s:g} s")
