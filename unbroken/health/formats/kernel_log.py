"""Find hardware errors in dmesg, /dev/kmsg, syslog, journalctl and Fabric Manager output."""

from __future__ import annotations

import re

from unbroken.health.formats.text import table_rows
from unbroken.health.records import MAX_MESSAGE_CHARS, Event, Sample, Verdict, device_lost, fold, pci_address, to_number
from unbroken.health.xids import DIAGNOSE, sxid_event, xid_event

SIGNATURE = (
    r"^(<\d+>)?\[ *\d+\.\d+\]|^\d+,\d+,\d+,[-c+][,;]|^\[\w{3} \w{3} +\d+ [\d:]{8} \d{4}\]|^kern +:|^[\d-]{10}T[\d:]{8},\d{6}"
    r"| kernel: |NVRM: |SXid \(|\] \[tid \d+\]"
)
_STAMP = re.compile(r"(\d{4}-\d\d-\d\d[T ][\d:.,+Z-]+)|^(\w{3} +\d+ [\d:]{8})|\[ *([^]]+)\]")
_KMSG = re.compile(r"\d+,\d+,(\d+),")
_XID = re.compile(r"\b(S?Xid) \(([^)]{1,60})\): (\d{1,6})(,.*| .*)")
_FABRIC_MANAGER = re.compile(r"NVSwitch ((?:non-)?fatal) error (\d{1,6})(.*)")
_KEYWORDS = re.compile("Xid|NVRM|NVSwitch|EDAC|Error|amdgpu|nvme|error|Kill")

OTHER_ERRORS: tuple[tuple[str, str, Verdict, str, str], ...] = (
    (r"EDAC \w+: \d+ UE ", "edac", "failing", "uncorrected host memory error", "Drain the node and replace the DIMM."),
    (r"EDAC \w+: \d+ CE ", "edac", "healthy", "corrected host memory error", DIAGNOSE),
    (r"\[Hardware Error\]: .*Machine Check Exception", "mce", "suspect", "machine check exception", DIAGNOSE),
    (r"PCIe Bus Error: severity=Uncorrect\w+ \(Fatal", "pcie", "failing", "fatal PCIe error", "Drain the node and reseat the device."),
    (
        r"amdgpu.* [1-9]\d* (new )?uncorrectable hardware error",
        "amdgpu",
        "failing",
        "uncorrectable GPU error",
        "Drain and reboot the node.",
    ),
    (r"amdgpu.*GPU reset begin", "amdgpu", "suspect", "the driver reset the GPU", DIAGNOSE),
    (r"nvme.*controller is down|(I/O|medium) error, dev (nvme|sd)", "disk", "suspect", "disk I/O error", "Check the drive with smartctl."),
    (r"ut of memory: Kill(ed)? process", "oom", "healthy", "a process ran out of host memory", "Reduce the job's memory use."),
)


def parse(text: str) -> Sample:
    """Parse a log into one event for each device and error."""
    lines = text.splitlines()
    if re.search(r"Xid( \([^)]{0,60}(\):? ?\d*)?)?$", lines[-1]):
        raise ValueError("the last line ends inside an Xid message")
    return Sample(events=fold(filter(None, map(parse_line, lines))))


def parse_line(line: str) -> Event | None:
    """Return the error that a log line reports, if any."""
    line = line[:1024].strip()
    event = _classify(line) if _KEYWORDS.search(line) else None
    if event is not None:
        event.message = line[:MAX_MESSAGE_CHARS]
        if (seconds := seconds_since_boot(line)) is not None:
            event.time = f"{seconds:.6f}"
        elif stamp := _STAMP.search(line):
            event.time = stamp[1] or stamp[2] or stamp[3]
    return event


def seconds_since_boot(line: str) -> float | None:
    """Return the time of a /dev/kmsg record."""
    match = _KMSG.match(line)
    return float(match[1]) / 1e6 if match else None


def parse_xid_table(text: str) -> Sample:
    """Parse a fleet's Xid history: a CSV file with the columns `node` and `xid`, and optionally `gpu` and `time`."""
    events = []
    for row in table_rows(text):
        code = to_number(row.get("xid"))
        if not row.get("node") or code is None or code % 1:
            raise ValueError(f"each row needs a node and a whole number as xid, but one is {row}")
        gpu = to_number(row.get("gpu"))  # pandas writes 3.0 in a column with gaps
        event = xid_event(f"{row['node']}/gpu{row.get('gpu', '') if gpu is None else gpu}", int(code))
        event.time = row.get("time")
        events.append(event)
    return Sample(events=fold(event for event in events if event.xid))


def _classify(line: str) -> Event | None:
    if match := _XID.search(line):
        device, code, detail = pci_address(match[2]) or match[2], int(match[3]), match[4]
        if match[1] == "Xid":
            return xid_event(device, code, detail)
        is_continuation = detail.startswith((", Severity", ", Data"))
        return None if is_continuation else sxid_event(device, code, detail)
    if match := _FABRIC_MANAGER.search(line):
        return sxid_event(pci_address(match[3]) or "nvswitch", int(match[2]), match[1])
    address = re.search(r"\b[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.\d", line.lower())
    device = address[0] if address else "host"
    if "NVRM" in line and "fallen off the bus" in line:
        return xid_event(device, 79)
    if "RmInitAdapter failed" in line:
        return device_lost(device, "the driver cannot initialize the GPU")
    for pattern, kind, severity, summary, remedy in OTHER_ERRORS:
        if re.search(pattern, line):
            return Event(kind, device, severity, summary, remedy)
    return None
