"""Reduce a node's accelerators to a few numbers, by which the dashboard compares the nodes of a
job.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from unbroken.health.indicators import ACCELERATOR_KINDS
from unbroken.health.records import Device

Readings = dict[str, float]
"""Values by indicator."""

_WORST: dict[str, Callable[[list[float]], float]] = {
    "temp_c": max,
    "power_w": max,
    "util_pct": min,
    "mem_used_mib": max,
}


def node_readings(devices: Sequence[Device]) -> Readings:
    """Return the highest temperature, power and memory use, and the lowest utilization.

    A mean would hide one bad device.
    """
    accelerators = [device for device in devices if device.kind in ACCELERATOR_KINDS]
    readings = {}
    for name, worst in _WORST.items():
        if values := [device.values[name] for device in accelerators if name in device.values]:
            readings[name] = round(worst(values), 1)
    return readings
