"""Parse a scrape of NVIDIA's DCGM exporter, with the field names from before and after
version 4.9.
"""

from __future__ import annotations

import math
import re

from unbroken.health.records import MIB, Device, Sample, TooManyDevices, pci_address
from unbroken.health.xids import xid_event

SOURCE = "DCGM"
FIELDS = {
    "temp_c": ("GPU_TEMP", "GPU_TEMP_CELSIUS"),
    "mem_temp_c": ("MEMORY_TEMP", "MEMORY_TEMP_CELSIUS"),
    "slowdown_temp_c": ("SLOWDOWN_TEMP",),
    "power_w": ("POWER_USAGE", "BOARD_POWER_WATTS"),
    "power_limit_w": (
        "ENFORCED_POWER_LIMIT",
        "POWER_MGMT_LIMIT",
        "BOARD_POWER_LIMIT_ENFORCED_WATTS",
    ),
    "util_pct": ("GPU_UTIL", "GPU_UTIL_RATIO"),
    "fan_pct": ("FAN_SPEED",),
    "mem_used_mib": ("FB_USED", "FB_USED_BYTES"),
    "mem_total_mib": ("FB_TOTAL", "FB_CAPACITY_BYTES"),
    "sm_clock_mhz": ("SM_CLOCK", "SM_CLOCK_HERTZ"),
    "mem_clock_mhz": ("MEM_CLOCK", "MEMORY_CLOCK_HERTZ"),
    "pcie_gen": ("PCIE_LINK_GEN",),
    "pcie_width": ("PCIE_LINK_WIDTH",),
    "pcie_replays": ("PCIE_REPLAY_COUNTER", "PCIE_REPLAY_TOTAL"),
    "ecc_corrected": ("ECC_SBE_VOL_TOTAL",),
    "ecc_uncorrected": ("ECC_DBE_VOL_TOTAL",),
    "ecc_uncorrected_lifetime": ("ECC_DBE_AGG_TOTAL",),
    "remapped_rows_correctable": ("CORRECTABLE_REMAPPED_ROWS", "ROW_REMAP_CORRECTABLE_TOTAL"),
    "remapped_rows_uncorrectable": ("UNCORRECTABLE_REMAPPED_ROWS", "ROW_REMAP_UNCORRECTABLE_TOTAL"),
    "remap_pending": ("ROW_REMAP_PENDING",),
    "remap_failed": ("ROW_REMAP_FAILURE", "ROW_REMAP_FAILED"),
    "retirement_pending": ("RETIRED_PENDING", "PAGE_RETIRED_PENDING"),
    "nvlink_replays": (
        "NVLINK_REPLAY_ERROR_COUNT_TOTAL",
        "NVLINK_REPLAY_TOTAL",
        "NVLINK_ERROR_DL_REPLAY",
    ),
    "nvlink_recoveries": (
        *("NVLINK_RECOVERY_ERROR_COUNT_TOTAL", "NVLINK_RECOVERY_TOTAL", "NVLINK_ERROR_DL_RECOVERY"),
        *("NVLINK_COUNT_LINK_RECOVERY_EVENTS", "NVLINK_RECOVERY_EVENT_TOTAL"),
    ),
    "sram_threshold_exceeded": ("THRESHOLD_SRM", "SRAM_EXCEEDED"),
    "memory_unrepairable": ("MEMORY_UNREPAIRABLE_FLAG", "MEMORY_UNREPAIRABLE"),
}
SUMMED = {
    "retired_pages": re.compile("(PAGE_)?RETIRED_[SD]BE(_TOTAL)?"),
    "nvlink_crc_errors": re.compile(
        r"NVLINK_(CRC_\w+_TOTAL|ERROR_DL_CRC|COUNT_RX_ERRORS|RX_ERROR_TOTAL)"
    ),
}
SCALES = {"HERTZ": 1e-6, "BYTES": 1 / MIB, "RATIO": 100}

