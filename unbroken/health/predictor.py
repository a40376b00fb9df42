"""The rules that turn a sample of a node's hardware into findings. `monitor.py` applies them.

A rule is a limit (an uncorrected ECC error), a trend (a counter that grows fast), or a comparison
with *peers*, the node's other devices of the same model (one GPU is much hotter).

A false alarm removes a good node, so only a fault that the hardware or its driver reports is
`failing`. Trends and peer comparisons are heuristics and go no further than `suspect`.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median, median_high

from msgspec import UNSET

from unbroken.health.indicators import ACCELERATOR_KINDS, INDICATORS
from unbroken.health.records import Device, Event, Finding, Sample, Verdict
from unbroken.health.remedies import (
    CABLE,
    COOLING,
    DIAGNOSE,
    DIMM,
    FABRIC,
    REPLACE,
    REPLACE_DRIVE,
    RESEAT,
    RESET,
    RESET_LATER,
)

LIMITS: tuple[tuple[str, float, Verdict, str], ...] = (
    ("remap_failed", 1, "failing", REPLACE),
    ("sram_threshold_exceeded", 1, "failing", REPLACE),
    ("ecc_uncorrected", 1, "failing", RESET),
    ("reset_required", 1, "failing", RESET),
    ("memory_unrepairable", 1, "failing", REPLACE),
    ("fabric_failed", 1, "failing", FABRIC),
    ("fabric_pending", 1, "suspect", FABRIC),
    ("fabric_degraded", 1, "suspect", FABRIC),
    ("repair_pending", 1, "suspect", RESET_LATER),
    (
        "banks_without_spare_rows",
        1,
        "suspect",
        "Plan to replace the GPU: the next error in such a bank cannot be repaired.",
    ),
    ("inforom_corrupted", 1, "suspect", DIAGNOSE),
    ("remap_pending", 1, "suspect", RESET_LATER),
    ("retirement_pending", 1, "suspect", RESET_LATER),
    ("retired_pages", 60, "suspect", REPLACE),
    ("throttle_power_brake", 1, "suspect", "Check the node's power supplies and cables."),
    ("throttle_hw_thermal", 1, "suspect", COOLING),
    ("throttle_sw_thermal", 1, "suspect", COOLING),
    ("throttle_hw_slowdown", 1, "suspect", "Check the node's cooling and power supplies."),
    ("mem_temp_c", 95, "suspect", COOLING),
    (
        "alarm_level",
        2,
        "failing",
        "Drain the node and read the error code with npu-smi info -t health.",
    ),
    ("alarm_level", 1, "suspect", "Read the error code with npu-smi info -t health."),
    ("edac_uncorrected", 1, "failing", DIMM),
    ("memory_pressure_pct", 50, "suspect", "Reduce the use of host memory."),
    ("smart_failed", 1, "failing", REPLACE_DRIVE),
    ("critical_warning", 1, "failing", REPLACE_DRIVE),
    ("wear_pct", 100, "suspect", REPLACE_DRIVE),
    ("pending_sectors", 1, "suspect", REPLACE_DRIVE),
    (
        "media_errors",
        1,
        "suspect",
        "Verify the checkpoints on the drive, and replace it if the count grows.",
    ),
)
"""(indicator, lowest value that triggers, severity, remedy).

