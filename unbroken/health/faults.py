"""Faults that a worker finds in its own device, such as silent data corruption. They reach the monitor through the launcher's files."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from unbroken.core.ports import environment
from unbroken.health.files import read_json, write_json
from unbroken.health.records import MAX_MESSAGE_CHARS, Finding, Verdict

REMEDY = "Drain the node and run the vendor's diagnostics."


def report_fault(device: str, reason: str, *, rule: str = "corruption", severity: Verdict = "failing") -> bool:
    """Count a fault against this node until its launcher exits. Call it on the rank that owns the device. It never raises.

    Args:
        device: The device's name, such as "cuda:3".
        reason: What was observed.
        rule: The kind of fault. A later report for the same device and rule replaces this one.
        severity: "failing" if the device is proven to be at fault, else "suspect".

    Returns:
        False if no monitor can receive it, as under plain torchrun.
    """
    finding = Finding(device, severity, rule, reason[:MAX_MESSAGE_CHARS], REMEDY)
    if launch_file := environment("UNBROKEN_LAUNCH_FILE"):
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            write_json(Path(launch_file).with_name(f"fault-{f'{rule} {device}'.encode().hex()}.json"), finding)
            return True
    return False


def reported_faults(scratch: str) -> list[Finding]:
    """Return the faults that workers have reported. `scratch` is the launcher's temporary directory."""
    return [finding for path in sorted(Path(scratch).glob("fault-*.json")) if (finding := read_json(path, Finding))]
