"""Run a node agent: `python -m unbroken.agent DIR [LINEAGE [FIRST_RANK]]`.

FIRST_RANK is the node's lowest rank. With 0 the agent is the coordinator, otherwise a follower. The
first worker that finds no agent starts this process, or claims one that was started ahead of time
with `--warm` (`warm.py`).
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from collections.abc import Sequence
from functools import partial

from unbroken.agent import warm
from unbroken.agent.channel import address, listen
from unbroken.agent.coordinator import Coordinator
from unbroken.agent.fetched import FetchedPieces
from unbroken.agent.folder import RunFolder
from unbroken.agent.lock import AgentLock
from unbroken.agent.service import NodeAgent, say
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.log import ignore_write_errors
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.paths import check_lineage
from unbroken.store.tiers.choose import identity_of

LOCK_WAIT_S = 10.0
"""How long to wait for an agent that is shutting down."""

_CLUSTER_MODULES = ("unbroken.agent.follower", "unbroken.agent.early_fetch")


def main(argv: Sequence[str] | None = None) -> int:
    """Serve one lineage of a run folder until it is no longer needed, and return the exit code."""
    args = list(sys.argv[1:] if argv is None else argv)
    fetched = FetchedPieces()
    if len(args) == 2 and args[0] == warm.FLAG and args[1].isdecimal():
        for name in _CLUSTER_MODULES:
            importlib.import_module(name)
        from unbroken.agent.early_fetch import start_early_fetch

        claimed = warm.wait_until_claimed(int(args[1]), partial(start_early_fetch, pieces=fetched))
        if claimed is None:
            return 0
        args = claimed
    if not 1 <= len(args) <= 3 or not all(map(str.isdecimal, args[2:])):
        print("usage: python -m unbroken.agent DIR [LINEAGE [FIRST_RANK]]", file=sys.stderr)
        return 2
    directory, lineage = identity_of(args[0]), check_lineage(args[1] if args[1:] else MAIN_LINEAGE)
    first_rank = int(args[2]) if args[2:] else 0
    path = address(directory, lineage, first_rank)
    lock = AgentLock()
    clock = SystemClock()
    if not lock.take(path, clock, LOCK_WAIT_S):
        return 0
    listener = listen(path)
    os.chdir("/")
    ignore_write_errors("stdout")
    ignore_write_errors("stderr")
    say(f"process {os.getpid()} serves {directory}, lineage {lineage}")
    folder = RunFolder(directory, clock, SystemNonces(), lineage)
    # A checkpoint allocates thousands of objects, which triggers full garbage collections. Without
    # the freeze, each would scan the objects of all imported modules again.
    gc.freeze()
    agent: NodeAgent
    if first_rank == 0:
        agent = Coordinator(folder, lock, listener)
    else:
        from unbroken.agent.follower import Follower  # a single node does not load ZeroMQ

        agent = Follower(folder, lock, listener, first_rank)
    agent.fetches.pieces = fetched
    del fetched  # a reference here would keep the memory after the restore
    return agent.run()


if __name__ == "__main__":
    sys.exit(main())
