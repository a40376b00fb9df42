"""Measure what a job's events cost its coordinator and its leader, with simulated nodes of 8 ranks
each.

Both are the real code, each in a process of its own. All simulated nodes share one connection to
it, so the cost of many connections is missing. The results are CPU times and counts, which other
work on the machine affects little.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import sys

from bench.scale.nodes.meter import NODES_PER_RACK, TIMEOUT_S
from unbroken.core.host.hosts import NODE_TIMEOUT_VARIABLE

PARTS = {"coordinator": "bench.scale.nodes.agents", "leader": "bench.scale.nodes.launchers"}


def main() -> None:
    """Print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[128, 1024, 12_500])
    parser.add_argument("--only", choices=PARTS)
    args = parser.parse_args()
    if min(args.nodes) < 4 * NODES_PER_RACK:
        parser.error(
            f"--nodes: give at least {4 * NODES_PER_RACK}, so that a lost rack has copies in others"
        )
    os.environ[NODE_TIMEOUT_VARIABLE] = str(TIMEOUT_S)  # one process plays all nodes in turn
    results: dict[str, object] = {"simulated": True}
    for part in [args.only] if args.only else PARTS:
        results[part] = by_size = {}
        for size in args.nodes:
            print(f"{part}, {size} nodes", file=sys.stderr)
            by_size[size] = importlib.import_module(PARTS[part]).measure(size)
    print(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
