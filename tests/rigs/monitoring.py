"""A dashboard process, headless Chromium and Prometheus, all on loopback.

`make monitoring` installs the last two.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.rigs.waiting import wait_until

RULES = Path(__file__).parents[2] / "examples/monitoring/alerts.yml"
TOKEN = "a" * 32
"""Of the dashboards that `dashboard` starts. `get` and `Browser.open` send it."""

PRESS, RELEASE = {"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0}
QUIET = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync"
)


def program(name: str) -> str:
    """Return an installed program's path.

    Where it is missing, the test is skipped; in CI it fails.
    """
    if (path := shutil.which(name)) is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            f"{name} is not installed: run `make monitoring`"
        )
    return path


def get(url: str, **options: Any) -> httpx.Response:
    return httpx.get(url, trust_env=False, timeout=60, **{"auth": ("", TOKEN)} | options)


@contextlib.contextmanager
def server(command: list[str], address: str) -> Iterator[tuple[subprocess.Popen, str]]:
    """Run a server that takes a free port, and return its URL.

    `address` is a pattern that finds the port in its output.
    """
    with (
        tempfile.NamedTemporaryFile() as log,
        subprocess.Popen(command, stdout=log, stderr=log) as process,
    ):
        try:
            wait_until(
                lambda: (
                    process.poll() is not None or re.search(address, Path(log.name).read_text())
                ),
                f"the start of {command}",
            )
            assert process.poll() is None, Path(log.name).read_text()
            yield process, f"http://127.0.0.1:{re.search(address, Path(log.name).read_text())[1]}"
        finally:
            process.kill()


def dashboard(
    folder: Path, *flags: str
) -> contextlib.AbstractContextManager[tuple[subprocess.Popen, str]]:
    return server(
        [
            *("env", f"UNBROKEN_DASHBOARD_TOKEN={TOKEN}", sys.executable, "-m", "unbroken"),
            *("dashboard", str(folder), "--port", "0", *flags),
        ],
        r"127.0.0.1:(\d+)/",
    )


class Browser:
    """One WebDriver session."""

    def __init__(self, client: httpx.Client, session: str) -> None:
        self._client, self._session = client, session

    def call(self, path: str, **body: Any) -> Any:
        response = self._client.post(f"{self._session}/{path}", json=body)
        assert response.is_success, response.text
        return response.json()["value"]

    def open(self, url: str, *, width: int = 1280, height: int = 900, theme: str = "light") -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=metrics)
        media = {"features": [{"name": "prefers-color-scheme", "value": theme}]}
        self.call("goog/cdp/execute", cmd="Emulation.setEmulatedMedia", params=media)
        if url.startswith("http://127"):
            url = str(httpx.URL(url).copy_add_param("token", TOKEN))
        self.call("url", url=url)

    def evaluate(self, expression: str) -> Any:
        return self.call("execute/sync", script=f"return {expression}", args=[])

    def text(self, selector: str) -> str:
        return self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''")

    def point_at(self, selector: str, *actions: dict[str, Any]) -> None:
        """Move the mouse to the middle of an element, and continue with these WebDriver actions."""
        element = self.call("element", using="css selector", value=selector)
        self.evaluate(
            f"document.querySelector({json.dumps(selector)}).scrollIntoView({{block: 'center'}})"
        )
        moves = [
            {"type": "pause", "duration": 100},
            {"type": "pointerMove", "origin": element, "x": 0, "y": 0},
        ]
        self.call(
            "actions", actions=[{"type": "pointer", "id": "mouse", "actions": [*moves, *actions]}]
        )

    def click(self, selector: str, times: int = 1) -> None:
        self.point_at(selector, *[PRESS, RELEASE] * times)

    def drag(self, selector: str, pixels: int) -> None:
        """Drag from the middle of an element to the right."""
        self.point_at(
            selector,
            PRESS,
            {"type": "pointerMove", "origin": "pointer", "x": pixels, "y": 0},
            RELEASE,
        )

    def type(self, selector: str, keys: str) -> None:
        (element,) = self.call("element", using="css selector", value=selector).values()
        self.call(f"element/{element}/value", text=keys)

    def wait_for_charts(self) -> None:
        """Wait until no chart is waiting for its points."""
        script = (
            "!!document.querySelector('.plot canvas') && "
            "!document.querySelector('[aria-busy=true]')"
        )
        wait_until(lambda: self.evaluate(script), "the charts")

    def console(self) -> list[str]:
        """Return the messages since the last call, including violations of the content security
        policy.
        """
        return [entry["message"] for entry in self.call("se/log", type="browser")]

    def screenshot(self, until: str = "main") -> bytes:
        """Return a PNG of the page, from its top to just below the element `until`."""
        height = self.evaluate(
            f"document.querySelector({json.dumps(until)}).getBoundingClientRect().bottom + "
            "scrollY + 12"
        )
        clip = {"x": 0, "y": 0, "width": self.evaluate("innerWidth"), "height": height, "scale": 1}
        shot = self.call(
            "goog/cdp/execute",
            cmd="Page.captureScreenshot",
            params={"clip": clip, "captureBeyondViewport": True},
        )
        return base64.b64decode(shot["data"])


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    options = {
        "binary": program("chromium"),
        "args": [*QUIET.split(), *["--no-sandbox"] * (os.geteuid() == 0)],
    }
    wanted = {
        "capabilities": {
            "alwaysMatch": {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        }
    }
    driver = server([program("chromedriver"), "--port=0"], r"successfully on port (\d+)")
    with driver as (_, url), httpx.Client(trust_env=False, timeout=120) as client:
        session = f"{url}/session/{Browser(client, url).call('session', **wanted)['sessionId']}"
        try:
            yield Browser(client, session)
        finally:
            client.delete(session)


@contextlib.contextmanager
def prometheus(folder: Path, target: str) -> Iterator[str]:
    """Scrape the URL `target` every second, with the shipped alert rules.

    Returns the URL of the API.
    """
    scrape = {
        "job_name": "unbroken",
        "authorization": {"credentials": TOKEN},
        "static_configs": [{"targets": [target.removeprefix("http://")]}],
    }
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [scrape],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    flags = [
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/tsdb",
        "--web.listen-address=127.0.0.1:0",
    ]
    with server([program("prometheus"), *flags], r'"Listening on" address=127.0.0.1:(\d+)') as (
        _,
        url,
    ):
        wait_until(lambda: get(f"{url}/-/ready").is_success, "a ready Prometheus")
        yield f"{url}/api/v1"
