"""Parse `smartctl -j` for NVMe, SATA and SCSI drives."""

from __future__ import annotations

import msgspec

from unbroken.health.formats.text import json_part
from unbroken.health.indicators import DISK
from unbroken.health.records import Device, Event, Sample

SOURCE = "smartctl"
NVME_FIELDS = {
    "temp_c": "temperature",
    "critical_warning": "critical_warning",
    "available_spare_pct": "available_spare",
    "spare_threshold_pct": "available_spare_threshold",
    "wear_pct": "percentage_used",
    "media_errors": "media_errors",
}
ATA_ATTRIBUTES = {5: "reallocated_sectors", 187: "media_errors", 197: "pending_sectors"}
ATA_WEAR = {173, 177, 202, 231, 233}
"""The attributes in which vendors count the rated endurance."""


class _Attribute(msgspec.Struct):
    id: int
    when_failed: str = ""
    raw: dict[str, object] = {}


class _Attributes(msgspec.Struct):
    table: list[_Attribute] = []


class _Invocation(msgspec.Struct):
    messages: list[dict[str, str]] = []


class _Report(msgspec.Struct):
    smartctl: _Invocation = msgspec.field(default_factory=_Invocation)
    device: dict[str, str] = {}
    model_name: str | None = None
    smart_status: dict[str, object] = {}
    temperature: dict[str, object] = {}
    nvme_smart_health_information_log: dict[str, object] = {}
    ata_smart_attributes: _Attributes = msgspec.field(default_factory=_Attributes)
    scsi_grown_defect_list: int | None = None


def parse(text: str) -> Sample:
    """Parse the report of one drive."""
    report = msgspec.json.decode(json_part(text), type=_Report)
    device = Device(report.device.get("name", "disk"), "disk", SOURCE, report.model_name)
    device.put("temp_c", report.temperature.get("current"))
    device.put("reallocated_sectors", report.scsi_grown_defect_list)
    failed = {
        attribute.id
        for attribute in report.ata_smart_attributes.table
        if attribute.when_failed == "now"
    }
    if failed and failed <= ATA_WEAR:
        device.put("wear_pct", 100)
        device.missing["smart_failed"] = (
            "the self-assessment fails only because the rated endurance is used up"
        )
    elif isinstance(passed := report.smart_status.get("passed"), bool):
        device.put("smart_failed", not passed)
    for indicator, field in NVME_FIELDS.items():
        device.put(indicator, report.nvme_smart_health_information_log.get(field))
    for attribute in report.ata_smart_attributes.table:
        if attribute.id in ATA_ATTRIBUTES:
            device.put(ATA_ATTRIBUTES[attribute.id], attribute.raw.get("value"))
    sample = Sample([device])
    if not device.values:
        reason = (
            "; ".join(message.get("string", "") for message in report.smartctl.messages)
            or "smartctl -a reports no SMART data"
        )
        device.missing = dict.fromkeys(DISK, reason)
        sample.unavailable[device.id] = reason
        # The drive itself refused, which a lack of permission does not explain.
        if "NVMe Status" in reason:
            sample.events.append(
                Event(
                    "query",
                    device.id,
                    "suspect",
                    reason,
                    "Check the kernel log, and replace the drive if it persists.",
                )
            )
    return sample
