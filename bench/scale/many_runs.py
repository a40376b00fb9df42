"""`status`, `report` and the dashboard on a folder of 200 synthetic runs.

One is damaged, and a fifth keep training.

python -m bench.scale.many_runs [--steps 10000] [--picture FILE]

Exits with 1 if `status` takes more than 5 s, or the page more than 2 s.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.rigs.many_runs import write_team
from tests.rigs.monitoring import chromium, dashboard, get
from tests.rigs.waiting import wait_until

RUNS, LIVE_S = 200, 10
BOUNDS_S = {"status_s": 5.0, "page_while_loading_s": 2.0, "page_s": 2.0}
LOADED_MS = "performance.getEntriesByType('navigation')[0].duration"
CHARTS_MS = "Math.max(...performance.getEntriesByType('resource').map(entry => entry.responseEnd))"


def command(name: str, folder: Path) -> dict[str, float]:
    began_s, cpu_s = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    done = subprocess.run(
        [sys.executable, "-m", "unbroken", name, str(folder), "--json"],
        capture_output=True,
        check=True,
    )
    wall_s, answer = time.monotonic() - began_s, json.loads(done.stdout)
    assert len(answer["runs"]) == RUNS and answer["runs"][0]["state"] == "unreadable"
    cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu_s
    return {
        f"{name}_s": wall_s,
        f"{name}_cpu_s": cpu_s,
        f"{name}_histories": answer["totals"]["runs"],
    }


def measure(folder: Path, steps: int, picture: Path | None) -> dict[str, float]:
    live = write_team(folder, RUNS, steps)
    results = command("status", folder) | command("report", folder)
    with chromium() as browser:
        began_s = time.monotonic()
        with dashboard(folder, "--price", "$2.50") as (process, url):
            server = psutil.Process(process.pid)
            results["server_start_s"] = time.monotonic() - began_s
            browser.open(url)
            results["page_while_loading_s"] = browser.evaluate(LOADED_MS) / 1e3
            assert f"{RUNS} runs" in browser.text("#verdict")
            wait_until(
                lambda: time.sleep(0.5) or f"covers {RUNS - 1} of" in browser.text("#causes"),
                "the histories",
                600,
            )
            results["histories_shown_s"] = time.monotonic() - began_s

            browser.open(url)
            browser.wait_for_charts()
            results |= {
                "page_s": browser.evaluate(LOADED_MS) / 1e3,
                "curves_s": browser.evaluate(CHARTS_MS) / 1e3,
            }
            if picture is not None:
                picture.write_bytes(browser.screenshot(until="#runs tr:nth-child(10)"))
            began_s, cpu_s = time.monotonic(), sum(server.cpu_times()[:2])
            for _ in range(LIVE_S):
                for run in live:
                    run.train(1, 1.0, lambda step: 2.1)
                time.sleep(1)
            results["server_cores"] = (sum(server.cpu_times()[:2]) - cpu_s) / (
                time.monotonic() - began_s
            )
            results |= {
                "server_mb": server.memory_info().rss / 1e6,
                "metrics_s": get(f"{url}/metrics").elapsed.total_seconds(),
            }
            assert (
                browser.console() == []
                and browser.evaluate("document.querySelectorAll('img').length") == 0
            )
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10_000, help="The steps of each run.")
    parser.add_argument("--picture", type=Path, help="Also write a screenshot.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="runs-") as folder:
        results = measure(Path(folder), options.steps, options.picture)
    machine = {"cpus": os.cpu_count(), "machine": platform.machine(), "load": os.getloadavg()[0]}
    print(
        json.dumps(
            {
                "command": "python -m bench.scale.many_runs",
                "machine": machine,
                "runs": RUNS,
                "steps": options.steps,
                **results,
            },
            indent=1,
        )
    )
    if missed := [
        f"{name} is {results[name]:.1f}, above {bound:g}"
        for name, bound in BOUNDS_S.items()
        if results[name] > bound
    ]:
        sys.exit("; ".join(missed))


if __name__ == "__main__":
    main()
