"""Judge the results of `unbroken preflight`, which tests a job's devices and links before training.

`cluster/preflight.py` gathers the results of all nodes, and calls `judge_preflight`.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_high

from msgspec import Struct

from unbroken.health.job.diagnosis import Problem, bad_links
from unbroken.health.job.reports import NodeReport
from unbroken.health.network.links import Link
from unbroken.health.records import Finding

RESULT_VARIABLE = "UNBROKEN_PREFLIGHT_FILE"
MIN_SPEED_SHARE = 0.7
"""A GPU below this share of the median speed fails the test."""
MIN_CPU_SPEED_SHARE = 0.3
"""Two hardware threads of one core each run at about half speed."""


class DeviceResult(Struct, frozen=True):
    """One rank's tests: the rate of a float32 matrix product, or what went wrong."""

    node: str
    rank: int
    device: str
    flops: float | None = None
    error: str | None = None


class Preflight(Struct, frozen=True):
    """The document that `unbroken preflight --json` prints."""

    passed: bool
    bad_nodes: list[str]
    problems: list[str]
    devices: list[DeviceResult]
    links: dict[str, list[Link]]


def judge_preflight(devices: list[DeviceResult], reports: Sequence[NodeReport]) -> Preflight:
    """Name the nodes with a wrong result, a slow device or bad links."""
    problems = list(bad_links(reports))
    typical = median_high([one.flops for one in devices if one.flops] or [0.0])
    for one in devices:
        if one.flops is None:
            problems.append(
                Problem(
                    one.node,
                    Finding(
                        one.device,
                        "failing",
                        "preflight",
                        str(one.error),
                        "Do not use this device.",
                    ),
                )
            )
        elif one.flops < typical * (
            MIN_CPU_SPEED_SHARE if one.device == "cpu" else MIN_SPEED_SHARE
        ):
            reason = f"a matrix product ran at {one.flops / typical:.0%} of the median speed"
            problems.append(
                Problem(
                    one.node,
                    Finding(
                        one.device,
                        "suspect",
                        "preflight",
                        reason,
                        "Run `unbroken health` on the node.",
                    ),
                )
            )
    # Report each peer that a node reaches over none of its links.
    for report in reports:
        for peer in {link.peer for link in report.links} - {
            link.peer for link in report.links if link.state != "unreachable"
        }:
            path = f"from {report.node} to {reports[peer].node}"
            problems.append(
                Problem(
                    "",
                    Finding(
                        path, "failing", "network", "no connection", "Allow TCP between the nodes."
                    ),
                )
            )
    bad_nodes = sorted({problem.node for problem in problems} - {""})
    return Preflight(
        not problems,
        bad_nodes,
        list(map(str, problems)),
        devices,
        {report.node: report.links for report in reports},
    )