The first match for an indicator counts.
"""

WINDOW_MIN = 30
GROWTH = {
    "ecc_corrected": (1000, DIAGNOSE),
    "edac_corrected": (1000, DIAGNOSE),
    "remapped_rows_correctable": (2, DIAGNOSE),
    "remapped_rows_uncorrectable": (1, RESET_LATER),
    "pcie_replays": (240, RESEAT),
    "nvlink_crc_errors": (1000, DIAGNOSE),
    "nvlink_replays": (1000, DIAGNOSE),
    "nvlink_recoveries": (1, DIAGNOSE),
    "link_flaps": (2, CABLE),
    "link_recoveries": (2, CABLE),
    "symbol_errors": (100, CABLE),
    "rx_errors": (1000, CABLE),
    "crc_errors": (100, CABLE),
    "reallocated_sectors": (1, REPLACE_DRIVE),
}
"""The increase of a counter within the window that is suspect. An old total says little."""
LINKS = {"link_up": CABLE, "link_rate_gbps": CABLE, "nvlinks_up": DIAGNOSE}
STORMS = {"edac": 100, "mce": 100, "pcie": 200, "amdgpu": 1000}
"""The number of corrected errors in a kernel log that is suspect, by kind of event."""

NVME_TEMPERATURE = 0x02
NVME_RELIABILITY = 0x04
DEFAULT_TEMP_LIMIT_C = 95
BUSY_PCT = 80
MIN_PEERS = 4
PEER_TEMP_EXCESS_C = 25
PEER_CLOCK_RATIO = 0.6
GPUS_PER_BOARD = 8
BOARD_NVLINKS = {"A100-SXM": 12, "H100 80GB HBM3|H100-SXM|NVIDIA [HB]200$": 18}
"""The NVLinks of each GPU on an HGX board, by model.

