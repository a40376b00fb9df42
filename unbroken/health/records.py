"""The records that parsers and collectors produce and the predictor consumes."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterable
from typing import Literal

import msgspec

from unbroken.health.indicators import THROTTLE_BITS, Kind

Verdict = Literal["healthy", "suspect", "failing"]
VERDICTS: tuple[Verdict, ...] = ("healthy", "suspect", "failing")
MIB = 1 << 20
MAX_MESSAGE_CHARS = 300

_FLAGS = {"yes": 1, "active": 1, "true": 1, "no": 0, "not active": 0, "false": 0}
_NUMBER_WITH_UNIT = re.compile(r"\(?([-+]?\d+(?:\.\d+)?(?:e[-+]?\d+)?)\s*(?:c|w|%|x|mhz|mib|gb/sec.*)?\)?")
_PCI_ADDRESS = re.compile(r"(?:\b([0-9a-f]{4,8}):)?\b([0-9a-f]{2}:[0-9a-f]{2})(\.\d)?")


def to_number(raw: object) -> float | None:
    """Convert a reading such as "67.03 W", "16x" or "Not Active". Return None if it holds no finite number."""
    if isinstance(raw, int) and abs(raw) < 2**53:  # most live readings
        return int(raw)
    text = unicodedata.normalize("NFKC", str(raw)).strip().lower()
    match = _NUMBER_WITH_UNIT.fullmatch(text)
    if match is None or not math.isfinite(value := float(match[1])):
        return _FLAGS.get(text)
    return int(value) if value.is_integer() and abs(value) < 2**53 else value


def pci_address(text: str) -> str | None:
    """Find a PCI address and return it in the form 0000:9b:00.0. Every tool spells it differently."""
    match = _PCI_ADDRESS.search(text.lower())
    return f"{int(match[1] or '0', 16):04x}:{match[2]}{match[3] or '.0'}" if match else None


class Device(msgspec.Struct):
    """The readings of one device. `missing` holds the reason for each reading that the source declined to give."""

    id: str
    kind: Kind
    source: str
    name: str | None = None
    uuid: str | None = None
    pci: str | None = None
    driver: str | None = None
    values: dict[str, float] = {}
    missing: dict[str, str] = {}

    @property
    def key(self) -> str:
        """An identity that survives renumbering after another device vanishes."""
        return self.uuid or self.pci or self.id

    def put(self, indicator: str, raw: object, scale: float = 1) -> None:
        """Store a reading, or why it is missing. The first valid reading wins, so offer the preferred field first."""
        if raw is None or indicator in self.values:
            return
        value = to_number(raw)
        if value is None or (indicator == "mem_temp_c" and value == 0):  # GPUs without a memory sensor report 0
            self.missing.setdefault(indicator, f"{self.source} reports {str(raw)[:MAX_MESSAGE_CHARS]!r}")
        else:
            self.values[indicator] = round(value * scale, 6)

    def put_sum(self, indicator: str, parts: list[str]) -> None:
        """Store the sum of those parts that are numbers."""
        numbers = [number for part in parts if (number := to_number(part)) is not None]
        self.put(indicator, sum(numbers) if numbers else next(iter(parts), None))

    def put_throttle_mask(self, mask: int) -> None:
        """Store the flags of NVIDIA's mask of clock event reasons."""
        for indicator, bit in THROTTLE_BITS.items():
            self.put(indicator, bool(mask & bit))


class Event(msgspec.Struct):
    """A reported error. `count` log lines were folded into it; `time` is the last one's stamp as the source wrote it."""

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

    @property
    def key(self) -> tuple[str, str, str]:
        """Equal for repetitions of the same error on the same device."""
        return self.device, self.summary, self.severity


def fold(events: Iterable[Event]) -> list[Event]:
    """Combine repetitions. One fault can write thousands of log lines."""
    folded: dict[tuple[str, str, str], Event] = {}
    for event in events:
        first = folded.get(event.key)
        folded[event.key] = msgspec.structs.replace(first, count=first.count + event.count, time=event.time) if first else event
    return list(folded.values())


def device_lost(device: str, summary: str) -> Event:
    """Describe a device that no longer answers."""
    return Event("lost", device, "failing", summary, "Drain and reboot the node. If it recurs, reseat or replace the device.")


class Sample(msgspec.Struct):
    """The state of a node at one time. `unavailable` maps each source that could not be read to the reason."""

    devices: list[Device] = []
    events: list[Event] = []
    unavailable: dict[str, str] = {}


def merge(samples: Iterable[Sample]) -> Sample:
    """Join several sources' views of one node, without changing them. Where two give the same reading, the earlier one wins."""
    merged = Sample()
    for sample in samples:
        known = {identity: device for device in merged.devices for identity in (device.key, device.pci) if identity}
        for device in sample.devices:
            if same := known.get(device.key) or known.get(device.pci or ""):
                same.values = device.values | same.values
            else:
                merged.devices.append(msgspec.structs.replace(device))
        merged.events += sample.events
        merged.unavailable |= sample.unavailable
    ids = {device.pci: device.id for device in merged.devices}
    merged.events = fold(msgspec.structs.replace(event, device=ids.get(event.device, event.device)) for event in merged.events)
    return merged


class Finding(msgspec.Struct):
    """One reason for a verdict."""

    device: str
    severity: Verdict
    rule: str
    reason: str
    remedy: str


def worst(findings: Iterable[Finding]) -> Verdict:
    """Return the most severe verdict among the findings."""
    return VERDICTS[max((VERDICTS.index(finding.severity) for finding in findings), default=0)]
