"""The dashboard's charts in real Chromium, used with the mouse and the keyboard."""

import re

import pytest

from tests.rigs.large_job import ECC, large_job, write_health, write_telemetry
from tests.rigs.monitoring import TOKEN, chromium, dashboard
from tests.rigs.timed_run import TimedRun
from tests.rigs.waiting import wait_until

pytestmark = pytest.mark.long

STEPS, NODES = 30_000, 1024
MARKUP = "<img src=x onerror=alert(1)>"
LOSS = "#curve .chart:first-child"
END_KEY = "\ue010"


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def tip_at(browser, selector):
    browser.wait_for_charts()
    browser.point_at("h1")
    browser.point_at(selector)
    return wait_until(
        lambda: browser.evaluate("!tip.hidden && tip.textContent"), f"a tooltip at {selector}"
    )


def step_in_the_middle(browser):
    return int(
        re.match(r"step ([\d,]+)\nloss: ", tip_at(browser, f"{LOSS} .u-over"))[1].replace(",", "")
    )


def titles(browser, section):
    browser.wait_for_charts()
    return browser.evaluate(
        f"[...document.querySelectorAll('{section} h3')].map(title => title.textContent)"
    )


def test_a_large_job(tmp_path, browser):
    run = large_job(tmp_path, STEPS, NODES)
    with dashboard(tmp_path, "--price", "2") as (_, url):
        for width, theme in ((390, "dark"), (768, "dark"), (1280, "light")):
            browser.open(url, width=width, theme=theme)
            wait_until(
                lambda: "rank 118 on gpu-0014: its node was lost" in browser.text("#incidents"),
                "the history",
                150,
            )
            assert titles(browser, "#curve") == ["loss", "step time (s)", "lr", "grad_norm"]
            assert browser.evaluate(
                "[...document.querySelectorAll('html, .scroll')].every(e => e.scrollWidth <= "
                "e.clientWidth)"
            )
        assert browser.evaluate("document.querySelectorAll('*').length") < 2000

        assert step_in_the_middle(browser) == pytest.approx(STEPS / 2, rel=0.01)
        share = 100 / browser.evaluate(f"document.querySelector('{LOSS} .u-over').clientWidth")
        browser.drag(f"{LOSS} .u-over", 100)
        assert step_in_the_middle(browser) == pytest.approx(STEPS * (1 + share) / 2, rel=0.01)
        for _ in range(4):
            browser.drag(f"{LOSS} .u-over", 30)
            browser.wait_for_charts()
        assert re.fullmatch(r"step [\d,]+\nloss: 2\.\d+", tip_at(browser, f"{LOSS} .u-over")), (
            "a single step, without a spread"
        )
        browser.click(f"{LOSS} .u-over", times=2)
        assert step_in_the_middle(browser) == pytest.approx(STEPS / 2, rel=0.01)

        linear = browser.evaluate(f"document.querySelector('{LOSS} canvas').toDataURL()")
        browser.click(f"{LOSS} .log")
        assert browser.evaluate(f"document.querySelector('{LOSS} canvas').toDataURL()") != linear
        browser.type("[data-key=smooth]", END_KEY)
        browser.click("[data-key=x][value=time]")
        assert re.fullmatch(
            r"[\d-]+ [\d:]+ UTC\nloss: 2\.\d+ \(.+ to .+\), smoothed 2\.\d+",
            tip_at(browser, f"{LOSS} .u-over"),
        )
        wait_until(
            lambda: browser.evaluate("location.search") == "?log=loss&smooth=0.99&x=time",
            "the choices in the address",
        )

        browser.point_at("h1")  # a header shows the value under the mouse, if there is one
        browser.type("[data-key=search]", "GRAD")
        assert titles(browser, "#curve") == ["grad_norm"]
        run.train(1)
        run.event("metrics", grad_norm=0.125)
        wait_until(lambda: browser.text("#curve .value") == "0.125", "a new point")
        assert browser.evaluate(
            "[document.activeElement.value, document.querySelector('[data-key=smooth]').value]"
        ) == ["GRAD", "0.99"]

        assert re.match(
            r"gpu-0341: failing\n.*ECC.*\n\d+ °C.*\nIf lost now: redo 11 steps from peer",
            tip_at(browser, ".cells .failing"),
        )
        browser.click(".cells .suspect")
        assert browser.evaluate("document.querySelector('#devices input').value") == "gpu-0768"
        assert len(re.findall(r"gpu\d: 6\d", tip_at(browser, "#devices .u-over"))) >= 6
        assert re.match(
            r"rank 4,\d+ on gpu-05\d\d\ncompute: 3\.", tip_at(browser, "#ranks .u-over")
        )
        browser.click("[data-key=colour][value=temp_c]")
        wait_until(
            lambda: (
                browser.evaluate("document.querySelector('.cells .shade-5')?.dataset.node")
                == "gpu-0768"
            ),
            "the hottest node",
        )
        assert browser.console() == []
        browser.open("about:blank")


def test_markup_and_extreme_values_behind_a_token(tmp_path, browser, monkeypatch):
    extremes = {
        "zero": [0, 0],
        "flat": [5, 5],
        "tiny": [1e-320, 0],
        "huge": [-9e299, 9e299],
        "close": [1e15, 1e15 + 1],
        "wide": [1e-40, 1e40],
    }
    run = TimedRun(tmp_path)
    run.start()
    for index in range(2):
        run.train(1)
        run.event(
            "metrics",
            **{MARKUP: index, "negative": -1 - index}
            | {name: values[index] for name, values in extremes.items()},
        )
    run.event("stopped", signal=MARKUP)
    run.start(2)
    run.train(1)
    run.renew_lease(nodes=2)
    write_health(run, 2, {0: ECC}, name=MARKUP + "{}")
    write_telemetry(run, MARKUP + "0", ECC)
    with dashboard(tmp_path) as (_, url):
        browser.open(url.replace("//", f"//anyone:{TOKEN}@"))
        wait_until(lambda: browser.text(".more") == "Show 1 more", "the charts")
        browser.click(".more")
        assert titles(browser, "#curve") == ["loss", "step time (s)", MARKUP, "negative", *extremes]
        assert f"stop: {MARKUP}" in tip_at(browser, "#curve .chart:nth-child(3) .u-over")
        assert f"on {MARKUP}" in tip_at(browser, "#ranks .u-over")
        browser.evaluate("document.querySelectorAll('.log').forEach(button => button.click())")
        browser.click("#nodes .name button")
        assert titles(browser, "#devices")[0] == "temperature (°C)"
        wait_until(
            lambda: browser.evaluate("location.search").count("%3Cimg") == 2,
            "the names in the address",
        )
        assert browser.evaluate("document.images.length") == 0 and browser.console() == []
        browser.open("about:blank")
