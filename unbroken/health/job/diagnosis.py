"""Compare the nodes of a job to find stragglers and bad links.

Node 0's monitor passes in the reports of all nodes. A *straggler* is a rank whose steps take much
longer than the median rank's. These functions are pure, and their findings are at most `suspect`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import median, median_low
from typing import NamedTuple

from msgspec.structs import replace

from unbroken.health.job.reports import NodeReport
from unbroken.health.network.links import Link
from unbroken.health.records import Finding
from unbroken.health.remedies import CABLE

MIN_DELAY_S = 0.02
MIN_DELAY_SHARE = 0.25
"""A rank is named as slow if it needs this much more time than the median."""
SATURATED_PCT = 90
SATURATED_DELAY_SHARE = 3.0
"""If most nodes have no idle CPU, scheduling alone can make one rank much slower than another."""


class Problem(NamedTuple):
    """A finding and the node that it blames.

    `node` is empty for a link of which either end may be at fault.
    """

    node: str
    finding: Finding

    @property
    def key(self) -> str:
        """An identity that does not change with the readings."""
        return " ".join((self.node, self.finding.device, self.finding.rule, self.finding.severity))

    def __str__(self) -> str:
        subject = f"{self.node} is {self.finding.severity}: " if self.node else ""
        return f"{subject}{self.finding.reason} ({self.finding.device}). {self.finding.remedy}"


def stragglers(reports: Sequence[NodeReport]) -> Iterator[Problem]:
    """Find the ranks that keep the others waiting.

    A rank that has more micro-batches may take longer in proportion.
    """
    ranks = [times for report in reports for times in report.rank_times.values()]
    if len(ranks) < 2:
        return
    busy_s = median_low(times.compute_s + times.loader_s for times in ranks)
    compute_s = median_low(times.compute_s for times in ranks)
    loader_s = median_low(times.loader_s for times in ranks)
    units = max(1, median_low(times.units for times in ranks))
    is_saturated = median(report.cpu_busy_pct for report in reports) >= SATURATED_PCT
    limit_s = max(
        MIN_DELAY_S, busy_s * (SATURATED_DELAY_SHARE if is_saturated else MIN_DELAY_SHARE)
    )
    for report in reports:
        for rank, times in report.rank_times.items():
            load = max(1, times.units / units)
            if times.loader_s / load - loader_s > limit_s:
                reason = (
                    f"straggler: waits {times.loader_s:.3f} s per step for data; the median rank "
                    f"waits {loader_s:.3f} s"
                )
                rule = "straggler:loader"
                remedy = "Check the node's storage and data loader workers."
            elif (times.compute_s + times.loader_s) / load - busy_s > limit_s:
                # Under DDP, compute includes waiting for a slow loader.
                reason = (
                    f"straggler: computes for {times.compute_s:.3f} s per step; the median rank "
                    f"needs {compute_s:.3f} s"
                )
                rule = "straggler:compute"
                remedy = "Check the device's clocks, and look for other processes on the node."
            else:
                continue
            yield Problem(report.node, Finding(f"rank {rank}", "suspect", rule, reason, remedy))


def bad_links(reports: Sequence[NodeReport]) -> Iterator[Problem]:
    """Blame a node if its links with two peers are degraded in the same direction.

    Report other degraded links with both ends.
    """
    names = {report.index: report.node for report in reports}
    degraded = [
        (report.index, link)
        for report in reports
        for link in report.links
        if link.is_degraded and link.peer in names
    ]
    # Each degraded link is filed under both of its ends, by (node index, interface, direction).
    ends: dict[tuple[int, str, str], dict[int, Link]] = defaultdict(dict)
    for receiver, link in degraded:
        ends[receiver, link.interface, "from"][link.peer] = link
        ends[link.peer, link.interface, "to"][receiver] = link
    blamed: set[tuple[int, str]] = set()
    for (index, interface, direction), links in ends.items():
        if len(links) >= 2 and (index, interface) not in blamed:
            blamed.add((index, interface))
            reason = " and ".join(
                f"{link.symptom} {direction} {names[peer]}" for peer, link in links.items()
            )
            yield Problem(names[index], Finding(interface, "suspect", "network", reason, CABLE))
    for receiver, link in degraded:
        if blamed.isdisjoint({(receiver, link.interface), (link.peer, link.interface)}):
            path = f"{link.interface}, from {names[link.peer]} to {names[receiver]}"
            yield Problem(
                "",
                Finding(
                    path,
                    "suspect",
                    "network",
                    link.symptom,
                    "Check the cables and switch ports at both ends.",
                ),
            )


def poorly_connected(reports: Sequence[NodeReport]) -> set[str]:
    """Return the nodes that are to blame for degraded links, and have no better interface."""
    # A report lists its best links first, so this keeps the best link from each peer.
    best = [
        replace(report, links=list({link.peer: link for link in reversed(report.links)}.values()))
        for report in reports
    ]
    return {problem.node for problem in bad_links(best)} - {""}


def good_rates(reports: Sequence[NodeReport]) -> dict[str, float]:
    """Return the upper quartile of the measured rates, by interface.

    The median would not do: in a job of three nodes, one bad node slows most links.
    """
    rates = defaultdict(list)
    for link in (link for report in reports for link in report.links):
        if link.bytes_per_s:
            rates[link.interface].append(link.bytes_per_s)
    return {interface: sorted(found)[len(found) * 3 // 4] for interface, found in rates.items()}
