"""The rules on synthetic traces, each beside the ordinary behaviour that it must not mistake for a
fault.
"""

import math

import pytest

from unbroken.health.predictor import Predictor
from unbroken.health.records import Device, Sample, worst


def first_alarm(trace, kind="gpu"):
    predictor = Predictor()
    for minute in range(90):
        if findings := predictor.assess(
            60 * minute, Sample([Device("d", kind, "test", values=trace(minute))])
        ):
            return minute, findings[0].rule
    return None


@pytest.mark.parametrize(
    ("kind", "values", "verdict"),
    [
        (
            "gpu",
            {"power_w": 600, "power_limit_w": 400, "throttle_power_cap": 1, "temp_c": 79},
            "healthy",
        ),
        (
            "gpu",
            {"ecc_uncorrected_lifetime": 2, "remapped_rows_uncorrectable": 2, "pcie_replays": 9000},
            "healthy",
        ),
        ("gpu", {"temp_margin_c": -1}, "suspect"),
        ("gpu", {"remap_pending": 1}, "suspect"),
        ("gpu", {"remap_failed": 1}, "failing"),
        ("npu", {"alarm_level": 1}, "suspect"),
        ("npu", {"alarm_level": 3}, "failing"),
        ("host", {"cpu_pressure_pct": 100, "load_per_cpu": 9}, "healthy"),
        (
            "disk",
            {"smart_failed": 0, "available_spare_pct": 0, "spare_threshold_pct": 10},
            "failing",
        ),
    ],
)
def test_limits(kind, values, verdict):
    assert (
        worst(Predictor().assess(0, Sample([Device("d", kind, "test", values=values)]))) == verdict
    )


def test_failing_cooling_is_reported_before_the_limit_but_warming_up_is_not():
    assert first_alarm(lambda minute: {"temp_c": 60 + minute / 2, "power_w": 400}) == (
        40,
        "trend:temp_c",
    )
    assert (
        first_alarm(lambda minute: {"temp_c": 85 - 50 * math.exp(-minute / 5), "power_w": 400})
        is None
    )
    assert (
        first_alarm(lambda minute: {"temp_c": 45 + minute / 2, "power_w": 100 + 6 * minute}) is None
    )


def test_counters_are_judged_by_recent_growth():
    assert first_alarm(lambda minute: {"link_flaps": 200 + minute // 10}, "infiniband") == (
        20,
        "trend:link_flaps",
    )
    assert first_alarm(lambda minute: {"link_flaps": minute // 40}, "infiniband") is None
    assert (
        first_alarm(lambda minute: {"link_flaps": 255 if minute < 5 else 0}, "infiniband") is None
    )


def test_a_link_that_goes_down_differs_from_an_unused_one():
    assert first_alarm(lambda minute: {"link_up": int(minute < 5)}, "ethernet") == (
        5,
        "trend:link_up",
    )
    assert first_alarm(lambda minute: {"link_up": 0}, "ethernet") is None


@pytest.mark.parametrize(
    ("odd", "rules"),
    [
        ({"temp_c": 82}, ["peer:temp_c"]),
        ({"temp_c": 70}, []),
        ({"pcie_width": 4}, ["peer:pcie_width"]),
        ({"sm_clock_mhz": 300}, ["peer:sm_clock_mhz"]),
        ({"sm_clock_mhz": 300, "util_pct": 0}, []),
    ],
)
def test_peers(odd, rules):
    usual = {"temp_c": 55, "util_pct": 100, "sm_clock_mhz": 1900, "pcie_width": 16}
    devices = [
        Device(f"gpu{index}", "gpu", "test", values=usual | odd if index == 5 else usual)
        for index in range(8)
    ]
    assert [(one.device, one.rule) for one in Predictor().assess(0, Sample(devices))] == [
        ("gpu5", rule) for rule in rules
    ]
