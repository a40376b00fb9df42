"""Recognize which tool wrote a saved file, and parse it."""

from __future__ import annotations

import re

from unbroken.health.formats import dcgm, ibstat, kernel_log, npu_smi, nvidia_smi, rocm_smi, smartctl
from unbroken.health.formats.text import read_text
from unbroken.health.records import MIB, Sample

MAX_FILE_BYTES = 64 * MIB
HEAD_CHARS = 1 << 16
TITLES = r"\A(?P<titles>(?:.*\n){0,5}?)"
"""What a spreadsheet puts above a table's header."""

FORMATS = (
    ("nvidia-smi -q -x", r"<nvidia_smi_log|<!DOCTYPE nvidia_smi_log", nvidia_smi.parse_xml),
    ("nvidia-smi -q", r"=NVSMI LOG=|^Attached GPUs|^Unable to determine the device handle", nvidia_smi.parse_text),
    ("nvidia-smi nvlink -s", r"^GPU \d+: .*\n\s+Link \d+:", nvidia_smi.parse_nvlink),
    ("DCGM exporter", r"^ *(# HELP )?DCGM_(FI|EXP)_", dcgm.parse),
    ("rocm-smi --json", r'"card\d+"\s*:', rocm_smi.parse),
    ("smartctl -j", r'"(smartctl|json_format_version|smart_status)"\s*:', smartctl.parse),
    ("npu-smi info", r"\| *npu-smi |\| *NPU\s+Name", npu_smi.parse),
    ("ibstat", r"^CA '", ibstat.parse),
    ("kernel log", kernel_log.SIGNATURE, kernel_log.parse),
    (
        "nvidia-smi --format=csv",
        rf"(?i){TITLES}.*\b(temperature|power|memory|utilization|clocks\w*|ecc|remapped_rows)\.\w",
        nvidia_smi.parse_csv,
    ),
    ("Xid table", rf"(?i){TITLES}(?=.*\bnode\b).*\bxid\b", kernel_log.parse_xid_table),
)


def read_saved(path: str) -> Sample:
    """Parse the saved output of a hardware tool.

    Args:
        path: The file, or "-" for standard input.

    Raises:
        ValueError: The file is unreadable, too large, truncated or in an unknown format.
    """
    try:
        return parse(read_text(path, MAX_FILE_BYTES))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def parse(text: str) -> Sample:
    """Parse text in any of the `FORMATS`."""
    text = text.strip(" \n")
    if not text:
        raise ValueError("the file is empty. Check that the tool ran, and save its output again.")
    for name, signature, parser in FORMATS:
        if match := re.search(signature, text[:HEAD_CHARS], re.M):
            try:
                sample = parser(text.removeprefix(match.groupdict().get("titles", "")))
            except (ValueError, RecursionError) as error:
                raise ValueError(f"truncated or invalid {name} output: {error}. Save the complete output again.") from None
            if parser is not kernel_log.parse and not sample.events and not any(one.values or one.missing for one in sample.devices):
                raise ValueError(f"this {name} output has no readings and may be truncated. Save the complete output again.")
            return sample
    raise ValueError(f"unknown format. Supported formats: {', '.join(name for name, _, _ in FORMATS)}. A CSV file needs a header row.")
