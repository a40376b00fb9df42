"""Measure how long DCP saves and loads block one process: memory snapshots against torch's own
storage.

    python -m bench.dcp_memory [--megabytes 706] [--rounds 5]

Each write finishes before the next arm starts. torch's load reads from the page cache and verifies
nothing.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch.distributed.checkpoint as dcp

from unbroken.integrations.dcp import memory as dcp_memory

WIDTH, WARM_UP = 1024, 2


def main() -> None:
    """Alternate the arms and print the medians as JSON."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=int, default=706)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    state = {
        f"w{i}": torch.randn(WIDTH, WIDTH)
        for i in range(round(args.megabytes * 1e6 / (4 * WIDTH**2)))
    }
    seconds: dict[str, list[float]] = defaultdict(list)

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        seconds[name].append(time.monotonic() - began)

    with tempfile.TemporaryDirectory() as ours, tempfile.TemporaryDirectory() as theirs:
        for step in range(WARM_UP + args.rounds):
            torch._foreach_add_(list(state.values()), 1)
            with timed("dcp_memory.save"):
                dcp_memory.save(state, ours, step=step, keep=1)
            dcp_memory.wait(ours)
            with timed("dcp.async_save"):
                future = dcp.async_save(state, checkpoint_id=theirs)
            future.result()
        for _ in range(WARM_UP + args.rounds):
            with timed("dcp_memory.load"):
                dcp_memory.load(state, ours)
            with timed("dcp.load"):
                dcp.load(state, checkpoint_id=theirs)
    medians = {
        name: round(statistics.median(found[WARM_UP:]), 4) for name, found in seconds.items()
    }
    print(json.dumps({"state_bytes": 4 * WIDTH**2 * len(state), "blocked_s": medians}, indent=1))


if __name__ == "__main__":
    main()
