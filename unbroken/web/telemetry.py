"""Read one node's recorded telemetry, for the dashboard's device charts."""

from __future__ import annotations

import contextlib
import csv
import math
from collections import defaultdict
from functools import lru_cache
from pathlib import Path

import numpy as np

from unbroken.health.files import node_directory
from unbroken.reporting.timeline import to_unix
from unbroken.web.series import Points

SHOWN = {
    "temp_c": "temperature (°C)",
    "power_w": "power (W)",
    "util_pct": "utilization (%)",
    "mem_used_mib": "memory in use (MiB)",
    "sm_clock_mhz": "compute clock (MHz)",
    "ecc_corrected": "corrected ECC errors",
    "compute_s": "compute per step (s)",
    "loader_s": "wait for data per step (s)",
    "collective_s": "collectives per step (s)",
    "load_per_cpu": "host load per CPU",
    "mem_available_pct": "host memory available (%)",
}
"""The title of each indicator that has a chart."""

MAX_BYTES = 32 << 20
"""Only this much of a node's newest telemetry is read.

It is all that a monitor keeps by default.
"""

Telemetry = dict[str, dict[str, Points]]
"""Rows of (Unix time, value) in time order, by indicator and device."""


def read_telemetry(root: Path, node: str) -> Telemetry:
    """Return the `SHOWN` readings of a node.

    Telemetry is advisory, so files and rows that cannot be read are skipped.
    """
    parts: dict[str, dict[str, list[Points]]] = defaultdict(lambda: defaultdict(list))
    left = MAX_BYTES
    for path in sorted(node_directory(root, node).glob("telemetry-*.csv"), reverse=True):
        with contextlib.suppress(OSError):  # the monitor deletes its oldest file at any time
            found = path.stat()
            for (indicator, device), points in _read_file(
                path, found.st_mtime_ns, found.st_size, min(left, found.st_size)
            ).items():
                parts[indicator][device].append(points)
            left -= found.st_size
        if left <= 0:
            break
    return {
        indicator: {device: _in_order(some) for device, some in devices.items()}
        for indicator, devices in parts.items()
    }


def _in_order(parts: list[Points]) -> Points:
    points = np.concatenate(parts)
    return points[np.argsort(points[:, 0], kind="stable")]


@lru_cache(maxsize=64)
def _read_file(
    path: Path, modified_ns: int, size: int, wanted: int
) -> dict[tuple[str, str], Points]:
    """Parse the last `wanted` bytes. `modified_ns` is only part of the cache's key."""
    with path.open("rb") as file:
        header = file.readline(1 << 16).decode(errors="replace").strip().split(",")
        if size - wanted > file.tell():
            file.seek(size - wanted)
            file.readline(1 << 16)
        *lines, _unfinished = file.read(wanted).decode(errors="replace").split("\n")
    if "time" not in header or "device" not in header:
        return {}
    time_at, device_at = header.index("time"), header.index("device")
    shown = [(name, index) for index, name in enumerate(header) if name in SHOWN]
    found: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    with contextlib.suppress(csv.Error):
        for row in csv.reader(lines):
            with contextlib.suppress(ValueError, IndexError):
                time_s = to_unix(row[time_at])
                for name, index in shown:
                    if row[index] and math.isfinite(value := float(row[index])):
                        found[name, row[device_at]].append((time_s, value))
    return {key: np.array(rows) for key, rows in found.items()}
