"""The dashboard in real Chromium and under a real Prometheus."""

from __future__ import annotations

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.rigs.launched import WARM, launched
from tests.rigs.monitoring import RULES, Browser, chromium, dashboard, get, program, prometheus
from tests.rigs.timed_run import TimedRun
from tests.rigs.waiting import wait_for_exit, wait_until

pytestmark = pytest.mark.long

MARKUP = "<img src=x onerror=alert(1)>"
SCRIPT = f"""
import torch, unbroken
def allowed(name):
    wait_for(lambda: os.path.exists(os.path.join(FOLDER, name)), 240)

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
data = unbroken.Batches(torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1)), global_batch=8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
folder = os.path.join(FOLDER, {MARKUP!r})
run = unbroken.Run(folder, model=model, optimizer=optimizer, data=data, total_steps=30, lose_at_most="5 steps")
for batch in run:
    if (ATTEMPT, batch.step, RANK) == (0, 13, 1):
        allowed("kill")
        os.kill(os.getpid(), signal.SIGKILL)
    if batch.step == 22:
        allowed("finish")
    for micro in batch:
        micro.backward((model(micro.x) - micro.y).square().mean())
    run.step()
    run.log({{{MARKUP!r}: batch.step}})
"""  # noqa: E501


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


def shown(browser: Browser, selector: str, text: str) -> None:
    wait_until(lambda: text in browser.text(selector), f"{text!r} in {selector}", 120)


def test_a_live_run_with_a_kill_a_stall_and_killed_dashboards(
    tmp_path: Path, browser: Browser
) -> None:
    def firing() -> set[str]:
        return {
            one["labels"]["alertname"]
            for one in get(f"{api}/alerts").json()["data"]["alerts"]
            if one["state"] == "firing"
        }

    def query(expression: str) -> list[str]:
        return [
            one["value"][1]
            for one in get(f"{api}/query", params={"query": expression}).json()["data"]["result"]
        ]

    def own_dashboards() -> list[str]:
        return re.findall(r"the dashboard is at (\S+)", job.stderr)

    def own_process() -> psutil.Process:
        return next(
            one
            for one in psutil.Process(job.process.pid).children()
            if "dashboard" in one.cmdline()
        )

    with (
        dashboard(tmp_path / MARKUP, "--stall-after", "4s") as (process, url),
        prometheus(tmp_path, url) as api,
        launched(tmp_path, SCRIPT, *WARM, "--nproc-per-node", "3", "--dashboard", "0") as job,
    ):
        browser.open(url)
        browser.evaluate("window.isFirstLoad = true")
        shown(browser, "#tiles", "Step\n12\n")
        shown(browser, "#incidents", "None so far")
        (tmp_path / "kill").touch()
        shown(browser, "#incidents", "rank 1: SIGKILL")
        shown(browser, "#curve", MARKUP)
        assert browser.evaluate("window.isFirstLoad") and browser.text("h1").endswith(MARKUP)
        assert browser.evaluate("document.images.length") == 0

        wait_until(
            lambda: query("unbroken_step") == ["21"] and firing() == {"UnbrokenRunStalled"},
            "the alert",
        )
        shown(browser, "#verdict", "has not finished a step")
        wait_until(
            lambda: get(f"{url}/charts/metrics").json()["range"][1] == 21,
            "a step after the last checkpoint in the chart",
        )
        assert query('unbroken_incidents_total{kind="failure"}') == ["1"]
        subprocess.run(
            [program("promtool"), "check", "metrics"],
            input=get(f"{url}/metrics").content,
            check=True,
        )
        for panel in json.loads(RULES.with_name("grafana.json").read_text())["panels"]:
            for target in panel["targets"]:
                expression = (
                    target["expr"]
                    .replace("$instance", url.removeprefix("http://"))
                    .replace("$run", "any")
                )
                assert query(expression) or panel["title"] == "Spent", panel
        assert browser.console() == []

        address, token = wait_until(own_dashboards, "the launcher's dashboard")[0].split("?token=")
        assert "unbroken_step 21.0" in get(f"{address}metrics", auth=("", token)).text
        own_process().kill()
        wait_until(lambda: len(own_dashboards()) == 2, "its restart")
        restarted = own_process()
        process.kill()
        shown(browser, "#offline", "out of date")
        (tmp_path / "finish").touch()
        assert job.wait() == 0 and job.outcome()["restarts"] == 1
        wait_for_exit(restarted.pid)


def test_ctrl_c_ends_the_dashboard_and_the_folder_is_unchanged(tmp_path: Path) -> None:
    run = TimedRun(tmp_path)
    run.start()
    run.train(5)
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    with dashboard(tmp_path) as (process, url):
        wait_until(lambda: "unbroken_ettr_ratio 0.5" in get(f"{url}/metrics").text, "the ledger")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before


def test_promtool_accepts_the_rules() -> None:
    subprocess.run([program("promtool"), "check", "rules", RULES], check=True)