_SERIES = re.compile(r"(\w+)\s*(?:\{(.*)\})?\s+(\S+)(?:\s+\d+)?")
_LABEL = re.compile(r'\b(\w+)="((?:[^"\\]|\\.)*)"')


def parse(text: str) -> Sample:
    """Parse a scrape. The MIG instances of a GPU count as one device."""
    gpus: dict[tuple[str, str], list[tuple[str, dict[str, str], float]]] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line.startswith("DCGM_"):
            continue
        series = _SERIES.fullmatch(line)
        if series is None:
            raise ValueError(f"line {number} is not a complete metric")
        labels = {name.lower(): value for name, value in _LABEL.findall(series[2] or "")}
        if index := labels.get("gpu") or labels.get("uuid"):
            field = series[1].removeprefix("DCGM_FI_DEV_")
            gpus.setdefault((labels.get("hostname", ""), index), []).append(
                (field, labels, float(series[3]))
            )
            TooManyDevices.check(len(gpus))
    sample = Sample()
    has_many_hosts = len({host for host, _ in gpus}) > 1
    for (host, index), metrics in gpus.items():
        _add_gpu(sample, f"{host}/gpu{index}" if has_many_hosts else f"gpu{index}", metrics)
    return sample


def _add_gpu(sample: Sample, name: str, metrics: list[tuple[str, dict[str, str], float]]) -> None:
    labels = metrics[0][1]
    driver = labels.get("dcgm_fi_driver_version") or labels.get("dcgm_fi_system_driver_version")
    device = Device(
        name,
        "gpu",
        SOURCE,
        labels.get("modelname"),
        labels.get("uuid"),
        pci_address(labels.get("pci_bus_id", "")),
        driver,
    )
    # Field -> MIG instance, or "" for the whole GPU -> reading.
    fields: dict[str, dict[str, str]] = {}
    xids = set()
    for field, labels, value in metrics:
        fields.setdefault(field, {})[labels.get("gpu_i_id", "")] = (
            "blank" if _is_blank(value) else str(value)
        )
        if _is_blank(value):
            continue
        if field in ("XID_ERRORS", "XID_ERROR"):
            xids.add(int(value))
        elif field.startswith("DCGM_EXP_XID_ERRORS") and value:
            xids.add(int(labels.get("xid", 0)))
        else:
            _put_state(device, field, int(value))
    for indicator, names in FIELDS.items():
        for field in filter(fields.__contains__, names):
            readings = [fields[field][""]] if "" in fields[field] else list(fields[field].values())
            # Memory (FB) is summed over the MIG instances. For other fields, the first one counts.
            is_per_instance = field.startswith("FB_") and "blank" not in readings
            device.put(
                indicator,
                sum(map(float, readings)) if is_per_instance else readings[0],
                SCALES.get(field.rpartition("_")[2], 1),
            )
    for indicator, pattern in SUMMED.items():
        device.put_sum(
            indicator,
            [next(iter(fields[field].values())) for field in fields if pattern.fullmatch(field)],
        )
    sample.devices.append(device)
    sample.events += [xid_event(name, code) for code in sorted(xids - {0})]


def _put_state(device: Device, field: str, value: int) -> None:
    if field in ("CLOCKS_EVENT_REASONS", "CLOCK_THROTTLE_REASONS"):
        device.put_throttle_mask(value)
    elif field in ("GET_GPU_RECOVERY_ACTION", "GPU_RECOVERY_ACTION"):
        device.put("reset_required", value != 0)
    elif field == "FABRIC_HEALTH_MASK":
        device.put_fabric_health(value)
    elif field == "FABRIC_MANAGER_STATUS" and 1 <= value <= 4:
        # Not started, in progress, success, failure.
        device.put("fabric_pending", value <= 2)
        device.put("fabric_failed", value == 4)


def _is_blank(value: float) -> bool:
    """DCGM marks a missing reading with a value at the top of the int32 range, or from 2**47 on."""
    return not math.isfinite(value) or value >= 2**47 or 0x7FFFFFF0 <= value <= 0x7FFFFFFF
