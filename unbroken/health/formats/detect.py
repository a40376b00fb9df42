"""Recognize which tools wrote a file that is given to `unbroken health --from`, and parse it.

A file may be a pasted terminal session, with `nvidia-smi`, `dmesg` and shell prompts. It is split
into *reports*, each the output of one command, and their samples are merged.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from unbroken.health.formats import (
    amd_smi,
    dcgm,
    dcgm_diag,
    ibstat,
    kernel_log,
    npu_smi,
    nvidia_smi,
    nvidia_table,
    rocm_smi,
    sel,
    smartctl,
)
from unbroken.health.formats.text import read_text
from unbroken.health.predictor import Predictor
from unbroken.health.records import (
    MAX_MESSAGE_CHARS,
    MIB,
    Event,
    Sample,
    TooManyDevices,
    fold,
    merge,
)

MAX_FILE_BYTES = 64 * MIB
MAX_LINES = 1_000_000
MAX_REPORTS = 256
"""Of a longer series, such as `nvidia-smi -l` writes, only the newest reports are read."""


class Format(NamedTuple):
    """How to recognize and parse one tool's output.

    A line that matches `start` always begins a new report. A line that matches `inside` begins one
    only if no report of this format is in progress.
    """

    name: str
    parse: Callable[[str], Sample]
    inside: str
    start: str = "(?!)"


def _cell(pattern: str) -> str:
    return rf'(?:^|[,;\t|]) *"?(?i:{pattern})"? *(?:[,;\t|]|$)'


_QUERY_FIELD = (
    r"(\w+\.)?(temperature|power|memory|utilization|clocks\w*|ecc|remapped_rows|retired_pages|"
    r"fabric|pcie)\.[\w.]+( ?\[[^]]*\])?"
)
XID_TABLE = Format(
    "Xid table", kernel_log.parse_xid_table, f"^(?=.*{_cell('node')}).*{_cell('xid')}"
)
TEXT_FORMATS = (
    Format("nvidia-smi", nvidia_table.parse, nvidia_table.FIRST_ROW, r"^ *\| NVIDIA-SMI \d"),
    Format("nvidia-smi -q -x", nvidia_smi.parse_xml, "<nvidia_smi_log", "<!DOCTYPE nvidia_smi_log"),
    Format(
        "nvidia-smi -q",
        nvidia_smi.parse_text,
        f"^Attached GPUs|{nvidia_smi.GPU_LINE}|{nvidia_smi.SECTION_LINE}",
        "=NVSMI LOG=",
    ),
    Format("nvidia-smi nvlink -s", nvidia_smi.parse_nvlink, r"^GPU \d+: .*\(UUID: "),
    Format("DCGM exporter", dcgm.parse, "^ *(# HELP )?DCGM_(FI|EXP)_"),
    Format(
        "dcgmi diag", dcgm_diag.parse_table, dcgm_diag.RESULT_ROW, r"^ *\| *Diagnostic +\| *Result"
    ),
    Format("amd-smi", amd_smi.parse_table, r"^ *\| *BDF +GPU-Name", r"^ *\| AMD-SMI \d"),
    Format("amd-smi metric", amd_smi.parse_text, r"^GPU: \d+ *$"),
    Format("amd-smi monitor", amd_smi.parse_monitor, r"^ *GPU +(XCP +)?(POWER|GPU_T|SINGLE_ECC)"),
    Format("npu-smi info", npu_smi.parse, r"\| *NPU\s+Name", r"\| *npu-smi "),
    Format("ibstat", ibstat.parse, "^ *CA:? '"),
    Format("ipmitool sel", sel.parse, sel.ROW),
    Format(
        "nvidia-smi --format=csv",
        nvidia_smi.parse_csv,
        _cell(f"{_QUERY_FIELD}|gpu_recovery_action"),
    ),
    XID_TABLE,
)
JSON_FORMATS = (
    Format("rocm-smi --json", rocm_smi.parse, r'"card\d+"\s*:'),
    Format("smartctl -j", smartctl.parse, r'"(smartctl|json_format_version|smart_status)"\s*:'),
    Format("dcgmi diag -j", dcgm_diag.parse_json, r'"test_categories"\s*:'),
    Format(
        "amd-smi metric --json",
        amd_smi.parse_json,
        r'"gpu"\s*:\s*\d+,\s*"(usage|power|clock|temperature|pcie|ecc|xgmi_err|retired)',
    ),
)
UNSUPPORTED = {
    "mlxlink": (r"^Operational Info|^Troubleshooting Info", "Save the output of ibstat instead."),
    "ibstatus, ibv_devinfo or rdma": (
        r"^Infiniband device '|^hca_id:|^link \w+/\d+ .*state ",
        "Save the output of ibstat instead.",
    ),
    "NCCL": (
        r"NCCL (INFO|WARN)|ProcessGroupNCCL|nccl\w+Error",
        "Save the output of dmesg, nvidia-smi -q and ibstat from its nodes.",
    ),
    "rocm-smi": (
        r"= ROCm System Management Interface =",
        "Save the output of amd-smi metric, or of rocm-smi --showallinfo --json.",
    ),
    "smartctl": (
        r"^=== START OF .*SECTION|^Smart Log for NVME",
        "Save the output of smartctl -j -a instead.",
    ),
    "dcgmi health": (r"Health Monitor Report", "Save the output of dcgmi diag -r 1 instead."),
    "ipmitool sensor or ipmi-sel": (
        r"\| *degrees C +\||^ID +\| Date +\| Time",
        "Save the output of ipmitool sel elist instead.",
    ),
    "sacctmgr": (
        r"NodeName[ |]+Time ?Start",
        "Pass the output of sacctmgr -P show events to unbroken simulate --trace.",
    ),
}
"""Tools whose output is not read: how to recognize it, and what to run instead."""

_ANY_TEXT_FORMAT = re.compile("|".join(f"{one.start}|{one.inside}" for one in TEXT_FORMATS))
_COMMANDS = (
    "nvidia-smi|dmesg|journalctl|ibstat|amd-smi|rocm-smi|npu-smi|dcgmi|smartctl|ipmitool|curl|cat"
)
_PROMPT = re.compile(
    r"^(\$ |```|(\(\S+\) )?\[?[\w.-]+@[\w.-]+[^$#,]{0,200}[$#]( |$)|([#>+%] *)?(sudo "
    rf")?({_COMMANDS})( |$))"
)
_ALARMING = re.compile(r"(?i)\b(error|fail|fault|fatal|critical|uncorrect|timed? ?out)")

Part = tuple[Format, list[str]]


def read_saved(path: str) -> Sample:
    """Parse the saved output of hardware tools.

    Args:
        path: The file, or "-" for standard input.

    Raises:
        ValueError: The file is unreadable, too large, truncated or in an unknown format.
    """
    try:
        # A kernel's log may hold any bytes.
        return parse(read_text(path, MAX_FILE_BYTES, errors="replace"))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def parse(text: str) -> Sample:
    """Parse every report and every log line in a text."""
    if text.count("\n") > MAX_LINES:
        raise ValueError(f"the limit is {MAX_LINES:,} lines. Give it the end of the file.")
    text = textwrap.dedent(text).strip(" \n")
    if not text:
        raise ValueError("the file is empty. Check that the tool ran, and save its output again.")
    json_parts, rest = _split_json(text)
    text_parts, log = _split_text(rest)
    parts = [*text_parts, *json_parts]
    unsupported = {
        tool: advice
        for tool, (signature, advice) in UNSUPPORTED.items()
        if re.search(signature, rest, re.M)
    }
    if not parts and not log.events and not log.covers:
        raise ValueError(_unknown_format(unsupported))

    samples, errors = [log], {}
    if kernel_log.ends_inside_xid(text):
        errors["kernel log"] = (
            "truncated kernel log: the last line ends inside an Xid message. Save the complete "
            "output again."
        )
    for form, lines in parts[-MAX_REPORTS:]:
        try:
            samples.append(_parse_part(form, "\n".join(lines).strip(" \n")))
        except ValueError as error:
            errors[form.name] = str(error)
    sample = merge(samples, prefer_later=True)
    # A damaged report must not hide a fault in another report, nor pass for healthy. The file is
    # therefore refused unless the rest of it has findings.
    if errors and (len(parts) + bool(log.events) < 2 or not Predictor().assess(0, sample)):
        raise ValueError(next(iter(errors.values())))
    sample.unavailable |= errors | {
        tool: f"its output is not read. {advice}" for tool, advice in unsupported.items()
    }
    if len(parts) > MAX_REPORTS:
        sample.unavailable["earlier reports"] = (
            f"only the last {MAX_REPORTS} of {len(parts)} reports were read"
        )
    return sample


def _parse_part(form: Format, text: str) -> Sample:
    try:
        sample = form.parse(text)
    except TooManyDevices:
        raise
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise ValueError(
            f"truncated or invalid {form.name} output: {error}. Save the complete output again."
        ) from None
    if (
        not sample.events
        and not sample.covers
        and not any(one.values or one.missing for one in sample.devices)
    ):
        raise ValueError(
            f"this {form.name} output has no readings and may be truncated. Save the complete "
            "output again."
        )
    return sample


def _split_json(text: str) -> tuple[list[Part], str]:
    """Return the JSON reports in a text, and the text without them."""
    parts: list[Part] = []
    rest, position = [], 0
    opening = re.compile(r'^[ \t]*(\[\s*)?\{\s*"', re.M)
    while match := opening.search(text, position):
        start = match.end() - len(match[0].lstrip())
        try:
            end = json.JSONDecoder().raw_decode(text, start)[1]
        except (ValueError, RecursionError):
            end = -1
        document = text[start:end] if end > 0 else text[start:]
        form = next((one for one in JSON_FORMATS if re.search(one.inside, document)), None)
        if form is not None:
            parts.append((form, [document]))
        # Where a broken document ends is unknown, so all that follows is still searched for other
        # output.
        if end < 0:
            break
        rest.append(text[position : start if form else end])
        position = end
    return parts, "".join(rest) + text[position:]


def _split_text(text: str) -> tuple[list[Part], Sample]:
    """Return the reports in a text, and what its log lines say.

    A report lasts until a shell prompt or the next report.
    """
    parts: list[Part] = []
    events: list[Event] = []
    log, parser = Sample(), kernel_log.LogParser()
    current: Format | None = None
    for line in text.split("\n"):
        head = line[: kernel_log.MAX_LINE_CHARS]
        if _PROMPT.match(head):
            current = None
            continue
        # A row of an Xid table may quote the kernel's message, and must not count as a log line.
        is_row = current is XID_TABLE and re.match(r"[^[]*[,;\t|].*NVRM", head)
        if not is_row:
            is_log_line, event = kernel_log.is_log_line(head), parser.parse_line(head)
            if is_log_line:
                log.covers.add("kernel log")
            if event is not None:
                events.append(event)
            if is_log_line or event is not None:
                continue
        if (form := _format_starting_at(head, current)) is not None:
            parts.append((form, []))
            current = form
        if current is not None:
            parts[-1][1].append(line)
        elif _ALARMING.search(head):
            log.unavailable.setdefault(
                "other lines",
                f"their format is unknown; the first is {head.strip()[:MAX_MESSAGE_CHARS]!r}",
            )
    log.events = fold(events)
    return parts, log


def _format_starting_at(line: str, current: Format | None) -> Format | None:
    if not _ANY_TEXT_FORMAT.search(line):
        return None
    for form in TEXT_FORMATS:
        if re.search(form.start, line):
            return form
        if re.search(form.inside, line):
            return None if form is current else form
    return None


def _unknown_format(unsupported: dict[str, str]) -> str:
    for tool, advice in unsupported.items():
        return f"this is output of {tool}, which is not read. {advice}"
    names = ", ".join(one.name for one in (*TEXT_FORMATS, *JSON_FORMATS))
    return (
        f"unknown format. Supported formats: kernel log, {names}. The encoding must be UTF-8, and "
        "a CSV file needs a header row."
    )