A failed NVSwitch takes links from all GPUs alike.
"""

History = Sequence[tuple[float, dict[str, float]]]


class Predictor:
    """Assesses successive samples of one node.

    Keeps one reading per device and minute, for 30 minutes.

    Args:
        expected_accelerators: Fewer GPUs or NPUs than this is a fault.
    """

    def __init__(self, expected_accelerators: int = 0) -> None:
        self._expected = expected_accelerators
        self._history: dict[str, deque[tuple[float, dict[str, float]]]] = {}
        self._best_links: dict[tuple[str, str], float] = {}

    def assess(self, now: float, sample: Sample) -> list[Finding]:
        """Return what is wrong with the node. `now` is in seconds on any monotonic clock."""
        findings = list(_from_events(sample.events))
        found = sum(device.kind in ACCELERATOR_KINDS for device in sample.devices)
        if found < self._expected:
            reason = f"found {found} of {self._expected} accelerators"
            findings.append(
                Finding(
                    "host", "failing", "lost", reason, "Drain the node and check the kernel log."
                )
            )
        groups: dict[tuple[str, str | None, str], list[Device]] = {}
        for device in sample.devices:
            history = [
                entry
                for entry in self._history.get(device.key, ())
                if now - entry[0] <= WINDOW_MIN * 60
            ]
            history.append((now, device.values))
            findings += [
                *_limits(device),
                *_growth(device, history),
                *_heating(device, history),
                *self._lost_links(device),
            ]
            groups.setdefault((device.kind, device.name, device.peer_group), []).append(device)
        for group in groups.values():
            findings += [*_outliers(group), *_narrow_links(group)]
        for device in sample.devices:
            self._remember(now, device)
        return findings

    def _remember(self, now: float, device: Device) -> None:
        history = self._history.setdefault(device.key, deque(maxlen=WINDOW_MIN + 1))
        if not history or now - history[-1][0] >= 60:
            history.append((now, device.values))
        for name in LINKS.keys() & device.values.keys():
            self._best_links[device.key, name] = max(
                device.values[name], self._best_links.get((device.key, name), 0)
            )

    def _lost_links(self, device: Device) -> Iterator[Finding]:
        for name, remedy in LINKS.items():
            best = self._best_links.get((device.key, name), 0)
            if device.values.get(name, best) < best:
                yield Finding(
                    device.id,
                    "suspect",
                    f"trend:{name}",
                    f"{name} fell from {best:g} to {device.values[name]:g}",
                    remedy,
                )


def _from_events(events: Sequence[Event]) -> Iterator[Finding]:
    for event in events:
        if event.severity != "healthy":
            yield Finding(
                event.device, event.severity, event.kind, event.summary, event.remedy, event.is_ecc
            )
        elif event.kind in STORMS and event.corrected >= STORMS[event.kind]:
            yield Finding(
                event.device,
                "suspect",
                f"storm:{event.kind}",
                f"{event.summary}: {event.corrected} in the log",
                event.remedy,
            )


def _limits(device: Device) -> Iterator[Finding]:
    values = dict(device.values)
    if values.get("throttle_power_brake") or values.get("throttle_hw_thermal"):
        values.pop("throttle_hw_slowdown", None)  # its cause is reported instead
    if _is_only_worn_or_hot(values):  # such a drive is suspect, and `LIMITS` would call it failing
        values.pop("smart_failed", None)  # smartctl derives it from the warning
        if int(values.pop("critical_warning")) & NVME_TEMPERATURE:
            yield Finding(
                device.id,
                "suspect",
                "critical_warning",
                "the drive's temperature is outside its limits",
                COOLING,
            )
    for name, limit, severity, remedy in LIMITS:
        if values.get(name, 0) >= limit:
            value, (unit, _, description) = values.pop(name), INDICATORS[device.kind][name]
            amount = f"{value:g} {unit}" if unit in ("C", "%") else f"{value:g}"
            reason = description if unit == "flag" else f"{description}: {amount}"
            yield Finding(
                device.id, severity, name, reason, remedy, is_ecc=name == "ecc_uncorrected" or UNSET
            )
    if values.get("link_required") and values.get("link_up") == 0:
        yield Finding(
            device.id,
            "suspect",
            "peer:link_up",
            "the link is down",
            f"{CABLE} If the port is unused, leave it out of NCCL_IB_HCA.",
        )
    if (margin := _thermal_margin(values)) is not None and margin <= 0:
        yield Finding(
            device.id,
            "suspect",
            "temp_c",
            f"the temperature has reached its limit (margin {margin:g} C)",
            COOLING,
        )
    if (spare := values.get("available_spare_pct", 100)) < (
        minimum := values.get("spare_threshold_pct", 0)
    ):
        reason = (
            f"available spare capacity is {spare:g} %, below the vendor's minimum of {minimum:g} %"
        )
        yield Finding(device.id, "failing", "available_spare_pct", reason, REPLACE_DRIVE)


def _is_only_worn_or_hot(values: dict[str, float]) -> bool:
    """Return True for an NVMe warning about a drive that still works.

    Many drives set the reliability bit as soon as they reach their rated endurance.
    """
    warning = int(values.get("critical_warning", 0))
    is_only_worn = values.get("wear_pct", 0) >= 100 and not values.get("media_errors")
    harmless = NVME_TEMPERATURE | (NVME_RELIABILITY if is_only_worn else 0)
    return warning > 0 and not warning & ~harmless


def _thermal_margin(values: dict[str, float]) -> float | None:
    """Return the degrees that are left below the device's limit, or None without a reading."""
    if "temp_margin_c" in values or "temp_c" not in values:
        return values.get("temp_margin_c")
    return (values.get("slowdown_temp_c") or DEFAULT_TEMP_LIMIT_C) - values["temp_c"]


def _growth(device: Device, history: History) -> Iterator[Finding]:
    for name, (limit, remedy) in GROWTH.items():
        if name not in device.values:
            continue
        counts = (values[name] for _, values in history if name in values)
        # A decrease is a counter reset.
        increase = sum(max(0, after - before) for before, after in pairwise(counts))
        if increase >= limit:
            reason = (
                f"{INDICATORS[device.kind][name].description}: {increase:g} more within "
                f"{WINDOW_MIN} minutes"
            )
            yield Finding(device.id, "suspect", f"trend:{name}", reason, remedy)


