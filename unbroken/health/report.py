"""The document that `unbroken health --json` prints."""

from __future__ import annotations

from typing import Any

import msgspec

from unbroken.health.indicators import ACCELERATOR_KINDS, INDICATORS
from unbroken.health.records import Device, Event, Finding, Sample, Verdict, worst
from unbroken.health.remedies import DEBUG

PARTS = {
    "accelerators": (ACCELERATOR_KINDS, "nvidia-smi -q, amd-smi metric or npu-smi info"),
    "kernel log": ((), "dmesg"),
    "network ports": (("infiniband", "ethernet"), "ibstat"),
    "disks": (("disk",), "smartctl -j -a"),
}
"""The parts of a node: the kinds of device that show each, and the command that reports on it."""


class Report(msgspec.Struct):
    """The health of a node.

    `time` and `node` are None for saved output. `risk` is a trained model's probability of a
    failure per 30 minutes, or None without a model.
    """

    verdict: Verdict
    reasons: list[Finding]
    remedy: str | None
    devices: list[dict[str, Any]]
    events: list[Event]
    indicators: list[dict[str, Any]]
    unavailable: dict[str, str]
    time: str | None = None
    node: str | None = None
    risk: float | None = None


def build_report(sample: Sample, findings: list[Finding]) -> Report:
    """Combine readings and findings. The most severe finding comes first and gives the remedy."""
    reasons = sorted(findings, key=lambda finding: finding.severity != "failing")
    return Report(
        verdict=worst(reasons),
        reasons=reasons,
        remedy=reasons[0].remedy if reasons else None,
        devices=[_describe(device, reasons) for device in sample.devices],
        events=[_in_context(event, reasons) for event in sample.events],
        indicators=_indicators(sample),
        unavailable=sample.unavailable,
    )


def blind_spots(sample: Sample) -> list[str]:
    """Return the parts of the node about which a sample says nothing."""
    kinds = {device.kind for device in sample.devices if device.values}
    return [
        part
        for part, (shown_by, _) in PARTS.items()
        if part not in sample.covers and kinds.isdisjoint(shown_by)
    ]


def _in_context(event: Event, findings: list[Finding]) -> Event:
    """Do not blame the application for an error on a device that has a fault."""
    if event.remedy == DEBUG and any(finding.device == event.device for finding in findings):
        return msgspec.structs.replace(
            event, remedy="This may follow from the device's other fault. Fix that first."
        )
    return event


def _describe(device: Device, findings: list[Finding]) -> dict[str, Any]:
    names = INDICATORS[device.kind]
    return {
        **{
            field: getattr(device, field)
            for field in ("id", "kind", "source", "name", "uuid", "pci", "driver")
        },
        "verdict": worst(finding for finding in findings if finding.device == device.id),
        **{name: device.values.get(name) for name in names},
        "missing": {
            name: device.missing.get(name, f"not reported by {device.source}")
            for name in names
            if name not in device.values
        },
    }


def _indicators(sample: Sample) -> list[dict[str, Any]]:
    """List the whole catalogue, each indicator with its highest reading on any device."""
    catalogue = dict.fromkeys(
        entry for indicators in INDICATORS.values() for entry in indicators.items()
    )
    rows = []
    for name, indicator in catalogue:
        devices = [
            device for device in sample.devices if INDICATORS[device.kind].get(name) == indicator
        ]
        value = max(
            (device.values[name] for device in devices if name in device.values), default=None
        )
        reason = next(
            (device.missing[name] for device in devices if name in device.missing),
            f"no reading from {indicator.source}",
        )
        rows.append(
            {
                "name": name,
                **indicator._asdict(),
                "value": value,
                "reason": reason if value is None else None,
            }
        )
    return rows
