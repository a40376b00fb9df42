"""Run the short benchmarks and write their results to bench/results/."""

from __future__ import annotations

from bench.record import record

BENCHES = {
    "reproducible_sums": "reduce",
    "run_step_cost": "step_path",
    "reduction_vs_ddp": "ordered",
}


def main() -> None:
    """Run them in sequence, so that they do not compete for cores."""
    for module, name in BENCHES.items():
        print(f"bench/{module}.py ...", flush=True)
        record(name, module)


if __name__ == "__main__":
    main()
