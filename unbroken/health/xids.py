"""Give NVIDIA's error codes a severity and a remedy, from the actions in NVIDIA's Xid catalogue.

An *Xid* is the number with which the driver logs a GPU error, and an *SXid* an NVSwitch error. Xid
79 (the GPU fell off the bus) makes a node failing. Most Xids in a real cluster come from crashing
jobs, such as 31 (illegal address). They are reported as events and leave the node healthy.
"""

from __future__ import annotations

import re

from msgspec import UNSET

from unbroken.health.records import VERDICTS, Event, Verdict
from unbroken.health.remedies import COOLING, DEBUG, DIAGNOSE, RESET, RESET_LATER

FAILING = {
    46: "GPU timed out",
    48: "double-bit ECC memory error",
    54: "auxiliary power is disconnected",
    62: "microcontroller halted",
    64: "memory row remapping failed",
    74: "NVLink error",
    79: "GPU fell off the bus",
    95: "uncontained ECC memory error",
    110: "security fault",
    119: "GSP firmware timed out",
    120: "GSP firmware error",
    136: "link training failed",
    140: "unrecovered ECC memory error",
    143: "GPU failed to initialize",
    155: "NVLink error",
    156: "GPU resource retired",
    158: "fatal timeout",
    167: "fatal PCIe timeout",
    169: "security microcontroller halted",
    171: "uncorrectable ECC memory error",
    172: "uncorrectable ECC memory error",
    173: "fatal error of the link to the CPU",
}
UNCORRECTED_ECC = {48, 95, 140, 171, 172}
SUSPECT = {
    63: "memory row marked for remapping",
    92: "high rate of corrected ECC memory errors",
    94: "contained ECC memory error",
    109: "context switch timed out",
    157: "GPU resource could not be retired",
    160: "memory channel marked for repair",
    161: "memory channel could not be repaired",
    168: "memory capacity reduced",
    175: "memory subsystem error",
    176: "high rate of corrected PCIe errors",
}
APPLICATION = {
    13: "exception in an application kernel",
    31: "illegal address in the application",
    43: "application stopped after a fault",
    45: "cleanup after the application ended",
}
NO_REPAIR = {
    8,
    11,
    25,
    32,
    44,
    60,
    75,
    76,
    77,
    80,
    88,
    89,
    93,
    121,
    137,
    139,
    141,
    152,
    153,
    162,
    174,
}.union(range(37, 42), range(66, 73), range(82, 87), range(96, 108), range(126, 136))
"""Further codes that the catalogue answers with a restart of the application, or with nothing."""
NVLINK5 = range(144, 151)
RECOVERY_ACTION = 154
SUSPECT_SXIDS = {
    10004: "the NVSwitch is overheating",
    11004: "an invalid route stalls NVLink traffic",
    12028: "an access error stalls NVLink traffic",
    19084: "an NVLink's heartbeat timed out",
}
"""The driver logs these as non-fatal, but Fabric Manager's manual says that they stall or slow the
fabric.
"""


def xid_event(device: str, code: int, detail: str = "") -> Event:
    """Classify an Xid.

    `detail` is the rest of the log line, which decides the severity of some codes.
    """
    severity, meaning, remedy = _triage(code, detail)
    origin = code
    # The line of the first Xid may be gone from the log, or may have been left out of an excerpt.
    if earlier := re.search(r"previous Xid (\d{1,6})", detail):
        cause = _triage(int(earlier[1]), "")
        if VERDICTS.index(cause[0]) > VERDICTS.index(severity):
            severity = cause[0]
            meaning = f"follows Xid {earlier[1]}, {cause[1]}"
            remedy = cause[2]
            origin = int(earlier[1])
    return Event(
        "xid",
        device,
        severity,
        f"Xid {code}: {meaning}",
        remedy,
        xid=code,
        is_ecc=origin in UNCORRECTED_ECC or UNSET,
    )


def sxid_event(device: str, code: int, detail: str) -> Event:
    """Classify an NVSwitch error by the severity that the driver logged, and by its code."""
    remedy = "Drain the node, then reset all GPUs and NVSwitches or reboot."
    if _is_fatal(detail):
        return Event(
            "sxid", device, "failing", f"SXid {code}: fatal NVSwitch error", remedy, sxid=code
        )
    if code in SUSPECT_SXIDS:
        return Event(
            "sxid",
            device,
            "suspect",
            f"SXid {code}: {SUSPECT_SXIDS[code]}",
            COOLING if code == 10004 else remedy,
            sxid=code,
        )
    return Event(
        "sxid", device, "healthy", f"SXid {code}: non-fatal NVSwitch error", DIAGNOSE, sxid=code
    )


def _triage(code: int, detail: str) -> tuple[Verdict, str, str]:
    if code in FAILING:
        return (
            "failing",
            FAILING[code],
            "Drain and reboot the node. Check the GPU's seating and power."
            if code in (54, 79)
            else RESET,
        )
    if code in SUSPECT:
        return "suspect", SUSPECT[code], RESET_LATER
    if code in APPLICATION or code in NO_REPAIR:
        return "healthy", APPLICATION.get(code, "application or driver error"), DEBUG
    if code in NVLINK5:
        return (
            ("failing", "fatal NVLink error", RESET)
            if _is_fatal(detail)
            else ("suspect", "NVLink error", DIAGNOSE)
        )
    if code == RECOVERY_ACTION:
        if "to 0x0 " in detail:
            return "healthy", "the driver no longer requests recovery", "No action is needed."
        return "failing", "the driver requests a reset or reboot", RESET
    return "suspect", "unclassified error", "Look the code up in NVIDIA's Xid catalogue."


def _is_fatal(detail: str) -> bool:
    return re.search(r"(?<!non[- ])\bfatal\b", detail, re.I) is not None
