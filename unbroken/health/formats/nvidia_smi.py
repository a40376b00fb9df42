"""Parse nvidia-smi's XML, text and CSV reports.

All three are flattened to paths such as `temperature/gpu_temp`, so one table covers every layout
and driver version.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from xml.etree import ElementTree

from unbroken.health.formats.text import table_rows
from unbroken.health.records import Device, Event, Sample, TooManyDevices, device_lost, pci_address

SOURCE = "nvidia-smi"
GPU_LINE = r"^ *GPU [0-9A-Fa-f]+:[0-9A-Fa-f:.]+ *$"
SECTION_LINE = (
    r"^\s*(Fabric|ECC Errors|Remapped Rows|Retired Pages|Clocks (Event|Throttle) Reasons) *$"
)
"""The headings with which an excerpt of `nvidia-smi -q` may begin."""
_POWER = "(gpu_)?power_readings"
_REASON = r"clocks_(event|throttle)_reasons/(hw_slowdown/|clocks_\w+_reason_)?"
_UNCORRECTED_PART = r"ecc/errors/uncorrected/volatile/\w+"  # for a query without the total

FIELDS = {
    "temp_c": ["temperature/gpu(_temp|_current_temp)?"],
    "mem_temp_c": ["temperature/memory(_temp|_current_temp)?"],
    "temp_margin_c": ["temperature/gpu(_temp_tlimit|(_current)?_t/limit_temp|/tlimit)"],
    "slowdown_temp_c": ["temperature/gpu_(temp_slow_threshold|slowdown_temp)"],
    "power_w": [
        f"{_POWER}/power_draw|power/draw",
        f"{_POWER}/average_power_draw|power/draw/average",
        f"{_POWER}/instant(aneous)?_power_draw|power/draw/instant",
    ],
    "power_limit_w": [
        rf"{_POWER}/(\w+/)?(current|enforced)_power_limit|enforced/power/limit",
        f"{_POWER}/power_limit|power/limit",
    ],
    "util_pct": ["utilization/gpu(_util)?"],
    "fan_pct": ["fan[_/]speed"],
    "mem_used_mib": ["(fb_memory_usage|memory)/used"],
    "mem_total_mib": ["(fb_memory_usage|memory)/total"],
    "sm_clock_mhz": ["clocks/(current/)?sm(_clock)?"],
    "mem_clock_mhz": ["clocks/(current/)?(mem_clock|memory)"],
    "pcie_gen": ["pci/.*/(current_link_gen|pcie_generation/current)|pcie/link/gen/(gpu)?current"],
    "pcie_width": ["pci/.*/(current_link_width|link_width/current)|pcie/link/width/current"],
    "pcie_replays": ["pci/(replay_counter|replays_since_reset)"],
    "throttle_power_cap": [f"{_REASON}sw_power_cap"],
    "throttle_sw_thermal": [f"{_REASON}sw_thermal_slowdown"],
    "throttle_hw_thermal": [f"{_REASON}hw_thermal_slowdown"],
    "throttle_power_brake": [f"{_REASON}hw_power_brake_slowdown"],
    "throttle_hw_slowdown": [f"{_REASON}hw_slowdown"],
    "ecc_corrected": [
        "ecc_errors/volatile/([sd]ram_correctable|single_bit/total)|ecc/errors/corrected/volatile/total"
    ],
    "ecc_uncorrected": [
        r"ecc_errors/volatile/([sd]ram_uncorrectable\w*|double_bit/total)|"
        r"ecc/errors/uncorrected/volatile/total"
    ],
    "ecc_uncorrected_lifetime": [
        r"ecc_errors/aggregate/([sd]ram_uncorrectable\w*|double_bit/total)|"
        r"ecc/errors/uncorrected/aggregate/total"
    ],
    "sram_threshold_exceeded": ["ecc.*/sram(_threshold_exceeded|/thresholdexceeded)"],
    "remapped_rows_correctable": ["remapped_rows(/remapped_row_corr|/correctable(_error)?)?"],
    "remapped_rows_uncorrectable": ["remapped_rows(/remapped_row_unc|/uncorrectable(_error)?)?"],
    "remap_pending": ["remapped_rows(/(remapped_row_)?pending)?"],
    "remap_failed": ["remapped_rows(/(remapped_row_)?failure|/remapping_failure_occurred)?"],
    "retired_pages": [r"retired_pages/(\w+/(retired_)?count|(single|double)_bit_ecc)"],
    "retirement_pending": [r"retired_pages/pending\w*"],
    "memory_unrepairable": ["(ecc.*/)?unrepairable_memory"],
    "banks_without_spare_rows": [r"remapped_rows/\w*histogram/\w*none"],
}
"""Path patterns for each indicator, in order of preference."""
SUMMED = ("ecc_corrected", "ecc_uncorrected", "ecc_uncorrected_lifetime", "retired_pages")

_NOT_APPLICABLE = re.compile(
    r"(?i)\[?(n/a|not supported|unknown error|err!|gpu (is|req)|insufficient perm|requested func|"
    r"function not|$)"
)
STATES = {
    "reset_required": {
        "gpu_recovery_action": "none",
        "(gpu_)?reset_status/(reset_required|drain_and_reset_recommended)": "no",
    },
    "repair_pending": {"(ecc.*/)?(channel|tpc)_repair_pending": "no"},
    "inforom_corrupted": {"inforom/checksum_validation": "valid"},
    "fabric_pending": {"fabric/state": "completed"},
    "fabric_failed": {
        "fabric/status": "(nvml_)?success",
        "fabric/health/summary": "healthy|limited.*",
    },
    "fabric_degraded": {
        "fabric/health/summary": "(un)?healthy",
        "fabric/health/bandwidth": "full|false",
        "fabric/health/(route_recovery_in_progress|route_unhealthy|access_timeout_recovery)": "false|no",  # noqa: E501
        "fabric/health/incorrect_configuration": "none|false|no",
    },
}
"""For each flag, the paths that decide it and their good values.