def _heating(device: Device, history: History) -> Iterator[Finding]:
    """Report a steady rise at constant power.

    The warm-up after a job starts flattens out and does not count.
    """
    points = [
        (time, values["temp_c"], values["power_w"])
        for time, values in history
        if "temp_c" in values and "power_w" in values
    ]
    margin, third = _thermal_margin(device.values), len(points) // 3
    if margin is None or margin <= 0 or third < 5:
        return
    parts = points[:third], points[third:-third], points[-third:]
    times, temps, powers = (
        [median(point[column] for point in part) for part in parts] for column in range(3)
    )
    early, late = temps[1] - temps[0], temps[2] - temps[1]
    # The medians of the history's thirds rise by 2 C or more each time, the rise has hardly slowed,
    # and the power has grown by at most 5 %.
    if min(early, late) >= 2 and late >= 0.7 * early and powers[2] <= 1.05 * powers[0]:
        minutes = margin / late * (times[2] - times[1]) / 60
        if minutes <= WINDOW_MIN:
            reason = (
                "the temperature is rising at constant power and would reach its limit in "
                f"{minutes:.0f} minutes"
            )
            yield Finding(device.id, "suspect", "trend:temp_c", reason, COOLING)


def _outliers(group: list[Device]) -> Iterator[Finding]:
    """Compare busy devices of one model with their median.

    Idle ones cool down and slow their clocks.
    """
    for name, remedy in (
        ("temp_c", COOLING),
        ("sm_clock_mhz", "Check the device's power limit, clock settings and cooling."),
    ):
        readings = _readings(_busy(group), name)
        if len(readings) < MIN_PEERS:
            continue
        typical = median_high(value for _, value in readings)
        for device_id, value in readings:
            is_outlier = (
                value > typical + PEER_TEMP_EXCESS_C
                if name == "temp_c"
                else value < typical * PEER_CLOCK_RATIO
            )
            if is_outlier:
                yield Finding(
                    device_id,
                    "suspect",
                    f"peer:{name}",
                    f"{name} is {value:g}; the median of its peers is {typical:g}",
                    remedy,
                )


def _narrow_links(group: list[Device]) -> Iterator[Finding]:
    """Compare links with the best of their peers.

    With the median, a fault would vanish once it affects most of them.
    """
    model = group[0].name or ""
    ports = [
        device
        for device in group
        if device.values.get("link_required") and device.values.get("link_up")
    ]
    yield from _below_best(_readings(ports, "link_rate_gbps"), "link_rate_gbps", CABLE)

    widths = _readings(_busy(group), "pcie_width")  # an idle GPU may narrow its link
    if len(widths) >= MIN_PEERS:
        # Their boards mix x16 and x8 slots.
        is_workstation = re.search("GeForce|RTX|Quadro|TITAN|Radeon", model)
        yield from _below_best(widths, "pcie_width", RESEAT, share=0.5 if is_workstation else 1)

    nvlinks = _readings(group, "nvlinks_up")
    on_board = max(
        (count for pattern, count in BOARD_NVLINKS.items() if re.search(pattern, model)), default=0
    )
    if len(nvlinks) >= MIN_PEERS:
        yield from _below_best(
            nvlinks,
            "nvlinks_up",
            DIAGNOSE,
            at_least=on_board if len(nvlinks) >= GPUS_PER_BOARD else 0,
        )


def _below_best(
    readings: list[tuple[str, float]],
    name: str,
    remedy: str,
    *,
    share: float = 1,
    at_least: float = 0,
) -> Iterator[Finding]:
    """Report the devices below `share` of the best reading, or of `at_least` if that is higher."""
    best = max([at_least, *(value for _, value in readings)])
    for device_id, value in readings:
        if value < best * share:
            yield Finding(
                device_id,
                "suspect",
                f"peer:{name}",
                f"{name} is {value:g} instead of {best:g}",
                remedy,
            )


def _busy(group: list[Device]) -> list[Device]:
    return [device for device in group if device.values.get("util_pct", 0) >= BUSY_PCT]


def _readings(devices: list[Device], name: str) -> list[tuple[str, float]]:
    return [(device.id, device.values[name]) for device in devices if name in device.values]
