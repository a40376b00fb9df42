"""Parse the table that `nvidia-smi` prints without options.

It has two or three rows for each GPU.
"""

from __future__ import annotations

import re

from unbroken.health.formats.nvidia_smi import SOURCE, query_failed
from unbroken.health.records import Device, Sample, pci_address

FIRST_ROW = (
    r"^ *\| *\d+ [^|]* (On|Off|TCC|WDDM|MCDM|N/A|ERR!) *\| "
    r"*[0-9A-Fa-f]{4,8}:[0-9A-Fa-f]{2}:[0-9A-Fa-f]{2}\.\d[^|]*\|"
)


def parse(text: str) -> Sample:
    """Parse the GPUs' rows."""
    # Some drivers spell the error out.
    text = re.sub(r"\[?(Unknown Error|GPU is lost|GPU requires reset)\]?", "ERR!", text)
    lines = [line for line in text.splitlines() if line.strip()]
    driver = re.search(r"(?:Driver|KMD) Version: *([\d.]+)", text)
    sample = Sample()
    for upper, lower in zip(lines, [*lines[1:], ""], strict=True):
        if re.match(FIRST_ROW, upper):
            device = _device(_cells(upper), _cells(lower))
            device.driver = driver[1] if driver else None
            sample.devices.append(device)
            if "ERR!" in upper + lower:
                failed = [name for name, reason in device.missing.items() if "ERR!" in reason]
                sample.events.append(query_failed(device.id, failed[0] if failed else "a reading"))
    return sample


def _cells(row: str) -> list[str]:
    cells = [cell.strip() for cell in row.split("|")[1:-1]]
    if len(cells) != 3 or not all(cells):
        raise ValueError("a GPU's rows are incomplete")
    return cells


def _device(upper: list[str], lower: list[str]) -> Device:
    index, *name = upper[0].split()
    # The last word is the persistence mode.
    device = Device(f"gpu{index}", "gpu", SOURCE, " ".join(name[:-1]), pci=pci_address(upper[1]))
    readings = re.fullmatch(r"(\S+) +(\S+) +\S+ +(N/A|[^\s/]+) */ *(\S+)", lower[0])
    if readings is None:
        raise ValueError(f"the second row of GPU {index} has unexpected columns")
    for indicator, value in zip(
        ("fan_pct", "temp_c", "power_w", "power_limit_w"), readings.groups(), strict=True
    ):
        device.put(indicator, value)
    used, _, total = lower[1].partition(" / ")
    device.put("mem_used_mib", used)
    device.put("mem_total_mib", total or used)
    device.put("util_pct", lower[2].split()[0])
    device.put("ecc_uncorrected", upper[2])
    return device
