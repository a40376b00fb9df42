"""Parse `amd-smi`: its default table, `monitor`, and `metric` or `bad-pages` as text or JSON.

All are flattened to paths such as `temperature/edge`, so one table covers them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from unbroken.health.records import Device, Event, Sample, pci_address
from unbroken.health.remedies import DIAGNOSE

SOURCE = "amd-smi"
FIELDS = {
    # The MI300 has no edge sensor.
    "temp_c": ("temperature/edge", "temperature/hotspot", "gpu_temp", "gpu_t"),
    "junction_temp_c": ("temperature/hotspot",),
    "mem_temp_c": ("temperature/mem", "mem_temp", "mem_t"),
    "power_w": ("power/socket_power", "power"),
    "power_limit_w": ("pwr_cap",),
    "util_pct": ("usage/gfx_activity", "gfx_util", "gfx%"),
    "fan_pct": ("fan/usage",),
    "mem_used_mib": ("mem_usage/used_vram", "vram_used"),
    "mem_total_mib": ("mem_usage/total_vram", "vram_total"),
    "sm_clock_mhz": ("clock/gfx_0/clk", "gfx_clock", "gfx_clk"),
    "mem_clock_mhz": ("clock/mem_0/clk", "mem_clock"),
    "pcie_width": ("pcie/width",),
    "pcie_replays": ("pcie/replay_count", "pcie_replay"),
    "ecc_corrected": ("ecc/total_correctable_count", "single_ecc"),
    "ecc_uncorrected": ("ecc/total_uncorrectable_count", "double_ecc"),
}
_UNIT = re.compile(r" *(°C|MB)$")
_VALUE = r"N/A|[\d.]+"


def parse_text(text: str) -> Sample:
    """Parse the indented report of `amd-smi metric`."""
    gpus: list[dict[str, str]] = []
    parents: list[tuple[int, str]] = []
    for line in filter(str.strip, text.expandtabs(4).splitlines()):
        label, _, value = line.strip().partition(":")
        if line.startswith("GPU:"):
            gpus.append({"gpu": value.strip()})
            parents = []
            continue
        indent = len(line) - len(line.lstrip())
        parents = [*(parent for parent in parents if parent[0] < indent), (indent, label.lower())]
        gpus[-1]["/".join(name for _, name in parents)] = value.strip()
    return _sample(gpus)


def parse_json(text: str) -> Sample:
    """Parse `amd-smi metric --json`. Newer versions put the list of GPUs under `gpu_data`."""
    report = json.loads(text)
    gpus = report.get("gpu_data", [report]) if isinstance(report, dict) else report
    if not isinstance(gpus, list) or not all(
        isinstance(gpu, dict) and "gpu" in gpu for gpu in gpus
    ):
        raise ValueError("it is not a list of GPUs")
    return _sample([dict(_leaves(gpu)) for gpu in gpus])


def parse_monitor(text: str) -> Sample:
    """Parse `amd-smi monitor`. Of several rows for one GPU, the last counts."""
    header, *rows = text.partition("PROCESS INFO")[0].splitlines()
    gpus = {}
    for row in rows:
        if re.match(r" *\d+ ", row):
            cells = re.sub(r" (W|°C|%|MHz|[MG]B|Mb/s)(?= |$)", "", re.sub(r"/ +", "/", row)).split()
            if len(cells) != len(header.split()):
                raise ValueError(f"the row of GPU {cells[0]} does not match the header")
            gpus[cells[0]] = dict(zip(header.lower().split(), cells, strict=True))
    return _sample(list(gpus.values()))


def parse_table(text: str) -> Sample:
    """Parse the table that `amd-smi` prints without options. It has two rows for each GPU."""
    upper = (
        rf"\| *(?P<bdf>[0-9a-f:]+\.\d) +(?P<name>[^|]*?) *\| *(?:{_VALUE})(?: %)? "
        rf"+(?P<gpu_temp>{_VALUE})(?: °C)? +(?P<double_ecc>\S+)"
    )
    power = rf" +(?P<power>{_VALUE})(?:/(?P<pwr_cap>{_VALUE}) W)? *\|"
    lower = (
        rf"\s*\| *(?P<gpu>\d+) [^|]*\| *(?P<gfx_util>{_VALUE})[^|"
        r"]*?(?:(?P<vram_used>\d+)/(?P<vram_total>\d+) MB)? *\|"
    )
    gpus = [match.groupdict("N/A") for match in re.finditer(upper + power + lower, text)]
    if len(gpus) != len(re.findall(r"\| *[0-9a-f]{4}:[0-9a-f:]+\.\d ", text)):
        raise ValueError("a GPU's rows are incomplete")
    return _sample(gpus)


def _leaves(fields: dict[str, object], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in fields.items():
        if not isinstance(value, dict):
            yield prefix + name, str(value)
        elif "value" in value:
            yield prefix + name, str(value["value"])
        else:
            yield from _leaves(value, f"{prefix}{name}/")


def _sample(gpus: list[dict[str, str]]) -> Sample:
    sample = Sample()
    for fields in gpus:
        device = Device(
            f"gpu{fields['gpu']}",
            "gpu",
            SOURCE,
            fields.get("name"),
            pci=pci_address(fields.get("bdf", "")),
        )
        for indicator, paths in FIELDS.items():
            for path in filter(fields.__contains__, paths):
                device.put(indicator, _UNIT.sub("", fields[path]))
        blocks = [
            value
            for path, value in fields.items()
            if re.fullmatch(r"ecc_blocks/\w+/uncorrectable_count", path)
        ]
        device.put_sum("ecc_uncorrected", blocks)
        for indicator, section in (("retirement_pending", "pending"), ("remap_failed", "un_res")):
            if pages := [
                f"{path} {value}"
                for path, value in fields.items()
                if path.partition("/")[0] == section
            ]:
                device.put(indicator, any("page_address" in page for page in pages))
        if re.fullmatch(r"[1-9]\d*", fields.get("ecc/total_deferred_count", "")):
            sample.events.append(
                Event("amdgpu", device.id, "suspect", "GPU memory holds poisoned data", DIAGNOSE)
            )
        if re.search("STATUS_(ERROR|MULTIPLE)", fields.get("xgmi_err", "")):
            sample.events.append(Event("amdgpu", device.id, "suspect", "XGMI link error", DIAGNOSE))
        sample.devices.append(device)
    if gpus and not any(device.values or device.missing for device in sample.devices):
        raise ValueError("it has no readings, as `amd-smi metric` would")
    return sample
