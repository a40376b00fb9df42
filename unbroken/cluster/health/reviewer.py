"""Node 0's part: turn all nodes' reports into verdicts, and act on a new risk by warning, notifying and requesting a snapshot."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import asdict

from unbroken.cluster.health.clients import ask_agent, notify
from unbroken.cluster.health.options import HealthOptions, Placement
from unbroken.core.log import logger
from unbroken.core.messages import Note
from unbroken.core.ports import Clock
from unbroken.health.files import read_json, write_json
from unbroken.health.job.alerts import Alert, AlertHistory, decide
from unbroken.health.job.diagnosis import Problem, bad_links, good_rates, stragglers
from unbroken.health.job.reports import BASELINE_FILE, SUMMARY_FILE, Baseline, JobHealth, NodeReport
from unbroken.health.records import Finding
from unbroken.health.verdicts import PROBATION_S, unix_time, update_verdict

HISTORY_FILE = "alerts.json"
CONFIRM_INTERVALS = 2
"""A straggler or a bad link must last for this many sampling intervals before it counts."""
MAX_UNDELIVERED = 8
LOST = Finding("host", "failing", "node_lost", "the node was lost while it ran a job", "Check it before it is used again.")


class Reviewer:
    """Reviews a job whose monitors meet in `directory`, and keeps the nodes' verdicts under `nodes`."""

    def __init__(self, options: HealthOptions, placement: Placement, directory: Path, nodes: Path, clock: Clock) -> None:
        self._options, self._placement, self._directory, self._nodes, self._clock = options, placement, directory, nodes, clock
        self._history = read_json(directory / HISTORY_FILE, AlertHistory) or AlertHistory()
        earlier = read_json(directory / SUMMARY_FILE, JobHealth) or JobHealth(0)
        self._verdicts = {verdict.node: verdict for verdict in earlier.nodes}
        self._members: dict[int, NodeReport] = {}
        self._lost: dict[int, NodeReport] = {}
        self._first_seen_s: dict[str, float] = {}
        self._undelivered: deque[Note] = deque(maxlen=MAX_UNDELIVERED)

    def lose(self, rank: int, reports: Sequence[NodeReport]) -> str | None:
        """Mark the node of a rank as lost until a newer report than `reports` arrives. Returns its name, if it ever reported."""
        for report in self._members.values():
            if rank in report.ranks:
                self._lost[report.index] = next((one for one in reports if (one.index, one.node) == (report.index, report.node)), report)
                self._verdicts[report.node] = update_verdict(self._nodes, report.node, unix_time(self._clock), [LOST])
                return report.node
        return None

    def review(self, reports: Sequence[NodeReport]) -> None:
        """Judge the current reports, raise the alert that is due and publish the result."""
        now_s = unix_time(self._clock)
        reports = [report for report in reports if report != self._lost.get(report.index)]
        problems = [Problem(report.node, finding) for report in reports for finding in report.findings]
        problems += self._confirmed([*stragglers(reports), *bad_links(reports)])
        findings = defaultdict(list)
        for node, finding in problems:
            findings[node].append(finding)
        self._update_verdicts(now_s, reports, findings)
        problems += [Problem(report.node, LOST) for report in self._lost.values()]
        alert, self._history = decide(now_s, self._history, problems, self._placement.num_nodes)
        self._act(alert)

        avoided = {node for node, finding in problems if finding.rule == "network" or finding.severity == "failing"}
        baseline = Baseline(good_rates(reports), frozenset(report.ranks[0] for report in reports if report.node in avoided))
        summary = JobHealth(
            checked_s=now_s,
            nodes=list(self._verdicts.values()),
            silent=sorted(set(range(self._placement.num_nodes)) - {report.index for report in reports}),
            link_faults=findings[""],
            rank_times={rank: times for report in reports for rank, times in report.rank_times.items()},
            links={report.node: report.links for report in reports},
        )
        for name, record in ((HISTORY_FILE, self._history), (BASELINE_FILE, baseline), (SUMMARY_FILE, summary)):
            write_json(self._directory / name, record)

    def _confirmed(self, problems: list[Problem]) -> list[Problem]:
        now_s = self._clock.monotonic()
        self._first_seen_s = {problem.key: self._first_seen_s.get(problem.key, now_s) for problem in problems}
        return [problem for problem in problems if now_s - self._first_seen_s[problem.key] >= CONFIRM_INTERVALS * self._options.interval_s]

    def _update_verdicts(self, now_s: float, reports: Sequence[NodeReport], findings: dict[str, list[Finding]]) -> None:
        known = {report.node for report in self._members.values()}
        self._verdicts = {
            node: verdict
            for node, verdict in self._verdicts.items()
            if verdict.at(now_s).state != "healthy" and now_s - verdict.since_s < PROBATION_S["failing"]
        }
        for report in reports:
            self._members[report.index] = report
            self._lost.pop(report.index, None)
            verdict = update_verdict(self._nodes, report.node, now_s, findings[report.node], report.model_risk)
            self._verdicts[report.node] = verdict
            if verdict.state == "probation" and report.node not in known:
                logger.warning("health: %s is on probation after: %s", report.node, verdict.reasons[0].reason)

    def _act(self, alert: Alert | None) -> None:
        run = self._placement.run
        if alert is not None:
            facts = asdict(alert) | {"snapshot": alert.snapshot and run is not None and self._placement.index == 0}
            logger.warning("WARNING: health: %s%s", alert.text, " Requesting a snapshot." if facts["snapshot"] else "")
            self._undelivered.append(Note(name="health", at={"alert": self._clock.monotonic()}, facts=facts))
        if self._undelivered and ask_agent(run, self._undelivered) is not None:
            self._undelivered.clear()
        if alert is not None and self._options.notify:
            notify(self._options.notify, facts | {"time": self._clock.utc(), "run": run[0] if run else None})
