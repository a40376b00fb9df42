"""The records that parsers and collectors produce and the predictor consumes.

A `Sample` of a node has a `Device` for each GPU, port or drive, with readings such as its
temperature, and an `Event` for each logged error. The predictor turns these into `Finding`s.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterable
from typing import Literal

import msgspec

from unbroken.health.indicators import FABRIC_HEALTH_BITS, FAULTS, THROTTLE_BITS, Kind
from unbroken.health.remedies import LOST

Verdict = Literal["healthy", "suspect", "failing"]
VERDICTS: tuple[Verdict, ...] = ("healthy", "suspect", "failing")
MIB = 1 << 20
MAX_MESSAGE_CHARS = 300
MAX_DEVICES = 10_000

_FLAGS = {"yes": 1, "active": 1, "true": 1, "no": 0, "not active": 0, "false": 0}
_NUMBER_WITH_UNIT = re.compile(
    r"\(?([-+]?\d+(?:\.\d+)?(?:e[-+]?\d+)?)\s*(?:c|w|%|x|mhz|mib|bank\(s\)|gb/sec.*)?\)?"
)
_NO_READING = re.compile(
    r"(?i)\W*($|n/?a\b|nan\b|null|none|off\b|disabled|blank|no links|not supported|unknown|err!|"
    r"gpu (is|req)|insufficient perm|requested func|function not|deprecated)"
)
"""The words with which tools say that they have no reading."""

_PCI_ADDRESS = re.compile(r"(?:\b([0-9a-f]{4,8}):)?\b([0-9a-f]{2}:[0-9a-f]{2})(\.\d)?")


def to_number(raw: object) -> float | None:
    """Convert a reading such as "67.03 W", "16x" or "Not Active".

    Return None if it holds no finite number.
    """
    if isinstance(raw, int) and abs(raw) < 2**53:  # most live readings
        return int(raw)
    text = unicodedata.normalize("NFKC", str(raw)).strip().lower()
    match = _NUMBER_WITH_UNIT.fullmatch(text)
    if match is None or not math.isfinite(value := float(match[1])):
        return _FLAGS.get(text)
    return int(value) if value.is_integer() and abs(value) < 2**53 else value


def pci_address(text: str) -> str | None:
    """Find a PCI address and return it in the form 0000:9b:00.0.

    Every tool spells it differently.
    """
    match = _PCI_ADDRESS.search(text.lower())
    return f"{int(match[1] or '0', 16):04x}:{match[2]}{match[3] or '.0'}" if match else None


class Device(msgspec.Struct):
    """The readings of one device.

    `missing` holds the reason for each reading that the source declined to give. `unreadable`
    has those values among them that are neither a number nor a known word for "no reading".

    Devices of one model are compared with each other if their `peer_group` is equal too.
    """

    id: str
    kind: Kind
    source: str
    name: str | None = None
    uuid: str | None = None
    pci: str | None = None
    driver: str | None = None
    values: dict[str, float] = {}
    missing: dict[str, str] = {}
    peer_group: str = ""
    unreadable: dict[str, str] = {}

    @property
    def key(self) -> str:
        """An identity that survives renumbering after another device vanishes."""
        return self.uuid or self.pci or self.id

    def put(self, indicator: str, raw: object, scale: float = 1) -> None:
        """Store a reading, or why it is missing.

        The first valid reading wins, so offer the preferred field first.
        """
        if raw is None or indicator in self.values:
            return
        value = to_number(raw)
        # GPUs without a memory sensor report 0.
        if value is None or (indicator == "mem_temp_c" and value == 0):
            text = str(raw)[:MAX_MESSAGE_CHARS]
            self.missing.setdefault(indicator, f"{self.source} reports {text!r}")
            if value is None and not _NO_READING.match(text):
                self.unreadable.setdefault(indicator, text)
        else:
            self.values[indicator] = round(value * scale, 6)
            self.unreadable.pop(indicator, None)

    def put_sum(self, indicator: str, parts: list[str]) -> None:
        """Store the sum of those parts that are numbers."""
        numbers = [number for part in parts if (number := to_number(part)) is not None]
        self.put(indicator, sum(numbers) if numbers else next(iter(parts), None))

    def put_throttle_mask(self, mask: int) -> None:
        """Store the flags of NVIDIA's mask of clock event reasons."""
        for indicator, bit in THROTTLE_BITS.items():
            self.put(indicator, bool(mask & bit))

    def put_fabric_health(self, mask: int) -> None:
        """Store whether NVIDIA's health mask of the NVLink fabric shows a problem.

        In each of its fields, 0 is "not supported".
        """
        if mask:
            # A two-bit field is 1 if its problem is present. Bits 8 to 11 are 1 for a correct
            # configuration, and higher for an incorrect one.
            has_problem = any(mask >> shift & 0x3 == 1 for shift in FABRIC_HEALTH_BITS)
            is_misconfigured = mask >> 8 & 0xF > 1
            self.put("fabric_degraded", has_problem or is_misconfigured)


