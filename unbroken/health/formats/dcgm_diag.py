"""Parse the results of `dcgmi diag`, as a table or as JSON, from DCGM 2 to 4."""

from __future__ import annotations

import re

import msgspec

from unbroken.health.records import MAX_MESSAGE_CHARS, Event, Sample, Verdict

RESULT_ROW = r"^ *\|[^|]*\| *(GPU ?\d+: )?(Pass|Fail|Warn|Skip)\b[^|]*\| *$"
_SETUP_TESTS = re.compile(
    "(?i)software|denylist|blacklist|librar|permissions|environment|processes|inforom|fabric"
)
"""These fail if the node is set up wrongly, which need not be a fault of the hardware."""


class _Result(msgspec.Struct):
    status: str = ""
    gpu_id: int | str | None = None
    gpu_ids: int | str | None = None
    entity_id: int | None = None
    warnings: list[dict[str, object] | str] | str = []


class _Test(msgspec.Struct):
    name: str
    results: list[_Result] = []
    test_summary: _Result | None = None


class _Category(msgspec.Struct):
    tests: list[_Test] = []


class _Report(msgspec.Struct):
    test_categories: list[_Category] = []


def parse_table(text: str) -> Sample:
    """Parse the table. A row without a name continues the test or the warning above it."""
    results: list[tuple[str, str, str]] = []
    warnings: dict[str, str] = {}
    test = label = ""
    for name, cell in re.findall(r"^ *\|([^|\n]*)\|([^|\n]*)\| *$", text, re.M):
        label = name.strip(" -") or label
        if result := re.fullmatch(r"(GPU ?\d+: )?(Pass|Fail|Warn|Skip)( - .*)?", cell.strip()):
            test = name.strip(" -") or test
            results.append((test, result[2], result[1] or result[3] or ""))
        elif label.startswith(("Warning", "Error")):
            warnings[test] = warnings.get(test, "") + (" " if name.strip() else "") + cell[1:-2]
    if not text.rstrip().endswith(("+", "|")) and text.rpartition("\n")[2].lstrip().startswith("|"):
        raise ValueError("the last row is incomplete")
    return _sample([(test, status, gpus, warnings.get(test, "")) for test, status, gpus in results])


def parse_json(text: str) -> Sample:
    """Parse `dcgmi diag -j`."""
    document = msgspec.json.decode(text, type=dict[str, object])
    reports = [
        msgspec.convert(value, _Report) for value in document.values() if isinstance(value, dict)
    ]
    results = []
    for test in (
        test for report in reports for category in report.test_categories for test in category.tests
    ):
        for result in filter(None, [*test.results, test.test_summary]):
            gpus = " ".join(
                str(one)
                for one in (result.gpu_id, result.gpu_ids, result.entity_id)
                if one is not None
            )
            warnings = [result.warnings] if isinstance(result.warnings, str) else result.warnings
            detail = " ".join(
                one if isinstance(one, str) else str(one.get("warning", "")) for one in warnings
            )
            results.append((test.name, result.status.capitalize(), gpus, detail))
    return _sample(results)


def _sample(results: list[tuple[str, str, str, str]]) -> Sample:
    """Turn (test, status, GPU numbers, warning) into events.

    A result without GPU numbers blames the host, unless an equal result of that test names GPUs.
    """
    if all(status == "Skip" for _, status, _, _ in results):
        raise ValueError("no test has run")
    sample = Sample(covers={"accelerators"})
    named = {(test, status) for test, status, gpus, _ in results if re.search(r"\d", gpus)}
    for test, status, gpus, warning in results:
        if status not in ("Fail", "Warn"):
            continue
        devices = [f"gpu{number}" for number in re.findall(r"\d+", gpus)]
        if not devices and (test, status) not in named:
            devices = ["host"]
        summary = f"dcgmi diag: {test} {'failed' if status == 'Fail' else 'gave a warning'}"
        message = " ".join(warning.split())[:MAX_MESSAGE_CHARS] or None
        remedy = "Follow the warning that dcgmi printed, then run the test again."
        sample.events += [
            Event("diag", device, _severity(test, status), summary, remedy, message=message)
            for device in devices
        ]
    return sample


def _severity(test: str, status: str) -> Verdict:
    if status == "Warn" or "persistence" in test.lower():
        return "healthy"
    return "suspect" if _SETUP_TESTS.search(test) else "failing"
