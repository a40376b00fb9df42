"""Parse `rocm-smi --json` for AMD GPUs, and its Hygon derivative."""

from __future__ import annotations

import re

import msgspec

from unbroken.health.formats.text import json_part
from unbroken.health.records import MIB, Device, Sample, pci_address

SOURCE = "rocm-smi"
FIELDS = {
    # The MI300 has no edge sensor.
    "temp_c": ("temperature (sensor edge) (c)", "temperature (sensor junction) (c)"),
    "junction_temp_c": ("temperature (sensor junction) (c)",),
    "mem_temp_c": ("temperature (sensor memory) (c)", "temperature (sensor mem) (c)"),
    "power_w": ("average graphics package power (w)", "current socket graphics package power (w)"),
    "power_limit_w": ("max graphics package power (w)",),
    "util_pct": ("gpu use (%)", "dcu use (%)"),
    "fan_pct": ("fan speed (%)",),
    "mem_used_mib": ("vram total used memory (b)", "vram total used memory (mib)"),
    "mem_total_mib": ("vram total memory (b)", "vram total memory (mib)"),
    "sm_clock_mhz": ("sclk clock speed",),
    "mem_clock_mhz": ("mclk clock speed",),
    "pcie_replays": ("pcie replay count",),
}


def parse(text: str) -> Sample:
    """Parse a report made with any selection of `--show` options."""
    report = msgspec.json.decode(json_part(text), type=dict[str, dict[str, object]])
    sections = {
        name: {key.lower().rstrip(": "): str(value) for key, value in fields.items()}
        for name, fields in report.items()
    }
    driver = sections.get("system", {}).get("driver version")
    sample = Sample()
    for card, fields in sections.items():
        if not card.startswith("card"):
            continue
        device = Device(
            card,
            "gpu",
            SOURCE,
            fields.get("card series"),
            pci=pci_address(fields.get("pci bus", "")),
            driver=driver,
        )
        for indicator, names in FIELDS.items():
            for name in names:
                device.put(indicator, fields.get(name), 1 / MIB if name.endswith("(b)") else 1)
        if lanes := re.search(r"x(\d+)", fields.get("pcie clock level", "")):
            device.put("pcie_width", lanes[1])
        sample.devices.append(device)
    return sample
