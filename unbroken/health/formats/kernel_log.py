"""Find hardware errors in dmesg, /dev/kmsg, syslog, journalctl and Fabric Manager output, and in
the complaints of vendor tools.

Pass the lines of one log to a `LogParser`. An *Xid* is the error code of an NVIDIA GPU, as in
"NVRM: Xid (PCI:0000:9b:00): 79, ...", and an *SXid* that of an NVSwitch. The parser classifies
these with `xids.py`, and other messages with `log_rules.py`. A *stamp* is a line's time.
"""

from __future__ import annotations

import calendar
import contextlib
import re
import time

from unbroken.health.formats.call_traces import CallTraces
from unbroken.health.formats.link_flaps import LinkFlaps
from unbroken.health.formats.lockups import Lockups
from unbroken.health.formats.log_rules import SOURCES
from unbroken.health.formats.text import table_rows
from unbroken.health.records import MAX_MESSAGE_CHARS, Event, Sample, fold, pci_address, to_number
from unbroken.health.remedies import BMC
from unbroken.health.xids import sxid_event, xid_event

MAX_LINE_CHARS = 2048

_ADDRESS = r"\b[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.\d"
_BRACKETED_TIME = (
    # Seconds since boot, and the differences of dmesg -d and -H.
    r"[-+ ]*\d+\.\d+(?: *<[ \d.]+>)?|<[ \d.]+>"
    r"|[^\W\d]+\.? ?\d+ \d\d:\d\d|\d+月 ?\d+ \d\d:\d\d"  # dmesg -H
    r"|[^\W\d][^]]{3,20} \d\d:\d\d:\d\d \d{4}"  # dmesg -T, in any language
)
_LOG_LINE = re.compile(
    rf"(?:^|[\s:>])\[(?:{_BRACKETED_TIME})\]|^\d+,\d+,\d+,[-c+][,;]|^kern +:|"
    r"^[\d-]{10}T[\d:]{8},\d{6}[-+]| kernel: |NVRM: |SXid \(|\] \[tid \d+\]|^(?:<\d+>)?[\w-]+ "
    rf"{_ADDRESS}: |^Linux version \d|\"(?:msg|MESSAGE)\" ?: "
)
_SYSTEM_LOG_LINE = re.compile(r"(\w{3} +\d+ [\d:.]{8,}|[\d-]{10}T[\d:.+Z-]+) [\w.-]+ [^\s:]+: ")
_CONTINUATION = re.compile(r" {14}| [A-Z_]+=|Message (payload|header) details")
"""The further lines of a message in dmesg or journalctl, /dev/kmsg, and Fabric Manager's log."""

_STAMP = re.compile(
    rf"(\d{{4}}-\d\d-\d\d[T ][\d:.,+Z-]+)|^(\w{{3}} +\d+ [\d:]{{8}})|\[({_BRACKETED_TIME}|\w{{3}} "
    r"\d+ \d{4} [\d:]{8})\]"
)
_KMSG = re.compile(r"\d+,\d+,(\d+),")
_XID = re.compile(r"\b(S?Xid) \(([^)]{1,60})\): (\d{1,6})(,.*| .*|$)")
_FABRIC_MANAGER = re.compile(r"NVSwitch ((?:non-)?fatal) error (\d{1,6})(.*)")
_REQUESTER = re.compile(
    r"(?:Request device \[|device=)(?:0x)?([0-9a-f]{2}):(?:0x)?([0-9a-f]{2})\.\d"
)
"""An IOMMU names a device without its PCI domain."""

_DATE_FORMATS = (
    "%Y-%m-%dT%H:%M:%S",
    "%Y-%m-%d %H:%M:%S",
    "%Y %b %d %H:%M:%S",
    "%Y %a %b %d %H:%M:%S",
    "%Y %b%d %H:%M",
    "%Y %b %d %H:%M",
)
_NPU = re.compile(r"\b(?:dev|device|phy)_?(?:id)?=(\d+)")
_BOOT_RECORD = re.compile(r"(?<!\})\[Hardware Error\]: *(event severity|Error \d+, type): fatal")
"""The kernel numbers the firmware's reports of this boot, as in "{1}[Hardware Error]", but not
those of the previous one.
"""

_HARDWARE_ERROR = re.compile(r"(?i)\b(hardware|hw) (error|failure|fault)")
_SEVERE = re.compile(
    r"(?i)\b(uncorrect(able|ed)|unrecoverable|(double|multi).bit|parity error|ecc error)"
)
_FATAL = re.compile(r"(?i)(?<!non[- ])\bfatal\b(?! reporter)")
_HARMLESS = re.compile(
    r"(?i)\b(0|no) (new )?(\w+ )?(uncorrect|hardware err)|errors?[:=] *0\b|error source|bluetooth"
)
_KEYWORDS = re.compile(
    "|".join(
        [
            "Xid|NVSwitch|(?i:error|fa[iu]l|fatal|unco|unre|.bit)",
            *(source.marker.pattern for source in SOURCES),
        ]
    )
)


def is_log_line(line: str) -> bool:
    """Return True if a line has a time stamp or prefix of the kernel, whatever it says."""
    return _LOG_LINE.search(line[:MAX_LINE_CHARS]) is not None


def is_system_log_line(line: str) -> bool:
    """Return True for any program's line in syslog or journalctl."""
    return _SYSTEM_LOG_LINE.match(line) is not None


def is_continuation(line: str) -> bool:
    """Return True if a line that follows a log line is part of the same message."""
    return _CONTINUATION.match(line) is not None


