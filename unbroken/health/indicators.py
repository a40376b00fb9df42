"""The catalogue of indicators: what is measured on each kind of device, in which unit and from
which source.

The names, such as `temp_c`, are the keys of `Device.values` and the columns of recorded telemetry.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

Kind = Literal["gpu", "npu", "infiniband", "ethernet", "disk", "host", "rank", "link"]
ACCELERATOR_KINDS = ("gpu", "npu")


class Indicator(NamedTuple):
    """One measured quantity. A flag is 0 or 1."""

    unit: str
    source: str
    description: str


NVIDIA = "NVML, nvidia-smi, DCGM"
NVIDIA_AMD = f"{NVIDIA}, rocm-smi, amd-smi"
EVERY_VENDOR = f"{NVIDIA_AMD}, npu-smi"

ACCELERATOR = {
    "temp_c": Indicator("C", EVERY_VENDOR, "chip temperature"),
    "power_w": Indicator("W", EVERY_VENDOR, "power draw"),
    "util_pct": Indicator("%", EVERY_VENDOR, "utilization"),
    "mem_used_mib": Indicator("MiB", EVERY_VENDOR, "memory in use"),
    "mem_total_mib": Indicator("MiB", EVERY_VENDOR, "memory size"),
    "mem_temp_c": Indicator("C", NVIDIA_AMD, "memory temperature"),
    "power_limit_w": Indicator("W", NVIDIA_AMD, "enforced power limit"),
    "fan_pct": Indicator("%", NVIDIA_AMD, "fan speed"),
    "sm_clock_mhz": Indicator("MHz", NVIDIA_AMD, "compute clock"),
    "mem_clock_mhz": Indicator("MHz", NVIDIA_AMD, "memory clock"),
    "pcie_width": Indicator("lanes", NVIDIA_AMD, "PCIe link width"),
    "pcie_replays": Indicator("count", NVIDIA_AMD, "PCIe retransmissions"),
    "pcie_gen": Indicator("generation", NVIDIA, "PCIe link generation"),
    "slowdown_temp_c": Indicator("C", NVIDIA, "temperature at which the hardware slows down"),
    "throttle_power_cap": Indicator("flag", NVIDIA, "clocks reduced to meet the power limit"),
    "throttle_sw_thermal": Indicator("flag", NVIDIA, "thermal slowdown by the driver"),
    "throttle_hw_thermal": Indicator("flag", NVIDIA, "thermal slowdown by the hardware"),
    "throttle_power_brake": Indicator("flag", NVIDIA, "external power brake"),
    "throttle_hw_slowdown": Indicator("flag", NVIDIA, "hardware slowdown"),
    "ecc_corrected": Indicator(
        "count", f"{NVIDIA}, amd-smi", "corrected ECC errors since the driver loaded"
    ),
    "ecc_uncorrected": Indicator(
        "count", f"{NVIDIA}, amd-smi", "uncorrected ECC errors since the driver loaded"
    ),
    "ecc_uncorrected_lifetime": Indicator(
        "count", NVIDIA, "uncorrected ECC errors over the device's life"
    ),
    "remapped_rows_correctable": Indicator("count", NVIDIA, "rows remapped after corrected errors"),
    "remapped_rows_uncorrectable": Indicator(
        "count", NVIDIA, "rows remapped after uncorrected errors"
    ),
    "remap_pending": Indicator("flag", NVIDIA, "row remapping is pending"),
    "remap_failed": Indicator("flag", NVIDIA, "row remapping failed"),
    "retired_pages": Indicator("count", NVIDIA, "retired memory pages"),
    "retirement_pending": Indicator("flag", NVIDIA, "page retirement is pending"),
    "temp_margin_c": Indicator(
        "C", "NVML, nvidia-smi", "margin to the maximum operating temperature"
    ),
    "reset_required": Indicator("flag", NVIDIA, "the driver requests a reset or reboot"),
    "nvlinks_up": Indicator("links", "NVML, nvidia-smi", "active NVLinks"),
    "sram_threshold_exceeded": Indicator(
        "flag", NVIDIA, "uncorrectable SRAM errors exceed the vendor's limit"
    ),
    "nvlink_crc_errors": Indicator("count", "NVML, DCGM", "NVLink CRC errors"),
    "nvlink_replays": Indicator("count", "NVML, DCGM", "NVLink retransmissions"),
    "nvlink_recoveries": Indicator("count", "NVML, DCGM", "NVLink recoveries"),
    "junction_temp_c": Indicator("C", "rocm-smi", "hot-spot temperature"),
    "alarm_level": Indicator("level", "npu-smi", "alarm level (1 Warning, 2 Alarm, 3 Critical)"),
    "repair_pending": Indicator(
        "flag", "NVML, nvidia-smi", "the repair of a memory channel or TPC is pending"
    ),
    "memory_unrepairable": Indicator(
        "flag", NVIDIA, "the memory has a fault that cannot be repaired"
    ),
    "banks_without_spare_rows": Indicator(
        "count", "NVML, nvidia-smi", "memory banks with no spare row left"
    ),
    "inforom_corrupted": Indicator("flag", "nvidia-smi", "the infoROM is corrupted"),
    "fabric_pending": Indicator(
        "flag", NVIDIA, "the GPU has not joined the NVLink fabric, so CUDA fails with error 802"
    ),
    "fabric_failed": Indicator("flag", NVIDIA, "the NVLink fabric has failed for this GPU"),
    "fabric_degraded": Indicator(
        "flag", NVIDIA, "the NVLink fabric is degraded, recovering or misconfigured"
    ),
}
PORT = {
    "link_up": Indicator("flag", "sysfs, ibstat", "the link is up"),
    "link_rate_gbps": Indicator("Gb/s", "sysfs, ibstat", "link rate"),
    "link_flaps": Indicator("count", "sysfs", "link losses"),
    "rx_errors": Indicator("count", "sysfs", "receive errors"),
    "tx_discards": Indicator("count", "sysfs", "discarded outgoing packets"),
}
INFINIBAND = {
    "symbol_errors": Indicator("count", "sysfs", "symbol errors"),
    "link_recoveries": Indicator("count", "sysfs", "link error recoveries"),
    "link_required": Indicator("flag", "sysfs, ibstat", "the port is taken to be in use"),
}
ETHERNET = {
    "crc_errors": Indicator("count", "sysfs", "frames with a bad checksum"),
    "tx_errors": Indicator("count", "sysfs", "transmit errors"),
}
HOST = {
    "load_per_cpu": Indicator("ratio", "psutil", "one-minute load per CPU"),
    "mem_available_pct": Indicator("%", "psutil", "available host memory"),
    "disk_free_pct": Indicator("%", "psutil", "free space in the working directory"),
    "cpu_pressure_pct": Indicator("%", "/proc/pressure", "time stalled on CPU in the last minute"),
    "memory_pressure_pct": Indicator(
        "%", "/proc/pressure", "time stalled on memory in the last minute"
    ),
    "io_pressure_pct": Indicator("%", "/proc/pressure", "time stalled on I/O in the last minute"),
    "edac_corrected": Indicator("count", "sysfs", "corrected host memory errors"),
    "edac_uncorrected": Indicator("count", "sysfs", "uncorrected host memory errors"),
}
DISK = {
    "temp_c": Indicator("C", "smartctl", "drive temperature"),
    "smart_failed": Indicator("flag", "smartctl", "the SMART self-assessment failed"),
    "critical_warning": Indicator("bits", "smartctl", "NVMe critical warning"),
    "available_spare_pct": Indicator("%", "smartctl", "spare capacity"),
    "spare_threshold_pct": Indicator("%", "smartctl", "vendor's minimum spare capacity"),
    "wear_pct": Indicator("%", "smartctl", "rated endurance used"),
    "media_errors": Indicator("count", "smartctl", "unrecovered media errors"),
    "reallocated_sectors": Indicator("count", "smartctl", "reallocated sectors"),
    "pending_sectors": Indicator("count", "smartctl", "unreadable sectors awaiting reallocation"),
}
RANK = {
    "compute_s": Indicator(
        "s", "unbroken run", "a rank's time per step in forward, backward and update"
    ),
    "collective_s": Indicator(
        "s", "unbroken run", "a rank's time per step in the gradient exchange"
    ),
    "loader_s": Indicator("s", "unbroken run", "a rank's time per step waiting for data"),
}
LINK = {
    "latency_s": Indicator("s", "unbroken run", "round-trip time to a peer"),
    "loss": Indicator("ratio", "unbroken run", "share of a peer's probe packets that were lost"),
    "bytes_per_s": Indicator("B/s", "unbroken run", "rate of a probe transfer from a peer"),
}

INDICATORS: dict[Kind, dict[str, Indicator]] = {
    "gpu": ACCELERATOR,
    "npu": ACCELERATOR,
    "infiniband": PORT | INFINIBAND,
    "ethernet": PORT | ETHERNET,
    "disk": DISK,
    "host": HOST,
    "rank": RANK,
    "link": LINK,
}

THROTTLE_BITS = {
    "throttle_power_cap": 0x04,
    "throttle_hw_slowdown": 0x08,
    "throttle_sw_thermal": 0x20,
    "throttle_hw_thermal": 0x40,
    "throttle_power_brake": 0x80,
}
"""Positions of the flags in NVIDIA's mask of clock event reasons."""
FABRIC_HEALTH_BITS = (0, 2, 4, 6)
"""Positions of degraded bandwidth, route recovery, unhealthy route and timeout recovery in NVIDIA's
fabric health mask.
"""

FAULTS = {name for name, indicator in (ACCELERATOR | DISK).items() if indicator.unit == "flag"}
FAULTS |= {
    "ecc_uncorrected",
    "alarm_level",
    "critical_warning",
    "media_errors",
    "pending_sectors",
    "banks_without_spare_rows",
}
"""The indicators that are 0 on a good device."""