Any other value is a fault, because drivers keep adding new values.
"""


def parse_xml(text: str) -> Sample:
    """Parse `nvidia-smi -q -x`. Of several reports, the last counts."""
    # Starting at the root element leaves out the DTD, so no entity can be defined.
    body, end, _ = text[text.rfind("<nvidia_smi_log") :].partition("</nvidia_smi_log>")
    if not end:
        raise ValueError("the closing </nvidia_smi_log> is missing")
    try:
        root = ElementTree.fromstring(body + end)
    except ElementTree.ParseError as error:
        raise ValueError(str(error)) from None
    header = {child.tag: child.text or "" for child in root}
    return _sample(
        [
            header | {"pci/bus_id": gpu.get("id", "")} | dict(_leaves(gpu))
            for gpu in root.findall("gpu")
        ]
    )


def parse_text(text: str) -> Sample:
    """Parse `nvidia-smi -q`, or sections of it."""
    header: dict[str, str] = {}
    gpus: list[dict[str, str]] = []
    parents: list[tuple[int, str]] = []  # the indent and the name of each enclosing heading
    is_excerpt = not re.search(GPU_LINE, text, re.M)
    for line in filter(str.strip, text.expandtabs(4).splitlines()):
        # An excerpt from grep has no GPU lines. A heading that repeats then begins the next GPU.
        if is_excerpt and re.match(SECTION_LINE, line):
            parents = []
            if not gpus or _path(line) in gpus[-1]:
                gpus.append({})
        elif re.match(GPU_LINE, line):
            gpus.append(header | {"pci/bus_id": line})
            parents = []
            continue
        label, _, value = line.partition(":")
        indent = len(line) - len(line.lstrip())
        parents = [*(parent for parent in parents if parent[0] < indent), (indent, _path(label))]
        (gpus[-1] if gpus else header)["/".join(name for _, name in parents)] = value.strip()
    is_full_report = gpus and "product_brand" in gpus[0]  # as opposed to sections chosen with -d
    if is_full_report and not gpus[-1].keys() & {"processes", "compute_processes"}:
        raise ValueError("the last GPU ends before its Processes section")
    return _sample(gpus)


def parse_csv(text: str) -> Sample:
    """Parse `nvidia-smi --query-gpu=... --format=csv`.

    Of several rows for one GPU, the last counts.
    """
    # The substitution turns a decimal comma into a point.
    rows = [
        {_path(column): re.sub(r"^(\d+),(\d\d?)\b", r"\1.\2", cell) for column, cell in row.items()}
        for row in table_rows(text)
    ]
    for row in rows:  # guard against what a spreadsheet adds
        if "index" in row:
            row["index"] = row["index"].removesuffix(".0")
        if not row.get("index", "0").isdecimal():
            raise ValueError(f"{row['index']!r} is not a GPU index")
        if grouped := [cell for cell in row.values() if re.fullmatch(r"\d{1,3}[.,\s]\d{3}", cell)]:
            raise ValueError(f"{grouped[0]!r} has a thousands separator")
    latest = {
        row.get("index") or row.get("pci/bus_id") or row.get("uuid") or number: row
        for number, row in enumerate(rows)
    }
    return _sample(list(latest.values()))


def parse_nvlink(text: str) -> Sample:
    """Parse `nvidia-smi nvlink -s`."""
    sample = Sample()
    for index, name, uuid, body in re.findall(
        r"^GPU (\d+): (.*) \(UUID: (\S+)\)(.*(?:\n(?!GPU ).*)*)", text, re.M
    ):
        links = re.findall(r"^\s*Link \d+:(.*)", body, re.M)
        if not all("GB/s" in link or "inactive" in link for link in links):
            raise ValueError(f"a link of GPU {index} has no speed")
        device = Device(f"gpu{index}", "gpu", SOURCE, name, uuid)
        if links or "all links are inactive" in body.lower():
            device.put("nvlinks_up", sum("GB/s" in link for link in links))
        else:  # `nvidia-smi -L` lists GPUs in the same way
            device.put("nvlinks_up", "no links")
        sample.devices.append(device)
    return sample


def query_failed(device: str, reading: str) -> Event:
    """Describe a reading that the driver should have and could not get."""
    return Event(
        "query",
        device,
        "suspect",
        f"the driver returned an error for {reading}",
        "Check the kernel log for Xids.",
    )


def _path(label: str) -> str:
    return re.sub(r"[ -]+", "_", label.partition("[")[0].strip().lower()).replace(".", "/")


def _leaves(element: ElementTree.Element, prefix: str = "") -> Iterator[tuple[str, str]]:
    for child in element:
        if len(child):
            yield from _leaves(child, f"{prefix}{child.tag}/")
        else:
            yield prefix + child.tag, (child.text or "").strip()


def _sample(gpus: list[dict[str, str]]) -> Sample:
    TooManyDevices.check(len(gpus))
    sample = Sample()
    for index, fields in enumerate(gpus):
        device = _device(index, fields)
        sample.devices.append(device)
        if any("GPU is lost" in value for value in fields.values()):
            sample.events.append(device_lost(device.id, "the driver reports the GPU as lost"))
        elif failed := [
            path for path, value in fields.items() if "Unknown Error" in value or "ERR!" in value
        ]:
            sample.events.append(query_failed(device.id, failed[0]))
    attached = gpus[0].get("attached_gpus", "") if gpus else ""
    # Not a fault: `nvidia-smi -i` selects GPUs.
    if attached.isdecimal() and int(attached) > len(gpus):
        sample.unavailable["other GPUs"] = (
            f"the report covers {len(gpus)} of {attached} attached GPUs"
        )
    return sample


def _device(index: int, fields: dict[str, str]) -> Device:
    uuid = fields.get("uuid") or fields.get("gpu_uuid", "")
    device = Device(
        f"gpu{fields.get('index', index)}",
        "gpu",
        SOURCE,
        name=fields.get("product_name") or fields.get("name"),
        uuid=uuid if uuid.startswith("GPU-") else None,
        pci=pci_address(fields.get("pci/bus_id", "")),
        driver=(fields.get("kmd_version") or fields.get("driver_version", "")).partition(" ")[0]
        or None,
    )
    if any("GPU requires reset" in value for value in fields.values()):
        device.put("reset_required", True)
    for indicator, good_values in STATES.items():
        _put_state(device, indicator, good_values, fields)
    for indicator, patterns in FIELDS.items():
        found = [
            value
            for pattern in map(re.compile, patterns)
            for path, value in fields.items()
            if value and pattern.fullmatch(path)
        ]
        if indicator in SUMMED:
            device.put_sum(indicator, found)
        else:
            for value in found:
                device.put(indicator, value)
    device.put_sum(
        "ecc_uncorrected",
        [value for path, value in fields.items() if re.fullmatch(_UNCORRECTED_PART, path)],
    )
    mask = fields.get("clocks_event_reasons/active") or fields.get(
        "clocks_throttle_reasons/active", ""
    )
    if mask.startswith("0x"):
        device.put_throttle_mask(int(mask, 16))
    return device


def _put_state(
    device: Device, indicator: str, good_values: dict[str, str], fields: dict[str, str]
) -> None:
    """Set a flag of `STATES` if one of its fields has a bad value. "N/A" decides nothing."""
    found = [
        (value, good)
        for pattern, good in good_values.items()
        for path, value in fields.items()
        if re.fullmatch(pattern, path)
    ]
    faults = [
        not re.fullmatch(good, value, re.I)
        for value, good in found
        if not _NOT_APPLICABLE.match(value)
    ]
    if faults:
        device.put(indicator, any(faults))
    elif found:
        device.put(indicator, found[0][0])