class LogParser:
    """Classifies the lines of one log, in their order."""

    def __init__(self) -> None:
        self._named_gpu = "host"
        self._has_boot_records = False
        self._traces = CallTraces()
        self._flaps = LinkFlaps()
        self._lockups = Lockups()

    def parse_line(self, line: str) -> Event | None:
        """Return the error that a line reports, if any."""
        line = line[:MAX_LINE_CHARS].strip()
        event = self._traces.parse_line(line)
        if event is None and _KEYWORDS.search(line):
            event = self._classify(line)
        if event is not None and event.severity == "healthy" and "soft lockup" in line:
            event = self._lockups.parse_line(line, _seconds(line)) or event
        # "ink " matches both "Link " and "link ".
        if event is None and "ink " in line:
            event = self._flaps.parse_line(line, _seconds(line))
        if event is None:
            return None
        event.message = line[:MAX_MESSAGE_CHARS]
        if (seconds := seconds_since_boot(line)) is not None:
            event.time = f"{seconds:.6f}"
        elif stamp := _STAMP.search(line):
            event.time = (stamp[1] or stamp[2] or stamp[3]).strip()
        return event

    def _classify(self, line: str) -> Event | None:
        if match := _XID.search(line):
            device = pci_address(match[2]) or match[2]
            code = int(match[3])
            detail = match[4]
            if match[1] == "Xid":
                return xid_event(device, code, detail)
            is_continuation = detail.startswith((", Severity", ", Data"))
            return None if is_continuation else sxid_event(device, code, detail)
        if match := _FABRIC_MANAGER.search(line):
            return sxid_event(pci_address(match[3]) or "nvswitch", int(match[2]), match[1])
        if "Error records from previous boot" in line:
            self._has_boot_records = True
        if self._has_boot_records and _BOOT_RECORD.search(line):
            return Event(
                "mce", "host", "suspect", "fatal hardware error before the last reboot", BMC
            )
        device = _device(line)
        # The driver spreads one message over three lines, and names the GPU in the first.
        if "NVRM: The NVIDIA GPU" in line:
            self._named_gpu = device
        if "NVRM" in line and "fallen off the bus" in line:
            return xid_event(self._named_gpu if device == "host" else device, 79)
        return _known_error(line, device) or _unknown_error(line, device)


def seconds_since_boot(line: str) -> float | None:
    """Return the time of a /dev/kmsg record."""
    match = _KMSG.match(line)
    return float(match[1]) / 1e6 if match else None


def ends_inside_xid(text: str) -> bool:
    """Return True if the text was cut before an Xid's code is certain."""
    return re.search(r"(NVRM: |S)Xid( \([^)]{0,60}(\):? ?\d*)?)?$", text[-100:]) is not None


def parse_xid_table(text: str) -> Sample:
    """Parse a fleet's Xid history: a CSV file with the columns `node` and `xid`, and optionally
    `gpu` and `time`.
    """
    events = []
    for row in table_rows(text):
        code = to_number(row.get("xid"))
        if not row.get("node") or code is None or code % 1:
            raise ValueError(f"each row needs a node and a whole number as xid, but one is {row}")
        gpu = to_number(row.get("gpu"))  # pandas writes 3.0 in a column with gaps
        event = xid_event(
            f"{row['node']}/gpu{row.get('gpu', '') if gpu is None else gpu}", int(code)
        )
        event.time = row.get("time")
        events.append(event)
    return Sample(events=fold(event for event in events if event.xid))


def _seconds(line: str) -> float:
    """Return a line's time, for differences within one log. It is 0 if the stamp cannot be read."""
    if (seconds := seconds_since_boot(line)) is not None:
        return seconds
    stamp = _STAMP.search(line)
    text = (stamp[1] or stamp[2] or stamp[3]).strip() if stamp else ""
    if since_boot := re.match(r"\d+\.\d+", text):
        return float(since_boot[0])
    # Most stamps have no year. In a leap year, each day exists.
    dated = text[:19] if text[:4].isdigit() else f"2000 {text[:19]}"
    for form in _DATE_FORMATS:
        with contextlib.suppress(ValueError):
            return calendar.timegm(time.strptime(dated, form))
    return 0.0


def _device(line: str) -> str:
    if requester := _REQUESTER.search(line):
        return pci_address(f"0000:{requester[1]}:{requester[2]}.0") or "host"
    # A PCIe port reports errors that it "received from" a device, so the last address is the one at
    # fault.
    if addresses := re.findall(_ADDRESS, line):
        return pci_address(addresses[-1]) or "host"
    if "[ascend]" in line and (npu := _NPU.search(line)):
        return f"npu{npu[1]}"
    return "host"


def _known_error(line: str, device: str) -> Event | None:
    rules = (
        (source.kind, rule)
        for source in SOURCES
        if source.marker.search(line)
        for rule in source.rules
    )
    for kind, rule in rules:
        if match := re.search(rule.pattern, line):
            captured = match.groupdict()
            event = Event(
                kind, captured.get("device") or device, rule.severity, rule.summary, rule.remedy
            )
            if "errors" in captured:
                event.corrected = int(captured["errors"][:15] or 1)
            return event
    return None


def _unknown_error(line: str, device: str) -> Event | None:
    """Report a line that no rule knows if it speaks of a hardware error.

    Words such as "fatal" count only from a device's driver.
    """
    is_from_driver = device != "host" or "NVRM: " in line
    is_severe = _SEVERE.search(line) or (is_from_driver and _FATAL.search(line))
    is_reported = _HARDWARE_ERROR.search(line) or (is_severe and is_log_line(line))
    if not is_reported or _HARMLESS.search(line):
        return None
    return Event(
        "unknown",
        device,
        "suspect",
        "unrecognized hardware error",
        "Look the message up in the vendor's documentation.",
    )
