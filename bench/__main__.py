"""Run the short benchmarks and write their results to bench/results/."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

BENCHES = {"reproducible_sums": "reduce.json", "run_step_cost": "step_path.json", "reduction_vs_ddp": "ordered.json"}


def main() -> None:
    """Run them in sequence, so that they do not compete for cores."""
    results = Path(__file__).parent / "results"
    results.mkdir(exist_ok=True)
    for name, result in BENCHES.items():
        print(f"bench/{name}.py ...", flush=True)
        done = subprocess.run([sys.executable, "-W", "ignore", "-m", f"bench.{name}"], stdout=subprocess.PIPE, text=True, check=True)
        (results / result).write_text(done.stdout[done.stdout.index("{") :])
        print(done.stdout)


if __name__ == "__main__":
    main()