class Event(msgspec.Struct):
    """An error that a log or a tool has reported, such as "Xid 79: GPU fell off the bus".

    `count` log lines were folded into it; `time` is the last one's stamp as the source wrote it.

    `corrected` is the number of corrected errors that the lines report. They are harmless unless
    there are many. `is_ecc` is set for an ECC error that may have changed the contents of a
    device's memory.
    """

    kind: str
    device: str
    severity: Verdict
    summary: str
    remedy: str
    xid: int | None = None
    sxid: int | None = None
    time: str | None = None
    message: str | None = None
    count: int = 1
    corrected: int = 0
    is_ecc: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def key(self) -> tuple[str, str, str]:
        """Equal for repetitions of the same error on the same device."""
        return self.device, self.summary, self.severity


def fold(events: Iterable[Event]) -> list[Event]:
    """Combine repetitions. One fault can write thousands of log lines."""
    folded: dict[tuple[str, str, str], Event] = {}
    for event in events:
        if first := folded.get(event.key):
            count, corrected = first.count + event.count, first.corrected + event.corrected
            folded[event.key] = msgspec.structs.replace(
                first, count=count, corrected=corrected, time=event.time
            )
        else:
            folded[event.key] = event
    return list(folded.values())


def device_lost(device: str, summary: str) -> Event:
    """Describe a device that no longer answers."""
    return Event("lost", device, "failing", summary, LOST)


class Sample(msgspec.Struct):
    """The state of a node at one time.

    `unavailable` maps each source that could not be read to the reason.

    `covers` names the parts of the node that were examined although they give no readings, such as
    "kernel log".
    """

    devices: list[Device] = []
    events: list[Event] = []
    unavailable: dict[str, str] = {}
    covers: set[str] = set()


class TooManyDevices(ValueError):
    """A report is about more than `MAX_DEVICES` devices."""

    @classmethod
    def check(cls, num_devices: int) -> None:
        """Raise if there are too many. Call before they are parsed."""
        if num_devices > MAX_DEVICES:
            raise cls(f"the limit is {MAX_DEVICES:,} devices. Give it one file for each node.")


def merge(samples: Iterable[Sample], *, prefer_later: bool = False) -> Sample:
    """Join several sources' views of one node, without changing them.

    Where two give the same reading, the earlier one wins unless `prefer_later` is set. A fault
    counts whichever reports it.
    """
    merged = Sample()
    known: dict[str, list[Device]] = {}
    for sample in samples:
        added = []
        for device in sample.devices:
            candidates = (
                other for identity in _identities(device) for other in known.get(identity, ())
            )
            same = next((other for other in candidates if _may_be_same(device, other)), None)
            if same is None:
                added.append(msgspec.structs.replace(device))
                continue
            same.values = (
                _join(device.values, same.values)
                if prefer_later
                else _join(same.values, device.values)
            )
            same.uuid, same.pci = same.uuid or device.uuid, same.pci or device.pci
        for device in added:
            for identity in _identities(device):
                known.setdefault(identity, []).append(device)
        merged.devices += added
        TooManyDevices.check(len(merged.devices))
        merged.events += sample.events
        merged.unavailable |= sample.unavailable
        merged.covers |= sample.covers
    ids = {device.pci: device.id for device in merged.devices}
    merged.events = fold(
        msgspec.structs.replace(event, device=ids.get(event.device, event.device))
        for event in merged.events
    )
    return merged


def _identities(device: Device) -> list[str]:
    return [identity for identity in (device.uuid, device.pci, device.id) if identity]


def _may_be_same(one: Device, other: Device) -> bool:
    return one.kind == other.kind and all(
        a == b or None in (a, b) for a, b in ((one.uuid, other.uuid), (one.pci, other.pci))
    )


def _join(preferred: dict[str, float], other: dict[str, float]) -> dict[str, float]:
    """Combine two sources' readings. For a fault or a link's state, the worse reading wins."""
    values = other | preferred
    for name in preferred.keys() & other.keys():
        if name in FAULTS:
            values[name] = max(preferred[name], other[name])
        elif name in ("link_up", "nvlinks_up"):
            values[name] = min(preferred[name], other[name])
    return values


class Finding(msgspec.Struct):
    """One reason why a node is suspect or failing.

    `is_ecc` is set for an ECC error that may have changed the contents of a device's memory.
    """

    device: str
    severity: Verdict
    rule: str
    reason: str
    remedy: str
    is_ecc: bool | msgspec.UnsetType = msgspec.UNSET


def worst(findings: Iterable[Finding]) -> Verdict:
    """Return the most severe verdict among the findings."""
    return VERDICTS[max((VERDICTS.index(finding.severity) for finding in findings), default=0)]
