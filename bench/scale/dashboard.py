"""The dashboard of a synthetic job with a million steps and 1,024 nodes that keeps training, in
headless Chromium.

python -m bench.scale.dashboard
python -m bench.scale.dashboard --picture docs/dashboard.png    # a smaller job, for the manual
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil

from tests.rigs.large_job import large_job
from tests.rigs.monitoring import chromium, dashboard, get
from tests.rigs.waiting import wait_until

STEPS, NODES, LIVE_S = 1_000_000, 1024, 30
REQUESTS = "performance.getEntriesByType('resource')"
FETCHES = f"{REQUESTS}.filter(entry => entry.name.endsWith('/')).map(entry => entry.duration)"
CHART_FETCHES = (
    f"{REQUESTS}.filter(entry => entry.name.includes('charts/metrics')).map(entry => "
    "entry.duration)"
)
WATCH_TASKS = (
    "new PerformanceObserver(list => tasks.push(...list.getEntries().map(task => "
    "task.duration))).observe({type: 'longtask'})"
)


def main() -> None:
    results: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="dashboard-") as folder, chromium() as browser:
        run = large_job(Path(folder), STEPS, NODES)
        began_s = time.monotonic()
        with dashboard(Path(folder), "--price", "2.50") as (process, url):
            server = psutil.Process(process.pid)
            assert f"{STEPS:,}" in get(url).text
            results["state_shown_s"] = time.monotonic() - began_s
            wait_until(
                lambda: time.sleep(0.2) or "unbroken_ettr_ratio" in get(f"{url}/metrics").text,
                "the history",
                600,
            )
            results |= {
                "history_shown_s": time.monotonic() - began_s,
                "history_cpu_s": sum(server.cpu_times()[:2]),
            }

            browser.open(url)
            browser.wait_for_charts()
            results["charts_shown_ms"] = browser.evaluate(
                f"Math.max(...{REQUESTS}.map(entry => entry.responseEnd))"
            )
            results["page_load_ms"] = browser.evaluate(
                "performance.getEntriesByType('navigation')[0].duration"
            )
            browser.evaluate(f"window.tasks = [], {WATCH_TASKS}")
            began_s, cpu_s = time.monotonic(), sum(server.cpu_times()[:2])
            for _ in range(LIVE_S):
                run.train(1, 0.0, lambda step: 2.1)
                time.sleep(1)
            results |= {
                "server_cores": (sum(server.cpu_times()[:2]) - cpu_s)
                / (time.monotonic() - began_s),
                "server_mb": server.memory_info().rss / 1e6,
                "refresh_median_ms": median(browser.evaluate(FETCHES)),
                "refresh_max_ms": max(browser.evaluate(FETCHES)),
                "charts_median_ms": median(browser.evaluate(CHART_FETCHES)),
                "charts_kb": len(get(f"{url}/charts/metrics").content) / 1e3,
                "browser_tasks_over_50_ms": len(browser.evaluate("tasks")),
                "page_kb": len((page := get(url)).content) / 1e3,
                "compressed_kb": page.num_bytes_downloaded / 1e3,
            }
            began_s = time.monotonic()
            run.start(run.step - 10, killed=True)
            wait_until(
                lambda: time.sleep(0.1) or "rank 1: SIGKILL" in browser.text("#verdict"),
                "the failure",
            )
            results["failure_shown_s"] = time.monotonic() - began_s
            assert browser.console() == []
    machine = {"cpus": os.cpu_count(), "machine": platform.machine(), "load": os.getloadavg()[0]}
    print(
        json.dumps(
            {
                "command": "python -m bench.scale.dashboard",
                "machine": machine,
                "steps": STEPS,
                "nodes": NODES,
                **results,
            },
            indent=1,
        )
    )


def picture(path: Path) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="dashboard-") as folder,
        contextlib.chdir(folder),
        chromium() as browser,
    ):
        run = large_job(Path("runs/llama-70b"), 12_000, 128)
        with dashboard(run.folder, "--price", "$2.50") as (_, url):
            wait_until(lambda: "unbroken_ettr_ratio" in get(f"{url}/metrics").text, "the history")
            browser.open(f"{url}/?log=loss", height=2600)
            browser.wait_for_charts()
            path.write_bytes(browser.screenshot(until="#ranks"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--picture",
        type=lambda text: Path(text).absolute(),
        help="Write a screenshot instead of measuring.",
    )
    if target := parser.parse_args().picture:
        picture(target)
    else:
        main()
