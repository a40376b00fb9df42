"""Parse `npu-smi info` for Ascend NPUs. The table has two rows for each chip."""

from __future__ import annotations

import re

from unbroken.health.records import Device, Sample, device_lost, pci_address

SOURCE = "npu-smi"
ALARM_LEVELS = {"ok": 0, "warning": 1, "alarm": 2, "critical": 3}


def parse(text: str) -> Sample:
    """Parse the device table. A chip is named npuCARD.CHIP."""
    lines = [
        line
        for line in map(str.strip, re.split(r"\|\s*NPU\s+Chip", text)[0].splitlines())
        if line.startswith(("|", "+"))
    ]
    rows = [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in lines
        if re.match(r"\|\s*\d", line)
    ]
    if not rows or len(rows) % 2 or not re.fullmatch(r"\+[-=+]+\+", lines[-1]):
        raise ValueError("the device table is incomplete")
    version = re.search(r"Version:\s*(\S+)", text)
    sample = Sample()
    for upper, lower in zip(rows[::2], rows[1::2], strict=True):
        if len(upper) != 3 or len(lower) != 3 or len(upper[2].split()) < 2 or not lower[2]:
            raise ValueError(f"the row of NPU {upper[0]} has unexpected columns")
        card, *name = upper[0].split()
        device = Device(
            f"npu{card}.{lower[0].split()[0]}",
            "npu",
            SOURCE,
            " ".join(name),
            pci=pci_address(lower[1]),
        )
        device.driver = version[1] if version else None
        power, temperature, *_ = upper[2].split()
        device.put("alarm_level", ALARM_LEVELS.get(upper[1].lower(), upper[1]))
        device.put("power_w", power)
        device.put("temp_c", temperature)
        device.put("util_pct", lower[2].split()[0])
        # HBM, where present, is the last column.
        for used, total in reversed(re.findall(r"\b(\d+)\s*/\s*([1-9]\d*)", lower[2])):
            device.put("mem_used_mib", used)
            device.put("mem_total_mib", total)
        if upper[1].lower() == "unknown":
            sample.events.append(device_lost(device.id, "npu-smi cannot reach the chip"))
        sample.devices.append(device)
    return sample
