"""MODELLED: the capture time, the overhead and the steps lost to a kill of the reference jobs.

    python -m bench.overhead.reference_jobs [--rates SELFTEST.json] [--host RESULTS.json]

The bytes and kernels are counted, the host's rates are measured here, and those of the device are
the assumptions in model.py. `--rates` takes the output of `unbroken selftest --json` in their
place. `--host` takes the host's measurements from an earlier result. Otherwise the two narrow jobs
need peft.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import msgspec

from bench.overhead.reference_jobs import host, model
from bench.overhead.reference_jobs.counts import count, reference_jobs
from unbroken.cli.selftest.rates import Rates

FASTER_HOST = 2
"""The jobs are modelled again for a host that runs Python so many times as fast as this one."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", type=Path)
    parser.add_argument("--host", type=Path)
    options = parser.parse_args()

    if options.host:
        earlier = json.loads(options.host.read_text())
        ring = {int(key): host.RingRates(**one) for key, one in earlier["measured_ring"].items()}
        python = {key: host.PythonTimes(**one) for key, one in earlier["measured_python"].items()}
        contention = host.Contention(**earlier["measured_contention"])
    else:
        ring = {threads: host.ring_rates(threads, trials=9) for threads in (1, 2)}
        contention = host.contention(trials=5)
        python = {layout: host.python_times(layout) for layout in ("lora", "fsdp2")}
    threads = model.CORES_PER_RANK - 1
    rates = Rates(
        threads=threads,
        ring_bytes_per_s=contention.ring_bytes_per_s(threads, ring[2].ring / 2),
        link_bytes_per_s=model.LINK_BYTES_PER_S,
        fingerprint_bytes_per_s=model.FINGERPRINT_BYTES_PER_S,
        launch_s=model.LAUNCH_S,
    )
    if options.rates:
        rates = msgspec.convert(json.loads(options.rates.read_text())["rates"], Rates)

    jobs = {}
    for name, job in reference_jobs().items():
        times = python["lora" if job.shards == 1 else "fsdp2"]
        faster = times._replace(
            record_s=times.record_s / FASTER_HOST, snapshot_s=times.snapshot_s / FASTER_HOST
        )
        jobs[name] = {
            "counted": count(job, trails=True)._asdict(),
            "modelled": model.simulate(job, rates, times),
            "modelled_on_a_faster_host": model.simulate(job, rates, faster),
        }
        if job.nodes > 1:
            jobs[name]["modelled_lost_node"] = {
                f"{gbit} Gb/s": model.lose_node(job, rates, times, gbit)
                for gbit in model.NETWORKS_GBIT
            }
    result = {
        "measured_ring": {threads: found._asdict() for threads, found in ring.items()},
        "measured_contention": contention._asdict(),
        "measured_python": {layout: found._asdict() for layout, found in python.items()},
        "rates": msgspec.to_builtins(rates),
        "modelled_copy_of_14_gb_s": model.copy_s(14e9, rates),
        "jobs": jobs,
    }
    print(json.dumps(result, indent=1))


if __name__ == "__main__":
    main()
